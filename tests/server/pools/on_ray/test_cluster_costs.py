"""What a run says and does about its costs: the plan for a cluster, checkpoints, shared data, and the workers' time."""

import socket
from pkgutil import resolve_name
from urllib.request import urlopen

import numpy as np
import pytest
from data_path_cases import CASES, MODEL, Links, experiment
from paths import HELPERS
from shared_samples import mapping_of_samples
from simulated_cluster import simulate

from fedgen import Experiment, Observer, registry, run
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.server.memory_plan.cluster_plan import check_needs, needs_of
from fedgen.server.pools import pool
from fedgen.server.pools.local import process_pool
from fedgen.server.pools.on_ray.ray_pool import RayPool
from fedgen.server.pools.pool import Interrupt, Node, Usage
from fedgen.server.rounds.loop import Loop
from fedgen.server.run.collective_loop import ResidentLoop
from fedgen.server.run.loop_choice import loop_of


def plan_inputs(case, memory_bytes=10**9, store_bytes=10**9):
    federation = Federation(experiment(CASES[case]))
    nodes = [Node(f"node {number}", f"10.0.0.{number}", 1, memory_bytes, store_bytes) for number in range(3)]
    return federation, loop_of(federation.experiment).initial_handles(federation), 0, nodes


PLANNED = [
    *("mean", "mean under attack", "flag", "auto", "buffer", "compressed ALIE", "spsa", "local"),
    *("gossip", "compressed gossip under ALIE", "virtual time with churn", "flooding", "flooding of unequal blocks"),
]


@pytest.mark.ci
@pytest.mark.release(unless=["flag"])
@pytest.mark.parametrize("case", PLANNED)
def test_the_plan_states_the_bytes_that_are_counted(case, tmp_path, monkeypatch):
    monkeypatch.setattr("fedgen.server.pools.transport.SLICE", 1024)  # this small model then has equal stripes
    links = Links(simulate(monkeypatch))
    quiet = {"federation": {"rounds": 4, "evaluate_every": 4}, "aggregation": {"slice": 22528}}
    asked = experiment([*CASES[case], quiet], checkpoint_every=4)
    run(asked, tmp_path / "run", observers=[links])
    federation = Federation(asked)
    needs = needs_of(federation, loop_of(asked).initial_handles(federation), 0, plan_inputs("mean")[3])
    for coordinator, *nodes in np.diff(links.readings[:-1], axis=0):
        assert needs.coordinator_link / MODEL == pytest.approx(coordinator, abs=0.02)
        assert max(nodes) <= needs.node_link / MODEL + 0.02
    if case in ("gossip", "spsa", "flooding"):  # in the others, the plan adds a broadcast that is not counted by node
        assert needs.node_link / MODEL == pytest.approx(max(nodes), abs=0.02)


def test_the_plan_of_every_loop_is_compared():
    def loops(base):
        return {each for child in base.__subclasses__() for each in (child, *loops(child))}

    planned = {type(loop_of(experiment(CASES[case]))) for case in PLANNED}
    for name in (name for by_mode in registry.LOOPS.values() for name in by_mode.values()):
        resolve_name(name)  # loops are imported on first use
    unplanned = (
        "fedgen.plugins.sites",
        "fedgen.plugins.flower",
    )  # sites use no cluster, and an app's messages are unknown
    ours = {loop for loop in loops(Loop) if loop.__module__.startswith("fedgen.")}
    simulated = {loop for loop in ours if not loop.__module__.startswith(unplanned)}
    assert planned == simulated - {ResidentLoop}  # which wraps one of the others after the plan is made


def medoid(updates, f):
    return updates[0]


@pytest.mark.ci
@pytest.mark.parametrize("rule", [medoid, {"name": "fldetector", "columns": 10_000}], ids=["function", "fldetector"])
def test_the_plan_counts_the_columns_that_a_rule_gathers(rule, tmp_path, monkeypatch):
    links = Links(simulate(monkeypatch))
    quiet = {"federation": {"rounds": 3, "evaluate_every": 3}, "aggregation": {"f": 1}}
    asked = experiment([quiet], checkpoint_every=3).replace(aggregation={"rule": rule})
    run(asked, tmp_path / "run", observers=[links])
    federation = Federation(asked)
    needs = needs_of(federation, loop_of(asked).initial_handles(federation), 0, plan_inputs("mean")[3])
    spare = rule is medoid  # a function computes the aggregate in the coordinator, which then need not fetch it
    assert needs.coordinator_link / MODEL == pytest.approx(links.second_round[0] + spare, abs=0.02)


@pytest.mark.ci
def test_the_plan_counts_client_state():
    with_momentum, without = (needs_of(*plan_inputs(case)).spread for case in ("auto", "flag"))
    assert with_momentum - without == 2 * 12 * MODEL  # the old and the new rows of a round


@pytest.mark.ci
def test_a_plan_that_exceeds_memory_is_refused_and_spilling_gets_a_note():
    assert "disk" not in check_needs(*plan_inputs("gossip"))
    assert "--object-store-memory" in check_needs(*plan_inputs("gossip", store_bytes=10 * MODEL))
    with pytest.raises(FedgenError, match=r"node 10\.0\.0\.0.* 6\.\d+ MB.* 5\.4 MB"):
        check_needs(*plan_inputs("gossip", 10 * MODEL, 10 * MODEL))


def test_the_time_of_workers_is_split(monkeypatch):
    now = [0.0]
    monkeypatch.setattr(pool, "monotonic", lambda: now[0])
    usage = Usage()
    for busy, seconds in ((1.0, 4), (0.5, 2), (0.0, 4)):
        usage.busy(busy)
        now[0] += seconds
    usage.record_compute(3, workers=2)
    usage.record_compute(5, workers=2)
    assert usage.split(10) == {"computing": 4, "transfer": 1, "waiting": 5}
    assert usage.split(10) == {}


@pytest.mark.release
def test_log_report_and_prometheus_split_the_rounds(tiny, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    pages = []

    class Scraper(Observer):
        def round(self, record):
            with urlopen(f"http://127.0.0.1:{port}/metrics") as page:
                pages.append(page.read().decode())

    tables = {
        "runtime": {"backend": "processes", "workers": 2},
        "tracking": {"prometheus": {"port": port}, "report": True},
    }
    result = run(tiny(**tables), tmp_path / "run", observers=[Scraper()])
    for record in result.records:
        assert sum(record.worker_seconds.values()) == pytest.approx(sum(record.seconds.values()), abs=1e-5)
        assert record.worker_seconds["computing"] > 0
    for activity in ("computing", "transfer", "waiting"):
        assert f'fedgen_worker_seconds_total{{activity="{activity}"' in pages[-1]
        assert f"</span>{activity}</td>" in result.report.read_text()


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("skew", ["none", "noise"])
@pytest.mark.parametrize("backend", [pytest.param("ray", marks=pytest.mark.needs("ray")), "processes"])
def test_the_workers_of_a_node_share_one_copy_of_the_data(backend, skew, monkeypatch):
    monkeypatch.setattr("fedgen.server.pools.on_ray.ray_supervisor.SHARED_DATA_BYTES", 0)
    monkeypatch.setattr(process_pool, "SHARED_DATA_BYTES", 0)
    monkeypatch.setattr(process_pool, "can_fork", lambda threads: False)
    federation = Federation(Experiment(data={"clients": 4, "feature_skew": skew}, federation={"cohort": 4}))
    if backend == "ray":
        workers = RayPool(federation, 2, Interrupt(), (str(HELPERS),))
    else:
        workers = process_pool.ProcessPool(federation, lambda: 2, Interrupt())
    try:
        ((_, inode, same),) = set(workers.map(mapping_of_samples, [0, 1], None))
    finally:
        workers.close()
    assert inode
    assert same
