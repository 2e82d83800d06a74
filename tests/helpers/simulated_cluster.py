"""A cluster in one process: everything crosses as a copy, every byte on a link is counted, and nodes can be lost."""

from collections import Counter
from copy import copy
from functools import cached_property
from itertools import count

from torch import Tensor
from torch.utils.weak import WeakTensorKeyDictionary

from fedgen.basics.leaves import RemoteRef, extract_leaves, with_leaves
from fedgen.clients.remote_tensors import portable
from fedgen.clients.worker import Worker
from fedgen.federation import Federation
from fedgen.machine.device import on_host
from fedgen.parameters import canonical
from fedgen.server.pools.on_ray.ray_broadcast import INLINE_BYTES
from fedgen.server.pools.pool import TaskItems, WorkLost
from fedgen.server.run.pool_factory import PoolFactory
from fedgen.server.run.trial_worker import TrialWorker

COORDINATOR = "coordinator"


def size_of(record):
    return sum(tensor.nbytes for tensor in extract_leaves(record, Tensor)[1])


def held_bytes(tensor):
    """Also of a tensor of the mock GPU, without a copy that its tracer would count."""
    return getattr(tensor, "held", tensor).numpy().tobytes()


def copied(record):
    return with_leaves(record, Tensor, lambda tensor: canonical(tensor.clone()))


class SimulatedCluster:
    """One worker on each node. received {node: bytes}; lose_at: the items before which a node is lost."""

    remote = True

    def __init__(self, federation, nodes=3, lose_at=()):
        self.nodes = [f"node {number}" for number in range(nodes)]
        self.received = Counter()
        self.sent_by_coordinator = 0
        self.items = 0
        self._lose_at = lose_at
        self._federation = federation
        self._workers = {node: self._worker() for node in self.nodes}
        self._stores = {node: {} for node in (*self.nodes, COORDINATOR)}
        self._numbers = count()
        self._shared = WeakTensorKeyDictionary()

    def _worker(self):
        worker = Worker()
        federation = self._federation
        worker.federation = copy(federation)
        if federation.experiment.training.device == "cuda":
            data = federation.data, federation.client_split
            worker.federation = Federation(federation.experiment, *data, probe=federation.probe, on_host=False)
        return worker

    def map(self, task, items, shared, keep=0):
        shared = portable(shared)
        for tensor in extract_leaves(shared, Tensor)[1]:  # as in Ray's pool, a large one is sent once while it lives
            self.sent_by_coordinator += tensor.nbytes * (tensor not in self._shared)
            if tensor.nbytes >= INLINE_BYTES:
                self._shared[tensor] = True
        places = items.nodes if isinstance(items, TaskItems) and items.nodes else [""] * len(items)
        for number, place in enumerate(places):
            node = place or self.nodes[number % len(self.nodes)]
            self.items += 1
            if self.items in self._lose_at:
                self._stores[node].clear()
                self._workers[node] = self._worker()
            yield self._computed(node, task, shared, portable(items[number]), keep)

    def _computed(self, node, task, shared, item, max_references):
        self.sent_by_coordinator += size_of(item)
        inputs = with_leaves(copied((shared, item)), RemoteRef, lambda held: RemoteRef(self._pulled(node, held)))
        before = copied(inputs)
        result = self._workers[node].run(task, *inputs)
        for now, then in zip(extract_leaves(inputs, Tensor)[1], extract_leaves(before, Tensor)[1], strict=True):
            assert held_bytes(now) == held_bytes(then), "a task has changed its inputs"
        assert len(extract_leaves(result, RemoteRef)[1]) <= max_references
        result = with_leaves(copied(result), RemoteRef, lambda held: self._stored(node, held.value))
        self.received[COORDINATOR] += size_of(result)
        return with_leaves(result, Tensor, on_host)

    def _stored(self, node, value):
        number = next(self._numbers)
        self._stores[node][number] = value
        return RemoteRef(number, node)

    def _pulled(self, node, held):
        if held.value not in self._stores[held.node]:
            raise WorkLost("a result of a worker was lost with its machine (simulated)")
        if held.value not in self._stores[node]:
            self._stores[node][held.value] = self._stores[held.node][held.value]
            self.received[node] += size_of(self._stores[node][held.value])
        return self._stores[node][held.value]

    def fetch(self, held):
        return with_leaves(copied(self._pulled(COORDINATOR, held)), Tensor, on_host)

    def close(self):
        self._stores = None


class OnHost:
    """A GPU's tensor in the object store."""

    def __init__(self, tensor):
        self.tensor, self.device = on_host(tensor), tensor.device


class OneGpuCluster(SimulatedCluster):
    """Runs all tasks on one worker, and stores results on the host as Ray does. The mock's peak is then a worker's."""

    def _worker(self):
        return None

    @cached_property
    def _only_worker(self):
        return super()._worker()

    def _computed(self, node, task, shared, item, max_references):
        inputs = with_leaves((shared, item), RemoteRef, lambda held: RemoteRef(self._uploaded(held)))
        result = self._only_worker.run(task, *inputs)
        result = with_leaves(
            result, RemoteRef, lambda held: self._stored(node, with_leaves(held.value, Tensor, OnHost))
        )
        return with_leaves(result, Tensor, on_host)

    def _uploaded(self, held):
        return with_leaves(self._stores[held.node][held.value], OnHost, lambda each: each.tensor.to(each.device))

    def fetch(self, held):
        return with_leaves(self._stores[held.node][held.value], OnHost, lambda each: each.tensor)


class SimulatedTrialPool:
    """Calls the functions of the worker that prepares a GPU run in this process."""

    def map(self, task, items, shared):
        return [task(None, shared, item) for item in items]


def simulate(monkeypatch, kind=SimulatedCluster, **settings):
    """Runs with runtime.backend = "ray" use a simulated cluster; returns the list to which each is added."""
    clusters = []
    start_real_pool = PoolFactory.start

    def start(factory, backend, log_event):
        if backend.name != "ray":
            return start_real_pool(factory, backend, log_event)
        clusters.append(kind(factory.federation, **settings))
        return clusters[-1]

    monkeypatch.setattr(PoolFactory, "start", start)
    monkeypatch.setattr(TrialWorker, "_start", lambda worker: SimulatedTrialPool())
    return clusters
