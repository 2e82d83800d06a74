"""The Ray pool: workers that die, blocks that kill or hang, clusters that are already there, shared memory."""

import hashlib
import os
import re
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from needs import needs_of

from fedgen import Experiment, Observer, Result, RoundRecord, registry, resume, run
from fedgen.contracts import Context
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.rows import LocalRows
from fedgen.server.doctor.machine import examine_nodes
from fedgen.server.pools.on_ray import ray_cluster, ray_supervisor
from fedgen.server.pools.on_ray.ray_cluster import connect
from fedgen.server.pools.on_ray.ray_pool import RayPool
from fedgen.server.pools.on_ray.ray_workers import WorkerPlaces
from fedgen.server.pools.pool import SHARE, BlockFailure, Interrupt
from fedgen.server.pools.sliced_rows import SlicedRows
from fedgen.server.rounds.exchange.exchange import exchange
from fedgen.server.rounds.session import Session
from fedgen.server.rounds.star.loop import StarLoop
from fedgen.server.run.chaos import descendants
from fedgen.server.screen.run_view import PlainView
from fedgen.server.store.checkpoint import RunState, digest
from fedgen.server.store.logs import Journal, read_lines
from fedgen.server.store.run_folder import ray_home

BIG_CLIENT = 324
"""1,293 training samples over 4 clients: one of them, and only one, holds this many."""

MODULE = """
import os, time
from pathlib import Path
import torch

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))

    def forward(self, x):
        if self.training and len(x) == {size} and Path({marker!r}).exists():
            {deed}
        return self.layers(x)
"""


@pytest.fixture(scope="module")
def two_cpus() -> Iterator[None]:
    connection = connect(None, 2)
    yield
    connection.leave()


@pytest.fixture(autouse=True)
def new_workers(request: pytest.FixtureRequest) -> None:
    """Tests without `needs("ray")` start their own workers, on a Ray of two CPUs."""
    if "ray" not in needs_of(request.node):
        request.getfixturevalue("two_cpus")


def experiment(rounds: int, **tables: Any) -> Experiment:
    return Experiment(
        data={"clients": 20},
        federation={"rounds": rounds, "cohort": 8},
        runtime={"backend": "ray", "workers": 2, "checkpoint_every": 5},
        tracking={"report": False},
    ).replace(**tables)


class Sockets(Observer):
    """Lists where the run listens: this process with the page for Prometheus, and all of Ray's."""

    def round(self, record: RoundRecord) -> None:
        from sockets import listening  # workers import this module, and do not find those beside it

        self.own, self.rays = listening([os.getpid()]), listening(descendants(""))


@pytest.mark.ci
@pytest.mark.needs("ray")
def test_only_this_user_of_this_machine_reaches_a_run(tmp_path: Path) -> None:
    sockets = Sockets()
    run(experiment(2, tracking={"prometheus": {"port": 0}}), tmp_path / "run", observers=[sockets])
    assert sockets.own
    assert sockets.rays
    assert {host for host, _ in sockets.own | sockets.rays} <= {"127.0.0.1", "::1"}
    assert [path.stat().st_mode & 0o077 for path in (ray_home(), ray_home() / "token")] == [0, 0]


def kill_a_worker_after(folder: Path, rounds: int) -> None:
    while len(read_lines(folder / "metrics.jsonl")) < rounds:
        time.sleep(0.01)
    os.kill(descendants("ray::RayWorker")[0], signal.SIGKILL)


@pytest.mark.ci
@pytest.mark.needs("ray")
def test_killed_worker_does_not_change_the_hash(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    expected = run(experiment(40, runtime={"backend": "serial"}), tmp_path / "serial")
    killer = threading.Thread(target=kill_a_worker_after, args=(tmp_path / "ray", 2))
    killer.start()
    result = run(experiment(40), tmp_path / "ray", observers=[PlainView(sys.stdout)])
    killer.join()
    output = capsys.readouterr().out
    assert output.splitlines()[1] == "starting 2 Ray workers ..."
    assert "raylet" not in output
    assert (result.state, result.sha256) == ("completed", expected.sha256)
    [retry] = [event for event in read_lines(tmp_path / "ray" / "events.jsonl") if event["event"] == "retried"]
    assert "its blocks are computed again" in retry["reason"]


def with_deed(folder: Path, deed: str, monkeypatch: pytest.MonkeyPatch, **runtime: Any) -> Experiment:
    name = f"net_{hashlib.sha256(deed.encode()).hexdigest()[:8]}"
    marker = folder / "marker"
    marker.touch()
    (folder / f"{name}.py").write_text(MODULE.format(size=BIG_CLIENT, marker=str(marker), deed=deed))
    monkeypatch.syspath_prepend(str(folder))
    return Experiment(
        data={"clients": 4, "partition": "iid"},
        model={"name": f"{name}:Net"},
        training={"engine": "reference", "batch_size": 1000, "block": 1},
        federation={"rounds": 2, "cohort": 4},
        runtime={"backend": "ray", "workers": 2, **runtime},
        tracking={"report": False},
    )


def failed_blocks(folder: Path) -> list[dict[str, Any]]:
    return [event for event in read_lines(folder / "events.jsonl") if event["event"] == "block_failed"]


def assert_one_client_lost(result: Result, reason: str) -> None:
    assert (result.state, result.exit_code) == ("degraded", 3)
    events = failed_blocks(result.folder)
    assert [(event["round"], len(event["clients"])) for event in events] == [(0, 1), (1, 1)]
    assert all(reason in event["reason"] for event in events)
    assert [line["clients"]["admitted"] for line in read_lines(result.folder / "metrics.jsonl")] == [3, 3]


@pytest.mark.release
@pytest.mark.needs("ray")
def test_block_that_kills_its_worker_ends_as_that_blocks_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ray_supervisor, "DEATHS", 1)
    deadly = with_deed(tmp_path, "os._exit(1)", monkeypatch)
    result = run(deadly, tmp_path / "run", search_path=(str(tmp_path),))
    assert_one_client_lost(result, "2 workers died while they computed it, the last 1 with no other block")
    assert re.search("memory.*runtime.workers.*training.block", result.message)


@pytest.mark.release
@pytest.mark.needs("ray")
def test_worker_whose_gpu_fails_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    deed = f"os.unlink({str(tmp_path / 'marker')!r}); raise torch.AcceleratorError('CUDA error: device-side assert')"
    failing = with_deed(tmp_path, deed, monkeypatch)
    result = run(failing, tmp_path / "run", search_path=(str(tmp_path),))
    expected = run(failing.replace(runtime={"backend": "serial", "workers": "auto"}), tmp_path / "serial")
    assert (result.state, result.sha256) == ("completed", expected.sha256)
    [retried] = [event for event in read_lines(tmp_path / "run" / "events.jsonl") if event["event"] == "retried"]
    assert re.search("died.*CUDA error: device-side assert", retried["reason"])


def sleeps(federation: Federation, shared: int, number: int) -> int:
    """A task that hangs at one number."""
    if number == shared:
        time.sleep(3600)
    return number


@pytest.mark.ci
@pytest.mark.needs("ray")
def test_stuck_block_is_given_up() -> None:
    with pool_of(2, experiment(1)) as (pool, _):
        assert list(pool.map(sleeps, range(4), -1)) == [0, 1, 2, 3]
        pool._block_timeout_s = 5.0
        given_up = BlockFailure("no answer within runtime.block_timeout_s = 5")
        assert list(pool.map(sleeps, range(4), 1)) == [0, given_up, 2, 3]


def computes(federation: Federation, shared: float, number: int) -> int:
    """A task that needs so many seconds of a processor."""
    began = time.process_time()
    while time.process_time() < began + shared:
        sum(range(10_000))
    return number


@pytest.mark.release
@pytest.mark.needs("ray")
def test_a_block_may_take_longer_than_a_worker_may_be_silent() -> None:
    with pool_of(1, experiment(1)) as (pool, _):
        pool._block_timeout_s = 4.0
        assert list(pool.map(computes, range(1), 9.0)) == [0]


@pytest.mark.release
def test_stuck_block_is_given_up_and_stays_so_on_resume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stuck = with_deed(tmp_path, "time.sleep(3600)", monkeypatch, block_timeout_s=20.0)
    result = run(stuck, tmp_path / "run", search_path=(str(tmp_path),))
    assert_one_client_lost(result, "no answer within runtime.block_timeout_s = 20")
    for checkpoint in (tmp_path / "run" / "checkpoints").iterdir():
        checkpoint.unlink()
    (tmp_path / "marker").unlink()
    again = resume(tmp_path / "run", overrides={"runtime.backend": "serial"})
    assert again.sha256 == result.sha256
    assert_one_client_lost(again, "no answer within runtime.block_timeout_s = 20")


def pid(federation: Federation, shared: None, number: int) -> int:
    """A task that says who computed it."""
    return os.getpid()


@contextmanager
def pool_of(workers: Any, chosen: Experiment, folder: Path | None = None) -> Iterator[tuple[RayPool, list[str]]]:
    """(a pool, what was told of it as "event: reason")."""
    messages: list[str] = []
    search_path = () if folder is None else (str(folder),)
    federation = Federation(chosen)
    pool = RayPool(
        federation, workers, Interrupt(), search_path, lambda event, why, **details: messages.append(f"{event}: {why}")
    )
    try:
        yield pool, messages
    finally:
        pool.close()


@pytest.fixture
def foreign(monkeypatch: pytest.MonkeyPatch) -> None:
    """The Ray of two CPUs is one that somebody else has started in this process; slow starts are not reported."""
    monkeypatch.setattr(ray_supervisor, "PATIENCE_S", inf)
    monkeypatch.setattr(ray_cluster, "_home", None)
    monkeypatch.setattr(ray_cluster, "_USERS", [])


@pytest.mark.release
def test_more_workers_than_cpus_continue_with_those_that_start(foreign: None) -> None:
    with pool_of(50, experiment(1)) as (pool, messages):
        assert len(set(pool.map(pid, range(20), None))) == 2
    joined, fewer = messages
    assert joined.startswith("joined: uses the Ray at ")
    assert re.search("2 of 50.*2 CPUs", fewer)


@pytest.mark.release
def test_auto_is_the_clusters_cpus(foreign: None, monkeypatch: pytest.MonkeyPatch) -> None:
    hired: list[int] = []
    monkeypatch.setattr(ray_supervisor, "default_workers", lambda: 7)
    monkeypatch.setattr(RayPool, "_start", lambda self, workers: hired.append(workers))
    with pool_of("auto", experiment(1)):
        assert hired == [2]
    with pool_of("auto", experiment(1).replace(training={"threads": 2})):
        assert hired == [2, 1]
    monkeypatch.setattr(SHARE, "runs", 2)
    with pool_of("auto", experiment(1)):
        assert hired == [2, 1, 1], "concurrent runs of a study divide the cluster"


@pytest.mark.ci
def test_worker_slots_are_counted_on_each_usable_node() -> None:
    sizes = {"head": {"CPU": 1}, "odd": {"CPU": 3, "GPU": 4}, "large": {"CPU": 8, "GPU": 1}, "dead": {"CPU": 8}}
    nodes = [{"NodeID": name, "Alive": name != "dead", "Resources": has} for name, has in sizes.items()]
    ray: Any = SimpleNamespace(nodes=lambda: nodes)
    assert WorkerPlaces(ray, 2).places(0) == 0 + 1 + 4
    assert WorkerPlaces(ray, 2, per_gpu=2).places(0) == 0 + 1 + 2
    assert WorkerPlaces(ray, 2, avoided=frozenset({"large"})).places(0) == 1


@pytest.mark.release
def test_workers_time_out_without_a_free_cpu_and_start_once_one_is_free(foreign: None) -> None:
    import ray

    holder = ray.remote(num_cpus=2)(type("Holder", (), {})).remote()
    ray.get(holder.__ray_ready__.remote())
    short = experiment(1, runtime={"worker_timeout_s": 2.0})
    with pytest.raises(FedgenError, match=r"runtime.worker_timeout_s = 2.*2 CPUs, 0 "):
        RayPool(Federation(short), 2, Interrupt())
    threading.Timer(2.0, ray.kill, [holder]).start()
    with pool_of(1, experiment(1)) as (pool, _):
        assert len(list(pool.map(pid, [0, 1], None))) == 2


def in_first_worker(folder: Path, deed: str, monkeypatch: pytest.MonkeyPatch, **runtime: Any) -> Experiment:
    """An experiment whose own module does something in the first worker process that imports it."""
    name = f"first_{hashlib.sha256(deed.encode()).hexdigest()[:8]}"
    (folder / f"{name}.py").write_text(
        "import os, time, torch\nfrom pathlib import Path\n"
        f"if os.getpid() != {os.getpid()}:\n"
        "    try:\n"
        f"        Path({str(folder / 'marker')!r}).touch(exist_ok=False)\n"
        "        os.environ['IS_FIRST_WORKER'] = '1'\n"  # also when it tries the import again
        "    except FileExistsError:\n"
        "        pass\n"
        "    if 'IS_FIRST_WORKER' in os.environ:\n"
        f"        {deed}\n"
        "class Net(torch.nn.Sequential):\n"
        "    def __init__(self):\n"
        "        super().__init__(torch.nn.Flatten(), torch.nn.Linear(64, 10))\n"
    )
    monkeypatch.syspath_prepend(str(folder))
    return experiment(1, model={"name": f"{name}:Net"}, runtime=runtime)


@pytest.mark.release
def test_worker_that_hangs_while_it_starts_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ray_supervisor, "PATIENCE_S", 0.5)
    with pool_of(2, in_first_worker(tmp_path, "time.sleep(3600)", monkeypatch), tmp_path) as (pool, messages):
        assert re.search("1 of 2.*slow to start", messages[-1])
        [hung] = [seat for seat in pool._slots if not seat.greeted]
        hung.since -= pool._worker_timeout_s
        deadline = time.monotonic() + 60
        while not messages[-1].startswith("workers: all") and time.monotonic() < deadline:
            assert list(pool.map(pid, [0], None))
    assert messages[-1] == "workers: all 2 Ray workers run"


@pytest.mark.release
def test_a_slow_start_and_a_file_that_no_machine_has_are_no_faults_of_a_node(
    foreign: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker computes for longer than the limit, which begins to apply when its process runs."""
    greet, started = RayPool._greet, []

    def with_short_limit(pool: RayPool, slot: Any) -> None:
        greet(pool, slot)
        started.append(slot)
        pool._worker_timeout_s, pool._last_answer_at = 4.0, time.monotonic()

    monkeypatch.setattr(RayPool, "_greet", with_short_limit)
    monkeypatch.setattr("fedgen.server.pools.on_ray.ray_supervisor.SUPERVISE_S", 0.1)
    reads = "[(time.sleep(0.1), __import__('fedgen').files.progress.count_sample()) for _ in range(60)]"
    with pool_of(1, in_first_worker(tmp_path, reads, monkeypatch), tmp_path) as (pool, messages):
        assert started == [pool._slots[0]] * 2, "one worker has named its node and greeted"
        with pytest.raises(FileNotFoundError):
            list(pool.map(read_file, [str(tmp_path / "nowhere")], None))
    assert not [line for line in messages if line.startswith("node_avoided")]


def read_file(federation: Federation, shared: None, path: str) -> str:
    return Path(path).read_text()


@pytest.mark.release
def test_worker_that_dies_while_it_starts_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pool_of(1, in_first_worker(tmp_path, "os._exit(1)", monkeypatch), tmp_path) as (pool, _):
        assert (tmp_path / "marker").exists()
        assert list(pool.map(pid, [0], None))
    (tmp_path / "marker").unlink()
    monkeypatch.setattr(ray_supervisor, "DEATHS", 0)  # the first try is the last
    with pytest.raises(FedgenError, match=r"1 tries \(ActorDiedError"):
        RayPool(Federation(in_first_worker(tmp_path, "os._exit(1)", monkeypatch)), 1, Interrupt(), (str(tmp_path),))


@pytest.mark.ci
def test_worker_that_cannot_even_be_made_is_named_with_its_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """As where fedgen is not installed."""

    class Absent:
        def __init__(self) -> None:
            raise ModuleNotFoundError("No module named 'fedgen'")

        def locate(self) -> None: ...

    monkeypatch.setattr("fedgen.server.pools.on_ray.ray_actor.RayWorker", Absent)
    monkeypatch.setattr(ray_supervisor, "DEATHS", 0)
    with pytest.raises(FedgenError, match=r"\(ModuleNotFoundError: No module named 'fedgen' on node [\d.:a-f]+\)$"):
        RayPool(Federation(experiment(1)), 1, Interrupt())


@pytest.mark.release
def test_a_node_whose_workers_keep_dying_as_they_start_is_avoided(
    foreign: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ray_supervisor, "DEATHS", 0)
    with pytest.raises(FedgenError, match=r"no usable node.*node [\d.:a-f]+.*did not start"):
        RayPool(Federation(in_first_worker(tmp_path, "os._exit(2)", monkeypatch)), 1, Interrupt(), (str(tmp_path),))


@pytest.mark.release
def test_a_worker_startup_error_is_reported_with_its_cause_and_fix(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lacking = in_first_worker(tmp_path, "import not_there_at_all", monkeypatch)
    with pytest.raises(FedgenError) as raised:
        RayPool(Federation(lacking), 1, Interrupt(), (str(tmp_path),))
    assert re.search("Ray worker.*No module named 'not_there_at_all'.*install it", str(raised.value))


@pytest.mark.ci
@pytest.mark.needs("ray")
def test_every_rule_gives_the_same_bits_on_distributed_and_local_updates(tmp_path: Path) -> None:
    """One exchange of four blocks in many slices, then every registered rule over the same handles."""
    chosen = experiment(1, training={"block": 3}, aggregation={"rule": "median", "slice": 1024})
    federation = Federation(chosen.replace(federation={"cohort": 12}))
    pool, journal = RayPool(federation, 2, Interrupt()), Journal(tmp_path)
    try:
        session = Session(federation, pool, RunState(0, federation.method.initial_state(0)), journal)
        broadcast = federation.method.broadcast(session.run_state.state, 0)
        inbox = exchange(session, broadcast, federation.cohort(0, everyone=False)).inbox
        assert isinstance(inbox.updates, SlicedRows)
        local, root = LocalRows(inbox.updates.collect(), 1024), inbox.updates.collect().mean(0)
        context = Context(
            broadcast.start, broadcast.reply_layout, inbox.clients, 2, root=root, loss_gradient=root.neg().add
        )
        for name in registry.members("rule"):
            rule = registry.build("rule", name, {}, run_info=federation.run_info)
            here, there = (rule.aggregate(rows, inbox.weights, context) for rows in (local, inbox.updates))
            assert torch.equal(here.aggregate, there.aggregate), name
    finally:
        pool.close()
        journal.close()


@pytest.mark.ci
@pytest.mark.needs("ray")
def test_broadcasts_are_not_written_to(tmp_path: Path) -> None:
    """What a worker receives is the driver's memory: whatever it does with it, the driver's bytes stay."""
    federation = Federation(
        experiment(3, training={"keep_optimizer": True, "optimizer": {"name": "sgd", "momentum": 0.9}})
    )
    pool = RayPool(federation, 2, Interrupt())
    journal = Journal(tmp_path)
    try:
        session = Session(federation, pool, RunState(0, federation.method.initial_state(0)), journal)
        for _ in range(3):
            state, clients = session.run_state.state, session.run_state.clients
            before = digest(state), digest(clients.tensors())
            sent = federation.method.broadcast(state, session.run_state.round)
            sent_before = digest({"start": sent.start, **sent.tensors})
            StarLoop().run_round(session, evaluate=True)
            assert digest(state) == before[0]
            assert digest({"start": sent.start, **sent.tensors}) == sent_before
            assert session.run_state.state is not state
    finally:
        pool.close()
        journal.close()


@pytest.mark.ci
def test_ray_folder_is_private_and_short() -> None:
    assert ray_home().stat().st_mode & 0o077 == 0
    assert (ray_home() / "token").stat().st_mode & 0o177 == 0
    assert len(str(ray_home())) < 40


@pytest.mark.ci
def test_address_where_nobody_listens_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    import ray

    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    with pytest.raises(FedgenError, match=r"runtime.address = '127.0.0.1:9'\): ConnectionRefusedError"):
        connect("127.0.0.1:9", 1)


@pytest.mark.release
def test_machines_of_a_cluster_are_compared(foreign: None, monkeypatch: pytest.MonkeyPatch) -> None:
    federation = Federation(experiment(1))
    events: list[tuple[str, str]] = []
    real = ray_supervisor.introduction(federation)
    monkeypatch.setattr(ray_supervisor, "introduction", lambda _: {**real, "processor": "another"})
    RayPool(federation, 1, Interrupt(), on_event=lambda *event: events.append(event)).close()
    _, (event, reason) = events
    assert event == "mixed_machines"
    assert "node" in reason
    assert "another" in reason
    monkeypatch.setattr(ray_supervisor, "introduction", lambda _: {**real, "data": "other"})
    with pytest.raises(FedgenError, match=r"no usable node.*different data.*runtime.data_dir"):
        RayPool(federation, 1, Interrupt())


@pytest.mark.release
def test_doctor_examines_every_node() -> None:
    (probe,) = examine_nodes("local").values()
    found = {finding.subject: finding for finding in probe}
    assert found["Python"].state == "ok"
    assert "data directory" in found


@pytest.mark.ci
@pytest.mark.release(only=["collective"])
@pytest.mark.needs("ray")
@pytest.mark.parametrize("transport", ["object_store", "collective"])
def test_calls_have_only_options_that_the_ray_client_accepts(
    transport: str, tiny: Callable[..., Experiment], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from ray.actor import ActorMethod
    from ray.util.client.options import validate_options

    options = ActorMethod.options
    monkeypatch.setattr(ActorMethod, "options", lambda method, **given: options(method, **validate_options(given)))
    monkeypatch.setattr(ray_supervisor, "SUPERVISE_S", 0.0)
    monkeypatch.setattr(ray_supervisor, "PULSES", 10**9)  # a busy worker is asked for its progress at once
    runtime = {"backend": "ray", "transport": transport, "workers": 2}
    assert run(tiny(runtime=runtime), tmp_path / "run").state == "completed"
