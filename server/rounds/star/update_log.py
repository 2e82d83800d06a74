"""The update log of a method such as SPSA, from which clients that join late rebuild the model."""

from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.parameters import Tensors
from fedgen.server.pools.pool import results_or_raise
from fedgen.server.rounds.session import Session
from fedgen.server.store.checkpoint import digest


def append_to_log(session: Session, state: Tensors) -> int:
    """Append the round that led to `state` to the log, if the method has one. Return the number of bytes."""
    log = session.federation.method.log()
    if log is None:
        return 0
    header, entry = log.added(state)
    if entry:
        session.journal.update(header, entry)
    return len(entry)


def admit_newcomers(session: Session) -> None:
    """Let newcomers rebuild the model from the update log. Raises FedgenError unless it is equal bit for bit."""
    federation = session.federation
    run_state = session.run_state
    log = federation.method.log()
    if log is None or federation.method.setup_rounds:  # the log holds no exchange before round 0
        return
    newcomers = federation.participants.newcomers(run_state.round).tolist()
    if not newcomers:
        return
    log_bytes = session.journal.updates()
    digests = session.pool.map(_digests, [log_bytes], run_state.state)
    ((replayed_hash, current_hash),) = results_or_raise(digests, f"clients {newcomers} could not replay the log")
    if replayed_hash != current_hash:
        raise FedgenError(f"clients {newcomers} reach a different model than the others by replaying the log")
    session.journal.event(
        "newcomers", run_state.round, clients=newcomers, log_bytes=len(log_bytes), sha256=replayed_hash
    )


def _digests(federation: Federation, current: Tensors, log_bytes: bytes) -> tuple[str, str]:
    """Return the hashes of the state that the log replays to, and of the current state."""
    log = federation.method.log()
    state = federation.method.initial_state(0)
    if log is not None:
        header, _ = log.added(current)  # which is written only with the first entry
        for _, after in log.replayed(state, log_bytes or header, None):
            state = after
    return digest(state), digest(current)
