"""The ranks of the collective transport as forks of this process, with real gloo sockets and without Ray."""

import os
import pickle
import secrets
import signal
import sys
import warnings
from contextlib import suppress
from itertools import count
from multiprocessing import Pipe
from multiprocessing.connection import wait

from pretended import OnGpu
from torch.distributed import ProcessGroupGloo

from fedgen.clients.worker import Worker
from fedgen.federation import Federation
from fedgen.machine.device import GpuLost
from fedgen.server.doctor import transfer as transfer_doctor
from fedgen.server.pools.collective import process_groups
from fedgen.server.pools.collective.group_failures import RankFailure, group_error
from fedgen.server.pools.collective.process_groups import Membership
from fedgen.server.pools.collective.rank import Command, Rank, RankReply
from fedgen.server.pools.on_ray.ray_group import confirm_connection
from fedgen.server.pools.pool import Usage
from fedgen.server.pools.worker_output import show_output
from fedgen.server.run.pool_factory import PoolFactory


class MockNccl:
    """Moves tensors of the mock GPU over gloo, without a copy to the host. Like NCCL, it refuses host tensors."""

    def __init__(self, store, member):
        options = ProcessGroupGloo._Options()
        options._devices = [ProcessGroupGloo.create_device(hostname=member.address)]
        self._gloo = ProcessGroupGloo(store, member.rank, member.size, options)

    def eager_connect_single_device(self, device): ...

    def abort(self): ...

    def __getattr__(self, name):
        def collective(*arguments):
            assert all(isinstance(each, OnGpu | int | list) for each in arguments), "NCCL takes only device tensors"
            return getattr(self._gloo, name)(*(getattr(each, "held", each) for each in arguments))

        return collective


class ForkedGroup:
    """Stands in for `RayGroup`. It raises GpuLost where that would replace a worker."""

    remote = True

    def __init__(self, federation, ranks, totals):
        self._totals = totals
        self.nodes = [*map(str, range(ranks))]
        self.is_intact = False
        self._numbers, self._pids, self._pipes = count(), [], []
        self._has_connected, self._warnings = False, set()
        self._worker = Worker()
        data = federation.data, federation.client_split
        self._worker.federation = Federation(federation.experiment, *data, probe=federation.probe, on_host=False)

    def map(self, task, items, shared, keep=0):
        """Run tasks outside the group, as for the scoring of the saved model. As on Ray, that ends the group."""
        self.close()
        return iter([self._worker.run(task, shared, item) for item in items])

    def has_newcomers(self):
        return False

    def ask_survivors(self, function, *arguments):
        return None

    def replace_survivors(self): ...

    def await_workers(self): ...

    def form(self):
        self.close()
        key, size = secrets.token_bytes(32), len(self.nodes)
        self._fork(Membership(0, size, "127.0.0.1", key, 60), None)
        port = self._pipes[0].recv()
        for rank in range(1, size):
            self._fork(Membership(rank, size, "127.0.0.1", key, 60), port)
        self.call(confirm_connection)
        self.is_intact = self._has_connected = True

    def _fork(self, membership, port):
        here, pipe = Pipe()
        self._pipes.append(here)
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # about other threads
            pid = os.fork()
        if pid:
            self._pids.append(pid)
            pipe.close()
            return
        try:
            for other in self._pipes:
                other.close()
            process_groups.nccl_group = MockNccl
            signal.signal(signal.SIGUSR1, lambda *_: rank.abort())
            rank = Rank(self._worker, membership)
            if port is None:
                pipe.send(port := rank.groups.open_store())
            reply = rank.join("127.0.0.1", port)
            while reply.broken is None:
                reply = rank.execute(pickle.loads(pipe.recv_bytes()))
                if reply.broken is None:
                    pipe.send_bytes(pickle.dumps(reply))
            pipe.send_bytes(pickle.dumps(reply))
            signal.pause()
        finally:
            os._exit(0)

    def call(self, function, *arguments, on_progress=None):
        if not self._pipes:
            raise group_error([], {}, False, True)
        with suppress(OSError):
            self._pipes[0].send_bytes(pickle.dumps(Command(next(self._numbers), function, arguments)))
        first = self._pipes.index(wait(self._pipes)[0])
        reply = self._receive(first)
        if reply is None or reply.broken is not None:
            raise self._end_broken_group({first: reply})
        show_output(reply.output, self._warnings)
        if reply.error is not None:
            raise reply.error
        for rank, usage in enumerate(reply.usage):
            self._totals.record_rank(f"rank {rank}", *usage, len(self.nodes))
        return reply.result

    def _receive(self, rank):
        """Return a rank's reply, or None if it has died."""
        with suppress(EOFError, OSError):
            return pickle.loads(self._pipes[rank].recv_bytes())

    def _end_broken_group(self, replies):
        for rank, pid in enumerate(self._pids):
            if rank not in replies:
                if not self._pipes[rank].poll(0.5):
                    os.kill(pid, signal.SIGUSR1)
                replies[rank] = self._receive(rank) if self._pipes[rank].poll(2) else RankReply(broken=RankFailure())
        losses = [f"worker {rank} died" for rank, reply in replies.items() if reply is None]
        failures = {f"rank {rank} (a fork)": reply.broken for rank, reply in sorted(replies.items()) if reply}
        error = group_error(losses, failures, not self.is_intact, self._has_connected)
        self.close()
        return GpuLost(str(error)) if any(failure.lost_gpu for failure in failures.values()) else error

    def close(self):
        self.is_intact = False
        while self._pids:
            os.kill(pid := self._pids.pop(), signal.SIGKILL)
            os.waitpid(pid, 0)
            self._pipes.pop().close()


def forking(patch):
    """Runs with the collective transport use forks; returns the list of their groups. patch(object, name, value)."""
    groups = []
    start_real_pool = PoolFactory.start

    def start(factory, backend, log_event):
        runtime = factory.federation.experiment.runtime
        if not runtime.is_collective:
            return start_real_pool(factory, backend, log_event)
        factory.free_bytes = sys.maxsize
        groups.append(ForkedGroup(factory.federation, runtime.workers, factory.usage))
        return groups[-1]

    patch(PoolFactory, "start", start)
    patch(transfer_doctor, "RayGroup", lambda federation, ranks, interrupt: ForkedGroup(federation, ranks, Usage()))
    return groups
