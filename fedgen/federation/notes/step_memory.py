"""Plans the memory that a pretrained model needs for a training step and for evaluation, without reading its weights.

The model runs on fake tensors, which have shapes but no values, while an `AllocationCounter` counts their bytes. A
*row* is a flat float32 copy of the trained weights. A `SavedModel` is a pretrained model, and its `skeleton` is its
module without weights.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property, partial
from math import ceil

import torch
from torch import Tensor, nn

from fedgen.basics.amounts import human_bytes, human_count
from fedgen.contracts import Block, Samples
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.federation.notes.allocations import AllocationCounter, longest_sample, repeat_sample
from fedgen.machine.device import HOST, computing_in
from fedgen.machine.random_generator import evaluating, isolated_rng
from fedgen.models.chunked_evaluation import evaluation_batch_size, tokens_at_once
from fedgen.models.frozen_cache import FrozenLayers
from fedgen.models.model import Model
from fedgen.models.quantised import base_weight, quantised_layers
from fedgen.models.weightless_copies import stored_dtype
from fedgen.models.weights_on_demand import SavedModel, SavedTaskModel


@dataclass(frozen=True)
class MemoryPlan:
    """The bytes on a worker's device. Step and evaluation peaks exclude the weights, and are None if unknown."""

    frozen_weights: int
    trained_weights: int
    frozen_bytes: int
    trained_bytes: int
    step_bytes: int | None
    evaluation_bytes: int | None

    @property
    def peak_bytes(self) -> int:
        return self.frozen_bytes + self.trained_bytes + max(self.step_bytes or 0, self.evaluation_bytes or 0)

    def lines(self) -> list[str]:
        entries = [
            ("frozen weights", self.frozen_bytes, f"{human_count(self.frozen_weights)} parameters"),
            ("trained weights", self.trained_bytes, f"{human_count(self.trained_weights)} parameters"),
            ("a step", self.step_bytes, "activations; with gradients also updates and optimiser state"),
            ("evaluation", self.evaluation_bytes, "activations and outputs, also to score the saved model"),
            ("peak", self.peak_bytes, "tensors only: CUDA and its allocator need more"),
        ]
        unknown = "the model needs real weights to run, so that the peak lacks this"
        lines = ["Memory plan for each worker (counted on the meta device, not measured on a GPU)"]
        for name, size, explanation in entries:
            if size is None:
                lines.append(f"  {name:<16}{'unknown':>9}  {unknown}")
            else:
                lines.append(f"  {name:<16}{human_bytes(size):>9}  {explanation}")
        return lines


def memory_plan(federation: Federation) -> MemoryPlan | None:
    """Plan for the sequential engine and the longest sample; return None unless the model is pretrained."""
    model = federation.learner.model
    if not isinstance(model, SavedModel):
        return None
    frozen = [weight for weight in model.skeleton.parameters() if not weight.requires_grad]
    fake_model = _copy_with_fake_tensors(model)
    x, y = longest_sample(federation.dataset.x, federation.dataset.y)
    has_gradients = federation.method_traits.gradients
    row_bytes = 4 * model.layout.size
    if has_gradients:
        step_bytes = _peak_of(fake_model, lambda: _step_with_gradients(federation, fake_model, x, y))
    else:
        step_bytes = _peak_of(fake_model, lambda: _step_without_gradients(federation, fake_model, x, y))
    evaluation_bytes = _peak_of(fake_model, lambda: _evaluate(federation, fake_model, x, y))
    # Evaluation copies the trained weights, unless a method without gradients trains all of them in place.
    copies_row = has_gradients or bool(frozen)
    if evaluation_bytes is not None and copies_row:
        evaluation_bytes += row_bytes
    return MemoryPlan(
        frozen_weights=sum(map(Tensor.numel, frozen)),
        trained_weights=model.parameters.size,
        frozen_bytes=count_frozen_bytes(model),
        trained_bytes=row_bytes,
        step_bytes=step_bytes,
        evaluation_bytes=evaluation_bytes,
    )


def count_frozen_bytes(model: Model) -> int:
    frozen = (weight for weight in model.skeleton.parameters() if not weight.requires_grad)
    if not isinstance(model, SavedModel):
        return sum(weight.nbytes for weight in frozen)
    bytes_per_value: dict[Tensor, float] = {
        weight: stored_dtype(weight, model.frozen_dtype).itemsize for weight in frozen
    }
    for layer in quantised_layers(model.skeleton).values():
        bytes_per_value[base_weight(layer)] = layer.bytes_per_weight
    return round(sum(weight.numel() * size for weight, size in bytes_per_value.items()))


class _FakeModel(SavedModel):
    """A pretrained model with fake tensors. It overrides the members that would load or allocate real ones."""

    @cached_property
    def module(self) -> nn.Module:
        module = self.fake_module()
        self._equip(module)  # as for a real module, such as with activation checkpointing
        return module

    @cached_property
    def working_row(self) -> Tensor:
        """The row in which a client's weights are trained."""
        return next(self.module.parameters()).new_empty(self.layout.size, dtype=torch.float32)

    def constant(self, name: str) -> Tensor:
        return self.skeleton.get_buffer(name)

    def check_views(self, parameters: Mapping[str, Tensor] | None = None) -> None:
        """Fake tensors have no address."""


class _FakeTaskModel(_FakeModel, SavedTaskModel):
    """The `_FakeModel` of `training.compute_loss`."""


def _copy_with_fake_tensors(model: SavedModel) -> _FakeModel:
    no_cached_layers = FrozenLayers()
    fake_model = model.as_a(_FakeModel, device=HOST, frozen=no_cached_layers)
    if isinstance(model, SavedTaskModel):
        fake_model = fake_model.as_a(_FakeTaskModel, task=model.task, findings=model.findings)
    vars(fake_model)["skeleton"] = model.skeleton  # fills the lazy property, so that it is not built again
    return fake_model


def _allocate_rest_of_block(federation: Federation, start: Tensor) -> list[object]:
    """Return tensors as large as those that a block of clients holds while one of them steps from start[1, d]."""
    optimizer = federation.learner.trainer.optimizer
    other_clients = int(federation.experiment.training.block) - 1
    other_rows = start.new_empty(other_clients, start.shape[1])
    earlier_gradient = torch.empty_like(start)
    old_optimizer_state = optimizer.state(other_rows)
    new_optimizer_state = optimizer.state(other_rows)
    return [other_rows, earlier_gradient, old_optimizer_state, new_optimizer_state]


def _step_with_gradients(federation: Federation, model: SavedModel, x: Tensor, y: Tensor) -> None:
    """Run one step of one client, without DP-SGD (`noisy`) and without augmentation."""
    from fedgen.training.engines.sequential import Sequential

    trainer = replace(
        federation.learner.trainer, model=model, engine=Sequential(), epochs=None, steps=1, noisy=None, augmenter=None
    )
    start = torch.empty_like(model.working_row)[None]
    rest_of_block = _allocate_rest_of_block(federation, start)

    samples = Samples.of(repeat_sample(x, trainer.batch_size)[None], repeat_sample(y, trainer.batch_size)[None])
    counts = torch.tensor([trainer.batch_size])
    clients = torch.zeros(1, dtype=torch.int64)
    trainer.train(Block(clients, start, samples, counts, client_state={}, round=0, streams=federation.streams))
    del rest_of_block  # it was held only to count towards the step's peak


def _step_without_gradients(federation: Federation, model: SavedModel, x: Tensor, y: Tensor) -> None:
    from fedgen.models.lower_blocks import LARGEST_RECORD_BYTES, LowerBlocks

    training = federation.experiment.training
    count = min(training.batch_size, training.micro_batch_size or training.batch_size)
    with torch.no_grad(), isolated_rng(), evaluating(model.module), computing_in(training.precision, HOST):
        compute_loss = partial(model.batch_loss, model.module, repeat_sample(x, count), repeat_sample(y, count))
        lower_blocks = LowerBlocks(model.module, HOST)
        lower_blocks.compute_loss(0, compute_loss)
        if size := lower_blocks.recorded_bytes:
            # Later passes also hold the records of the other micro-batches, and a copy of their own.
            other_bytes = min(size * (ceil(training.batch_size / count) - 1), LARGEST_RECORD_BYTES)
            records = torch.empty(other_bytes + size, dtype=torch.uint8, device=model.working_row.device)
            compute_loss()
            del records  # they were held only to count towards the step's peak


def _evaluate(federation: Federation, model: SavedModel, x: Tensor, y: Tensor) -> None:
    largest = max(len(federation.dataset.test_y), len(federation.validation_indices))
    on_gpu = federation.experiment.training.device != "cpu"
    count = min(largest, evaluation_batch_size(x, on_gpu, tokens_at_once(model.skeleton, y)))
    with torch.no_grad(), isolated_rng(), evaluating(model.module):
        model.batch_loss(model.module, repeat_sample(x, count), repeat_sample(y, count))


def _peak_of(model: SavedModel, work: Callable[[], None]) -> int | None:
    """Return the peak bytes that `work` allocates, or None if it cannot run on fake tensors."""
    try:
        with AllocationCounter([model.working_row, *model.module.parameters()]) as allocations:
            work()
    except RuntimeError, TypeError, FedgenError:  # torch, NumPy or custom code has needed the values of a tensor
        return None
    return int(allocations.peak)
