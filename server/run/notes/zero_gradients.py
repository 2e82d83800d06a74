"""Finds the trained tensors whose gradient is exactly zero at the end of a run, on one batch."""

from collections.abc import Sequence

import torch
from torch import Tensor

from fedgen.basics.debugging import skipped_when_debugging
from fedgen.custom.bugs import suppress_unless_bug
from fedgen.custom.cuda_redirection import cuda_as_host
from fedgen.federation import Federation
from fedgen.federation.trials.model_checks import first_samples
from fedgen.machine.random_generator import isolated_rng
from fedgen.parameters import Tensors
from fedgen.training.batches import count_passes

MAX_WEIGHTS = 1 << 27
"""The most weights, frozen ones included, of a model for which the coordinator computes a gradient."""

MAX_SAMPLES = 16


@skipped_when_debugging(set())
def find_zero_gradients(federation: Federation, final: Tensors) -> set[str]:
    """Return the names of the parameters without a gradient at the final weights; none if that cannot be tried."""
    model = federation.learner.model
    is_large = sum(each.numel() for each in model.skeleton.parameters()) > MAX_WEIGHTS
    if is_large or model.alternates or not model.has_gradients or federation.run_info.cross_silo:
        return set()
    has_gradient: dict[str, bool] = {}
    with suppress_unless_bug(), cuda_as_host(federation.only_workers_have_gpus):  # the pass runs the user's code
        has_gradient = _try_gradients(federation, final)
    # Weights that are still zero, like LoRA's second matrix, hold back the gradients of others only until they move.
    if any(is_moving and not final[name].any() for name, is_moving in has_gradient.items()):
        return set()
    names = {name for name, is_moving in has_gradient.items() if not is_moving}
    # A bias before a normalisation has no gradient, which is no fault unless the same holds for its layer's weight.
    other_weights = dict(model.skeleton.named_parameters()).keys() - names
    return names - {f"{name.removesuffix('weight')}bias" for name in other_weights if name.endswith("weight")}


def _try_gradients(federation: Federation, final: Tensors) -> dict[str, bool]:
    """Return for each trained parameter that the loss of some training samples reaches whether it has a gradient."""
    model, trainer = federation.learner.model, federation.learner.trainer
    count = max(min(MAX_SAMPLES, trainer.batch_size, int(federation.counts.sum())), model.smallest_batch)
    x, y = first_samples(federation.dataset, model, count)
    # As in training, micro-batches keep the passes within the memory plan.
    passes = count_passes(len(x), trainer.micro_batch_size, model.smallest_batch)
    has_gradient: dict[str, bool] = {}
    with model.trial_module() as module, isolated_rng(), torch.enable_grad():
        parameters = {name: module.get_parameter(name) for name in model.parameters.shapes}
        for name, parameter in parameters.items():
            parameter.data = final[name].to(parameter, copy=True)
        for batch in zip(x.tensor_split(passes), y.tensor_split(passes), strict=True):
            loss = model.batch_loss(module, *batch)
            gradients: Sequence[Tensor | None] = torch.autograd.grad(loss, [*parameters.values()], allow_unused=True)
            for name, gradient in zip(parameters, gradients, strict=True):
                if gradient is not None:
                    has_gradient[name] = has_gradient.get(name, False) or bool(gradient.any())
            del gradients  # before the next pass allocates its own
    return has_gradient
