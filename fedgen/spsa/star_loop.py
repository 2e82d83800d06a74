"""SPSA with a server. The round is that of `StarLoop`; this file only decides where the model is kept.

Usually the coordinator keeps the model, and sends it to the workers in every round. With SPSA, a few bytes determine
each step. So every worker keeps a replica instead and steps it, and the coordinator has only a `ReplicatedModel`, a
tensor whose values it fetches when it needs them. A serial run on the CPU sends nothing anyway, and has no replicas.
"""

from dataclasses import replace

from fedgen.contracts import Inbox
from fedgen.federation import Federation
from fedgen.machine.device import HOST
from fedgen.parameters import Tensors
from fedgen.server.pools.pool import Interrupt, Pool, SerialPool
from fedgen.server.rounds.loop import Control
from fedgen.server.rounds.session import Session
from fedgen.server.rounds.star.loop import StarLoop
from fedgen.spsa.default_rate import REPORT_BYTES
from fedgen.spsa.method import Spsa
from fedgen.spsa.rate_exchange import count_transmissions, is_measurement_due, measure_rate
from fedgen.spsa.rate_revision import revise_rate
from fedgen.spsa.replica_pool import ReplicaPool, ReplicatedModel, build_lazy_state
from fedgen.spsa.rounding_noise import describe_rounding_noise, needs_noise_trial
from fedgen.spsa.state import build_rate_tensors
from fedgen.tracking.record import RoundRecord


class ReplicatedStarLoop(StarLoop):
    """The server-based loop of a method whose clients apply the messages of all clients.

    Its methods are in the order in which a run calls them.
    """

    def initial_state(self, federation: Federation) -> Tensors:
        """Create the state of a run on this machine. On a GPU, the model is left for the replica to build."""
        if federation.learner.device == HOST:
            return super().initial_state(federation)
        return build_lazy_state(federation)

    def initial_handles(self, federation: Federation) -> Tensors:
        """Create the state of a run on a cluster, whose workers build the model themselves."""
        return build_lazy_state(federation)

    def wrap_pool(self, pool: Pool) -> Pool:
        """Make the pool pass each worker's own replica to the tasks that take the model."""
        return ReplicaPool(pool)

    def resident_state(self, session: Session) -> Tensors:
        """Prepare the state of a worker of the collective transport, which runs the whole loop itself."""
        if not _uses_replicas(session):
            return super().resident_state(session)
        # It steps and reads its replica without the other workers, so it acts as a pool that has only itself.
        own_pool = ReplicaPool(SerialPool(session.federation, Interrupt()))
        return _move_to_replicas(session, own_pool)

    def run(self, session: Session, control: Control) -> None:
        note_rounding_noise(session, control)
        super().run(session, control)

    def run_round(self, session: Session, evaluate: bool) -> RoundRecord:
        """Hand the model over to the workers after a start or a resume, and measure the rate before the first step."""
        run_state = session.run_state
        if _uses_replicas(session) and not isinstance(run_state.state["model"], ReplicatedModel):
            run_state.state = _move_to_replicas(session, session.pool)
        if not is_measurement_due(session):
            if changes := revise_rate(session):
                run_state.state = _with_changes(run_state.state, changes)
            return super().run_round(session, evaluate)
        rate, senders = measure_rate(session, run_state.state["model"])
        run_state.state = _with_changes(run_state.state, build_rate_tensors(rate))
        record = super().run_round(session, evaluate)
        up = record.bytes.up + REPORT_BYTES * count_transmissions(session.federation, senders)
        down = record.bytes.down + REPORT_BYTES * session.federation.run_info.clients
        return replace(record, bytes=replace(record.bytes, up=up, down=down))

    def update_state(self, session: Session, inbox: Inbox) -> Tensors:
        """Send the round's messages to the replicas, instead of calling `server_update` in this process."""
        model = session.run_state.state["model"]
        if not isinstance(model, ReplicatedModel):
            return super().update_state(session, inbox)
        method = session.federation.method
        relayed_inbox = method.relay(inbox) if isinstance(method, Spsa) else inbox
        return model.apply_step(relayed_inbox, session.run_state.round)


def note_rounding_noise(session: Session, control: Control) -> None:
    """Before the first exchange, let a worker find out whether rounding drowns the derivatives."""
    federation = session.federation
    is_first_exchange = session.run_state.round == -federation.method.setup_rounds
    if is_first_exchange and needs_noise_trial(federation):
        (note,) = session.run_evaluation(
            describe_rounding_noise, items=[None], shared=None
        )  # one task without arguments
        if note:
            control.note(note)


def _with_changes(state: Tensors, changes: Tensors) -> Tensors:
    """Return the state with other tensors besides the model, which its replicas get too."""
    model = state["model"]
    return model.with_changes(changes) if isinstance(model, ReplicatedModel) else state | changes


def _move_to_replicas(session: Session, pool: Pool) -> Tensors:
    """Return the session's state with its model kept by the workers of the pool."""
    is_initial = session.run_state.round == 0 and session.federation.method.setup_rounds == 0
    return ReplicatedModel.move_to_workers(pool, session.run_state.state, is_initial)


def _uses_replicas(session: Session) -> bool:
    """Return whether the workers keep the model."""
    federation = session.federation
    if federation.experiment.training.wrappers:  # a wrapper could change the model in a way that is not in the log
        return False
    if not isinstance(session.pool, ReplicaPool):  # the session was built without `wrap_pool`
        return False
    has_workers = bool(session.pool.nodes)
    is_on_gpu = federation.learner.device != HOST  # where a second copy of the model may not fit
    return has_workers or is_on_gpu
