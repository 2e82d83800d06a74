"""Decides whether a server has admitted too few updates for a round, and explains why."""

import torch

from fedgen.clients.remote_tensors import fetch_remote
from fedgen.server.rounds.exchange.outcome import Outcome
from fedgen.server.rounds.session import Session


def explain_skip(session: Session, outcome: Outcome) -> str:
    """Return the reason why the round is skipped, or "" if enough updates were admitted."""
    quorum = outcome.quorum
    if not quorum.met:
        return _explain_missed_quorum(session, outcome)
    experiment = session.federation.experiment
    is_setup = session.run_state.round < 0
    minimum = experiment.min_clients_of(experiment.data.clients if is_setup else experiment.cohort_size)
    if minimum == 1 or quorum.rows >= minimum:  # with noise, a round without any client counts like any other
        return ""
    if minimum > experiment.federation.min_clients:
        return f"{quorum.rows} updates were admitted, and secure aggregation needs {minimum}"
    return f"{quorum.rows} updates were admitted, and federation.min_clients = {minimum}"


def _explain_missed_quorum(session: Session, outcome: Outcome) -> str:
    quorum = outcome.quorum
    message = f"{quorum.rows} updates were admitted, aggregation needs {quorum.needed} to tolerate f = {quorum.f}"
    if quorum.rejected:
        message += f" (aggregation.f = {quorum.configured_f} less {quorum.rejected} rejected)"
    rejected = torch.tensor(list(outcome.rejected), dtype=torch.int64)
    honest_rejected = rejected[~session.federation.byzantine_among(rejected, session.run_state.round)].tolist()
    if not honest_rejected:
        return message
    reason = outcome.rejected[honest_rejected[0]]
    return f"{message}; honest updates were rejected ({reason}): {_advise_on_divergence(session)}"


def _advise_on_divergence(session: Session) -> str:
    training = session.federation.experiment.training
    if training.server is not None and not fetch_remote(session.run_state.state["model"]).isfinite().all():
        return "the global model is not finite, so check training.server"
    if training.fit is not None:  # which refuses training.clip_norm
        return "lower training.optimizer.lr or check training.fit"
    if session.federation.method_traits.gradients:
        return "lower training.optimizer.lr or set training.clip_norm"
    return "lower training.optimizer.lr"
