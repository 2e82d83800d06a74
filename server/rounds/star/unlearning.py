"""Backdoor unlearning on the server's trusted samples, at the end of a run."""

from torch import Tensor

from fedgen.federation import Federation
from fedgen.parameters import Tensors, canonical
from fedgen.server.formatting import round_name
from fedgen.server.pools.pool import results_or_raise
from fedgen.server.rounds.session import Session
from fedgen.training.unlearning import unlearn_backdoors


def unlearn_if_wanted(session: Session, state: Tensors) -> Tensors:
    """Return the state after backdoor unlearning, if the run has any. It comes last, so no attacker can undo it."""
    experiment = session.federation.experiment
    round = session.run_state.round
    if not experiment.aggregation.unlearning_samples:
        return state
    results = session.pool.map(_unlearn, [round], {"model": state["model"]})
    (model,) = results_or_raise(results, f"{round_name(round)}: the server could not unlearn backdoors")
    return {**state, "model": canonical(model.to(state["model"].device))}


def _unlearn(federation: Federation, state: Tensors, round: int) -> Tensor:
    """Unlearn as a task of a worker, which has the GPU if the run uses one."""
    learner = federation.learner
    classes = federation.dataset.targets.outputs
    x, y = federation.samples_at(federation.unlearning_indices)
    lr = federation.experiment.aggregation.unlearning_lr
    seed = federation.streams.seed_for("unlearning", 0, round)
    return unlearn_backdoors(learner.model, state["model"].to(learner.device), x, y, classes, lr, seed)
