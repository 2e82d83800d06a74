"""SPSA with a server: every worker steps its own replica of the model."""

from __future__ import annotations

from fedgen.contracts import Inbox
from fedgen.federation import Federation
from fedgen.machine.device import HOST
from fedgen.parameters import Tensors
from fedgen.server.pools.pool import Interrupt, Pool, SerialPool
from fedgen.server.rounds.loop import Control, Session
from fedgen.server.rounds.star import StarLoop
from fedgen.spsa.method import Spsa
from fedgen.spsa.replica_pool import ReplicaPool, Replicated, build_lazy_state
from fedgen.spsa.rounding_noise import describe_rounding_noise, needs_noise_trial


class ReplicatedStar(StarLoop):
    """The server-based loop of a method whose clients apply the messages of all clients."""

    def initial_state(self, federation: Federation) -> Tensors:
        if federation.learner.device == HOST:
            return super().initial_state(federation)
        return build_lazy_state(federation)

    def initial_handles(self, federation: Federation) -> Tensors:
        return build_lazy_state(federation)

    def wrap_pool(self, pool: Pool) -> Pool:
        return ReplicaPool(pool)

    def resident_state(self, session: Session) -> Tensors:
        """Every rank steps and reads its own replica, without the others."""
        if not _has_replicas(session):
            return super().resident_state(session)
        return _move_to_replicas(session, ReplicaPool(SerialPool(session.federation, Interrupt())))

    def run(self, session: Session, control: Control) -> None:
        note_rounding_noise(session, control)
        super().run(session, control)

    def before_round(self, session: Session) -> None:
        run_state = session.run_state
        if _has_replicas(session) and not isinstance(run_state.state["model"], Replicated):
            run_state.state = _move_to_replicas(session, session.pool)
        super().before_round(session)

    def update_state(self, session: Session, inbox: Inbox) -> Tensors:
        model = session.run_state.state["model"]
        if isinstance(model, Replicated):
            method = session.federation.method
            relayed_inbox = method.relay(inbox) if isinstance(method, Spsa) else inbox
            return model.apply_step(relayed_inbox, session.run_state.round)
        return super().update_state(session, inbox)


def note_rounding_noise(session: Session, control: Control) -> None:
    """Before the first exchange, let a worker find out whether rounding drowns the derivatives."""
    federation = session.federation
    if session.run_state.round == -federation.method.setup_rounds and needs_noise_trial(federation):
        (note,) = session.evaluated(describe_rounding_noise, [None], None)
        if note:
            control.note(note)


def _move_to_replicas(session: Session, pool: Pool) -> Tensors:
    """Return the session's state with its model kept by the workers of the pool."""
    is_initial = session.run_state.round == 0 and session.federation.method.setup_rounds == 0
    return Replicated.move_to_workers(pool, session.run_state.state, is_initial)


def _has_replicas(session: Session) -> bool:
    """Return whether the workers keep the model. A method wrapper could update it differently from the log."""
    federation = session.federation
    saves_copies = bool(session.pool.nodes) or federation.learner.device != HOST
    return not federation.experiment.training.wrappers and isinstance(session.pool, ReplicaPool) and saves_copies
