"""A fork that fedgen has chosen never breaks a data set, and one that is merely slow is left alone."""

import _thread
import errno
import functools
import gc
import os
import queue
import time
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from plain_fedavg import cross_entropy_of, notes_of
from process_pools import copying, pool_of  # noqa: F401
from torch import nn

import fedgen
from fedgen.clients import readers
from fedgen.machine.broken_forks import BROKEN_FORKS
from fedgen.server.pools.local import fork_server, fork_watch, process_pool
from fedgen.server.pools.local.parallel_map import spread
from fedgen.server.pools.pool import SHARE
from fedgen.server.store.run_folder import read_object

pytestmark = [pytest.mark.usefixtures("copying", "impatient")]

SERIAL = {"backend": "serial", "loader_workers": 0}
WORKERS = {"backend": "processes", "workers": 2, "loader_workers": 0}
READERS = {"backend": "serial", "loader_workers": 1}


@pytest.fixture
def impatient(monkeypatch):
    for name, seconds in {"SUSPECT_S": 0.3, "HEAD_START_S": 1.0, "LOOK_S": 0.2}.items():
        monkeypatch.setattr(fork_watch, name, seconds)
    monkeypatch.setattr(readers, "PATIENCE_S", 0.7)


@functools.cache
def native_pool():
    """Start a thread that `threading` does not list, as a library in Rust or C++ does."""
    requests = queue.SimpleQueue()

    def serve():
        while True:
            requests.get().put(None)

    _thread.start_new_thread(serve, ())
    return requests, os.getpid()


def query(how):
    requests, owner = native_pool()
    reply = queue.SimpleQueue()
    requests.put(reply)
    if how == "raises" and owner != os.getpid():
        raise RuntimeError("this client was created in another process")
    if how == "dies" and owner != os.getpid():
        os._exit(1)
    while how in ("polls", "spins") and reply.empty():
        time.sleep(0.01 if how == "polls" and owner != os.getpid() else 0)
    reply.get()


OPEN = weakref.WeakValueDictionary()


class Environment:
    """Like that of LMDB, it cannot be opened twice in a process or its forks."""

    def __init__(self, path):
        if path in OPEN:
            raise RuntimeError(f"The environment {path!r} is already open in this process.")
        OPEN[path] = self
        self.process = os.getpid()


class Samples(torch.utils.data.Dataset):
    def __init__(self, how="", held=None):
        self.how = how
        self.held = held
        self.x = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        if isinstance(self.held, str):
            self.held = Environment(self.held)
        assert self.held is None or self.held.process == os.getpid(), "LMDB's locks do not survive a fork"
        if self.how:
            query(self.how)
        return self.x[index] + 0.1 * torch.randn(4), index % 2


def threaded(how="waits"):
    return Samples(how)


def database(path="", lazily=False):
    if lazily:
        return Samples(held=path), Samples(held=f"{path}/test")
    environment = Environment(path)
    return Samples(held=environment), Samples(held=environment)


def slow_to_open(seconds=0.0):
    time.sleep(seconds)
    return Samples()


def net():
    return nn.Linear(4, 2)


def experiment(dataset, runtime, **training):
    return fedgen.Experiment(
        data={"dataset": dataset, "clients": 4, "partition": "iid"},
        model={"name": f"{__name__}:net"},
        training={"block": 1, "batch_size": 4, **training},
        federation={"rounds": 2, "cohort": 1.0},
        runtime=runtime,
        tracking={"report": False},
    )


def named(function, **arguments):
    return {"name": f"{__name__}:{function.__name__}", **arguments}


def run_beside_serial(run_in, dataset, runtime, **training):
    """Return the notes of a run, which must have the hash of one without other processes."""
    result = run_in(experiment(dataset, runtime, **training))
    gc.collect()
    alone = run_in(experiment(dataset, SERIAL, **training), "alone")
    assert (result.state, result.sha256) == ("completed", alone.sha256)
    return notes_of(result)


@pytest.mark.release
def test_stuck_readers_are_spawned_instead(run_in):
    notes = run_beside_serial(run_in, named(threaded), READERS)
    assert "readers are no longer forked" in notes
    assert "in the training process" not in notes


@pytest.mark.release
@pytest.mark.parametrize("runtime", [WORKERS, READERS], ids=["workers", "readers"])
def test_forks_are_kept_if_the_data_function_is_slow_everywhere(runtime, run_in):
    assert "fork" not in notes_of(run_in(experiment(named(slow_to_open, seconds=1.8), runtime)))
    assert not BROKEN_FORKS.symptom


@pytest.mark.ci
@pytest.mark.release(unless=["lazy-readers-custom"])
@pytest.mark.parametrize("training", [{}, {"compute_loss": cross_entropy_of}], ids=["plain", "custom"])
@pytest.mark.parametrize("runtime", [WORKERS, READERS], ids=["workers", "readers"])
@pytest.mark.parametrize("lazily", [False, True], ids=["eager", "lazy"])
@pytest.mark.usefixtures("no_note_on_slow_reading")
def test_each_process_opens_a_database_once(lazily, runtime, training, run_in, tmp_path):
    notes = run_beside_serial(run_in, named(database, path=str(tmp_path), lazily=lazily), runtime, **training)
    assert "loader_workers" not in notes
    assert not BROKEN_FORKS.symptom
    gc.collect()
    assert str(tmp_path) not in OPEN, "fedgen does not keep it open"


@pytest.mark.release
@pytest.mark.usefixtures("no_note_on_slow_reading")
def test_readers_need_no_room_in_dev_shm(run_in, monkeypatch):
    def no_room(*arguments, **options):
        raise RuntimeError("unable to allocate shared memory(shm): No space left on device (28)")

    monkeypatch.setattr(torch.UntypedStorage, "_new_shared", no_room)
    assert "loader_workers" not in run_beside_serial(run_in, named(threaded, how=""), READERS)


@pytest.mark.ci
def test_readers_that_cannot_start_in_a_full_dev_shm_name_the_remedy(run_in, monkeypatch):
    def no_room(*arguments):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(readers, "RequestLoader", no_room)
    assert "--shm-size" in run_beside_serial(run_in, named(threaded, how=""), READERS)


@pytest.mark.release
@pytest.mark.parametrize("how", ["waits", "polls", "spins", "raises", "dies"])
def test_workers_continue_without_forks(how, run_in, monkeypatch):
    """Spawning would take seconds, and has a test of its own."""

    def refuse(*arguments):
        raise fedgen.SettingError("the data set cannot be pickled")

    monkeypatch.setattr(process_pool, "setup_of", refuse)
    monkeypatch.setattr(process_pool, "QUICK_START_S", float("inf"))
    notes = run_beside_serial(run_in, named(threaded, how=how), WORKERS)
    assert "continues without forks" in notes
    assert "uses one CPU core" in notes


def threaded_loss(model, batch):
    query("waits")
    return cross_entropy_of(model, batch)


@pytest.mark.release
def test_workers_that_deadlock_in_other_code_are_spawned_instead(run_in):
    notes = run_beside_serial(run_in, named(threaded, how=""), WORKERS, compute_loss=f"{__name__}:threaded_loss")
    assert "deadlocked" in notes
    assert "one CPU core" not in notes


@pytest.mark.release
def test_the_children_of_the_fork_server_are_watched_too(run_in, monkeypatch):
    query("waits")
    server = fork_server.ForkServer(())
    monkeypatch.setattr(fork_server, "_server", server)
    monkeypatch.setattr(process_pool, "can_fork", lambda threads: False)
    with server._link:
        assert "without forks" in run_beside_serial(run_in, named(threaded), WORKERS)
    assert server._process.wait() == 0


@pytest.mark.ci
def test_spread_work_continues_in_this_process(monkeypatch):
    query("waits")
    monkeypatch.setattr(SHARE, "cores", 2)
    monkeypatch.setattr(torch, "get_num_threads", lambda: 1)
    monkeypatch.setattr("fedgen.server.pools.local.parallel_map.can_fork", process_pool.can_fork)
    assert list(spread(lambda item: query("waits") or item, range(5), long=True)) == list(range(5))
    assert "deadlocked" in BROKEN_FORKS.symptom


def waits_for_own_thread(federation, shared, item):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(time.sleep, 2).result()
    return os.getpid()


@pytest.mark.ci
def test_a_fork_that_waits_for_its_own_slow_thread_is_kept():
    with pool_of(1, experiment(named(threaded, how=""), WORKERS)) as (pool, events):
        assert list(pool.map(waits_for_own_thread, [0], None)) == [pool._slots[0].process.pid]
    assert not events


@pytest.mark.release
@pytest.mark.parametrize(
    "how", ["waits", *(pytest.param(how, marks=pytest.mark.release) for how in ("polls", "raises"))]
)
def test_the_runs_of_a_study_continue_without_forks(how, run_in, tmp_path):
    chosen = experiment(named(threaded, how=how), SERIAL)
    alone = run_in(chosen)
    with pytest.warns(UserWarning, match="continues without forks"):
        study = fedgen.sweep(chosen, out=tmp_path / "study", seeds=1)
    assert [read_object(run.folder / "result.json")["sha256"] for run in study.runs] == [alone.sha256]


def database_of_clients(path=""):
    file = open(f"{path}/lock", "w")  # noqa: SIM115
    environment = Environment(path)
    weakref.finalize(environment, file.close)
    return {"train": [Samples(held=environment), Samples(held=environment)], "test": Samples(held=environment)}


@pytest.mark.release
def test_the_runs_of_a_study_open_the_database_whose_clients_it_has_counted(tmp_path):
    chosen = fedgen.Experiment(
        data={"dataset": named(database_of_clients, path=str(tmp_path))},
        model={"name": f"{__name__}:net"},
        federation={"rounds": 1, "cohort": 1.0},
        runtime=SERIAL,
    )
    assert fedgen.sweep(chosen, out=tmp_path / "study", seeds=2).state == "completed"
    assert not BROKEN_FORKS.symptom
