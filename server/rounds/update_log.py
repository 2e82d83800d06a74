"""The update log of a method such as SPSA, from which clients that join late rebuild the model."""

from __future__ import annotations

from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.parameters import Tensors
from fedgen.server.pools.pool import results_of
from fedgen.server.rounds.loop import Session
from fedgen.server.store.checkpoint import digest


def append_to_log(session: Session, state: Tensors) -> int:
    """Append the round that led to `state` to the log, if the method has one. Return the number of bytes."""
    log = session.federation.method.log()
    header, entry = (b"", b"") if log is None else log.added(state)
    if entry:
        session.journal.update(header, entry)
    return len(entry)


def admit_newcomers(session: Session) -> None:
    """Let newcomers rebuild the model from the update log. Raises FedgenError unless it is equal bit for bit."""
    federation, run_state = session.federation, session.run_state
    log = federation.method.log()
    if log is None or federation.method.setup_rounds:  # the log holds no exchange before round 0
        return
    if not (newcomers := federation.participants.newcomers(run_state.round).tolist()):
        return
    sent = session.journal.updates()
    digests = session.pool.map(_digests, [sent], run_state.state)
    ((sha256, of_others),) = results_of(digests, f"clients {newcomers} could not replay the log")
    if sha256 != of_others:
        raise FedgenError(f"clients {newcomers} reach a different model than the others by replaying the log")
    session.journal.event("newcomers", run_state.round, clients=newcomers, log_bytes=len(sent), sha256=sha256)


def _digests(federation: Federation, current: Tensors, sent: bytes) -> tuple[str, str]:
    log = federation.method.log()
    state = federation.method.initial_state(0)
    for _, after in log.replayed(state, sent, None) if log is not None and sent else ():
        state = after
    return digest(state), digest(current)
