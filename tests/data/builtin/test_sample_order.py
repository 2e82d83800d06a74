"""Index lists count the samples of the built-in data sets in their file's order, although the readers sort them."""

import gzip
import json
import pickle
import re

import numpy as np
import pytest
import torch
from messages import missing
from stored_faults import faults_of

import fedgen
from fedgen.basics.notes import WarningNote
from fedgen.data.language.texts import Sentences
from fedgen.data.partition import Partition
from fedgen.data.sample_order import packed_lists
from fedgen.federation import Federation
from fedgen.federation.notes import order_notes
from fedgen.server.compare.differences import complete_settings, differing

LABELS = np.random.default_rng(0).integers(0, 10, 200)
PIXELS = np.random.default_rng(1).integers(0, 256, (200, 28, 28), dtype=np.uint8)
LISTS = [np.flatnonzero(client == LABELS // 5).tolist() for client in range(2)]
ENCODED = {"name": "encoded", "dataset": "mnist", "encoder": "torch.nn:Flatten"}


def write_mnist(folder, order=slice(None)):
    (folder / "mnist").mkdir(exist_ok=True)
    x, y = PIXELS[order], LABELS[order]
    np.savez(folder / "mnist/mnist.npz", x_train=x, y_train=y, x_test=x, y_test=y)


@pytest.fixture
def experiment(tiny, tmp_path):
    """experiment(partition, **data) -> an experiment on a small MNIST file. A string names a file of lists."""
    order_notes.RETURNED_ORDERS.clear()
    write_mnist(tmp_path)
    (tmp_path / "lists.json").write_text(json.dumps(LISTS))

    def make(partition="lists.json", **data):
        partition = {"name": "file", "path": partition} if isinstance(partition, str) else partition
        data = {"dataset": "mnist", "clients": 2, "partition": partition} | data
        return tiny(data=data, federation={"cohort": 1.0}, runtime={"data_dir": str(tmp_path)})

    return make


def classes_of_clients(experiment):
    federation = Federation(experiment)
    return [federation.dataset.y[shard].unique().tolist() for shard in federation.shards]


def shards_of(experiment):
    return [shard.tolist() for shard in Federation(experiment).shards]


class ByNumbers(Partition):
    def split(self, labels, clients, generator, numbers):
        return [np.flatnonzero(np.isin(numbers, listed)) for listed in LISTS]


@pytest.mark.parametrize(
    ("partition", "dataset"), [("lists.json", "mnist"), (LISTS, "mnist"), (ByNumbers, "mnist"), (LISTS, ENCODED)]
)
def test_lists_keep_their_classes(experiment, partition, dataset):
    assert classes_of_clients(experiment(partition, dataset=dataset)) == [[0, 1, 2, 3, 4], [5, 6, 7, 8, 9]]


def test_load_data_has_the_order_of_the_file_and_the_hash_of_runs(experiment):
    data = fedgen.load_data(experiment())
    assert data.y.tolist() == data.test_y.tolist() == LABELS.tolist()
    assert torch.equal((255 * data.x[:][:, 0]).round().byte(), torch.from_numpy(PIXELS))
    assert data.sha256 == Federation(experiment()).dataset.sha256
    assert fedgen.load_data(experiment(legacy_order=True)).y.tolist() == sorted(LABELS)


def test_adult_is_counted_in_the_order_of_its_file(experiment, tmp_path):
    rich = LABELS >= 5
    rows = np.array([[str(17 + i * 7 % 60), *"abcdefghijklm", ">50K" if rich[i] else "<=50K"] for i in range(200)])
    (tmp_path / "adult").mkdir()
    np.savez(tmp_path / "adult/adult.npz", train=rows, test=rows[:20])
    assert classes_of_clients(experiment(dataset="adult")) == [[0], [1]]
    assert fedgen.load_data(experiment(dataset="adult")).y.tolist() == rich.tolist()


def test_seeded_partitions_do_not_depend_on_the_source(experiment, tmp_path):
    before = shards_of(experiment({"name": "dirichlet"}))
    write_mnist(tmp_path, slice(None, None, -1))
    assert shards_of(experiment({"name": "dirichlet"})) == before


@pytest.mark.ci
@pytest.mark.parametrize("name", ["shards.json.gz", "copy.json.gz"])
def test_stored_shards_select_their_samples_again(experiment, tmp_path, name):
    first = Federation(experiment({"name": "dirichlet"}))
    shards = [shard.tolist() for shard in first.shards]
    marked = packed_lists(first.client_split.whole, (), first.dataset)
    unmarked = gzip.compress(json.dumps(shards, separators=(",", ":")).encode(), compresslevel=3, mtime=0)
    for content in (marked, unmarked):
        (tmp_path / name).write_bytes(content)
        assert shards_of(experiment(name)) == shards
    in_file = json.loads(gzip.decompress(marked))
    assert sorted(LABELS[in_file[0]]) == first.dataset.y[shards[0]].tolist()


@pytest.mark.ci
def test_lists_of_unknown_origin_get_a_note_or_a_warning(experiment, tmp_path):
    def level(partition, **data):
        note = order_notes.sample_order_note(Federation(experiment(partition, **data)))
        return note and ("warning" if isinstance(note, WarningNote) else "note")

    federation = Federation(experiment())
    (tmp_path / "shards.json.gz").write_bytes(packed_lists(federation.client_split.whole, (), federation.dataset))
    assert [*map(level, ["lists.json", LISTS, "shards.json.gz", {"name": "iid"}])] == ["note", "note", "", ""]
    write_mnist(tmp_path, LABELS.argsort())
    assert [*map(level, ["lists.json", LISTS, "shards.json.gz"])] == ["warning"] * 3
    fedgen.load_data(experiment())
    assert level(LISTS, legacy_order=True) == "warning"
    assert [*map(level, ["lists.json", LISTS])] == ["warning", ""]


@pytest.mark.ci
def test_a_stored_run_keeps_its_samples_and_warns(experiment, run_in):
    earlier = experiment(legacy_order=True)
    assert earlier.identity != experiment().identity
    folder = run_in(earlier).folder
    resolved, environment = folder / "resolved.toml", folder / "environment.json"
    resolved.write_text(re.sub("legacy_order.*\n", "", resolved.read_text()))
    environment.write_text(environment.read_text().replace("sorted_index_lists", "other"))
    assert not missing(*faults_of(folder), "index lists")
    longer = run_in(earlier.replace(federation={"rounds": 3}), "longer")
    assert fedgen.resume(folder, rounds=3).sha256 == longer.sha256


@pytest.mark.ci
def test_a_run_with_lists_refuses_a_reordered_file(experiment, run_in, tmp_path):
    folder = run_in(experiment()).folder
    write_mnist(tmp_path, slice(None, None, -1))
    with pytest.raises(fedgen.SettingError, match="another order"):
        fedgen.resume(folder, rounds=3)


def test_held_out_batches_mix_the_classes_of_a_sorted_file(experiment, tmp_path):
    write_mnist(tmp_path, LABELS.argsort())
    federation = Federation(experiment({"name": "iid"}, validation=0.3, client_test=0.4))
    held_out = [(each.x[:], each.y) for each in federation.evaluations]
    held_out += [federation.local_test_samples(torch.tensor([0]))[:2], federation.validation_of(0)]
    label_of_image = dict(zip(map(bytes, PIXELS), LABELS, strict=True))
    for x, y in held_out:
        assert (y.diff() < 0).sum() > len(y) / 4
        assert [label_of_image[bytes(image)] for image in (255 * x).round().byte().numpy()] == y.tolist()


def test_a_pickled_partition_is_named(experiment, tmp_path):
    (tmp_path / "lists.pkl").write_bytes(pickle.dumps(LISTS))
    with pytest.raises(fedgen.SettingError, match=r"is a pickle.*JSON"):
        Federation(experiment("lists.pkl"))


class Lengths(Sentences):
    def load(self, folder):
        return self.dataset(folder, "texts", lambda *parts: [torch.ones(len(part), 1) for part in parts])


@pytest.mark.parametrize(("reading", "classes"), [(4, ("-1", "2", "10")), (3, ("-1", "10", "2"))])
def test_numbers_as_labels_of_texts_are_ordered_by_value(tmp_path, reading, classes):
    (tmp_path / "texts.csv").write_text("text,category\na,10\nb,-1\nc,2\n")
    data = Lengths(train="texts.csv", test="texts.csv", reading=reading).load(tmp_path)
    assert data.classes == classes
    assert [classes[index] for index in data.y] == [classes[index] for index in data.test_y] == ["10", "-1", "2"]


def test_runs_on_equal_samples_do_not_differ_in_their_version():
    def columns(tables, hashes):
        return [*differing(complete_settings([{"data": each} for each in tables], hashes))]

    texts = [{"dataset": {"name": "text", "reading": reading}} for reading in (3, 4)]
    assert columns(texts, "aa") == []
    assert columns(texts, "ab") == ["data.dataset.reading"]
    for path, expected in (("run/shards.json.gz", []), ("lists.json", ["data.legacy_order"])):
        earlier = {"dataset": {"name": "mnist"}, "partition": {"name": "file", "path": path}}
        assert columns([earlier, earlier | {"legacy_order": False}], "aa") == expected


@pytest.mark.ci
def test_a_stored_study_names_the_setting_for_lists_from_load_data(experiment, tmp_path):
    fedgen.sweep(experiment(LISTS, legacy_order=True), out=tmp_path / "study", seeds=1, progress=False)
    with pytest.raises(fedgen.SettingError, match=r"give it data\.legacy_order = true"):
        fedgen.sweep(experiment(LISTS[::-1], legacy_order=True), out=tmp_path / "study", seeds=1, progress=False)
