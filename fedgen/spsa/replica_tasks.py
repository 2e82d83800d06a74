"""A worker's own copy of the state, for methods such as SPSA whose clients apply the messages of all clients.

A call names the version of the state that it needs, with the last steps that lead there. A worker that is further
behind says so, and is called again with a snapshot and all steps since.

To hold a large model only once, a replica keeps its weights in the memory of SPSA's *probe*, the module with which
losses are measured. Other work, such as an evaluation, can overwrite that memory, and the replica is then rebuilt.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NoReturn
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from fedgen.basics.leaves import with_leaves
from fedgen.clients.placing import ON_DEVICE
from fedgen.contracts import Inbox
from fedgen.federation import Federation
from fedgen.parameters import Array, Tensors, canonical
from fedgen.rows import LocalRows
from fedgen.spsa.method import Spsa


@dataclass(frozen=True)
class ReplicaStep:
    """The messages of a round, which lead from version `before` to version `after`.

    `clients`[n] are the admitted senders, `weights`[n] their aggregation weights, and `rows`[n, ...] what they sent.
    """

    before: int
    after: int
    round: int
    clients: Array
    weights: Array
    rows: Array


@dataclass(frozen=True)
class StateSnapshot:
    """The state of a version; None for the initial state, which every worker can make."""

    version: int
    state: Tensors | None


@dataclass(frozen=True)
class ReplicaModel:
    """The placeholder for the worker's model in a call's shared arguments."""


@dataclass(frozen=True)
class ReplicaBehind:
    """The result of a worker whose replica cannot reach the version by the steps that it was sent."""


@dataclass(frozen=True)
class ReplicaCall:
    """What all tasks of a call to the workers receive.

    Attributes:
        shared: The arguments that the tasks share, with a `ReplicaModel` in place of the model.
        version: The version of the model that they need.
        steps: The last steps that lead to it.
        snapshot: The state before these steps, for a worker that has reported `ReplicaBehind`.
    """

    shared: Any
    version: int
    steps: tuple[ReplicaStep, ...]
    snapshot: StateSnapshot | None = None


# A worker moves no field of a call to its GPU, as the replica copies the snapshot there itself.
ON_DEVICE[ReplicaCall] = ()


@dataclass
class WorkerReplica:
    """A worker's copy of the state.

    Attributes:
        version: The version of the model.
        state: The tensors.
        changed: The names of those that the last step has replaced.
        overwrite_count: If the model is in the probe's memory, the probe's count when it was put there; otherwise None.
    """

    version: int
    state: Tensors
    changed: frozenset[str] = frozenset()
    overwrite_count: int | None = None


_REPLICAS = WeakKeyDictionary[Federation, WorkerReplica]()


@dataclass(frozen=True)
class OnReplica:
    """A task that runs on the worker's replica."""

    task: Callable[[Federation, Any, Any], Any]

    def __call__(self, federation: Federation, call: ReplicaCall, item: Any) -> Any:
        replica = _catch_up(federation, call)
        if replica is None:
            return ReplicaBehind()
        return self.task(federation, with_leaves(call.shared, ReplicaModel, lambda _: replica.state["model"]), item)


def _catch_up(federation: Federation, call: ReplicaCall) -> WorkerReplica | None:
    """Advance the replica to the call's version, or return None if the steps and snapshot do not suffice."""
    step_from_version = {step.before: step for step in call.steps}
    replica = _find_intact_replica(federation)
    if replica is not None and replica.version == call.version:
        return replica
    if replica is None or replica.version not in step_from_version:
        if call.snapshot is None:
            return None
        # The old replica is freed before the next one needs memory.
        del replica
        _REPLICAS.pop(federation, None)
        replica = _restore_replica(federation, call.snapshot)
    # The replica is unregistered while it changes, so that an exception leaves no half-updated one.
    _REPLICAS.pop(federation, None)
    while replica.version != call.version:
        replica = _step_replica(federation, replica, step_from_version[replica.version])
    _REPLICAS[federation] = replica
    return replica


def _find_intact_replica(federation: Federation) -> WorkerReplica | None:
    """Return this worker's replica, unless it has none or other work has overwritten its weights."""
    replica = _REPLICAS.get(federation)
    if replica is None or replica.overwrite_count is None:
        return replica
    return replica if replica.overwrite_count == _count_overwrites(federation) else None


def _count_overwrites(federation: Federation) -> int:
    """Return a counter that changes whenever other work overwrites the memory of an SPSA replica."""
    return federation.method.probe.overwrite_count if isinstance(federation.method, Spsa) else 0


def _restore_replica(federation: Federation, snapshot: StateSnapshot) -> WorkerReplica:
    """Build a replica from a snapshot, if possible in the module's parameters, so that weights are held once."""
    method = federation.method
    model_memory = method.probe.reserve_row() if isinstance(method, Spsa) else None
    state = _copy_state(federation, snapshot.state, model_memory)
    overwrite_count = None if model_memory is None else _count_overwrites(federation)
    return WorkerReplica(version=snapshot.version, state=state, overwrite_count=overwrite_count)


def borrow_initial_state(federation: Federation) -> Tensors:
    """Return the initial state for use within one task, if possible in the module's parameters."""
    if federation.run_info.gossip:  # a peer's initial weights must be rounded to the grid, so it builds its own
        return federation.method.initial_state(0)
    return _restore_replica(federation, StateSnapshot(0, None)).state


def _copy_state(federation: Federation, state: Tensors | None, model_memory: Tensor | None) -> Tensors:
    """Copy a state to the device, or build the initial one. The model goes into `model_memory`, if that is given."""
    method = federation.method
    learner = federation.learner
    if state is not None:
        copied_state = {}
        for name, value in state.items():
            if name == "model" and model_memory is not None:
                copied_state[name] = model_memory.copy_(value)
            else:
                copied_state[name] = canonical(value.to(learner.device, copy=True))
        return copied_state
    if model_memory is None or not isinstance(method, Spsa):
        return method.initial_state(0)
    return method.build_initial_state(learner.model.initial(federation.streams, 0, out=model_memory))


def _step_replica(federation: Federation, replica: WorkerReplica, step: ReplicaStep) -> WorkerReplica:
    """Apply a step's messages to the replica, in place if the method can do so."""

    def combine() -> NoReturn:
        raise NotImplementedError("the rows of a replicated method are gathered, not aggregated")

    rows = LocalRows(torch.tensor(step.rows), federation.slice_width)
    inbox = Inbox(clients=torch.tensor(step.clients), weights=torch.tensor(step.weights), updates=rows, combine=combine)
    log = federation.method.log()
    update_in_place = None if log is None else log.stepped
    update = update_in_place or federation.method.server_update
    state = update(replica.state, inbox, step.round)
    changed = frozenset(name for name in state if state[name] is not replica.state.get(name))
    return WorkerReplica(version=step.after, state=state, changed=changed, overwrite_count=replica.overwrite_count)


def report_changed_state(federation: Federation, model: Tensor, is_wanted: bool) -> Tensors:
    """Return the tensors other than the model that the last step changed; nothing unless they are wanted."""
    replica = _REPLICAS[federation]
    return {name: replica.state[name] for name in sorted(replica.changed - {"model"})} if is_wanted else {}


def copy_model(federation: Federation, model: Tensor, item: None) -> Tensor:
    return model.to("cpu", copy=True)
