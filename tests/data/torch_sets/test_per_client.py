"""Data that come divided: splits by their keys, and one data set, table or image folder for each client."""

import pickle
from functools import cache

import numpy as np
import pytest
import torch
from messages import missing
from PIL import Image
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from fedgen import Experiment, SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.federation.notes.data_summary import summarise_data
from fedgen.federation.samples import load_dataset
from fedgen.server.store.pickled_objects import dumps

GIVEN = {}


def part(mark, size=10):
    """Samples whose only feature tells which part they are from."""
    return TensorDataset(torch.full((size, 1), float(mark)), torch.arange(size) % 2)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(part(7))


def given():
    GIVEN["calls"] += 1
    return GIVEN["data"]


def federation_of(data, dataset=given, **keys):
    GIVEN.update(data=data, calls=0)
    return Federation(Experiment(data={"dataset": dataset, **keys}, model={"name": "logistic"}))


def marks(x):
    return sorted({*x.flatten().long().tolist()})


def of_clients(federation):
    return dict(zip(federation.owners, (marks(federation.dataset.x[each]) for each in federation.shards), strict=True))


def test_clients_validation_and_local_test_sets_follow_from_the_keys():
    train, test = {"south": part(1), "north": part(2, 20)}, {"north": part(4, 6), "south": part(3, 4)}
    federation = federation_of({"test": test, "val": part(5), "train": train, "extra": part(6)})
    assert GIVEN["calls"] == 1
    assert of_clients(federation) == {"south": [1], "north": [2]}
    assert federation.counts.tolist() == [10, 20]
    assert [marks(each.x) for each in federation.evaluations] == [[3, 4], [5]]
    assert [marks(federation.local_test_samples(torch.tensor([client]))[0]) for client in (0, 1)] == [[3], [4]]
    assert any("'extra'" in note for note in notes(federation))


@pytest.mark.parametrize(
    ("data", "clients", "noted"),
    [
        ({"north": part(1), "south": part(2)}, {"north": [1], "south": [2]}, "south ("),
        ([part(1), part(2), Stream()], {"0": [1], "1": [2], "2": [7]}, "3 clients"),
    ],
)
def test_without_a_test_set_every_client_holds_out_a_fraction(data, clients, noted):
    federation = federation_of(data)
    assert of_clients(federation) == clients
    assert marks(federation.dataset.test_x) == [mark for (mark,) in clients.values()]
    assert noted in summarise_data(federation)[0]


@pytest.mark.parametrize(
    ("reading", "test", "validation", "samples", "noted"),
    [(5, [3], 2, 18, "set 'val'"), (4, [1, 2], 10, 16, "at random")],
)
def test_without_a_test_set_val_is_the_test_set(reading, test, validation, samples, noted):
    federation = federation_of({"train": [part(1), part(2)], "val": part(3)}, {"name": given, "reading": reading})
    assert marks(federation.dataset.test_x) == test
    assert (len(federation.validation_indices), int(federation.counts.sum())) == (validation, samples)
    assert noted in summarise_data(federation)[1]


@pytest.mark.ci
@pytest.mark.parametrize("sample", [tuple, list, lambda pair: {"x": pair[0], "label": pair[1]}])
def test_clients_may_be_lists_of_samples(sample):
    first, second, third = ([*map(sample, part(mark))] for mark in (1, 2, 3))
    for data in ({"train": [first, second], "test": third}, ([first, second], [third, third])):
        federation = federation_of(data)
        assert (of_clients(federation), marks(federation.dataset.test_x)) == ({"0": [1], "1": [2]}, [3])
    assert of_clients(federation_of([first, second, third])) == {"0": [1], "1": [2], "2": [3]}


def test_a_custom_sample_may_be_a_list_of_pairs():
    data = {"train": [[*part(mark)] for mark in range(12)], "test": [[*part(1)]]}
    experiment = Experiment(data=data, model=torch.nn.Linear(1, 1), training={"compute_loss": lambda model, batch: 0})
    assert len(load_dataset(experiment).dataset.x) == 12


@pytest.mark.parametrize("data", [(part(1), part(2)), [part(1), part(2)], {"testset": part(2), "training": part(1)}])
def test_a_pair_is_training_and_test_set(data):
    federation = federation_of(data, clients=2, partition="iid")
    assert (marks(federation.dataset.x), marks(federation.dataset.test_x)) == ([1], [2])


def test_an_earlier_reading_takes_the_second_value_as_the_test_set():
    federation = federation_of({"north": part(1), "south": part(2)}, {"name": given, "reading": 3}, clients=2)
    assert marks(federation.dataset.test_x) == [2]


def test_another_partition_pools_the_clients_with_a_note():
    federation = federation_of({"train": [part(1), part(2)], "test": [part(3), part(4)]}, clients=3, partition="iid")
    assert len(federation.shards) == 3
    assert not federation.has_local_tests
    assert any("pools" in note for note in notes(federation))


@pytest.mark.parametrize(
    ("data", "facts"),
    [
        ((part(1), part(2), part(3)), ["3 data sets", '"validation"']),
        ({"north": part(1), "test": part(2)}, ["'north'", '"train"']),
        ({"north_train": part(1), "south_train": part(2)}, ["'south_train'", '"train"']),
        ({"north": {"train": part(1)}, "south": {"train": part(2)}}, ["'south'", '"train"']),
        ({"x": torch.zeros(9, 2), "y": torch.zeros(9)}, ["'x'", '"train"']),
        ((torch.zeros(9, 2), torch.zeros(8)), ["equal first sizes", "TensorDataset"]),
        ({"train": {"north": part(1), "south": part(2, 0)}}, ["'south'", "no training samples"]),
        ({"train": {"north": part(1)}, "test": {"nord": part(2)}}, ["'nord'"]),
        ({"train": [DataLoader(part(1)), DataLoader(part(2))]}, ["DataLoader", "`dataset`"]),
    ],
)
def test_unclear_roles_are_refused(data, facts):
    with pytest.raises(SettingError) as refusal:
        federation_of(data)
    assert not missing(str(refusal.value), *facts)


@pytest.fixture
def tables(tmp_path):
    """Two hospitals, of which one saves its table with decimal commas and another order of the columns."""
    (home := tmp_path / "hospitals").mkdir()
    (home / "basel.csv").write_text("dose,ill\n" + "".join(f"1.{row},{row % 2}\n" for row in range(10)))
    (home / "bern.csv").write_text("ill;dose\n" + "".join(f"{row % 2};2,{row}\n" for row in range(10)))
    (home / "test.csv").write_text("dose,ill\n3.5,0\n3.25,1\n")
    (home / "notes.md").write_text("collected in March")
    return home


@pytest.mark.parametrize("form", ["folder", "list", "table"])
def test_one_table_for_each_client(form, tables):
    files = {name: str(tables / f"{name}.csv") for name in ("basel", "bern")}
    path = {"folder": str(tables), "list": [*files.values()], "table": files}[form]
    table = {"name": "table", "path": path, "test": str(tables / "test.csv")}
    federation = federation_of(None, table, validation=0, standardise=False)
    assert of_clients(federation) == {"basel": [1], "bern": [2]}
    assert federation.dataset.x[federation.shards[1], 0].tolist() == pytest.approx([2 + row / 10 for row in range(10)])
    assert marks(federation.dataset.test_x) == [3]
    assert any("notes.md" in note for note in notes(federation)) == (form == "folder")


def test_tables_of_clients_are_not_splits_and_have_the_same_columns(tables):
    with pytest.raises(SettingError, match=r"'test'.*data\.dataset\.test"):
        federation_of(None, {"name": "table", "path": str(tables)})
    (tables / "test.csv").rename(tables / "chur.csv").write_text("dose,age,ill\n3.5,60,0\n3.25,70,1\n")
    with pytest.raises(SettingError, match=r"no column 'age', which .*chur\.csv has"):
        federation_of(None, {"name": "table", "path": str(tables)})


@pytest.mark.parametrize(
    ("header", "row", "fact"), [("dose,ill", "abc,0", "'abc'"), ("ill,age", "0,60", "label is not set")]
)
def test_an_error_in_tables_of_clients_does_not_blame_the_added_column(header, row, fact, tables):
    for name in ("basel", "bern", "test"):
        rows = ["1,0", "0,1"] * 9 + [row] * (name == "bern")
        (tables / f"{name}.csv").write_text("\n".join([header, *rows]))
    with pytest.raises(SettingError) as refusal:
        federation_of(None, {"name": "table", "path": str(tables), "test": str(tables / "test.csv")})
    assert fact in str(refusal.value)
    assert "'client'" not in str(refusal.value)


def test_a_split_that_is_none_is_absent():
    federation = federation_of({"train": [part(1), part(2)], "validation": None, "test": part(3)})
    assert marks(federation.dataset.test_x) == [3]
    assert any("'validation'" in note for note in notes(federation))


def test_a_class_that_clients_spell_differently_gets_a_note(tmp_path):
    for folder in (tmp_path / name for name in ("north/cat", "north/dog", "south/Cat", "south/dog")):
        folder.mkdir(parents=True)
        for number in range(5):
            Image.fromarray(np.full((4, 4), number, np.uint8)).save(folder / f"{number}.png")
    federation = federation_of(None, {"name": "images", "path": [str(tmp_path / "north"), str(tmp_path / "south")]})
    assert any("'Cat' and 'cat'" in note for note in notes(federation))


@pytest.mark.parametrize("splits", [[""], ["train", "test"]])
def test_one_image_folder_for_each_client(splits, tmp_path):
    for mark, (client, labels) in enumerate({"north": ["cat", "dog"], "south": ["dog"]}.items()):
        for folder in (tmp_path / client / split / label for split in splits for label in labels):
            folder.mkdir(parents=True)
            for number in range(5):
                Image.fromarray(np.full((4, 4), 255 * mark, np.uint8)).save(folder / f"{number}.png")
    federation = federation_of(None, {"name": "images", "path": [str(tmp_path / "north"), str(tmp_path / "south")]})
    assert of_clients(federation) == {"north": [0], "south": [1]}
    assert federation.dataset.classes == ("cat", "dog")
    assert federation.dataset.y[federation.shards[1]].unique().tolist() == [1]
    assert [*map(len, federation.client_tests)] == ([10, 5] if "test" in splits else [0, 0])


def site_table(home, name, header, first=1, extra=""):
    ages = [20 + 4 * row + ord(name[1]) % 5 for row in range(15)]
    rows = [f"{extra}{first + row},{age},2023-05-{1 + age % 27:02},{int(age > 50)}" for row, age in enumerate(ages)]
    home.mkdir(exist_ok=True)
    (home / f"{name}.csv").write_text("\n".join([header, *rows]))


def sites_of(home, **keys):
    return load_dataset(Experiment(data={"dataset": {"name": "table", "path": str(home), **keys}})).dataset


HEADER = "patient_id,age,seen,outcome"


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("odd", ["basel", "chur"])
@pytest.mark.parametrize(
    ("written", "keys"),
    [
        ({"header": HEADER.title()}, {}),
        ({"header": f"remark,{HEADER}", "extra": "checked,"}, {"ignore": ["Remark"]}),
        ({"header": f"Unnamed: 0,{HEADER}", "extra": "0,"}, {}),
        ({"header": f",{HEADER}", "extra": "0,"}, {"ignore": [""]}),
        ({"header": HEADER, "first": 16}, {}),
    ],
)
def test_files_of_sites_may_differ_in_their_form(written, keys, odd, tmp_path):
    for number, name in enumerate(("basel", "bern", "chur")):
        usual = {"header": HEADER, "first": 1 + 15 * number}
        site_table(tmp_path / "tidy", name, **usual)
        site_table(tmp_path / "saved", name, **(usual | written if name == odd else usual))
    saved, tidy = sites_of(tmp_path / "saved", **keys), sites_of(tmp_path / "tidy")
    torch.testing.assert_close((saved.x, saved.y, saved.test_x), (tidy.x, tidy.y, tidy.test_x))


@pytest.mark.ci
def test_identifiers_may_restart_at_every_site(tmp_path):
    for name in ("basel", "bern", "chur"):
        site_table(tmp_path, name, HEADER)
    assert [sites_of(tmp_path, reading=reading).input_shape for reading in (5, 4)] == [(2,), (3,)]


@pytest.mark.ci
def test_files_that_repeat_each_other_get_a_note(tmp_path):
    for name in ("basel", "bern", "chur"):
        site_table(tmp_path, name, HEADER)
    assert not any("in common" in remark for remark in sites_of(tmp_path).remarks)
    site_table(tmp_path, "merged", HEADER, first=100)
    assert "'bern' and 'merged' have 15 rows in common" in " ".join(sites_of(tmp_path).remarks)


INDICES = {"north": [0, 5, 7], "south": [1, 2, 9, 8]}


@pytest.mark.parametrize(
    "lists",
    [
        INDICES,
        {np.int64(number): np.array(each) for number, each in enumerate(INDICES.values())},
        [*map(torch.tensor, INDICES.values())],
        ({0, 5, 7}, [*torch.tensor([1, 2, 9, 8])]),
    ],
)
def test_a_partition_may_be_lists_of_indices(lists):
    federation = federation_of((part(1), part(2)), partition=lists, validation=0)
    assert [shard.tolist() for shard in federation.shards] == [*map(sorted, INDICES.values())]
    assert federation.owners == (("north", "south") if lists is INDICES else ("0", "1"))


def test_an_index_beyond_the_data_is_refused():
    with pytest.raises(SettingError, match=r"data\.partition, client '1': sample 10 does not exist"):
        federation_of((part(1), part(2)), partition=[[0], [10]])


@cache
def cached(size=10):
    return [part(1, size), part(2), part(3)]


@pytest.mark.ci
def test_a_data_function_may_be_cached():
    for function in (cached, f"{__name__}:cached", {"name": cached, "size": 20}, cache(lambda: cached())):
        assert of_clients(federation_of(None, function)) == {"0": [1], "1": [2], "2": [3]}
    names = [Experiment(data=cache(lambda mark=mark: part(mark))).data.dataset.name for mark in (1, 1, 2)]
    assert names[0] == names[1] != names[2]


def test_a_cached_function_is_sent_to_workers_with_its_code():
    @cache
    def sized(size):
        return sized(size - 1) + 1 if size else 0

    received = pickle.loads(dumps(sized))
    assert received(3) == 3
    assert received.cache_info().maxsize is None
