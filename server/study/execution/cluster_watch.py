"""Follows the size of a study's cluster from a process of its own, as the study's process must stay able to fork."""

from functools import partial
from time import monotonic

from fedgen.server.pools.on_ray.ray_cluster import JoinedCluster
from fedgen.server.pools.pool import Interrupt
from fedgen.server.study.execution.cluster_capacity import Capacity, RunSize, follow_cluster
from fedgen.server.study.execution.pool_process import PoolProcess
from fedgen.server.study.execution.process_loop import ProcessCall

INTERVAL_S = 1.0

DEMAND_NOTE = (
    "the study asks for workers for its waiting runs, so an autoscaler may add nodes, which cost money until it ends; "
    "--runs-at-once (runs_at_once) sets a limit"
)


class ClusterWatch:
    """Asks a process again and again for the `capacity` of the cluster. If that process fails, the last one stays."""

    def __init__(self, process: PoolProcess, cluster: JoinedCluster | None, size: RunSize) -> None:
        self.capacity = Capacity(fitting=1, requested=0)
        self.process = process
        self._follow = partial(_follow, cluster, size)
        self._is_asking = False
        self._answered_at = 0.0

    def update(self, unfinished: int) -> None:
        """Take the last answer or ask again, without waiting."""
        if self._is_asking and self.process.connection.poll():
            self.capacity = self.process.receive_answer() or self.capacity
            self._is_asking = False
            self._answered_at = monotonic()
        elif not self._is_asking and monotonic() - self._answered_at > INTERVAL_S:
            self.process.send(ProcessCall(partial(self._follow, unfinished)))
            self._is_asking = True

    def await_first_answer(self, unfinished: int, interrupt: Interrupt) -> None:
        self.update(unfinished)
        while self._is_asking and not interrupt.requested:
            self.process.connection.poll(INTERVAL_S)
            self.update(unfinished)


def _follow(cluster: JoinedCluster | None, size: RunSize, unfinished: int) -> Capacity:
    if cluster is not None:
        cluster.adopt()
    return follow_cluster(size, unfinished)
