"""The part of `--check` that concerns a cluster: what travels, and what each node lacks."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from fedgen.clients.project.snapshot import ProjectSnapshot
from fedgen.clients.worker import WorkerSetup, WorkerStartup, introduction
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.server.doctor.machine import node_names
from fedgen.server.pools.pool import Interrupt
from fedgen.server.pools.project.baseline import with_baseline
from fedgen.server.pools.ray_cluster import connect
from fedgen.server.pools.ray_supervisor import WORKER_TIMEOUT_S
from fedgen.server.pools.ray_workers import Machines, WorkerPlaces, in_short
from fedgen.server.pools.worker_records import setup_of
from fedgen.server.words import printable

MOST_NAMES = 50


@dataclass(frozen=True)
class ClusterCheck:
    """The lines of the report, and whether every node that can have a worker is ready."""

    lines: list[str]
    has_passed: bool


def check_nodes(federation: Federation, search_path: tuple[str, ...]) -> ClusterCheck:
    """Start a worker on each node of the run's cluster. One that cannot be reached yet is no failure."""
    experiment = federation.experiment
    here = introduction(federation)  # the setup includes this hash of the data
    setup = setup_of(experiment, search_path, False, federation.probe, federation.synthetic)
    setup = replace(setup, project=with_baseline(setup.project, Interrupt()))
    lines = [*describe_snapshot(setup.project)]
    try:
        connection = connect(experiment.runtime.address, 1)
    except FedgenError as error:
        return ClusterCheck([*map(printable, [*lines, f"no node was checked: {error}"])], has_passed=True)
    try:
        greetings = _greet_nodes(connection.ray, setup)
    finally:
        connection.leave()
    has_passed = bool(greetings)
    for name, startup in greetings.items():
        remarks = [*startup.notes]
        machines = Machines(here, lambda event, reason, remarks=remarks: remarks.append(reason))
        fault = startup.failure or machines.compare(startup.introduction, "it")
        has_passed = has_passed and not fault
        lines.append(f"{name}: {setup.project.explain(fault) if fault else 'ready'}")
        lines += [f"  note: {remark}" for remark in remarks]
    if not greetings:
        lines.append("no node has the CPUs and GPUs that a worker takes")
    return ClusterCheck([*map(printable, lines)], has_passed)


def _greet_nodes(ray: Any, setup: WorkerSetup) -> dict[str, WorkerStartup]:
    """Return the startup of one worker for each node. It reserves no CPU, so that only busy GPUs delay it."""
    from fedgen.server.pools.ray_actor import PULSE, RayWorker

    places = WorkerPlaces.of(ray, setup.experiment)
    nodes = [node for node in ray.nodes() if node["Alive"]]
    worker = ray.remote(concurrency_groups={PULSE: 1}, **{**places.taken, "num_cpus": 0})(RayWorker)
    actors = {}
    for name, node in zip(node_names(nodes), nodes, strict=True):
        others = frozenset(each["NodeID"] for each in nodes if each is not node)
        if replace(places, avoided=others).places(0):
            actors[name] = worker.options(label_selector={"ray.io/node-id": node["NodeID"]}).remote()
    sent = ray.put(setup)
    calls = {name: actor.greet.remote(sent) for name, actor in actors.items()}
    limit = setup.experiment.runtime.worker_timeout_s
    timeout_s = WORKER_TIMEOUT_S if limit == "auto" else limit
    try:
        if calls:
            ray.wait([*calls.values()], num_returns=len(calls), timeout=timeout_s)
        return {name: _greeting_of(ray, call, timeout_s) for name, call in calls.items()}
    finally:
        for actor in actors.values():
            ray.kill(actor)


def _greeting_of(ray: Any, call: object, timeout_s: float) -> WorkerStartup:
    try:
        startup: WorkerStartup = ray.get(call, timeout=1)
        return startup
    except ray.exceptions.GetTimeoutError:
        return WorkerStartup(
            0, failure=f"no answer within runtime.worker_timeout_s = {timeout_s:g}; its GPUs may be busy"
        )
    except ray.exceptions.RayError as error:
        return WorkerStartup(0, failure=f"the worker did not start ({in_short(error)})")


def describe_snapshot(snapshot: ProjectSnapshot) -> Iterator[str]:
    """Yield the names, and never the values, of what travels and of what stays."""
    inputs = [file for files in snapshot.inputs.values() for file in files if file.contents is not None]
    changed = [variable for variable in snapshot.variables if variable.is_changed]
    values = (each for each in snapshot.variables if each.members is None and not each.path[-1].startswith("__"))
    others = [each for each in values if not each.is_changed and each.pickled is not None]
    groups: dict[str, Iterable[object]] = {
        "files that travel": sorted([*snapshot.files, *(file.path for file in inputs)]),
        "changed variables that travel": [each.name for each in changed if each.pickled is not None],
        "other variables that travel": dict.fromkeys(f"{each.module}.{each.path[0]}" for each in others),
        "environment variables that travel": snapshot.environment,
    }
    unsent = {**snapshot.left_out, **{each.name: each.why_unsent for each in changed if each.why_unsent}}
    for reason in sorted(set(unsent.values())):
        groups[f"left out, as {reason}"] = sorted(name for name in unsent if unsent[name] == reason)
    for title, members in groups.items():
        names = [_shortened(str(member)) for member in members]
        more = f" and {len(names) - MOST_NAMES} more" if len(names) > MOST_NAMES else ""
        yield f"{title}: {', '.join(names[:MOST_NAMES]) or 'none'}{more}"


def _shortened(name: str) -> str:
    with suppress(ValueError):
        return str(Path(name).relative_to(Path.cwd()))
    return name
