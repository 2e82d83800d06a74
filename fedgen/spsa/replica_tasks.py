"""A worker's own copy of the state, for methods such as SPSA whose clients apply the messages of all clients.

The coordinator (`replica_pool.py`) wraps every task that takes the model in a `TaskOnReplica`. Its `VersionedCall`
names the version of the model that the task needs, with the last steps that lead there. The worker then applies the
steps that it has missed. If it is further behind, it returns `NeedsSnapshot`, and is called again with an earlier state
and all steps since.

The worker's *replica* is here a `WorkerState`: the method's tensors, from which SPSA builds a `Replica` for each step.

To hold a large model only once, SPSA's replica keeps its weights in the memory of the *probe*, which measures the
losses. Other work, such as an evaluation, can overwrite that memory, and the replica is then rebuilt.
Other methods have no probe, and their replicas have memory of their own.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any, NoReturn
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from fedgen.basics.leaves import with_leaves
from fedgen.clients.gpu_placement import ON_DEVICE
from fedgen.contracts import Inbox
from fedgen.federation import Federation
from fedgen.parameters import Array, Tensors, canonical
from fedgen.rows import LocalRows
from fedgen.spsa.method import Spsa


@dataclass(frozen=True)
class LoggedStep:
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
    """The state of a version; None for the initial state, which every worker can make. `changes` replace tensors."""

    version: int
    state: Tensors | None
    changes: Tensors = field(default_factory=dict)


@dataclass(frozen=True)
class ModelPlaceholder:
    """The placeholder for the worker's model in a call's shared arguments."""


@dataclass(frozen=True)
class NeedsSnapshot:
    """The result of a worker whose replica cannot reach the version by the steps that it was sent."""


@dataclass(frozen=True)
class VersionedCall:
    """What all tasks of a call to the workers receive.

    Attributes:
        shared: The arguments that the tasks share, with a `ModelPlaceholder` in place of the model.
        version: The version of the model that they need.
        steps: The last steps that lead to it.
        snapshot: The state before these steps, for a worker that has reported `NeedsSnapshot`.
    """

    shared: Any
    version: int
    steps: tuple[LoggedStep, ...]
    snapshot: StateSnapshot | None = None


# `ON_DEVICE` maps the type of a task's argument to the fields that a worker moves to its GPU beforehand. Here these are
# none, as the replica copies the snapshot there itself.
ON_DEVICE[VersionedCall] = ()


@dataclass
class WorkerState:
    """A worker's copy of the state.

    Attributes:
        version: The version of the model.
        state: The tensors.
        changed: The names of those that the last step has replaced.
        overwrite_count_at_load: The probe's `overwrite_count` when the model was put into its memory. It is None if the
            model has memory of its own.
    """

    version: int
    state: Tensors
    changed: frozenset[str] = frozenset()
    overwrite_count_at_load: int | None = None


_WORKER_STATES = WeakKeyDictionary[Federation, WorkerState]()


@dataclass(frozen=True)
class TaskOnReplica:
    """A task that runs on the worker's replica."""

    task: Callable[[Federation, Any, Any], Any]

    def __call__(self, federation: Federation, call: VersionedCall, item: Any) -> Any:
        worker_state = _catch_up(federation, call)
        if worker_state is None:
            return NeedsSnapshot()
        shared_with_model = with_leaves(call.shared, ModelPlaceholder, lambda _: worker_state.state["model"])
        return self.task(federation, shared_with_model, item)


def _catch_up(federation: Federation, call: VersionedCall) -> WorkerState | None:
    """Advance the replica to the call's version, or return None if the steps and snapshot do not suffice."""
    step_from_version = {step.before: step for step in call.steps}
    current_version = _find_intact_version(federation)
    if current_version == call.version:
        return _WORKER_STATES[federation]

    # The replica is unregistered while it changes, so that an exception leaves no half-updated one.
    if current_version in step_from_version:
        worker_state = _WORKER_STATES.pop(federation)
    elif call.snapshot is not None:
        _WORKER_STATES.pop(federation, None)  # frees the old replica before the new one needs memory
        worker_state = _restore_replica(federation, call.snapshot)
    else:
        return None
    while worker_state.version != call.version:
        worker_state = _step_replica(federation, worker_state, step_from_version[worker_state.version])
    _WORKER_STATES[federation] = worker_state
    return worker_state


def _find_intact_version(federation: Federation) -> int | None:
    """Return the version of this worker's replica; None if it has none, or if other work has overwritten it."""
    worker_state = _WORKER_STATES.get(federation)
    if worker_state is None:
        return None
    is_in_probe_memory = worker_state.overwrite_count_at_load is not None
    if is_in_probe_memory and worker_state.overwrite_count_at_load != _count_overwrites(federation):
        return None
    return worker_state.version


def _count_overwrites(federation: Federation) -> int:
    """Return a counter that changes whenever other work overwrites the memory of an SPSA replica."""
    return federation.method.probe.overwrite_count if isinstance(federation.method, Spsa) else 0


def _restore_replica(federation: Federation, snapshot: StateSnapshot) -> WorkerState:
    """Build a replica from a snapshot, if possible in the probe's memory."""
    probe_memory = _reserve_probe_memory(federation)
    if snapshot.state is None:
        state = _build_initial_state(federation, probe_memory)
    else:
        state = _copy_to_device(federation, snapshot.state, probe_memory)
    overwrite_count = None if probe_memory is None else _count_overwrites(federation)
    return WorkerState(snapshot.version, state | snapshot.changes, overwrite_count_at_load=overwrite_count)


def borrow_initial_state(federation: Federation) -> Tensors:
    """Return the initial state for one task. It may take the memory of the replica, which is then rebuilt."""
    if federation.run_info.gossip:  # a peer's initial weights must be rounded to the grid, so it builds its own
        return federation.method.initial_state(0)
    return _build_initial_state(federation, _reserve_probe_memory(federation))


def _reserve_probe_memory(federation: Federation) -> Tensor | None:
    """Return the memory [d] of SPSA's probe, or None if the model should have its own."""
    method = federation.method
    return method.probe.reserve_row() if isinstance(method, Spsa) else None


def _build_initial_state(federation: Federation, probe_memory: Tensor | None) -> Tensors:
    method = federation.method
    if probe_memory is None:
        return method.initial_state(0)
    assert isinstance(method, Spsa)
    model = federation.learner.model.initial(federation.streams, 0, out=probe_memory)
    return method.build_initial_state(model)


def _copy_to_device(federation: Federation, state: Tensors, probe_memory: Tensor | None) -> Tensors:
    copied_state = {}
    for name, value in state.items():
        if name == "model" and probe_memory is not None:
            copied_state[name] = probe_memory.copy_(value)
        else:
            copied_state[name] = canonical(value.to(federation.learner.device, copy=True))
    return copied_state


def _step_replica(federation: Federation, worker_state: WorkerState, step: LoggedStep) -> WorkerState:
    """Apply a step's messages to the replica, in place if the method can do so."""

    def combine() -> NoReturn:
        raise NotImplementedError("the rows of a replicated method are gathered, not aggregated")

    rows = LocalRows(torch.tensor(step.rows), federation.slice_width)
    inbox = Inbox(clients=torch.tensor(step.clients), weights=torch.tensor(step.weights), updates=rows, combine=combine)
    log = federation.method.log()
    if log is not None and log.stepped is not None:  # the method's form of `server_update` that works in place
        state = log.stepped(worker_state.state, inbox, step.round)
    else:
        state = federation.method.server_update(worker_state.state, inbox, step.round)
    changed = frozenset(name for name in state if state[name] is not worker_state.state.get(name))
    return replace(worker_state, version=step.after, state=state, changed=changed)


# Two tasks for `TaskOnReplica`. As they take the model, the replica has caught up before they run.


def catch_up_and_report(federation: Federation, model: Tensor, is_wanted: bool) -> Tensors:
    """Return the tensors other than the model that the last step changed; nothing unless they are wanted."""
    if not is_wanted:
        return {}
    worker_state = _WORKER_STATES[federation]
    return {name: worker_state.state[name] for name in sorted(worker_state.changed - {"model"})}


def copy_model(federation: Federation, model: Tensor, item: None) -> Tensor:
    """Return a copy of the replica's model for the coordinator."""
    return model.to("cpu", copy=True)
