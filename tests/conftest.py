"""What the tests share: hypothesis' settings, the data directory, a tiny experiment, parts that live for one test."""

import gc
import hashlib
import os
import resource
import sys
import threading
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, nullcontext
from functools import cache
from pathlib import Path
from typing import Any
from unittest.mock import patch

import installed_snapshots
import needs
import networks
import pretended
import pytest
import tiers
import torch
from bug_log import ADVICE, BugLog
from hypothesis import settings
from hypothesis.internal.conjecture import providers
from named_tests import NamedTests
from passed_log import PassedLog
from paths import ROOT
from seeded_tests import seeded_randomness

from fedgen import registry
from fedgen.custom.bugs import BUG_LOG
from fedgen.federation import Federation
from fedgen.files.reading_day import reading_on
from fedgen.machine.broken_forks import BROKEN_FORKS
from fedgen.machine.process import prepare_process
from fedgen.machine.random_generator import drawing_on_host
from fedgen.server.pools import forks
from fedgen.server.run.result import Result
from fedgen.server.run.resuming import run_record
from fedgen.server.run.start import run
from fedgen.settings.experiment import Experiment


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--examples", type=int, help="draw this many random Hypothesis examples, instead of 10 fixed ones")
    parser.addoption("--passed-log", type=Path, help="append the cases that pass to this file, and skip those in it")


def pytest_configure(config: pytest.Config) -> None:
    # Hypothesis would mix the constants of all imported source files into the examples, which every commit changes.
    providers._get_local_constants = lambda: providers._local_constants
    examples = config.option.examples
    settings.register_profile("fedgen", deadline=None, derandomize=not examples, max_examples=examples or 10)
    settings.load_profile("fedgen")
    for plugin in (tiers, needs, NamedTests(config, tiers.later_commands), installed_snapshots):
        config.pluginmanager.register(plugin)
    if config.option.passed_log:
        config.pluginmanager.register(PassedLog(config.option.passed_log.resolve()))


def group_of(item: pytest.Item) -> str:
    """Name the tests that run in one process with this one: all that share a Ray, or else those of its file."""
    return "ray" if "ray" in needs.needs_of(item) else item.nodeid.partition("::")[0]


def is_long(item: pytest.Item) -> bool:
    """Whether a case may take minutes: it follows a user through whole programs, or starts services."""
    return item.path.parent.name == "journeys" or bool(needs.needs_of(item) & needs.SERVICES)


def long_groups_first(items: list[pytest.Item]) -> list[pytest.Item]:
    """Start with the groups whose cases take minutes, then the costliest, so that none runs alone at the end."""
    long = {group_of(item) for item in items if is_long(item)}
    costly_cases = Counter(group_of(item) for item in items if tiers.tier_of(item) != "quick")
    sizes = Counter(map(group_of, items))

    def place(item: pytest.Item) -> tuple[bool, int, int]:
        group = group_of(item)
        return group not in long, -costly_cases[group], -sizes[group]

    return sorted(items, key=place)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Generator[None]:
    """Group the tests for --dist loadgroup."""
    for item in items:
        if not item.get_closest_marker("xdist_group"):
            item.add_marker(pytest.mark.xdist_group(group_of(item)))
    yield
    if getattr(config.option, "loadgroup", False):
        items[:] = long_groups_first(items)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Pause the garbage collector, which would search the growing heap again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


def pytest_collection_finish() -> None:
    """Exempt the imported modules and the collected tests from every later garbage collection."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup() -> Generator[None]:
    """Seed the fixtures, with a seed that tests do not choose themselves."""
    with seeded_randomness(1_000_001):
        yield


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None]:
    """Seed the test apart from its fixtures, which an earlier test may have set up."""
    with seeded_randomness(1_000_002):
        yield


SHARED_RAY: list[ExitStack] = []
"""What stops the shared Ray, while it runs."""


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(nextitem: pytest.Item | None) -> Generator[None]:
    """Stop the shared Ray, unless the next test uses it."""
    try:
        yield
    finally:
        if SHARED_RAY and not (nextitem and "ray" in needs.needs_of(nextitem)):
            SHARED_RAY.pop().close()


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers() -> int:
    """One process more than cores: two mostly wait for Ray."""
    return (os.cpu_count() or 1) + 1


@pytest.fixture(scope="session", autouse=True)
def process() -> None:
    """Threads and denormals as in every process of a run."""
    prepare_process(threads=1)


@pytest.fixture(scope="session", autouse=True)
def fixed_day() -> Iterator[None]:
    """Read the dates of tables on the same day, whatever the clock says."""
    with reading_on("2026-06-15"):
        yield


@pytest.fixture(scope="session", autouse=True)
def bug_log(tmp_path_factory: pytest.TempPathFactory) -> BugLog:
    """Make this process, and those that it starts, log and raise the bugs that their handlers would hide."""
    log = BugLog(tmp_path_factory.mktemp("bugs") / "tracebacks.txt")
    os.environ[BUG_LOG] = str(log.path)
    return log


@pytest.fixture(autouse=True)
def no_hidden_bugs(bug_log: BugLog) -> Iterator[None]:
    yield
    if tracebacks := bug_log.take():
        pytest.fail(f"{ADVICE}\n\n{tracebacks}", pytrace=False)


@pytest.fixture
def tolerating_bugs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Handle errors as a user's run does, for a test whose wrong custom code makes a line of fedgen fail."""
    monkeypatch.delenv(BUG_LOG)


@pytest.fixture
def tolerating_exceptions(monkeypatch: pytest.MonkeyPatch) -> None:
    """Go on without a simulated client that raises, as without a site or an attacker."""
    monkeypatch.setattr("fedgen.server.rounds.exchange.client_failures._may_raise", lambda session, client: True)


@pytest.fixture(scope="session", autouse=True)
def evaluation_in_process() -> Iterator[None]:
    """Evaluate samples without forks, which cost more than they save on tiny data. See test_parallel_map.py."""
    with patch("fedgen.server.pools.local.parallel_map.can_fork", lambda threads: False):
        yield


@pytest.fixture(scope="session", autouse=True)
def no_waiting_for_the_disk() -> Iterator[None]:
    """Replace fsync, whose effect only a power failure shows, by a check of the file descriptor."""
    with patch.object(os, "fsync", os.fstat):
        yield


@pytest.fixture
def no_note_on_slow_reading(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a busy machine from adding the note on the time spent waiting for samples."""
    monkeypatch.setattr("fedgen.server.run.notes.utilisation.WAITED_S", float("inf"))


@pytest.fixture(scope="session", autouse=True)
def one_git_status() -> Iterator[None]:
    """Ask git for the commit once, instead of for 30 ms in every run. test_environment.py covers the function."""
    with patch.object(run_record, "checkout", cache(run_record.checkout)):
        yield


@pytest.fixture(scope="module")
def brief_features() -> Iterator[None]:
    """Train the feature network of a generator's evaluation for 10 steps, in files that ignore its metrics."""
    from fedgen.judging.judge import FEATURES

    with patch.dict(vars(FEATURES), steps=10):
        yield


@pytest.fixture(scope="module")
def empty_pdfs() -> Iterator[None]:
    """Leave the PDF figures of comparisons empty, in files that never read them."""
    with patch("fedgen.server.compare.page.as_pdf", lambda canvas: b""):
        yield


@pytest.fixture(scope="session", autouse=True)
def cache_folder(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Keep decoded images out of the user's cache."""
    os.environ["FEDGEN_CACHE_DIR"] = str(tmp_path_factory.mktemp("cache"))


@pytest.fixture
def data_dir(request: pytest.FixtureRequest) -> Path:
    """The data directory, with the files that the test names: @pytest.mark.needs(data=["mnist/mnist.npz"])."""
    assert "data" in needs.needs_of(request.node), "a test that uses data_dir names the files that it needs"
    return Path(os.environ["FEDGEN_DATA_DIR"])


@pytest.fixture(scope="session")
def tiny() -> Callable[..., Experiment]:
    """tiny(**tables) -> an experiment of two short serial rounds without a report, some keys of some tables changed."""
    base: dict[str, dict[str, Any]] = {
        "experiment": {"name": "tiny", "seed": 3},
        "data": {"clients": 12, "partition": "iid"},
        "model": {"name": "logistic"},
        "training": {"steps": 1, "batch_size": 16},
        "federation": {"rounds": 2, "cohort": 4},
        "runtime": {"backend": "serial", "checkpoint_every": 10},
        "tracking": {"report": False},
    }

    def make(**tables: dict[str, Any]) -> Experiment:
        merged = {name: base.get(name, {}) | tables.get(name, {}) for name in base | tables}
        if merged["federation"].get("mode") == "gossip" and "cohort" not in tables["federation"]:
            del merged["federation"]["cohort"]  # of a star
        return Experiment(**merged)

    return make


@pytest.fixture(scope="session")
def federation(tiny: Callable[..., Experiment]) -> Federation:
    """What a worker of the tiny experiment holds; nothing changes it."""
    return Federation(tiny())


@pytest.fixture(scope="session")
def gan_federation(tiny: Callable[..., Experiment]) -> Federation:
    """The same with a model that trains in turns."""
    model = {"name": "gan", "networks": {"name": "mlp", "hidden": [8]}, "latent": 4}
    return Federation(tiny(model=model, training={"method": "fedsyn", "batch_size": 16, "steps": 1}))


@pytest.fixture(scope="session")
def table_federation(tiny: Callable[..., Experiment]) -> Federation:
    """The same with the rows of a table."""
    patients = ROOT / "examples" / "patients.csv"
    return Federation(tiny(data={"dataset": {"name": "table", "path": str(patients), "ignore": ["ward", "hospital"]}}))


@pytest.fixture(scope="session")
def layered_federation(tiny: Callable[..., Experiment]) -> Federation:
    """The same with a model of two layers and a norm between them, some of which methods keep with the clients."""
    return Federation(tiny(model={"name": "mlp", "hidden": [8], "norm": "layer"}))


@pytest.fixture
def run_in(tmp_path: Path) -> Callable[..., Result]:
    """run_in(experiment, name) -> its result; the run folder is tmp_path / name."""

    def start(experiment: Experiment, name: str = "run") -> Result:
        return run(experiment, tmp_path / name)

    return start


@pytest.fixture
def full_disk() -> Iterator[Callable[[int], None]]:
    """full_disk(size) -> no file of this process grows beyond so many bytes: the system itself refuses."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    yield lambda size: resource.setrlimit(resource.RLIMIT_FSIZE, (size, hard))
    resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


@pytest.fixture(autouse=True)
def forks_trusted_again() -> Iterator[None]:
    """A test whose forks were broken does not make later tests spawn their workers."""
    yield
    BROKEN_FORKS.symptom = ""


@pytest.fixture(autouse=True)
def shared_ray(request: pytest.FixtureRequest) -> None:
    """Consecutive tests with `needs("ray")` share one Ray of four CPUs, and its workers."""
    if "ray" in needs.needs_of(request.node):
        from fedgen.server.pools.on_ray.ray_cluster import connect
        from fedgen.server.pools.on_ray.ray_workers import workers_kept

        if not SHARED_RAY:
            SHARED_RAY.append(stack := ExitStack())
            stack.callback(connect(None, 4).leave)
            stack.enter_context(workers_kept())


@pytest.fixture(autouse=True)
def without_earlier_threads(shared_ray: None) -> Iterator[None]:
    """Let workers fork although an earlier test has left idle threads, as progress bars and killed trackers do."""
    for thread in threading.enumerate():
        if type(thread).__module__ == "tqdm._monitor":
            thread.exit()
    left = [] if SHARED_RAY else [forks._package(thread) for thread in threading.enumerate()]
    with patch.object(forks, "QUIET", (*forks.QUIET, *left)):
        yield


@pytest.fixture(scope="module", autouse=True)
def without_temporary_modules(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Forget the modules that a file's tests have written, which would hide later ones of the same name."""
    before = set(sys.modules)
    yield
    for name in sys.modules.keys() - before:
        file = getattr(sys.modules[name], "__dict__", {}).get("__file__")
        if str(file).startswith(str(tmp_path_factory.getbasetemp())):
            del sys.modules[name]


def forget_searched_folders() -> Iterator[None]:
    """Forget the folders of experiments, in which later tests would find files of the same names as their own."""
    before = [*registry._SEARCHED]
    yield
    registry._SEARCHED[:] = before


folders_of_file = pytest.fixture(forget_searched_folders, scope="module", autouse=True, name="folders_of_file")
folders_of_test = pytest.fixture(forget_searched_folders, autouse=True, name="folders_of_test")


@pytest.fixture(scope="module")
def nodes() -> Iterator[None]:
    """The nodes of `networks`."""
    try:
        with networks.joined():
            yield
    except PermissionError as error:
        pytest.skip(str(error))


@pytest.fixture
def registered() -> Iterator[Callable[..., Any]]:
    """registry.register, for parts that are known during this test only."""
    before = {kind: dict(registry.members(kind)) for kind in registry.HOMES}
    yield registry.register
    for kind, members in before.items():
        registry._MEMBERS[kind] = members


@pytest.fixture
def user_module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str, str], Path]]:
    """user_module(name, source) -> the file of a module of the user's own, which can be imported during this test."""
    written = []

    def write(name: str, source: str) -> Path:
        path = tmp_path / f"{name}.py"
        path.write_text(source)
        if name not in written:  # another test may have imported a module of this name, such as an example
            monkeypatch.delitem(sys.modules, name, raising=False)
        written.append(name)
        return path

    monkeypatch.syspath_prepend(tmp_path)
    yield write
    for name in written:
        sys.modules.pop(name, None)


@pytest.fixture(scope="session")
def fingerprint() -> Callable[[Any], str]:
    """fingerprint(value) -> SHA-256 of every bit of the tensors in tensors, mappings, sequences and dataclasses."""

    def feed(sha: Any, value: Any) -> None:
        if isinstance(value, torch.Tensor):
            sha.update(f"{value.dtype}{tuple(value.shape)}".encode())
            sha.update(value.detach().contiguous().reshape(-1).view(torch.uint8).numpy().tobytes())
        elif isinstance(value, dict):
            for key, item in value.items():
                sha.update(str(key).encode())
                feed(sha, item)
        elif isinstance(value, list | tuple):
            for item in value:
                feed(sha, item)
        elif hasattr(value, "__dataclass_fields__"):
            feed(sha, {name: getattr(value, name) for name in value.__dataclass_fields__})
        elif isinstance(value, int | float | str | None):
            sha.update(repr(value).encode())

    def take(value: Any) -> str:
        sha = hashlib.sha256()
        feed(sha, value)
        return sha.hexdigest()

    return take


@pytest.fixture
def gpu() -> Iterator[torch.device]:
    """Experiments with device = "cuda" find a mock GPU."""
    with pretended.PretendedGpu():
        yield pretended.GPU


@pytest.fixture
def two_gpus(gpu: torch.device, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A Ray with four CPUs and two mock GPUs, for data sets that import `pretended.IN_WORKERS`."""
    import ray

    from fedgen.server.pools.on_ray import ray_cluster

    monkeypatch.setattr(ray_cluster, "gpus", lambda: 2)
    connection = ray_cluster.connect(None, 4)
    pretended.in_ray(ray)
    yield
    connection.leave()


REAL = [pytest.param("real", marks=[pytest.mark.needs("gpu"), pytest.mark.ci])] if torch.cuda.is_available() else []


@pytest.fixture(params=["pretended", *REAL])
def on_both(
    request: pytest.FixtureRequest, tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> Callable[..., tuple[Result, Result]]:
    """on_both(**tables) -> the results of an experiment on the host and on a GPU, whose metrics agree.

    Both train by an engine that both have, so that only the order of some sums differs. With `draws`, the
    experiment uses torch's random numbers, which only the mock shares with the CPU: a real GPU must repeat its hash.
    """
    if request.param == "pretended":
        request.getfixturevalue("gpu")

    def run_both(draws: bool = False, **tables: dict[str, Any]) -> tuple[Result, Result]:
        training = {"engine": "sequential", **tables.pop("training", {})}
        with drawing_on_host() if request.param == "real" else nullcontext():
            here, there = (
                run_in(tiny(**tables, training={**training, "device": device}), device) for device in ("cpu", "cuda")
            )
        assert there.state == here.state
        assert there.metrics.keys() == here.metrics.keys()
        if draws and request.param == "real":
            assert run_in(tiny(**tables, training={**training, "device": "cuda"}), "again").sha256 == there.sha256
            return here, there
        for name, value in here.metrics.items():
            assert there.metrics[name] == pytest.approx(value, rel=1e-3, abs=1e-3), name
        return here, there

    return run_both
