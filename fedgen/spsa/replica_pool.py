"""The coordinator's side of replicas: it keeps a snapshot and the steps since, and the workers keep the model.

A *version* names the model after some step, and a *snapshot* is the whole state of an earlier version. The pool here is
that of the workers, not one of directions. `replica_tasks` has the workers' side.

The coordinator's state still needs a tensor under "model". It gets a subclass of `Remote`: a tensor that has a shape
and a dtype (its *form*), but no values. `Remote.blank` creates one. Its method `fetch` gets the values when this
process reads them, and `defer` returns a function with arguments from which a worker can get them instead.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from secrets import randbits
from typing import Any, cast

from torch import Tensor

from fedgen.basics.leaves import extract_leaves, with_leaves
from fedgen.clients.remote_tensors import Remote, TensorRecipe
from fedgen.clients.sharded_tables import form_of
from fedgen.contracts import Inbox
from fedgen.federation import Federation
from fedgen.federation.components import Components
from fedgen.machine.device import on_host
from fedgen.parameters import Tensors, canonical
from fedgen.server.pools.pool import BlockFailure, Pool, PoolWrapper, TaskItems, results_or_raise
from fedgen.spsa.method import Spsa
from fedgen.spsa.replica_tasks import (
    LoggedStep,
    ModelPlaceholder,
    NeedsSnapshot,
    StateSnapshot,
    TaskOnReplica,
    VersionedCall,
    catch_up_and_report,
    copy_model,
)

RECENT_STEPS = 2
"""The number of past steps sent with every call, for workers that missed the calls that applied them."""

ANY_NODE = ""
"""The node of a task that may run anywhere, as in a pool without workers."""


class InitialModel(Remote):
    """The initial model, which is built only in a process that needs its values."""

    components: Components

    def fetch(self) -> Tensor:
        return on_host(_build_initial_model(self.components))

    def defer(self) -> TensorRecipe:
        return TensorRecipe(function=_build_initial_model, arguments=())


# A worker calls the function of a `TensorRecipe` with its own `Components`, followed by the recipe's arguments.


def _build_initial_model(components: Components) -> Tensor:
    return components.method.initial_state(0)["model"]


def build_lazy_state(components: Components) -> Tensors:
    """Return the initial state for a run with replicas; for SPSA, with a lazy model."""
    method = components.method
    if not isinstance(method, Spsa):
        return method.initial_state(0)
    shape = (method.layout.size,)
    model = InitialModel.blank(form=(shape, method.layout.dtype))
    model.components = components
    return method.build_initial_state(model)


class ReplicatedModel(Remote):
    """One version of the model whose replicas the workers hold.

    Attributes:
        pool: The workers.
        version: A random number that names this model.
        other_tensors: The state besides the model.
        snapshot: The earlier state from which a new worker catches up.
        steps_since_snapshot: The steps from the snapshot to this version.
        recent_steps: The last `RECENT_STEPS` steps, even if they precede the snapshot.
    """

    pool: Pool
    version: int
    other_tensors: Tensors
    snapshot: StateSnapshot
    steps_since_snapshot: tuple[LoggedStep, ...]
    recent_steps: tuple[LoggedStep, ...]

    @classmethod
    def create(
        cls,
        like: Tensor,
        *,
        pool: Pool,
        version: int,
        other_tensors: Tensors,
        snapshot: StateSnapshot,
        steps_since_snapshot: tuple[LoggedStep, ...] = (),
        recent_steps: tuple[LoggedStep, ...] = (),
    ) -> ReplicatedModel:
        """Create one with the form of `like`. This takes the place of a constructor, which torch reserves."""
        model = cls.blank(form_of(like))
        model.pool = pool
        model.version = version
        model.other_tensors = other_tensors
        model.snapshot = snapshot
        model.steps_since_snapshot = steps_since_snapshot
        model.recent_steps = recent_steps
        return model

    @classmethod
    def move_to_workers(cls, pool: Pool, state: Tensors, is_initial: bool) -> Tensors:
        """Return the state with its model on the workers. They build an initial state themselves."""
        version = randbits(63)  # workers may have served another run, or a round that was dropped
        state_on_host = None if is_initial else with_leaves(state, Tensor, on_host)
        model = cls.create(
            like=state["model"],
            pool=pool,
            version=version,
            other_tensors={name: value for name, value in state.items() if name != "model"},
            snapshot=StateSnapshot(version, state_on_host),
        )
        return {**state, "model": model}

    def with_changes(self, changes: Tensors) -> Tensors:
        """Return the state with other tensors besides the model, before any step. Workers rebuild their replicas."""
        assert not self.steps_since_snapshot
        version = randbits(63)
        model = self.create(
            like=self,
            pool=self.pool,
            version=version,
            other_tensors=self.other_tensors | changes,
            snapshot=StateSnapshot(version, self.snapshot.state, changes),
        )
        return {"model": model, **model.other_tensors}

    def apply_step(self, inbox: Inbox, round: int) -> Tensors:
        """Apply the inbox to every worker's replica, and return the new state."""
        assert inbox.updates is not None
        step = LoggedStep(
            before=self.version,
            after=randbits(63),
            round=round,
            clients=on_host(inbox.clients).numpy().copy(),
            weights=on_host(inbox.weights).numpy().copy(),
            rows=on_host(inbox.updates.collect()).numpy().copy(),
        )
        next_model = self.create(
            like=self,
            pool=self.pool,
            version=step.after,
            other_tensors=self.other_tensors,
            snapshot=self.snapshot,
            steps_since_snapshot=(*self.steps_since_snapshot, step),
            recent_steps=(*self.recent_steps, step)[-RECENT_STEPS:],
        )
        next_model.other_tensors = self.other_tensors | next_model._bring_workers_up_to_date()
        return {"model": next_model, **next_model.other_tensors}

    def _bring_workers_up_to_date(self) -> Tensors:
        """Let every worker step its replica to this version, and return the other tensors that this has changed."""
        worker_nodes = self.pool.nodes or [ANY_NODE]
        is_report_wanted = [index == 0 for index in range(len(worker_nodes))]  # as all would report the same
        results = self.pool.map(catch_up_and_report, TaskItems.of(is_report_wanted, worker_nodes), shared=self)
        changed_tensors, *_ = results_or_raise(results, "a replica could not take its step")
        return {name: canonical(value) for name, value in changed_tensors.items()}

    def fetch(self) -> Tensor:
        """Fetch the model from a worker. It becomes the snapshot from which new workers catch up."""
        snapshot_has_these_values = self.snapshot.state is not None and not self.steps_since_snapshot
        if not snapshot_has_these_values:
            results = self.pool.map(copy_model, items=[None], shared=self)
            (model,) = results_or_raise(results, "the model could not be fetched")
            self.snapshot = StateSnapshot(self.version, {"model": canonical(model), **self.other_tensors})
            self.steps_since_snapshot = ()
        assert self.snapshot.state is not None
        return on_host(self.snapshot.state["model"])

    def defer(self) -> TensorRecipe:
        """Fetch the values and pass them on, for a worker that is not called through a `ReplicaPool`."""
        return TensorRecipe(function=_return_model, arguments=(self.fetch(),))


def _return_model(components: Components, model: Tensor) -> Tensor:
    return model


class ReplicaPool(PoolWrapper):
    """A pool that replaces a `ReplicatedModel` in a call's shared arguments by each worker's replica."""

    def map[Shared, Item, Result](
        self,
        task: Callable[[Federation, Shared, Item], Result],
        items: Sequence[Item],
        shared: Shared,
        keep: int = 0,
    ) -> Iterator[Result | BlockFailure]:
        """Run the tasks as `Pool.map` does, in up to two attempts.

        The first sends only the recent steps. Workers for which these are not enough get their items again, with the
        snapshot and all steps since.
        """
        models: list[ReplicatedModel]
        _, models = extract_leaves(shared, ReplicatedModel)
        if not models:
            return self.pool.map(task, items, shared, keep)
        model = models[0]
        shared_without_model = with_leaves(shared, ReplicatedModel, lambda _: ModelPlaceholder())
        call = VersionedCall(shared=shared_without_model, version=model.version, steps=model.recent_steps)
        results: list[Any] = list(self.pool.map(TaskOnReplica(task), items, call, keep))

        lagging_indices = [index for index, result in enumerate(results) if isinstance(result, NeedsSnapshot)]
        if lagging_indices:
            repeated_items = _select_items(items, lagging_indices)
            call = replace(call, steps=model.steps_since_snapshot, snapshot=model.snapshot)
            repeated_results = self.pool.map(TaskOnReplica(task), repeated_items, call, keep)
            for index, result in zip(lagging_indices, repeated_results, strict=True):
                results[index] = result
        return cast("Iterator[Result | BlockFailure]", iter(results))


def _select_items[Item](items: Sequence[Item], indices: list[int]) -> TaskItems[Item]:
    """Return the items at these indices, each for the same node as before."""
    nodes: Sequence[str] = ()
    if isinstance(items, TaskItems) and items.nodes:
        nodes = [items.nodes[index] for index in indices]
    return TaskItems(count=len(indices), make=lambda position: items[indices[position]], nodes=nodes)
