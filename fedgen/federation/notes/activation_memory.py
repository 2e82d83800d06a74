"""The memory that the activations of a training step and of an evaluation take, for the memory report of a run.

A pretrained model has a `MemoryPlan` (`step_memory.py`). Its peaks also include *rows*, flat float32 copies of the
trained weights, which are subtracted here. Any other model is run on the CPU while its allocations are counted.
"""

from contextlib import nullcontext
from dataclasses import dataclass
from math import prod

import torch
from torch import Tensor, nn

from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.cuda_redirection import cuda_as_host
from fedgen.data.hub_models import HUGE_MODEL_PARAMETERS
from fedgen.evaluation.measure import BLOCK
from fedgen.federation import Federation
from fedgen.federation.model.gpu_trial import custom_model_keys
from fedgen.federation.notes.allocations import AllocationCounter, longest_sample, repeat_sample
from fedgen.federation.notes.step_memory import MemoryPlan, count_frozen_bytes
from fedgen.federation.trials.probing import count_parameters
from fedgen.machine.device import HOST, computing_in
from fedgen.machine.random_generator import own_global_generators
from fedgen.models.chunked_evaluation import evaluation_batch_size, tokens_at_once
from fedgen.models.model import Model
from fedgen.privacy.dp_sgd import unfused_attention
from fedgen.training.engines.convolution_products import AsProducts
from fedgen.training.torch_optimizers import TorchOptimizer

TRIAL_SAMPLES = 8
"""The number of samples from which the activations of an evaluation are extrapolated."""


@dataclass(frozen=True)
class PassMemory:
    """The bytes of the frozen weights, and of the activations in one client's step and in evaluation."""

    frozen_bytes: int
    step_bytes: int
    evaluation_bytes: int


def pass_memory(federation: Federation, plan: MemoryPlan | None) -> PassMemory | None:
    """Take the activations from a pretrained model's plan, or count them in a trial. Return None if it cannot run."""
    if plan is not None:
        return _from_plan(federation, plan)
    if federation.experiment.training.on_gpu and count_parameters(federation.learner.model) >= HUGE_MODEL_PARAMETERS:
        return None  # a trial on the CPU would be too slow
    return _from_trial(federation)


def _from_plan(federation: Federation, plan: MemoryPlan) -> PassMemory | None:
    if plan.step_bytes is None or plan.evaluation_bytes is None:
        return None
    if not federation.method_traits.gradients:
        return PassMemory(plan.frozen_bytes, plan.step_bytes, plan.evaluation_bytes)
    # Subtract the rows that the plan's step holds, so that only activations remain.
    rows_per_client = 1 + 2 * optimizer_rows(federation)  # its result, and the optimiser's old and new state
    rows_per_block = 3  # the start model, and the gradients of this step and of the one before
    clients_per_block = int(federation.experiment.training.block)
    held_rows = rows_per_block + clients_per_block * rows_per_client
    row_bytes = plan.trained_bytes
    step_bytes = max(0, plan.step_bytes - held_rows * row_bytes)
    evaluation_bytes = plan.evaluation_bytes - row_bytes  # evaluation holds one row
    return PassMemory(plan.frozen_bytes, step_bytes, evaluation_bytes)


def optimizer_rows(federation: Federation) -> int:
    """Return the size of the optimiser's state in rows, such as 2 for Adam. Scalars such as its step do not count."""
    optimizer = federation.learner.trainer.optimizer
    if isinstance(optimizer, TorchOptimizer):  # each of its slots is one tensor of the state
        state_size = sum(prod(slot.shape) for slot in optimizer.slots if slot.shape)
        return round(state_size / max(1, optimizer.layout.size))
    example_row = torch.zeros(1, 2)
    return sum(value.shape == example_row.shape for value in optimizer.state(example_row).values())


def _from_trial(federation: Federation) -> PassMemory | None:
    """Run one step and a short evaluation on the CPU, with copies of the longest of the first samples."""
    model = federation.learner.model.replace(device=HOST)
    training = federation.experiment.training
    x, y = longest_sample(federation.dataset.x[:TRIAL_SAMPLES], federation.dataset.y[:TRIAL_SAMPLES])
    batch_size = min(training.micro_batch_size or training.batch_size, int(federation.counts.max()))
    may_call_cuda = training.on_gpu and bool(custom_model_keys(federation.experiment))  # as in x.cuda()
    try:
        with (
            own_global_generators(),
            model.trial_module() as module,
            computing_in(training.precision, HOST),
            cuda_as_host(may_call_cuda),
        ):
            if federation.method_traits.gradients:
                step_bytes = _peak_of_step(federation, model, module, x, y, batch_size)
            else:
                step_bytes = _peak_of_forward_pass(model, module, x, y, batch_size)
            trial_bytes = _peak_of_forward_pass(model, module.eval(), x, y, TRIAL_SAMPLES)
    except Exception:  # the model has no single loss, as with a GAN or a custom training loop
        raise_if_bug()
        return None
    evaluation_bytes = trial_bytes * _count_evaluated_at_once(federation, x) // TRIAL_SAMPLES
    return PassMemory(count_frozen_bytes(model), max(0, step_bytes), evaluation_bytes)


def _count_evaluated_at_once(federation: Federation, x: Tensor) -> int:
    largest_set_size = max(len(federation.dataset.test_y), len(federation.validation_indices))
    count = min(largest_set_size, BLOCK)  # a set is evaluated in blocks of so many samples
    if x.dim() > 3 or not x.is_floating_point():  # images and tokens are evaluated in smaller batches
        tokens = tokens_at_once(federation.learner.model.skeleton, federation.dataset.y)
        count = min(count, evaluation_batch_size(x, federation.experiment.training.on_gpu, tokens))
    return count


def _peak_of_forward_pass(model: Model, module: nn.Module, x: Tensor, y: Tensor, copies: int) -> int:
    with AllocationCounter([*module.parameters(), *module.buffers()]) as allocations, torch.no_grad():
        model.batch_loss(module, repeat_sample(x, copies), repeat_sample(y, copies))
    return int(allocations.peak)


def _peak_of_step(federation: Federation, model: Model, module: nn.Module, x: Tensor, y: Tensor, copies: int) -> int:
    """Return the peak bytes of a forward and a backward pass, minus those of the weights' gradients.

    If the run uses torch's vmap, this imitates its cost: the backward pass keeps its graph, and attention is not fused.
    The engine "vmap" on a GPU also computes convolutions as matrix products.
    """
    training = federation.experiment.training
    uses_vmap = training.engine == "vmap"
    uses_vmap_engine = uses_vmap and federation.learner.trainer.noisy is None  # DP-SGD calls vmap itself
    convolution_mode = AsProducts() if uses_vmap_engine and training.on_gpu else nullcontext()
    attention_mode = unfused_attention() if uses_vmap else nullcontext()
    weights = [*module.parameters(), *module.buffers()]
    gradients: tuple[Tensor, ...] = ()
    with AllocationCounter(weights) as allocations, torch.enable_grad(), convolution_mode, attention_mode:
        loss = model.batch_loss(module, repeat_sample(x, copies), repeat_sample(y, copies))
        trained = [weight for weight in weights if weight.requires_grad]
        if trained:
            gradients = torch.autograd.grad(loss, trained, create_graph=uses_vmap, materialize_grads=True)
    return int(allocations.peak) - sum(gradient.nbytes for gradient in gradients)
