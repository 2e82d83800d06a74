"""`runtime.loader_workers`: other processes read the samples, and no result depends on them."""

import io
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from messages import missing
from PIL import Image
from plain_fedavg import cross_entropy_of, notes_of
from torch import nn
from torch.utils.data import DataLoader, Dataset, default_collate, get_worker_info

import fedgen
from fedgen import lazy_samples
from fedgen.basics.sample_loading import ReadingReport
from fedgen.clients import readers
from fedgen.clients.reader_process import Packed
from fedgen.clients.request_loader import RequestLoader
from fedgen.data.torch_sets import scan
from fedgen.data.torch_sets.custom_samples import IDENTIFYING
from fedgen.data.torch_sets.read_effects import Snapshot
from fedgen.federation import Federation
from fedgen.machine.linux import running_processes
from fedgen.server.pools.on_ray.ray_workers import WorkerPlaces
from fedgen.server.pools.pool import SHARE
from fedgen.server.run.notes import utilisation

CLIENTS, SIZE, BATCH, ROUNDS = 3, 20, 8, 2
TRAINED = CLIENTS * SIZE * ROUNDS


class Noisy(Dataset):
    """Draws from all global generators. Every read by a reader is logged in `folder` with the reader's process id."""

    def __init__(self, folder, name, size=SIZE):
        self.folder, self.name, self.size = folder, name, size

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        if get_worker_info() is not None:
            self.in_reader(index)
        return torch.randn(1, 4, 4) + np.random.rand() + random.random() + index % 2, index % 2

    def in_reader(self, index):
        with open(Path(self.folder, "reads"), "a") as file:
            print(self.name, os.getpid(), file=file)


def reads(folder):
    """Return the number of samples that readers have read of each data set, and the readers' process ids."""
    file = folder / "reads"
    lines = [line.split() for line in file.read_text().splitlines()] if file.exists() else []
    return Counter(name for name, _ in lines), {int(pid) for _, pid in lines}


def net():
    return nn.Sequential(nn.Flatten(), nn.Dropout(0.2), nn.Linear(16, 2))


def without_dropout():
    return nn.Sequential(nn.Flatten(), nn.Linear(16, 2))


def experiment(folder, count, kind=Noisy, **tables):
    train = [kind(str(folder), "train") for _ in range(CLIENTS)]
    base = {
        "data": {"train": train, "test": kind(str(folder), "test", 70), "validation": 0},
        "model": {"name": net},
        "training": {"batch_size": BATCH, "block": 1},
        "federation": {"rounds": ROUNDS, "cohort": 1.0},
        "runtime": {"backend": "serial", "loader_workers": count},
        "tracking": {"report": False},
    }
    return fedgen.Experiment(**{name: base.get(name, {}) | tables.get(name, {}) for name in base | tables})


def fit(model, loader, context, passes=1):
    optimizer = context.optimizer(model)
    for _ in range(passes):
        for batch in loader:
            optimizer.zero_grad()
            cross_entropy_of(model, batch).backward()
            optimizer.step()


def fit_with_own_loader(model, loader, context):
    next(iter(loader))
    fit(model, DataLoader(loader.dataset, BATCH, num_workers=1, multiprocessing_context="fork"), context)


def mixing(samples):
    x, y = default_collate(samples)
    return x.mul_(torch.rand(())), y


CUSTOM = {"compute_loss": cross_entropy_of}
PLAIN_MODEL = {"name": without_dropout}
CASES = {
    "sequential": {"training": {"engine": "sequential"}, "data": {"augment": ["flip"]}},
    "lockstep": {"training": {"engine": "vmap", "block": 3}, "model": PLAIN_MODEL},
    "compute_loss": {"training": CUSTOM},
    "random collate": {"training": CUSTOM, "data": {"collate": mixing}},
    "fit": {"training": {"fit": fit}},
    "fit with more passes": {"training": {"fit": {"name": fit, "passes": 2}}},
    "fit and compute_loss": {"training": {"fit": fit, **CUSTOM}, "model": PLAIN_MODEL},
    "ditto": {"training": {"method": "ditto", **CUSTOM}},
    "gossip": {"training": CUSTOM, "federation": {"mode": "gossip"}, "gossip": {"topology": "ring"}},
    "label_flip": {"byzantine": {"clients": 1, "attack": "label_flip"}},
    "spsa": {"training": {"method": "spsa", "batch_size": SIZE, **CUSTOM}},
}


def are_alive(pids):
    return pids & {process.pid for process in running_processes() if process.command}


@pytest.mark.ci
@pytest.mark.release(unless=["spsa"])
@pytest.mark.parametrize("case", CASES)
@pytest.mark.usefixtures("no_note_on_slow_reading")
def test_readers_read_all_samples_for_the_same_result(case, tmp_path, run_in):
    alone = run_in(experiment(tmp_path, 0, **CASES[case]), "alone")
    assert reads(tmp_path) == ({}, set())
    result = run_in(experiment(tmp_path, 2, **CASES[case]))
    assert (result.sha256, result.metrics) == (alone.sha256, alone.metrics)
    counts, pids = reads(tmp_path)
    assert counts["train"] >= TRAINED
    assert counts["test"] >= 70
    assert len(pids) == 2
    assert not are_alive(pids)
    assert "loader_workers" not in notes_of(result)


@pytest.mark.ci
@pytest.mark.parametrize(("one_sided", "losses"), [(False, 6), (True, 4)])
def test_spsa_announces_one_read_for_each_custom_loss(one_sided, losses, tmp_path):
    training = {"method": {"name": "spsa", "samples": 3, "one_sided": one_sided}, **CUSTOM}
    federation = Federation(experiment(tmp_path, 0, training=training))
    method = federation.method
    block = federation.block(torch.tensor([0]), method.initial_state(0)["model"], {}, 0)
    assert len([*method._list_custom_requests(block, 0, [torch.arange(BATCH)])]) == losses


@pytest.mark.ci
@pytest.mark.release(unless=["fit"])
@pytest.mark.parametrize("case", ["sequential", "compute_loss", "fit", "fit and compute_loss", "gossip"])
def test_the_next_client_is_requested_before_a_client_ends(case, tmp_path, run_in, monkeypatch):
    queued, answer = [], RequestLoader.answer

    def counting(loader, timeout_s):
        if loader._queue.sent[0] is not None:
            queued.append(len(loader._queue.upcoming))
        return answer(loader, timeout_s)

    monkeypatch.setattr(RequestLoader, "answer", counting)
    # Comparing the peers' models at the end would read the training samples again.
    monkeypatch.setattr("fedgen.server.run.trained.peer_choice.MAX_PEERS", 1)
    run_in(experiment(tmp_path, 1, **CASES[case]))
    assert queued[:9] == [6, 5, 4, 6, 5, 4, 3, 2, 1]
    assert 0 <= reads(tmp_path)[0]["train"] - TRAINED <= IDENTIFYING


@pytest.mark.ci
@pytest.mark.release(unless=["training0"])
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("training", [{"fit": fit, **CUSTOM}, {"fit": fit_with_own_loader}])
def test_batches_that_were_expected_in_vain_change_nothing(training, tmp_path, run_in):
    alone, result = (run_in(experiment(tmp_path, count, training=training), str(count)) for count in (0, 1))
    assert result.sha256 == alone.sha256
    assert ("cannot be read ahead" in notes_of(result)) == ("compute_loss" in training)


@pytest.mark.release
def test_image_files_are_read_by_readers(tmp_path, run_in, monkeypatch):
    for number in range(40):
        (folder := tmp_path / "images" / "ab"[number % 2]).mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (4, 4), (6 * number, 0, 0)).save(folder / f"{number}.png")
    monkeypatch.setattr(scan, "KEPT_BYTES", 0)
    monkeypatch.setattr(lazy_samples, "SMALL_BYTES", 0)
    answers, answer = [], RequestLoader.answer
    monkeypatch.setattr(RequestLoader, "answer", lambda *own: answers.append(answer(*own)) or answers[-1])
    tables = {
        "data": {"dataset": {"name": "images", "path": str(tmp_path / "images")}, "clients": 2, "partition": "iid"},
        "training": {"batch_size": 4},
        "federation": {"rounds": 1, "cohort": 1.0},
        "tracking": {"report": False},
    }
    runtimes = ({"backend": "serial", "loader_workers": count} for count in (0, 1))
    alone, result = (
        run_in(fedgen.Experiment(**tables, runtime=each), str(each["loader_workers"])) for each in runtimes
    )
    assert result.sha256 == alone.sha256
    assert sum(len(each.value()) for each in answers if each) >= 24


@pytest.mark.release
@pytest.mark.parametrize("backend", ["processes", pytest.param("ray", marks=pytest.mark.needs("ray"))])
def test_workers_have_readers_that_end_with_the_run(backend, tmp_path, run_in):
    alone = run_in(experiment(tmp_path, 0, training=CUSTOM), "alone")
    result = run_in(experiment(tmp_path, 1, training=CUSTOM, runtime={"backend": backend, "workers": 2}))
    assert result.sha256 == alone.sha256
    counts, pids = reads(tmp_path)
    assert 0 <= counts["train"] - TRAINED <= IDENTIFYING * len(pids)
    wait_until(lambda: not are_alive(pids))


class Records(Dataset):
    """Reads from a file that is open before any process is forked. The pause lets other processes move its position."""

    def __init__(self, file, first):
        self.file, self.first = file, first

    def __len__(self):
        return SIZE

    def __getitem__(self, index):
        self.file.seek(64 * (self.first + index))
        time.sleep(0.001)
        return torch.frombuffer(bytearray(self.file.read(64)), dtype=torch.float32), index % 2


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize(("mode", "buffering"), [("rb", 0), ("r+b", 100)])
@pytest.mark.parametrize("runtime", [{"loader_workers": 3}, {"backend": "processes", "workers": 2}])
def test_forks_do_not_share_the_position_in_an_open_file(runtime, mode, buffering, tmp_path, run_in):
    np.random.default_rng(0).random((5 * SIZE, 16), np.float32).tofile(tmp_path / "records")
    with (tmp_path / "records").open(mode, buffering) as file:
        test, *train = (Records(file, SIZE * number) for number in range(4))
        tables = {"data": {"train": train, "test": test}, "training": CUSTOM}
        alone = run_in(experiment(tmp_path, 0, **tables), "alone")
        result = run_in(experiment(tmp_path, 0, **tables, runtime=runtime))
    assert (result.sha256, result.metrics) == (alone.sha256, alone.metrics)
    assert "failed" not in notes_of(result)


def wait_until(holds):
    deadline = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.05)


SCRIPT = """
import multiprocessing, os, torch, fedgen
from torch.utils.data import Dataset, default_collate, get_worker_info

print("script", flush=True)

class Noisy(Dataset):
    def __len__(self):
        return 16

    def __getitem__(self, index):
        if get_worker_info() is not None:
            open("read", "w").close()
        return torch.randn(4), index % 2

def data():
    return {"train": [Noisy(), Noisy()], "test": Noisy()}

multiprocessing.set_start_method("spawn")
for count in (0, 1):
    print(fedgen.run(fedgen.Experiment(
        data={"dataset": data, "validation": 0, "collate": lambda samples: default_collate(samples)},
        model={"name": lambda: torch.nn.Linear(4, 2)},
        training={"batch_size": 4, "compute_loss": lambda net, batch: net(batch[0]).square().mean()},
        federation={"rounds": 1, "cohort": 1.0}, runtime={"backend": "serial", "loader_workers": count},
        tracking={"report": False},
    ), str(count)).sha256)
"""


@pytest.mark.release
def test_spawned_readers_do_not_run_the_script_again(tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    ended = subprocess.run([sys.executable, "script.py"], cwd=tmp_path, capture_output=True, text=True, check=True)
    script, alone, result = ended.stdout.split()
    assert (script, result) == ("script", alone)
    assert (tmp_path / "read").exists(), ended.stderr


class DiesOnce(Noisy):
    def in_reader(self, index):
        super().in_reader(index)
        if not (marker := Path(self.folder, "died")).exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)


class Exits(Noisy):
    def in_reader(self, index):
        super().in_reader(index)
        os._exit(3)


class RefusesReaders(Noisy):
    def in_reader(self, index):
        raise PermissionError("not here")


@pytest.mark.ci
@pytest.mark.release(unless=["RefusesReaders-facts2"])
@pytest.mark.parametrize(
    ("kind", "facts"),
    [
        (DiesOnce, ("a reader was lost", "read again")),
        (Exits, ("failed 3 times", "exited unexpectedly")),
        (RefusesReaders, ("failed 3 times", "test_readers.py", "PermissionError: not here")),
    ],
)
def test_a_run_survives_its_readers(kind, facts, tmp_path, run_in):
    alone, result = (run_in(experiment(tmp_path, count, kind, training=CUSTOM), str(count)) for count in (0, 2))
    assert (result.state, result.sha256) == ("completed", alone.sha256)
    assert not missing(notes_of(result), *facts)
    assert not are_alive(reads(tmp_path)[1])


class Hangs(Noisy):
    def in_reader(self, index):
        super().in_reader(index)
        time.sleep(600)


@pytest.mark.ci
def test_readers_that_hang_are_killed_together(tmp_path, run_in, monkeypatch):
    exit_codes, close = [], RequestLoader.close

    def recording(loader):
        close(loader)
        exit_codes.extend(reader.exitcode for reader in loader._results._workers)

    monkeypatch.setattr(RequestLoader, "close", recording)
    monkeypatch.setattr(readers, "FAILURES", 1)
    result = run_in(experiment(tmp_path, 2, Hangs, training=CUSTOM, runtime={"block_timeout_s": 1}))
    assert result.state == "completed"
    assert "no batch came within runtime.block_timeout_s" in notes_of(result)
    assert exit_codes == [-signal.SIGKILL] * 2


class Breaks(Noisy):
    """Fails in every process once a reader has used it."""

    def __getitem__(self, index):
        sample = super().__getitem__(index)
        if Path(self.folder, "reads").exists():
            raise KeyError("lost sample")
        return sample


@pytest.mark.ci
@pytest.mark.parametrize("training", [{}, CUSTOM])
def test_an_error_of_the_data_set_has_the_users_traceback(training, tmp_path, run_in):
    with pytest.raises(fedgen.RunFailed) as raised:
        run_in(experiment(tmp_path, 1, Breaks, training=training))
    assert not missing(str(raised.value), "test_readers.py", "KeyError", "lost sample")
    assert 'raise KeyError("lost sample")' in raised.value.user_traceback
    assert not are_alive(reads(tmp_path)[1])


@pytest.mark.release
def test_a_batch_that_cannot_be_pickled_is_collated_here(tmp_path, run_in):
    tables = {"training": CUSTOM, "data": {"collate": lambda samples: [*default_collate(samples), lambda: None]}}
    alone, result = (run_in(experiment(tmp_path, count, **tables), str(count)) for count in (0, 1))
    assert result.sha256 == alone.sha256
    assert reads(tmp_path)[0]["train"] >= TRAINED


def with_a_view(samples):
    x, y = default_collate(samples)
    return x, y, x[:, :, 1:]


def writes_to_the_view(model, batch):
    batch[2].zero_()
    return cross_entropy_of(model, batch[:2])


def saves_and_resizes(model, batch):
    torch.save(batch, io.BytesIO())
    x, y = batch
    x.resize_(len(x) + 1, 1, 4, 4)[-1] = 0
    return cross_entropy_of(model, (x[:-1], y))


@pytest.mark.release
@pytest.mark.parametrize(("collate", "loss"), [(with_a_view, writes_to_the_view), (None, saves_and_resizes)])
def test_tensors_of_a_batch_share_memory_as_without_readers(collate, loss, tmp_path, run_in):
    tables = {"training": {"compute_loss": loss}, "data": {"collate": collate}}
    alone, result = (run_in(experiment(tmp_path, count, **tables), str(count)) for count in (0, 1))
    assert result.sha256 == alone.sha256
    assert reads(tmp_path)[0]["train"] >= TRAINED


class Caches(Noisy):
    def __getitem__(self, index):
        vars(self).setdefault("seen", []).append(index)
        return super().__getitem__(index)


@pytest.fixture
def slow_reading(monkeypatch):
    """Let any time of waiting count as long."""
    monkeypatch.setattr(readers, "SLOW_BATCH_S", 0)
    monkeypatch.setattr(readers, "SLOW_SHARE", 0)
    monkeypatch.setattr(readers, "START_S", {"fork": 0})


@pytest.mark.ci
@pytest.mark.release(unless=["Noisy-1-0-training1"])
@pytest.mark.usefixtures("slow_reading")
@pytest.mark.parametrize("training", [{}, CUSTOM])
@pytest.mark.parametrize(("kind", "cores", "expected"), [(Noisy, 3, 2), (Noisy, 1, 0), (Caches, 3, 0)])
def test_auto_uses_spare_cores_unless_the_data_set_changes(
    kind, cores, expected, training, tmp_path, run_in, monkeypatch
):
    monkeypatch.setattr(SHARE, "cores", cores)
    monkeypatch.setattr(readers, "available_bytes", lambda: None)
    alone, result = (run_in(experiment(tmp_path, count, kind, training=training), str(count)) for count in (0, "auto"))
    assert result.sha256 == alone.sha256
    assert len(reads(tmp_path)[1]) == expected
    assert ("changes when it is read" in notes_of(result)) == (kind is Caches)


class Curriculum(Noisy):
    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return x * vars(self).get("scale", 1), y


@pytest.mark.release
@pytest.mark.usefixtures("slow_reading")
@pytest.mark.parametrize("training", [{}, CUSTOM])
def test_auto_ends_its_readers_when_the_users_code_changes_a_data_set(training, tmp_path, run_in, monkeypatch):
    monkeypatch.setattr(SHARE, "cores", 3)
    monkeypatch.setattr(readers, "available_bytes", lambda: None)
    results = []
    for count in (0, "auto"):
        train = [Curriculum(str(tmp_path), "train") for _ in range(CLIENTS)]

        def fit_with_curriculum(model, loader, context, train=train):
            if context.round > 0:
                train[context.client].scale = 0.5
            fit(model, loader, context)

        tables = {"data": {"train": train}, "model": PLAIN_MODEL, "training": {"fit": fit_with_curriculum, **training}}
        results.append(run_in(experiment(tmp_path, count, **tables), str(count)))
    assert results[0].sha256 == results[1].sha256
    assert reads(tmp_path)[0]["train"]
    assert "has changed during the run" in notes_of(results[1])


@pytest.mark.release
@pytest.mark.usefixtures("no_note_on_slow_reading")
def test_auto_starts_no_reader_for_quick_samples_or_those_in_memory(tiny, tmp_path, run_in, monkeypatch):
    monkeypatch.setattr(SHARE, "cores", 8)
    monkeypatch.setattr(readers, "RequestLoader", None)
    monkeypatch.setattr(readers, "SLOW_BATCH_S", 60)
    assert "loader_workers" not in notes_of(run_in(experiment(tmp_path, "auto")))
    assert "loader_workers" not in notes_of(run_in(tiny(runtime={"loader_workers": 4}), "in memory"))


TOTAL = [0]


class Holder:
    def __init__(self):
        self.items, self.tensor, self.array, self.table = [None] * 500, torch.zeros(2), np.zeros(2), {}

    def __getitem__(self, index):
        return TOTAL


@pytest.mark.parametrize(
    "change",
    [
        lambda data: data.items.__setitem__(300, 1),
        lambda data: data.tensor.add_(1),
        lambda data: data.array.fill(1),
        lambda data: data.table.update(a=1),
        lambda data: setattr(data, "file", object()),
        lambda data: TOTAL.append(0),
    ],
    ids=["list", "tensor", "array", "dict", "attribute", "global"],
)
def test_a_snapshot_shows_a_change(change):
    before = Snapshot(data := Holder())
    assert Snapshot(data).equals(before)
    change(data)
    assert not Snapshot(data).equals(before)


@pytest.mark.parametrize(
    "change",
    [
        lambda data: data.table.update(a=1),
        lambda data: setattr(data, "items", []),
        lambda data: TOTAL.append(0),
        lambda data: globals().update(TOTAL=[0]),
    ],
    ids=["dict", "attribute", "global list", "global"],
)
def test_a_snapshot_knows_when_it_is_outdated(change):
    snapshot = Snapshot(data := Holder())
    assert not snapshot.is_outdated()
    change(data)
    assert snapshot.is_outdated()


@pytest.mark.release
def test_a_run_that_waits_for_samples_says_so(tmp_path, run_in, monkeypatch):
    monkeypatch.setattr(utilisation, "WAITED_S", 0)
    monkeypatch.setattr(utilisation, "WAITING_SHARE", 0)
    result = run_in(experiment(tmp_path, 0, runtime={"backend": "processes", "workers": 2}))
    assert (
        notes_of(result).count("waiting for samples, with 0 readers for each worker; raise runtime.loader_workers") == 1
    )


@pytest.mark.parametrize(
    ("training_s", "waited_s", "is_last", "share"),
    [(10, 4, True, "40 %"), (10, 3, True, ""), (10, 4, False, ""), (40, 20, False, "50 %"), (0.5, 0.4, True, "")],
)
def test_waiting_is_reported_above_a_third(training_s, waited_s, is_last, share):
    notes = utilisation.ReadingNotes().after(ReadingReport(training_s, waited_s), is_last)
    assert "".join(note[:4] for note in notes) == share


@pytest.mark.ci
@given(
    st.lists(
        st.tuples(st.lists(st.integers(0, 3), max_size=3), st.sampled_from([torch.bool, torch.bfloat16, torch.int64]))
    )
)
@settings(max_examples=100)
def test_packed_tensors_keep_their_values_strides_and_identity(forms):
    tensors = [(3 * torch.rand(shape)).to(dtype).permute([*range(len(shape))][::-1]) for shape, dtype in forms]
    value = Packed.of({"twice": (tensors, [*tensors]), "text": "a"}, False).value()
    assert value["text"] == "a"
    for tensor, first, second in zip(tensors, *value["twice"], strict=True):
        torch.testing.assert_close(first, tensor, rtol=0, atol=0, check_stride=bool(tensor.numel()))
        assert first is second


class Cluster:
    """Stands in for the module `ray`."""

    def __init__(self, *nodes):
        self._nodes = nodes

    def nodes(self):
        resources = ({"CPU": cpus, "GPU": gpus} for cpus, gpus in self._nodes)
        return [{"Alive": True, "NodeID": str(number), "Resources": each} for number, each in enumerate(resources)]


@pytest.mark.parametrize(
    ("nodes", "per_gpu", "workers", "reserved", "cores"),
    [
        ([(32, 4), (2, 0)], 1, None, 5, 8),
        ([(32, 4), (8, 4)], 1, None, 2, 8),
        ([(2, 4)], 1, None, 1, 0),
        ([(2, 0)], 0, 2, 1, 1),
        ([(16, 0)], 0, 2, 5, 8),
    ],
)
def test_ray_reserves_only_cores_that_the_nodes_have(nodes, per_gpu, workers, reserved, cores):
    places = WorkerPlaces(Cluster(*nodes), 1, per_gpu)
    with_readers = places.with_readers(4, workers)
    assert with_readers.taken["num_cpus"] == reserved
    assert with_readers.places(0) >= (workers or places.places(0))
    assert places.cores_of_worker("0", workers or 8) == cores
