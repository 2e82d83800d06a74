"""The memory of a model's step and evaluation, counted in a trial. For a pretrained model, no weight is read.

`memory_plan` runs a pretrained model on fake tensors, which have shapes but no values. `pass_memory` runs any other
model on the host. In both cases, `_Allocations` counts the bytes. A *row* is a flat float32 copy of the trained
weights.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, replace
from math import prod
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from fedgen.basics.amounts import human_bytes, human_count
from fedgen.basics.lazy import lazy_property
from fedgen.contracts import Block, Samples
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.moving import cuda_as_host
from fedgen.data.hub import HUGE
from fedgen.engines.sequential import Sequential
from fedgen.engines.vmap_on_gpu import AsProducts
from fedgen.evaluation.measure import BLOCK
from fedgen.federation import Federation
from fedgen.federation.gpu_trial import custom_model_keys
from fedgen.federation.probing import count_parameters
from fedgen.machine.device import HOST, computing_in
from fedgen.machine.generator import evaluating, isolated_rng, own_global_generators
from fedgen.models.frozen import FrozenLayers
from fedgen.models.in_parts import part_size
from fedgen.models.model import Model
from fedgen.models.quantised import base_weight, marked_layers
from fedgen.models.saved import SavedModel
from fedgen.models.stand_ins import stored_dtype
from fedgen.privacy.dp_sgd import unfused_attention
from fedgen.training.torch_optimizers import TorchOptimizer

TRIAL_SAMPLES = 8
"""The number of samples from which the activations of an evaluation are extrapolated."""


@dataclass(frozen=True)
class PassMemory:
    """The bytes of the frozen weights, and of the activations in one client's step and in evaluation."""

    frozen_bytes: int
    step_bytes: int
    evaluation_bytes: int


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
        rows = [
            ("frozen weights", self.frozen_bytes, f"{human_count(self.frozen_weights)} parameters"),
            ("trained weights", self.trained_bytes, f"{human_count(self.trained_weights)} parameters"),
            ("a step", self.step_bytes, "activations; with gradients also updates and optimiser state"),
            ("evaluation", self.evaluation_bytes, "activations and outputs, also to score the saved model"),
            ("peak", self.peak_bytes, "tensors only: CUDA and its allocator need more"),
        ]
        unknown = "the model needs real weights to run, so that the peak lacks this"
        lines = ["Memory plan for each worker (counted on the meta device, not measured on a GPU)"]
        for name, size, explanation in rows:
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
    simulation = model.as_a(_Simulated, device=HOST, frozen=FrozenLayers())
    vars(simulation)["skeleton"] = model.skeleton
    x, y = _longest_sample(federation.dataset.x, federation.dataset.y)
    has_gradients = federation.declared.traits.gradients
    row_bytes = 4 * model.layout.size
    copies_row = has_gradients or bool(frozen)  # in evaluation, or to score the saved model
    run_step = _train if has_gradients else _forward
    step_bytes = _peak_of(simulation, lambda: run_step(federation, simulation, x, y))
    evaluation_bytes = _peak_of(simulation, lambda: _evaluate(federation, simulation, x, y))
    if evaluation_bytes is not None and copies_row:
        evaluation_bytes += row_bytes
    return MemoryPlan(
        frozen_weights=sum(map(Tensor.numel, frozen)),
        trained_weights=model.parameters.size,
        frozen_bytes=_frozen_bytes(model),
        trained_bytes=row_bytes,
        step_bytes=step_bytes,
        evaluation_bytes=evaluation_bytes,
    )


def pass_memory(federation: Federation, plan: MemoryPlan | None) -> PassMemory | None:
    """Take the activations from a pretrained model's plan, or count them in a trial. Return None if it cannot run."""
    if plan is None:
        is_too_slow = federation.experiment.training.on_gpu and count_parameters(federation.learner.model) >= HUGE
        return None if is_too_slow else _try_passes(federation)
    if plan.step_bytes is None or plan.evaluation_bytes is None:
        return None
    if not federation.declared.traits.gradients:
        return PassMemory(plan.frozen_bytes, plan.step_bytes, plan.evaluation_bytes)
    # Subtract the rows that `_train` holds, so that only activations remain.
    rows_per_client = 1 + 2 * optimizer_rows(federation)  # its result, and the optimiser's old and new state
    held_rows = 3 + int(federation.experiment.training.block) * rows_per_client
    step_bytes = plan.step_bytes - held_rows * plan.trained_bytes
    return PassMemory(plan.frozen_bytes, max(0, step_bytes), plan.evaluation_bytes - plan.trained_bytes)


def optimizer_rows(federation: Federation) -> int:
    """Return the size of the optimiser's state, in models."""
    optimizer = federation.learner.trainer.optimizer
    if isinstance(optimizer, TorchOptimizer):  # whose state has the shapes of the parameters, not that of a probe
        return round(sum(prod(slot.shape) for slot in optimizer.slots if slot.shape) / max(1, optimizer.layout.size))
    probe = torch.zeros(1, 2)
    return sum(value.shape == probe.shape for value in optimizer.state(probe).values())


def _frozen_bytes(model: Model) -> int:
    frozen = (weight for weight in model.skeleton.parameters() if not weight.requires_grad)
    if not isinstance(model, SavedModel):
        return sum(weight.nbytes for weight in frozen)
    sizes: dict[Tensor, float] = {weight: stored_dtype(weight, model.frozen_dtype).itemsize for weight in frozen}
    sizes |= {base_weight(layer): layer.bytes_per_weight for layer in marked_layers(model.skeleton).values()}
    return round(sum(weight.numel() * size for weight, size in sizes.items()))


def _try_passes(federation: Federation) -> PassMemory | None:
    """Run one step and a short evaluation on the host."""
    model, training = federation.learner.model.replace(device=HOST), federation.experiment.training
    on_gpu, has_gradients = training.on_gpu, federation.declared.traits.gradients
    x, y = _longest_sample(federation.dataset.x[:TRIAL_SAMPLES], federation.dataset.y[:TRIAL_SAMPLES])
    batch_size = min(training.micro_batch_size or training.batch_size, int(federation.counts.max()))
    evaluation_size = min(max(len(federation.dataset.test_y), len(federation.validation)), BLOCK)
    if x.dim() > 3 or not x.is_floating_point():
        evaluation_size = min(evaluation_size, part_size(x, on_gpu))

    def peak_of(module: nn.Module, samples: int, trains: bool) -> int:
        is_private = federation.learner.trainer.noisy is not None
        is_vectorised = trains and (training.engine == "vmap" or is_private)  # whose backward pass keeps its graph
        convolution_mode = AsProducts() if is_vectorised and on_gpu and not is_private else nullcontext()
        attention_mode = unfused_attention() if is_vectorised else nullcontext()
        weights = [*module.parameters(), *module.buffers()]
        with _Allocations(weights) as allocations, torch.set_grad_enabled(trains), convolution_mode, attention_mode:
            loss = model.batch_loss(module, _repeat_sample(x, samples), _repeat_sample(y, samples))
            trained = [weight for weight in weights if trains and weight.requires_grad]
            gradients = (
                torch.autograd.grad(loss, trained, create_graph=is_vectorised, materialize_grads=True)
                if trained
                else ()
            )
        return int(allocations.peak) - sum(gradient.nbytes for gradient in gradients)

    try:
        with (
            own_global_generators(),
            model.trial_module() as module,
            computing_in(training.precision, HOST),
            cuda_as_host(on_gpu and bool(custom_model_keys(federation.experiment))),
        ):
            step_bytes = peak_of(module, batch_size, has_gradients)
            evaluation_bytes = peak_of(module.eval(), TRIAL_SAMPLES, trains=False) * evaluation_size // TRIAL_SAMPLES
    except Exception:  # the model has no single loss, as with a GAN or a custom training loop
        raise_if_bug()
        return None
    return PassMemory(_frozen_bytes(model), max(0, step_bytes), evaluation_bytes)


class _Simulated(SavedModel):
    """A pretrained model with fake tensors."""

    @lazy_property
    def module(self) -> nn.Module:
        module = self.fake_module()
        self._equip(module)
        return module

    @lazy_property
    def working_row(self) -> Tensor:
        return next(self.module.parameters()).new_empty(self.layout.size, dtype=torch.float32)

    def constant(self, name: str) -> Tensor:
        return self.skeleton.get_buffer(name)

    def check_views(self, parameters: Mapping[str, Tensor] | None = None) -> None:
        """Fake tensors have no address."""


def _longest_sample(x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
    """Copy the least padded sample, or the first. For a view, `_Allocations` would count the whole data set."""
    index = 0
    if not x.is_floating_point() and x.dim() in (2, 3):
        rows = x if x.dim() == 2 else x[:, 0]
        # The padding of a row is the run of equal tokens at its end.
        differs_from_last = rows != rows[:, -1:]
        padding_lengths = differs_from_last.flip(1).byte().argmax(1)
        index = int(padding_lengths.argmin())
    return x[index : index + 1].clone(), y[index : index + 1].clone()


def _repeat_sample(tensor: Tensor, count: int) -> Tensor:
    return tensor.expand(count, *tensor.shape[1:]).contiguous()


def _train(federation: Federation, model: SavedModel, x: Tensor, y: Tensor) -> None:
    """Run one client's step, while holding an earlier gradient and the rows of the rest of its block."""
    trainer = replace(federation.learner.trainer, model=model, engine=Sequential(), epochs=None, steps=1, noisy=None)
    start = torch.empty_like(model.working_row)[None]
    others = start.new_empty(int(federation.experiment.training.block) - 1, model.layout.size)
    reserved = torch.empty_like(start), others, trainer.optimizer.state(others), trainer.optimizer.state(others)
    trainer = replace(trainer, augmenter=None)
    samples = Samples.of(*(_repeat_sample(part, trainer.batch_size)[None] for part in (x, y)))
    counts = torch.tensor([trainer.batch_size])
    trainer.train(Block(torch.zeros(1, dtype=torch.int64), start, samples, counts, {}, 0, federation.streams))
    del reserved


def _forward(federation: Federation, model: SavedModel, x: Tensor, y: Tensor) -> None:
    training = federation.experiment.training
    count = min(training.batch_size, training.micro_batch_size or training.batch_size)
    with torch.no_grad(), isolated_rng(), evaluating(model.module), computing_in(training.precision, HOST):
        model.batch_loss(model.module, _repeat_sample(x, count), _repeat_sample(y, count))


def _evaluate(federation: Federation, model: SavedModel, x: Tensor, y: Tensor) -> None:
    largest = max(len(federation.dataset.test_y), len(federation.validation))
    count = min(largest, part_size(x, on_gpu=federation.experiment.training.device != "cpu"))
    with torch.no_grad(), isolated_rng(), evaluating(model.module):
        model.batch_loss(model.module, _repeat_sample(x, count), _repeat_sample(y, count))


def _peak_of(model: SavedModel, work: Callable[[], None]) -> int | None:
    """Return the peak bytes that `work` allocates, or None if it cannot run on fake tensors."""
    try:
        with _Allocations([model.working_row, *model.module.parameters()]) as allocations:
            work()
    except RuntimeError:  # of which torch's errors about values of fake tensors are subclasses
        return None
    return int(allocations.peak)


class _Allocations(TorchDispatchMode):
    """Counts the bytes of the live storages that operations return, except those of the `known` tensors."""

    def __init__(self, known: list[Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.live = self.peak = 0
        self._known = [tensor.untyped_storage() for tensor in known]
        self._storages = set(map(id, self._known))

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        for tensor in tree_leaves(result):
            if isinstance(tensor, Tensor) and id(storage := tensor.untyped_storage()) not in self._storages:
                self._storages.add(id(storage))
                self.live += storage.nbytes()
                weakref.finalize(storage, self._free, id(storage), storage.nbytes())
        self.peak = max(self.peak, self.live)
        return result

    def _free(self, key: int, size: int) -> None:
        self._storages.discard(key)
        self.live -= size
