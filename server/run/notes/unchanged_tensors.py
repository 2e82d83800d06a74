"""Names the trained tensors that still have their initial values after the last round.

Tensors are named if the loss does not reach them, if their gradient is exactly zero, or if none has changed. Others may
only take steps too small for float32, and are named only under a coordinate-wise rule or with `training.fit`, unless
the method is personalised. The bias of a layer that has changed is exempt. Nothing is said without a common model.
"""

from collections.abc import Callable
from functools import cache, partial

import torch
from torch import Tensor

from fedgen.basics.notes import Topic
from fedgen.custom.cuda_redirection import cuda_as_host
from fedgen.federation import Federation
from fedgen.federation.notes.state_notes import list_names
from fedgen.machine.device import HOST, on_host
from fedgen.models.weights_on_demand import SavedModel
from fedgen.parameters import Tensors
from fedgen.server.rounds.loop import Loop
from fedgen.server.run.notes.zero_gradients import find_zero_gradients
from fedgen.server.store.checkpoint import RunState

MAX_WEIGHTS = 1 << 27
"""The most weights that are built again for the comparison. Mapped and shared frozen ones cost nothing."""

ROUNDING = 1e-6
"""The change, relative to a tensor's largest value, that averaging equal models or SPSA's grid can cause."""

MIXING_ROUNDING = 1e-4
"""The same for the mean of peers that average different models."""

COORDINATE_WISE = ("median", "trimmed_mean", "bulyan", "meamed", "phocas")


def describe_unchanged(federation: Federation, loop: Loop, run_state: RunState) -> str:
    """Return a warning that names these tensors, or "" if there is none."""
    if run_state.round <= 0 or loop.end_to_end_encrypted or not _is_comparable(federation):
        return ""
    row = loop.final_model(federation, run_state)
    if row.shape != (federation.method.layout.size,):  # a custom method may keep something else
        return ""

    # `names` are all unchanged tensors, and `unused` those of them that get no gradient, or one of zero. The search for
    # zero gradients needs a backward pass, so it runs at most once, and only if needed.
    final = federation.method.layout.view(on_host(row))
    find_stuck = cache(partial(find_zero_gradients, federation, final))
    names = _find_unchanged(federation, final, find_stuck)
    is_whole_model = len(names) == len(federation.learner.model.parameters.shapes)
    unused = [name for name in names if name in federation.learner.model.reach.unused or name in find_stuck()]

    # The first two remedies are for `unused`. The cases after them blame another cause, or name only `unused`.
    rule = federation.experiment.aggregation.rule.name
    remedy = "if the loss does not depend on them, freeze them with requires_grad_(False)"
    if not set(unused) <= set(federation.learner.model.reach.unused):
        remedy = (
            "their gradient is exactly zero, as behind torch.sign, zero weights or dead ReLUs; correct that, or freeze "
            "them with requires_grad_(False)"
        )
    if federation.method.personal and not is_whole_model:  # the others may be layers that clients keep
        names = unused
    elif rule in COORDINATE_WISE and names != unused:
        remedy = (
            f"{rule!r} keeps a coordinate that few clients change, as in embeddings, so set aggregation.rule = "
            '"geometric_median"'
        )
    elif is_whole_model:
        remedy = "check the learning rate, and that the updates reach the model"
    elif not federation.experiment.training.fit:  # the steps of the others may be too small for float32
        names = unused

    if not names:
        return ""
    return Topic.UNCHANGED.warning(f"the trained tensors {list_names(names)} never changed; {remedy}")


def _is_comparable(federation: Federation) -> bool:
    """Return whether the run has a common model, whose initial weights are cheap to build again."""
    traits = federation.method_traits
    if traits.local or traits.one_shot or traits.own_server or federation.evaluator_client_state:
        return False
    model = federation.learner.model
    has_all_tensors = model.parameters.shapes.items() <= federation.method.layout.shapes.items()
    builds_frozen_weights = not isinstance(model, SavedModel) and model.shared_weights is None
    built = (each for each in model.skeleton.parameters() if each.requires_grad or builds_frozen_weights)
    return has_all_tensors and sum(each.numel() for each in built) <= MAX_WEIGHTS


def _find_unchanged(federation: Federation, final: Tensors, find_stuck: Callable[[], set[str]]) -> list[str]:
    """Return the names of the parameters whose final values are the initial ones."""
    model = federation.learner.model
    with cuda_as_host(federation.only_workers_have_gpus):
        initial = model.layout.view(_initial_row(federation, 0))
    tolerance = ROUNDING if federation.run_info.gossip or federation.method_traits.replicated else 0.0
    local = model.policy.local_parameters(model.skeleton)
    trained = [name for name in model.parameters.shapes if initial[name].numel() and name not in local]
    changed = {name for name in trained if not _is_close(initial[name], final[name], tolerance)}
    if federation.experiment.merges_models and not federation.experiment.gossip.seed_agreement:
        suspects = {*model.reach.unused, *(find_stuck() if model.copies_inputs else ())}
        changed -= _find_only_averaged(federation, final, changed & suspects)
    # A bias before a normalisation or a softmax has no gradient, although its layer learns.
    biases = {f"{name.removesuffix('weight')}bias" for name in changed}
    return [name for name in trained if name not in changed and name not in biases]


def _find_only_averaged(federation: Federation, final: Tensors, suspects: set[str]) -> set[str]:
    """Return the `suspects` that equal the mean of the peers' initial values, which doubly stochastic mixing keeps."""
    model, peers = federation.learner.model, federation.experiment.data.clients
    if not suspects or peers * model.layout.size > MAX_WEIGHTS:
        return set()
    with cuda_as_host(federation.only_workers_have_gpus):
        rows = (_initial_row(federation, peer) for peer in range(peers))
        mean = model.layout.view(sum(rows, start=next(rows)) / peers)
    return {name for name in suspects if _is_close(mean[name], final[name], MIXING_ROUNDING)}


def _initial_row(federation: Federation, replica: int) -> Tensor:
    """Build the initial weights [d] on the host, as the GPU may have no room for another model."""
    model = federation.learner.model
    return model.initial(federation.run_info.streams, replica, out=torch.empty(model.layout.size, device=HOST))


def _is_close(initial: Tensor, final: Tensor, tolerance: float) -> bool:
    return bool((final - initial).abs_().max() <= tolerance * initial.abs().max())
