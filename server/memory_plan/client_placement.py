"""Decides where client state waits for the next round: on the GPU, in the host's memory, or in files.

In either memory, it may take half of what the rounds leave free. That is measured again after every round, so runs that
share a machine give way to each other. The place never changes a result.
"""

from functools import partial

from fedgen.federation import Federation
from fedgen.machine.device import HOST, spare_gpu_bytes
from fedgen.server.memory_plan.round_memory import WorkerMemory, assumed_broadcast
from fedgen.server.pools.system_limits import free_bytes
from fedgen.server.rounds.session import Session
from fedgen.server.store.checkpoint import RunState


class ClientPlacement:
    """Places the client state of one run. The GPU is used only if this process trains the clients."""

    def __init__(self, federation: Federation) -> None:
        self._federation = federation
        self._may_use_gpu = federation.learner.device != HOST and not federation.experiment.cross_silo
        self._on_gpu_bytes = 0
        self._planned_bytes: int | None = None

    def after_round(self, session: Session, node_room_bytes: int | None) -> None:
        """Move the committed state to where it has room. `node_room_bytes` is the room on the nodes of a cluster."""
        run_state = session.run_state
        store = run_state.clients
        if self._may_use_gpu and not (session.pool.nodes or store.is_remote) and store.gpu_row_bytes:
            client_count = len(self._federation.counts)
            size = client_count * store.gpu_row_bytes
            if 2 * size <= spare_gpu_bytes() + self._on_gpu_bytes:
                store.move_to_gpu(self._federation.learner.device, client_count)
                self._on_gpu_bytes = size
            else:
                self.leave_gpu(run_state)
        store.settle(node_room_bytes, partial(self._host_room_bytes, run_state))

    def leave_gpu(self, run_state: RunState) -> bool:
        """Keep the state off the GPU for the rest of the run. Return whether that has freed any memory."""
        self._may_use_gpu = False
        return run_state.clients.move_to_host()

    def _host_room_bytes(self, run_state: RunState) -> int:
        federation = self._federation
        if self._planned_bytes is None:
            plan = WorkerMemory(federation, run_state.state, assumed_broadcast(federation), workers=0)
            is_planned = not (federation.method_traits.own_server or federation.experiment.training.on_gpu)
            self._planned_bytes = plan.device().total() if is_planned else 0
        return max(0, (free_bytes() or 0) - self._planned_bytes) // 2
