"""The part of `--check` that concerns a cluster: what travels, and what each node lacks."""

from dataclasses import dataclass, replace
from typing import Any

from fedgen.clients.worker import WorkerSetup, WorkerStartup, introduction
from fedgen.custom.objects import leaving_objects_out
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.server.doctor.machine import node_names
from fedgen.server.formatting import printable
from fedgen.server.pools.on_ray.ray_cluster import connect
from fedgen.server.pools.on_ray.ray_supervisor import WORKER_TIMEOUT_S
from fedgen.server.pools.on_ray.ray_workers import Machines, WorkerPlaces, in_short, put_objects
from fedgen.server.pools.project.notes import describe_snapshot
from fedgen.server.pools.worker_records import can_ship, setup_of, with_shipped_data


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
    setup = with_shipped_data(setup, federation, local=False)
    lines = [*describe_snapshot(setup.project)]
    try:
        connection = connect(experiment.runtime.address, 1)
    except FedgenError as error:
        return ClusterCheck([*map(printable, [*lines, f"no node was checked: {error}"])], has_passed=True)
    try:
        greetings = _greet_nodes(connection.ray, setup)
    finally:
        connection.leave()
    has_passed, can_ship_data = bool(greetings), setup.data is None and can_ship(federation.data)
    for name, startup in greetings.items():
        remarks = [*startup.notes]
        machines = Machines(here, lambda event, reason, remarks=remarks: remarks.append(reason))
        fault = startup.failure or machines.compare(startup.introduction, "it")
        has_passed = has_passed and not fault
        lines.append(f"{name}: {setup.project.explain(fault, can_ship_data) if fault else 'ready'}")
        lines += [f"  note: {remark}" for remark in remarks]
    if not greetings:
        lines.append("no node has the CPUs and GPUs that a worker takes")
    return ClusterCheck([*map(printable, lines)], has_passed)


def _greet_nodes(ray: Any, setup: WorkerSetup) -> dict[str, WorkerStartup]:
    """Return the startup of one worker for each node. It reserves no CPU, so that only busy GPUs delay it."""
    from fedgen.server.pools.on_ray.ray_actor import PULSE, RayWorker

    places = WorkerPlaces.of(ray, setup.experiment)
    nodes = [node for node in ray.nodes() if node["Alive"]]
    worker = ray.remote(concurrency_groups={PULSE: 1}, **{**places.taken, "num_cpus": 0})(RayWorker)
    actors = {}
    for name, node in zip(node_names(nodes), nodes, strict=True):
        others = frozenset(each["NodeID"] for each in nodes if each is not node)
        if replace(places, avoided=others).places(0):
            actors[name] = worker.options(label_selector={"ray.io/node-id": node["NodeID"]}).remote()
    setup, objects = put_objects(ray, setup)
    with leaving_objects_out():
        sent = ray.put(setup)
    calls = {name: actor.greet.remote(sent, objects) for name, actor in actors.items()}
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
