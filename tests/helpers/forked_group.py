"""The ranks of the collective transport as forks of this process, with real gloo sockets and without Ray."""

import os
import pickle
import secrets
import signal
import sys
import warnings
from itertools import count
from multiprocessing import Pipe

from pretended import OnGpu
from torch.distributed import ProcessGroupGloo

from fedgen.clients.worker import Worker
from fedgen.federation import Federation
from fedgen.server.pools import process_groups
from fedgen.server.pools.pool import WorkLost
from fedgen.server.pools.process_groups import Membership
from fedgen.server.pools.rank import Command, Rank
from fedgen.server.run.runner import Runner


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
    """Stands in for `RayGroup`."""

    remote = True

    def __init__(self, federation, ranks, totals):
        self._totals = totals
        self.nodes = [*map(str, range(ranks))]
        self.is_intact = False
        self._numbers, self._pids = count(), []
        self._worker = Worker()
        data = federation.data, federation.client_split
        self._worker.federation = Federation(federation.experiment, *data, probe=federation.probe, on_host=False)

    def has_newcomers(self):
        return False

    def ask_survivors(self, function, *arguments):
        return None

    def form(self):
        self.close()
        key, size = secrets.token_bytes(32), len(self.nodes)
        self._pipe, there = Pipe()
        self._fork(Membership(0, size, "127.0.0.1", key, 60), None, there)
        there.close()
        port = self._pipe.recv()
        for rank in range(1, size):
            self._fork(Membership(rank, size, "127.0.0.1", key, 60), port, None)
        self.is_intact = True

    def _fork(self, membership, port, pipe):
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # about other threads
            pid = os.fork()
        if pid:
            self._pids.append(pid)
            return
        try:
            self._pipe.close()
            process_groups.nccl_group = MockNccl
            rank = Rank(self._worker, membership)
            if pipe:
                pipe.send(port := rank.groups.open_store())
            rank.join("127.0.0.1", port)
            while pipe:
                pipe.send_bytes(pickle.dumps(rank.execute(pickle.loads(pipe.recv_bytes()))))
        finally:
            os._exit(0)

    def call(self, function, *arguments, on_progress=None):
        self._pipe.send_bytes(pickle.dumps(Command(next(self._numbers), function, arguments)))
        reply = pickle.loads(self._pipe.recv_bytes())
        if reply.broken is not None:
            self.is_intact = False
            raise WorkLost(reply.broken)
        if reply.error is not None:
            raise reply.error
        for rank, usage in enumerate(reply.usage):
            self._totals.record_rank(f"rank {rank}", *usage, len(self.nodes))
        return reply.result

    def close(self):
        while self._pids:
            os.kill(pid := self._pids.pop(), signal.SIGKILL)
            os.waitpid(pid, 0)


def forking(patch):
    """Runs with the collective transport use forks; returns the list of their groups. patch(object, name, value)."""
    groups, plain = [], Runner._pool

    def pool(runner, journal, backend):
        runtime = runner.federation.experiment.runtime
        if not runtime.is_collective:
            return plain(runner, journal, backend)
        runner._room_bytes = sys.maxsize
        groups.append(ForkedGroup(runner.federation, runtime.workers, runner._usage))
        return groups[-1]

    patch(Runner, "_pool", pool)
    return groups
