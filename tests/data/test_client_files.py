"""Tables and texts find their clients, splits and kind of labels by the same rules, and stored runs keep theirs."""

import json
import re
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import fedgen
from fedgen import Experiment, SettingError
from fedgen.basics.new_data import reading_new_data
from fedgen.basics.notes import Topic, topic_of
from fedgen.data.language.texts import Tokenizer
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.plugins.sites.server.agreement import for_sites, own_samples
from fedgen.plugins.sites.server.sites_file import SitesFile, SitesKeys
from fedgen.server.study.planning.sweep_settings import parse_sweep
from fedgen.server.study.reuse.command_plan import plan_command
from fedgen.server.study.runner import StudyOptions
from fedgen.settings.experiment import written_by_user

READERS = ["table", "tokenised"]
ROWS = 12
DAYS = [1, 3, 14]


class Numbers(Tokenizer):
    def names(self, folder):
        return tuple(map(str, range(200)))

    def encode(self, texts, folder):
        return ([int(text)] for text in texts)


class Score(nn.Linear):
    def __init__(self):
        super().__init__(1, 1)

    def forward(self, x):
        return super().forward(x[:, :1].float() / 100)


@pytest.fixture
def write(tmp_path):
    """Write files whose rows are numbered through, so that a sample tells its file."""

    def write_files(names):
        for place, name in enumerate(names):
            file = tmp_path / "data" / f"{name}.csv"
            file.parent.mkdir(parents=True, exist_ok=True)
            rows = [f"{place * ROWS + row},{DAYS[row % 3]}" for row in range(ROWS)]
            file.write_text("\n".join(["text,category", *rows]))

    return write_files


@pytest.fixture(params=READERS)
def experiment(request, tmp_path):
    def create(files="data", model=(), data=(), training=(), **keys):
        dataset = {"name": "table", "path": files, "label": "category"}
        if request.param == "tokenised":
            dataset = {"name": "tokenised", "train": files, "tokenizer": f"{__name__}:Numbers", "length": 2}
        return Experiment(
            data={"dataset": dataset | keys, "validation": 0.0, "standardise": False, **dict(data)},
            model={"name": Score, **dict(model)},
            training=dict(training),
            federation={"rounds": 1},
            runtime={"backend": "serial", "data_dir": str(tmp_path)},
            tracking={"report": False},
        )

    return create


def files_of(x, names):
    return {names[int(number) // ROWS] for number in x[:, 0]}


PAIRS = ["train_north", "train_south", "test_north", "test_south"]
PAIRED = {"train_north": "test_north", "train_south": "test_south"}

# The files, the settings, {training file: its test file}, and the test files without a client.
LAYOUTS = {
    "folder": (PAIRS, {}, PAIRED, []),
    "pattern": (PAIRS, {"files": "data/*.csv"}, PAIRED, []),
    "list": (PAIRS, {"files": [f"data/{name}.csv" for name in PAIRS]}, PAIRED, []),
    "two patterns": (PAIRS, {"files": "data/train_*", "test": "data/test_*"}, PAIRED, []),
    "one folder twice": (PAIRS, {"test": "data"}, PAIRED, []),
    "two lists": (
        ["a", "b", "c", "d"],
        {"files": ["data/a.csv", "data/b.csv"], "test": ["data/d.csv", "data/c.csv"]},
        {"a": "d", "b": "c"},
        [],
    ),
    "two dictionaries": (
        ["a", "b", "c"],
        {"files": {"x": "data/a.csv", "y": "data/b.csv"}, "test": {"y": "data/c.csv"}},
        {"a": None, "b": "c"},
        [],
    ),
    "literal dictionary": (
        ["train_a", "test_a"],
        {"files": {"x": "data/train_a.csv", "y": "data/test_a.csv"}},
        {"train_a": None, "test_a": None},
        None,
    ),
    "any place": (
        ["a-train", "TEST a", "site_training_2", "site_testing_2", "trainWest", "testWest", "train7", "test7"],
        {},
        {"a-train": "TEST a", "site_training_2": "site_testing_2", "trainWest": "testWest", "train7": "test7"},
        [],
    ),
    "no spaces": (["北京train", "北京test", "testé"], {}, {"北京train": "北京test", "testé": None}, []),
    "unmarked training": (["a", "a_test", "b"], {}, {"a": "a_test", "b": None}, []),
    "some tests": (PAIRS[:3], {"test": "data/test_*"}, {"train_north": "test_north", "train_south": None}, []),
    "folders of clients": (
        ["a/train", "a/test", "b/train", "b/test"],
        {"files": "data/*/*.csv"},
        {"a/train": "a/test", "b/train": "b/test"},
        [],
    ),
    "folders of splits": (
        ["train/a", "test/a", "train/b"],
        {"files": "data/*/*.csv"},
        {"train/a": "test/a", "train/b": None},
        [],
    ),
    "validation": (
        ["a_train", "a_val", "a_test", "b_train", "b_dev"],
        {},
        {"a_train": "a_test", "b_train": "b_dev"},
        [],
    ),
    "written test": ([*PAIRS, "other"], {"test": "data/other.csv"}, dict.fromkeys(PAIRED), ["other"]),
    "lone val": (["train_a", "test_a", "val_verde"], {}, {"train_a": "test_a", "val_verde": None}, []),
    "val as a name": (
        ["train_val_verde", "test_val_verde", "train_a", "test_a"],
        {},
        {"train_val_verde": "test_val_verde", "train_a": "test_a"},
        [],
    ),
    "no splits": (["test_lab", "contest", "val_verde"], {}, dict.fromkeys(["test_lab", "contest", "val_verde"]), None),
    "only training": (["a_train", "b_train"], {}, {"a_train": None, "b_train": None}, None),
    "common test file": (["a", "b", "test_global"], {}, dict.fromkeys(["a", "b", "test_global"]), None),
    "common file as test": (
        ["a", "b", "test_all"],
        {"test": "data/test_all.csv"},
        {"a": None, "b": None},
        ["test_all"],
    ),
    "shared word": (["lab_test_a", "lab_test_b"], {}, {"lab_test_a": None, "lab_test_b": None}, None),
    "two patterns of folders": (
        ["a/train", "a/test", "b/train", "b/test"],
        {"files": "data/*/train.csv", "test": "data/*/test.csv"},
        {"a/train": "a/test", "b/train": "b/test"},
        [],
    ),
    "pattern of some clients": (
        [*PAIRS, "train_west", "test_west"],
        {"files": "data/*th.csv"},
        PAIRED,
        [],
    ),
}

# The layouts that get warnings, and the file that each warning names. All others get none.
WARNED = {
    "two dictionaries": ["a.csv"],
    "no spaces": ["testé.csv"],
    "unmarked training": ["b.csv"],
    "some tests": ["train_south.csv"],
    "folders of splits": ["train/b.csv"],
    "lone val": ["val_verde.csv", "val_verde.csv"],
    "no splits": ["'test_lab.csv', 'val_verde.csv'"],
    "common test file": ["test_global.csv"],
}


def split_warnings(data):
    return [remark for remark in data.remarks if topic_of(remark) == Topic.SPLIT]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_only_doubtful_layouts_get_a_warning(experiment, write, layout):
    names, keys, *_ = LAYOUTS[layout]
    write(names)
    warnings = split_warnings(fedgen.load_data(experiment(**keys)))
    for warning, file in zip(warnings, WARNED.get(layout, []), strict=True):
        assert (file in warning, "data.dataset.test" in warning) == (True, True)


@pytest.mark.parametrize(
    ("names", "pattern", "left_out"),
    [
        (PAIRS, "data/train_*", "'test_north.csv', 'test_south.csv'"),
        (["a/train", "a/test", "b/train", "b/val"], "data/*/train.csv", "'a/test.csv', 'b/val.csv'"),
        (["site_1", "site_2", "test"], "data/site_*", "'test.csv'"),
    ],
)
def test_a_pattern_warns_of_the_test_files_beside_its_own(experiment, write, names, pattern, left_out):
    write(names)
    (warning,) = split_warnings(fedgen.load_data(experiment(pattern)))
    assert left_out in warning
    assert not split_warnings(fedgen.load_data(experiment(pattern, test=0.2)))


def test_a_pattern_needs_no_permission_to_list_the_clients_folders(experiment, write, monkeypatch):
    def refuse(folder):
        raise PermissionError(folder)

    write(["north/train", "south/train"])
    monkeypatch.setattr("fedgen.data.client_files.visible", refuse)
    assert fedgen.load_data(experiment("data/*/train.csv")).clients == ("north", "south")


@pytest.mark.parametrize(("suffix", "separator"), [(".csv", ","), (".tsv", "\t")])
def test_a_folder_per_client_is_read_by_the_pattern_that_its_refusal_gives(
    experiment, write, tmp_path, suffix, separator
):
    write(["north/train", "south/train"])
    for file in [*tmp_path.glob("data/*/*.csv")]:
        file.write_text(file.read_text().replace(",", separator))
        file.rename(file.with_suffix(suffix))
    for files in ("data", ["data/north", "data/south"]):
        with pytest.raises(SettingError, match=r"pattern such as '(.*)'") as refusal:
            fedgen.load_data(experiment(files))
        pattern = re.findall(r"pattern such as '(.*?)'", str(refusal.value))[0]
        assert fedgen.load_data(experiment(pattern)).clients == ("north", "south")


@pytest.mark.parametrize(("names", "keys", "clients", "shared_tests"), LAYOUTS.values(), ids=LAYOUTS)
def test_files_become_clients_and_their_test_sets(experiment, write, names, keys, clients, shared_tests):
    write(names)
    created = experiment(**keys)
    data = fedgen.load_data(created)
    assert (created.data.clients, created.data.partition.name) == (len(clients), "natural")
    found = {}
    for client in range(len(data.clients)):
        (training_file,) = files_of(data.x[data.client == client], names)
        found[training_file] = (
            set() if data.test_owner is None else files_of(data.test_x[data.test_owner == client], names)
        )
    if shared_tests is None:  # a fifth is held out
        assert (found.keys(), len(data.test_y)) == (clients.keys(), round(0.2 * ROWS * len(names)))
    else:
        assert found == {name: {test} - {None} for name, test in clients.items()}
        assert files_of(data.test_x, names) == {*clients.values(), *shared_tests} - {None}
        assert len(data.y) == ROWS * len(clients)


@pytest.mark.parametrize(
    ("names", "refused"),
    [
        (["train_a", "train_b", "test_c"], "test_c"),
        (["train_a", "test_a", "test"], "test.csv"),
        (["train_a", "val_a", "val_b"], "val_b"),
        (["a", "a_train", "a_test"], "a_test"),
        (["a", "b_test"], "b_test"),
    ],
)
def test_an_unmatched_test_file_is_refused(experiment, write, names, refused):
    write(names)
    with pytest.raises(SettingError, match=rf"{re.escape(refused)}.*data\.dataset\.test"):
        fedgen.load_data(experiment())


@pytest.mark.parametrize("prefix", ["", "heart_"])
def test_a_single_pair_is_one_data_set(experiment, write, prefix):
    write(names := [f"{prefix}{split}" for split in ("train", "test", "validation")])
    data = fedgen.load_data(experiment())
    assert (files_of(data.x, names), files_of(data.test_x, names), data.clients) == ({names[0]}, {names[1]}, ())
    assert f"unused files: '{prefix}validation.csv'" in " ".join(data.remarks)
    assert not split_warnings(data)


NUMBERED = ["site_10", "site_2", "site_1"]


@pytest.mark.parametrize(
    ("keys", "clients"),
    [
        ({"path": "data"}, ["site_1", "site_2", "site_10"]),
        ({"path": "data/site_*"}, ["site_1", "site_2", "site_10"]),
        ({"path": [f"data/{name}.csv" for name in NUMBERED]}, NUMBERED),
        ({"path": {name: f"data/{name}.csv" for name in NUMBERED}}, NUMBERED),
        ({"path": "data", "reading": 5}, ["site_1", "site_10", "site_2"]),
    ],
)
def test_the_order_of_a_tables_clients(write, tmp_path, keys, clients):
    write(NUMBERED)
    dataset = {"name": "table", "label": "category", **keys}
    federation = Federation(
        Experiment(data={"dataset": dataset, "standardise": False}, runtime={"data_dir": str(tmp_path)})
    )
    data = federation.dataset
    assert [*federation.owners] == clients
    assert [files_of(data.x[shard], NUMBERED) for shard in federation.shards] == [{name} for name in clients]
    assert [files_of(data.test_x[tests], NUMBERED) for tests in federation.client_tests] == [{name} for name in clients]


@pytest.mark.parametrize(("keys", "by"), [({"client": "ward"}, "client"), ({"ignore": ["ward"]}, "ward")])
@pytest.mark.parametrize(("reading", "order"), [(6, [1, 2, 10]), (5, [1, 10, 2])])
def test_the_clients_of_a_column_have_2_before_10(tmp_path, keys, by, reading, order):
    rows = [f"{ward},{ward + row / 100},{row % 2}" for ward in (10, 1, 2) for row in range(ROWS)]
    (tmp_path / "all.csv").write_text("\n".join(["ward,level,group", *rows]))
    dataset = {"name": "table", "path": "all.csv", "reading": reading, **keys}
    data = {"dataset": dataset, "clients": 3, "partition": {"name": "natural", "by": by}, "standardise": False}
    federation = Federation(Experiment(data=data, runtime={"data_dir": str(tmp_path)}))
    assert federation.owners == tuple(map(str, order))
    assert [federation.dataset.x[shard, 0].long().unique().item() for shard in federation.shards] == order


@pytest.mark.parametrize(
    ("cell", "test_cell", "refusal"), [("{} kg", "{} lb", "one unit"), ("2024-03-{}",) * 2 + ("",)]
)
def test_a_header_in_capitals_keeps_its_units(tmp_path, cell, test_cell, refusal):
    for name, header, form in (("train", "entry,group", cell), ("test", "ENTRY,GROUP", test_cell)):
        rows = [f"{form.format(10 + row % 7)},{row % 2}" for row in range(30)]
        (tmp_path / f"{name}.csv").write_text("\n".join([header, *rows]))
    created = Experiment(data={"dataset": {"name": "table", "path": str(tmp_path)}})
    with pytest.raises(SettingError, match=refusal) if refusal else nullcontext():
        data = fedgen.load_data(created)
        assert torch.equal(data.x, data.test_x)


def test_a_written_fraction_leaves_test_files_out(experiment, write):
    write(PAIRS)
    data = fedgen.load_data(experiment(test=0.25))
    assert files_of(torch.cat([data.x, data.test_x]), PAIRS) == {*PAIRED}
    assert "unused files: 'test_north.csv', 'test_south.csv'" in " ".join(data.remarks)


def own_loss(outputs, targets):
    return (outputs[:, 0] - targets) ** 2


def own_loss_named_like_torch():
    def mse_loss(outputs, targets):
        return own_loss(outputs, targets)

    return mse_loss


# The loss, the written kind, and the kind and the metrics that result.
TARGETS = [
    ("cross_entropy", "auto", "classes", ["accuracy"]),
    ("mean_squared_error", "auto", "numbers", ["r_squared"]),
    ({"name": "torch.nn:HuberLoss", "delta": 2.0}, "auto", "numbers", ["r_squared"]),
    (nn.MSELoss(), "auto", "numbers", ["r_squared"]),
    (nn.SmoothL1Loss, "auto", "numbers", ["r_squared"]),
    (nn.functional.l1_loss, "auto", "numbers", ["r_squared"]),
    ("mean_squared_error", "classes", "classes", ["accuracy"]),
    (own_loss, "auto", "classes", ["accuracy"]),
    (own_loss_named_like_torch(), "auto", "classes", ["accuracy"]),
    (own_loss, "numbers", "numbers", []),
    (nn.PoissonNLLLoss(), "numbers", "numbers", []),
    (nn.BCEWithLogitsLoss(), "numbers", "numbers", []),
]


def own_evaluation(model, loader, context):
    return {"samples": sum(len(y) for _, y in loader)}


def test_a_regression_with_its_own_evaluation_has_no_default_metric(experiment, write):
    write(["all"])
    assert experiment("data/all.csv", {"loss": "huber"}, training={"evaluate": own_evaluation}).model.metric_names == []


@pytest.mark.parametrize(("loss", "written", "kind", "metrics"), TARGETS)
def test_the_labels_and_the_defaults_follow_the_loss(experiment, write, loss, written, kind, metrics):
    write(["all"])
    created = experiment("data/all.csv", {"loss": loss}, kind=written)
    found = fedgen.load_data(created).y.unique().tolist(), created.data.partition.name, created.model.metric_names
    assert found == ((DAYS, "iid", metrics) if kind == "numbers" else ([0, 1, 2], "dirichlet", metrics))


@pytest.mark.parametrize(
    ("labels", "model", "kind"),
    [
        (["no", "yes", "Yes"], {}, "classes"),
        (["<=50K", ">50K"], {"metrics": []}, "classes"),
        (["-1", "1"], {"metrics": ["accuracy"]}, "classes"),
        (["0", "1"], {"metrics": ["absolute_error"]}, "numbers"),
        (["3 kg", "14 kg"], {}, "numbers"),
    ],
)
def test_a_binary_classifier_may_have_a_regression_loss(tmp_path, labels, model, kind):
    rows = (f"{row / 7:.2f},{labels[row % len(labels)]}" for row in range(30))
    (tmp_path / "all.csv").write_text("\n".join(["size,answer", *rows]))
    dataset = {"name": "table", "path": "all.csv", "label": "answer"}
    keys = {"model": {"name": Score, "loss": nn.MSELoss(), **model}, "runtime": {"data_dir": str(tmp_path)}}
    created = Experiment(data={"dataset": dataset, "clients": 2}, **keys)
    assert Federation(created).dataset.kind == kind
    if kind == "classes":
        assert created == Experiment(data={"dataset": dataset | {"kind": "classes"}, "clients": 2}, **keys)


@pytest.mark.parametrize(
    ("model", "kind"),
    [
        ({"loss": own_loss}, "numbers"),
        ({"loss": own_loss, "metrics": ["r_squared"]}, "numbers"),
        ({"loss": "huber", "metrics": ["accuracy"]}, "classes"),
    ],
)
def test_a_refusal_names_the_kind(experiment, write, model, kind):
    write(PAIRS)
    with pytest.raises(SettingError, match=f'data.dataset.kind = "{kind}"'):
        fedgen.check(experiment(model=model))


def test_the_note_on_renumbered_labels_names_the_kind(experiment, write):
    write(PAIRS)
    data = fedgen.load_data(experiment(model={"loss": own_loss}))
    assert 'data.dataset.kind = "numbers"' in " ".join(data.remarks)


def test_a_partition_by_class_divides_whole_numbers(experiment, write):
    write(["all"])
    created = experiment(
        "data/all.csv", {"loss": "huber"}, {"clients": 3, "partition": {"name": "classes", "per_client": 1}}
    )
    federation = Federation(created)
    assert sorted(federation.dataset.y[shard].unique().item() for shard in federation.shards) == DAYS


@pytest.mark.parametrize("data", [{}, {"partition": "natural", "clients": 2}])
def test_one_client_pools_the_files(experiment, write, data):
    write(PAIRS)
    federation = Federation(experiment(model={"loss": "huber"}, data=data).replace(data={"clients": 1}))
    assert [shard.tolist() for shard in federation.shards] == [[*range(2 * ROWS)]]
    assert "pools" not in " ".join(notes(federation))


def test_one_client_pools_index_lists(experiment, write):
    write(PAIRS)
    created = experiment(model={"loss": "huber"}, data={"partition": [[5, 1], [2]]}).replace(data={"clients": 1})
    assert [shard.tolist() for shard in Federation(created).shards] == [[1, 2, 5]]


@pytest.mark.parametrize(("keys", "held"), [({}, [{1, 3}, {3, 14}]), ({"by_value": False}, [{1, 14}, {3, 14}])])
def test_shards_follow_a_column_of_numbers(experiment, write, keys, held):
    write(PAIRS)
    partition = {"name": "shards", "by": "category", "per_client": 1, **keys}
    federation = Federation(experiment(model={"loss": "huber"}, data={"partition": partition}))
    assert sorted(({*federation.dataset.y[shard].tolist()} for shard in federation.shards), key=min) == held


def test_a_schema_gives_the_kind_and_takes_test_files(write, tmp_path):
    write(PAIRS)
    number = '{ type = "number", range = [0, 100] }'
    (tmp_path / "schema.toml").write_text(f'label = "category"\n[columns]\ntext = {number}\ncategory = {number}\n')
    dataset = {"name": "table", "path": "data", "schema": "schema.toml"}
    keys = {"model": {"loss": own_loss}, "runtime": {"data_dir": str(tmp_path)}}
    created = Experiment(data={"dataset": dataset}, **keys)
    data = fedgen.load_data(created)
    assert (data.clients, data.test_owner.bincount().tolist()) == (("north", "south"), [ROWS, ROWS])
    assert (data.y.unique().tolist(), created.model.metric_names) == (DAYS, [])


def test_an_encoded_table_has_the_labels_of_its_loss(write, tmp_path):
    write(PAIRS)
    table = {"name": "table", "path": "data", "label": "category"}
    dataset = {"name": "encoded", "dataset": table, "encoder": "torch.nn:Identity"}
    created = Experiment(data={"dataset": dataset}, model={"loss": "huber"}, runtime={"data_dir": str(tmp_path)})
    assert (fedgen.load_data(created).y.unique().tolist(), created.model.metric_names) == (DAYS, ["r_squared"])


def forget(folder: Path, *names: str):
    """Remove from a run what version 0.8 did not record, and these corrections and changes of defaults."""
    path = folder / "environment.json"
    environment = json.loads(path.read_text())
    new = {*names, "raw_r_squared", "table_client_order", "data.dataset.reading was 4", "data.dataset.reading was 5"}
    new |= {"data.dataset.reading was 6", "data.standardise was false"}
    for key in ("corrections", "changed_defaults"):
        environment[key] = [name for name in environment[key] if name not in new]
    path.write_text(json.dumps(environment))


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("names", [NUMBERED, ["heart_train", "heart_test"]])
def test_a_run_and_a_study_of_the_last_reading_keep_their_clients_and_metrics(experiment, write, tmp_path, names):
    write(names)
    keys = {"model": {"loss": nn.PoissonNLLLoss()}, "kind": "numbers"}
    script = experiment(**keys)
    earlier = experiment(**keys, reading=5 if script.data.dataset.name == "table" else 4)
    as_stored = earlier.replace(model={"metrics": ["r_squared"]})
    assert script.model.metric_names == []
    fedgen.sweep(as_stored, out=tmp_path / "study", seeds=1, runs_at_once=1, progress=False)
    (stored,) = (tmp_path / "study/runs").iterdir()
    forget(stored)
    sweep = parse_sweep({"seeds": 2}, "test")
    plan = plan_command(written_by_user(script), sweep, "test", tmp_path / "study", StudyOptions())
    added = plan.runs[1].experiment
    assert (plan.runs[0].name, added.data, added.model.metrics) == (
        stored.name,
        as_stored.data,
        as_stored.model.metrics,
    )
    assert "federation.cohort" not in " ".join(plan.setting_warnings)  # it is "auto" in both
    resumed = fedgen.run(script.replace(federation={"rounds": 2}), stored, resume=True)
    assert resumed.metrics == fedgen.run(as_stored.replace(federation={"rounds": 2}), tmp_path / "whole").metrics
    assert "are no predictions" in " ".join(resumed.warnings)


def make_earlier(folder: Path):
    """Remove from a run what version 0.7 did not record."""
    forget(
        folder, "label_ranks", "test_files_as_clients", 'data.dataset.kind was "classes"', "data.dataset.test was 0.2"
    )
    for path in (folder / "experiment.toml", folder / "resolved.toml"):
        path.write_text(re.sub(r"(, |\n)splits_by_name = false", "", path.read_text()))


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("data", [{}, {"partition": "iid", "clients": 3}])
def test_a_stored_run_keeps_its_clients_and_labels_and_warns(experiment, write, tmp_path, data):
    write(PAIRS)
    script = experiment(model={"loss": "mean_squared_error", "metrics": ["absolute_error"]}, data=data)
    is_table = script.data.dataset.name == "table"
    earlier = {"splits_by_name": False, **({"kind": "classes", "test": 0.2} if is_table else {})}
    as_stored = script.replace(data={"dataset": script.data.dataset.model_dump() | earlier})
    assert as_stored.data.clients == data.get("clients", 4)
    fedgen.run(as_stored, tmp_path / "run")
    make_earlier(tmp_path / "run")
    resumed = fedgen.run(script.replace(federation={"rounds": 2}), tmp_path / "run", resume=True)
    assert resumed.metrics == fedgen.run(as_stored.replace(federation={"rounds": 2}), tmp_path / "whole").metrics
    warnings = " ".join(resumed.warnings)
    assert ("were trained on" in warnings, "their ranks" in warnings) == (True, is_table)


@pytest.mark.ci
def test_a_stored_run_and_study_keep_the_default_partition_of_a_regression(experiment, write, tmp_path):
    write(["all"])
    model = {"loss": nn.L1Loss(), "metrics": ["absolute_error"]}
    script = experiment("data/all.csv", model, {"clients": 2})
    earlier = {"kind": "classes"} if script.data.dataset.name == "table" else {}
    dataset = script.data.dataset.model_dump() | earlier
    as_stored = script.replace(data={"dataset": dataset, "partition": "dirichlet"})
    fedgen.sweep(as_stored, out=tmp_path / "study", seeds=1, runs_at_once=1, progress=False)
    (stored,) = (tmp_path / "study/runs").iterdir()
    make_earlier(stored)
    sweep = parse_sweep({"seeds": 2}, "test")
    plan = plan_command(written_by_user(script), sweep, "test", tmp_path / "study", StudyOptions())
    assert (plan.runs[0].name, plan.runs[1].experiment.data.partition.name) == (stored.name, "dirichlet")
    assert 'data.partition = "dirichlet"' in " ".join(plan.setting_warnings)
    resumed = fedgen.run(script.replace(federation={"rounds": 2}), stored, resume=True)
    assert resumed.sha256 == fedgen.run(as_stored.replace(federation={"rounds": 2}), tmp_path / "whole").sha256


def test_sites_are_never_pooled_and_keep_the_labels_of_their_run(write, tmp_path):
    write(["all"])
    keys = SitesKeys(names=["a", "b"], test={"name": "table", "path": "data/all.csv", "label": "category"})
    file = SitesFile(tmp_path / "sites.toml", keys)
    experiment = for_sites(Experiment(data={"clients": 1}, model={"loss": "huber"}), file)
    assert (experiment.data.clients, experiment.data.dataset.name) == (2, "sites")
    assert own_samples(experiment, file).kind == "numbers"
    accepted = SimpleNamespace(preparation={"targets": {"kind": "classes"}}, columns={})
    assert own_samples(experiment, file, accepted).classes == ("1", "3", "14")


@pytest.mark.parametrize(
    ("name", "key", "options"), [("table", "path", {}), ("tokenised", "train", {"tokenizer": f"{__name__}:Numbers"})]
)
def test_one_file_in_two_formats_is_refused_unless_a_stored_run_has_read_it(name, key, options, write, tmp_path):
    def clients(path):
        dataset = {"name": name, key: str(path), "label": "category", **options}
        return fedgen.load_data(Experiment(data={"dataset": dataset})).clients

    write(["site.a", "site.b"])
    home = tmp_path / "data"
    assert clients(home) == ("site.a", "site.b")
    (home / "site.a.tsv").write_text((home / "site.a.csv").read_text().replace(",", "\t"))
    for path in (home, home / "site*"):
        with pytest.raises(SettingError, match=r"site\.a\.csv and site\.a\.tsv .*/\*\.csv'"):
            clients(path)
    assert clients(home / "*.csv") == ("site.a", "site.b")
    with reading_new_data(False):
        assert len(clients(home)) == 3
