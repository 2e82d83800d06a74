"""The coordinator's side of replicas: it keeps a snapshot and the steps since, and the workers keep the model.

A *version* names the model after some step, and a *snapshot* is the whole state of an earlier version. The pool here is
that of the workers, not one of directions. `replica_tasks` has the workers' side.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from secrets import randbits
from typing import Any, cast

from torch import Tensor

from fedgen.basics.leaves import extract_leaves, with_leaves
from fedgen.clients.remote import Remote, TensorRecipe
from fedgen.clients.sharded import form_of
from fedgen.contracts import Inbox
from fedgen.federation import Federation
from fedgen.federation.components import Components
from fedgen.machine.device import on_host
from fedgen.parameters import Tensors, canonical
from fedgen.server.pools.pool import BlockFailure, Item, Placed, Pool, PoolWrapper, Result, Shared, results_of
from fedgen.spsa.method import Spsa
from fedgen.spsa.replica_tasks import (
    OnReplica,
    ReplicaBehind,
    ReplicaCall,
    ReplicaModel,
    ReplicaStep,
    StateSnapshot,
    copy_model,
    report_changed_state,
)

RECENT_STEPS = 2
"""The number of past steps sent with every call, for workers that missed the calls that applied them."""


class InitialModel(Remote):
    """The initial model, built only in a process that needs its values."""

    components: Components

    def fetch(self) -> Tensor:
        return on_host(_build_initial_model(self.components))

    def defer(self) -> TensorRecipe:
        return TensorRecipe(_build_initial_model, ())


def _build_initial_model(components: Components) -> Tensor:
    return components.method.initial_state(0)["model"]


def build_lazy_state(components: Components) -> Tensors:
    """Return the initial state for a run with replicas; for SPSA, with a lazy model."""
    method = components.method
    if not isinstance(method, Spsa):
        return method.initial_state(0)
    model = InitialModel.blank(((method.layout.size,), method.layout.dtype))
    model.components = components
    return method.build_initial_state(model)


class Replicated(Remote):
    """A handle of the model that all workers hold, in one version.

    Attributes:
        pool: The workers.
        version: A random number that names this model.
        other_tensors: The state besides the model.
        snapshot: The earlier state from which a new worker catches up.
        steps: The steps from the snapshot to this version.
        recent_steps: The last steps, even if they precede the snapshot.
    """

    pool: Pool
    version: int
    other_tensors: Tensors
    snapshot: StateSnapshot
    steps: tuple[ReplicaStep, ...]
    recent_steps: tuple[ReplicaStep, ...]

    @classmethod
    def move_to_workers(cls, pool: Pool, state: Tensors, is_initial: bool) -> Tensors:
        """Return the state with its model on the workers. They build an initial state themselves."""
        model = cls.blank(form_of(state["model"]))
        model.pool = pool
        model.version = randbits(63)  # workers may have served another run, or a round that was dropped
        model.other_tensors = {name: value for name, value in state.items() if name != "model"}
        model.snapshot = StateSnapshot(model.version, None if is_initial else with_leaves(state, Tensor, on_host))
        model.steps = ()
        model.recent_steps = ()
        return {**state, "model": model}

    def apply_step(self, inbox: Inbox, round: int) -> Tensors:
        """Apply the inbox to every worker's replica, and return the new state."""
        assert inbox.updates is not None
        step = ReplicaStep(
            before=self.version,
            after=randbits(63),
            round=round,
            clients=on_host(inbox.clients).numpy().copy(),
            weights=on_host(inbox.weights).numpy().copy(),
            rows=on_host(inbox.updates.collect()).numpy().copy(),
        )
        model = self.blank(form_of(self))
        model.pool = self.pool
        model.snapshot = self.snapshot
        model.version = step.after
        model.steps = (*self.steps, step)
        model.recent_steps = (*self.recent_steps, step)[-RECENT_STEPS:]
        workers = self.pool.nodes or [""]
        # Every worker takes the step, and only the first returns what it has changed.
        is_first_worker = Placed.of([index == 0 for index in range(len(workers))], workers)
        results = self.pool.map(report_changed_state, is_first_worker, model)
        changed_tensors, *_ = results_of(results, "a replica could not take its step")
        model.other_tensors = self.other_tensors | {name: canonical(value) for name, value in changed_tensors.items()}
        return {"model": model, **model.other_tensors}

    def fetch(self) -> Tensor:
        """Fetch the model from a worker. It becomes the snapshot from which new workers catch up."""
        if self.steps or self.snapshot.state is None:
            (model,) = results_of(self.pool.map(copy_model, [None], self), "the model could not be fetched")
            self.snapshot = StateSnapshot(self.version, {"model": canonical(model), **self.other_tensors})
            self.steps = ()
        assert self.snapshot.state is not None
        return on_host(self.snapshot.state["model"])

    def defer(self) -> TensorRecipe:
        """Send the values, for a reader other than the tasks of a `ReplicaPool`."""
        return TensorRecipe(_return_model, (self.fetch(),))


def _return_model(components: Components, model: Tensor) -> Tensor:
    return model


class ReplicaPool(PoolWrapper):
    """A pool that replaces a `Replicated` model in a call's shared arguments by each worker's replica."""

    def map(
        self, task: Callable[[Federation, Shared, Item], Result], items: Sequence[Item], shared: Shared, keep: int = 0
    ) -> Iterator[Result | BlockFailure]:
        models: list[Replicated] = extract_leaves(shared, Replicated)[1]
        if not models:
            return self.pool.map(task, items, shared, keep)
        model = models[0]
        call = ReplicaCall(with_leaves(shared, Replicated, lambda _: ReplicaModel()), model.version, model.recent_steps)
        results: list[Any] = list(self.pool.map(OnReplica(task), items, call, keep))
        lagging_indices = [index for index, result in enumerate(results) if isinstance(result, ReplicaBehind)]
        if lagging_indices:  # these workers get their items again, with the snapshot
            repeated_items = _select_items(items, lagging_indices)
            call = replace(call, steps=model.steps, snapshot=model.snapshot)
            repeated_results = self.pool.map(OnReplica(task), repeated_items, call, keep)
            for index, result in zip(lagging_indices, repeated_results, strict=True):
                results[index] = result
        return cast("Iterator[Result | BlockFailure]", iter(results))


def _select_items(items: Sequence[Item], indices: list[int]) -> Placed[Item]:
    """Return the items at these indices, each for the same node as before."""
    nodes: Sequence[str] = ()
    if isinstance(items, Placed) and items.nodes:
        nodes = [items.nodes[index] for index in indices]
    return Placed(len(indices), lambda position: items[indices[position]], nodes)
