"""Texts as users hold them: a file or data set for each client, a fraction as the test set, a column to divide by."""

import json
import re

import numpy as np
import pytest
import torch
from language_models import WORDS, save_language_models, write_jsonl

import fedgen
from fedgen import Experiment, SettingError
from fedgen.data.language.texts import Tokenizer
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes

NAMES = ["corpus", "tokenised", pytest.param("chat", marks=pytest.mark.needs("hub"))]
SIZES = {"0": 6, "2": 8, "10": 10}


class Words(Tokenizer):
    def names(self, folder):
        return ("<pad>", *WORDS)

    def encode(self, texts, folder):
        return ([1 + WORDS.index(word) for word in text.split()] for text in texts)


def records(count, first=0, **more):
    """Distinct records that suit all three data sets. A text has four tokens."""
    texts = [f"w{n % 12} w{n // 12} w{n % 3} w1" for n in range(first, first + count)]
    return [
        {"text": text, "prompt": text, "completion": "w1", "category": "ab"[n % 2], "topic": f"topic {n % 3}", **more}
        for n, text in enumerate(texts, first)
    ]


BY_CLIENT = {name: records(size, 12 * place) for place, (name, size) in enumerate(SIZES.items())}
TESTS = {name: records(2 + place, 48 + 12 * place) for place, name in enumerate(SIZES)}


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    pytest.importorskip("transformers", reason='pip install ".[hub]" runs this test')
    return save_language_models(tmp_path_factory.mktemp("models"))


@pytest.fixture
def folder(tmp_path):
    """The layout of FederatedGPT-Shepherd and FedDPA: JSON arrays for training, and JSON Lines for testing."""
    for split in ("clients", "tests"):
        (tmp_path / split).mkdir()
    for name in SIZES:
        (tmp_path / f"clients/local_training_{name}.json").write_text(json.dumps(BY_CLIENT[name]))
        write_jsonl(tmp_path / f"tests/local_testing_{name}.jsonl", TESTS[name])
    owned = [{**record, "site": "abc"[place]} for place, name in enumerate(SIZES) for record in BY_CLIENT[name]]
    write_jsonl(tmp_path / "all.jsonl", owned)
    write_jsonl(tmp_path / "test.jsonl", TESTS["0"])
    return tmp_path


@pytest.fixture
def experiment(request, folder, monkeypatch, tmp_path_factory):
    monkeypatch.chdir(tmp_path_factory.mktemp("working"))  # the project has folders `clients` and `tests` too

    def create(name, data=(), **keys):
        model = {"name": "gpt", "width": 8, "layers": 1, "heads": 1} if name == "corpus" else {"name": Classifier}
        dataset = {"name": name, "tokenizer": f"{__name__}:Words", "length": 4, **keys}
        if name == "chat":
            model = {"name": str(request.getfixturevalue("models") / "llama")}
            dataset = {"name": name, **keys}
        return Experiment(
            data={"dataset": dataset, "validation": 0.0, **dict(data)},
            model=model,
            federation={"rounds": 1, "cohort": 1.0},
            runtime={"backend": "serial", "data_dir": str(folder)},
            tracking={"report": False},
        )

    return create


class Classifier(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.bag = torch.nn.EmbeddingBag(13, 2)

    def forward(self, x):
        return self.bag(x)


FILES = [f"clients/local_training_{name}.json" for name in SIZES]


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("train", [FILES, dict(zip("abc", FILES, strict=True)), "clients", "clients/local_*.json"])
def test_a_file_for_each_client_equals_a_column_of_owners(experiment, name, train):
    divided = experiment(name, train=train, test="test.jsonl")
    assert (divided.data.clients, divided.data.partition.name) == (3, "natural")
    data = fedgen.load_data(divided)
    owned = fedgen.load_data(experiment(name, train="all.jsonl", test="test.jsonl", client="site"))
    assert data.client.bincount().tolist() == [*SIZES.values()]  # so 2 precedes 10
    for client in range(3):
        assert torch.equal(data.x[data.client == client], owned.x[owned.client == client])
        assert torch.equal(data.y[data.client == client], owned.y[owned.client == client])
    assert torch.equal(data.test_x, owned.test_x)


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("test", ["tests", "tests/*_testing_*", [f"tests/local_testing_{n}.jsonl" for n in (10, 0, 2)]])
def test_test_files_belong_to_the_clients_with_their_numbers(experiment, name, test):
    data = fedgen.load_data(experiment(name, train="clients", test=test))
    assert data.test_owner.bincount().tolist() == [2, 3, 4]


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize(("keys", "held_out"), [({"test": 0.25}, 6), ({}, 5)])
def test_a_fraction_is_held_out_even_if_other_test_files_exist(experiment, folder, name, keys, held_out):
    (folder / "banking77").mkdir()
    (folder / "banking77/test.csv").write_text("text,category\nw1 w1 w1 w1,a\n")
    data = fedgen.load_data(experiment(name, train="clients", **keys))
    whole = fedgen.load_data(experiment(name, train="clients", test="test.jsonl"))
    assert len(data.test_y) == held_out
    assert sorted([*data.x.tolist(), *data.test_x.tolist()]) == sorted(whole.x.tolist())
    assert torch.equal(whole.x[data.places.numbers], data.x)
    assert (data.client.bincount() + data.test_owner.bincount(minlength=3)).tolist() == [*SIZES.values()]


@pytest.mark.ci
def test_a_run_of_an_earlier_release_keeps_the_test_file_of_banking77(experiment, folder):
    (folder / "banking77").mkdir()
    (folder / "banking77/test.csv").write_text("text\nw1 w2 w3 w4\n")
    as_stored = experiment("corpus", {"clients": 2}, train="all.jsonl", test="banking77/test.csv")
    fedgen.run(as_stored, folder / "run")
    environment = json.loads((folder / "run/environment.json").read_text())
    environment["changed_defaults"].remove('data.dataset.test was "banking77/test.csv"')
    environment["corrections"].remove("default_test_texts")
    (folder / "run/environment.json").write_text(json.dumps(environment))
    unchanged_script = experiment("corpus", {"clients": 2}, train="all.jsonl").replace(federation={"rounds": 2})
    resumed = fedgen.run(unchanged_script, folder / "run", resume=True)
    assert resumed.metrics["loss"] == fedgen.run(as_stored.replace(federation={"rounds": 2})).metrics["loss"]
    assert any("Banking77" in warning for warning in resumed.warnings)


@pytest.mark.parametrize("name", NAMES)
def test_the_default_training_file_keeps_its_test_file(experiment, folder, name):
    (folder / "banking77").mkdir()
    for split, rows in (("train", BY_CLIENT["2"]), ("test", TESTS["2"])):
        write_jsonl(folder / f"{split}.jsonl", rows)
        lines = [f"{row['text']},{row['category']}" for row in rows]
        (folder / f"banking77/{split}.csv").write_text("\n".join(["text,category", *lines]))
    default = experiment(name, {"clients": 2})
    data = fedgen.load_data(default)
    assert (len(data.y), len(data.test_y)) == (8, 3)
    test = "test.jsonl" if name == "chat" else "banking77/test.csv"
    assert default.identity == experiment(name, {"clients": 2}, test=test).identity


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize(
    "partition", [{"name": "shards", "per_client": 1}, {"name": "dirichlet", "alpha": 1e-6}, {"name": "natural"}]
)
def test_a_column_divides_the_samples(experiment, name, partition):
    data = {"clients": 3, "partition": {**partition, "by": "topic"}}
    federation = Federation(experiment(name, data, train="all.jsonl", test="test.jsonl"))
    samples, topics = federation.dataset.x, federation.dataset.columns["topic"]
    third_words = samples[:, 3 if name == "chat" else 2]  # which `records` makes follow the topic
    assert len({*zip(third_words.tolist(), topics, strict=True)}) == 3
    counts = np.array(
        [[(topics[shard.numpy()] == f"topic {n}").sum() for n in range(3)] for shard in federation.shards]
    )
    assert counts.max(0).sum() >= len(samples) - 2  # at most two fill empty clients or even out the shards
    assert "topic" not in " ".join(federation.dataset.remarks)


def test_a_column_divides_the_rows_of_a_table_that_a_pattern_finds(tmp_path):
    for site in "ab":
        rows = [f"{n},{'xy'[n % 2]},{n % 3 == 0}" for n in range(20)]
        (tmp_path / f"site_{site}.csv").write_text("\n".join(["age,ward,sick", *rows]))
    dataset = {"name": "table", "path": str(tmp_path / "site_*.csv"), "keep": ["age"]}
    assert Experiment(data={"dataset": dataset}).data.clients == 2
    partition = {"name": "shards", "per_client": 1, "by": "ward"}
    federation = Federation(Experiment(data={"dataset": dataset, "partition": partition}))
    wards = [federation.dataset.columns["ward"][shard.numpy()] for shard in federation.shards]
    assert all(np.unique(own, return_counts=True)[1].max() >= len(own) - 3 for own in wards)


@pytest.mark.parametrize(("by", "named"), [({}, "data.partition.by"), ({"by": "topics"}, "by = 'topics'")])
def test_dirichlet_needs_a_column_of_a_corpus(experiment, by, named):
    with pytest.raises(SettingError, match=named):
        Federation(experiment("corpus", {"clients": 2, "partition": {"name": "dirichlet", **by}}, train="all.jsonl"))


@pytest.mark.needs("hub")
def test_only_unused_text_gets_the_advice_to_move_it(experiment, folder):
    write_jsonl(folder / "hints.jsonl", records(5, hint="this sentence was meant for the model"))
    warning, note = fedgen.load_data(experiment("chat", train="hints.jsonl")).remarks
    assert "'hint'" in warning
    assert "'category'" not in warning
    assert "'category'" in note
    assert "move" not in note


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize(
    ("train", "contents", "named"),
    [
        ([FILES[0], "gone.jsonl"], None, "gone.jsonl"),
        ("clients/*.csv", None, "clients/*.csv"),
        ("clients", ("empty.jsonl", ""), "empty.jsonl"),
        ("clients", ("empty.json", "[]"), "empty.json"),
        ("clients", ("empty.csv", "text,category,prompt,completion\n"), "empty.csv"),
        ("clients", ("global_test.json", "[]"), "global_test"),
    ],
)
def test_an_error_names_the_file(experiment, folder, name, train, contents, named):
    if contents:
        (folder / "clients" / contents[0]).write_text(contents[1])
    with pytest.raises(SettingError, match=re.escape(named)):
        fedgen.check(experiment(name, train=train))


@pytest.mark.parametrize("name", NAMES)
def test_a_folder_leaves_out_its_test_file_and_warns_of_a_merged_file(experiment, folder, name):
    (folder / "clients/global_test.json").write_text(json.dumps(TESTS["0"]))
    keys = {"train": "clients", "test": "clients/global_test.json"}
    assert experiment(name, **keys).data.clients == 3
    assert "in common" not in " ".join(notes(Federation(experiment(name, **keys))))
    (folder / "clients/global_training.json").write_text(json.dumps([*BY_CLIENT["0"], *BY_CLIENT["2"]]))
    assert "'global_training' and 'local_training_2' have 8 records" in " ".join(
        notes(Federation(experiment(name, **keys)))
    )


@pytest.mark.needs("hub")
@pytest.mark.parametrize("name", ["chat", "corpus", "tokenised"])
def test_data_sets_of_hugging_face_equal_their_files(experiment, name):
    datasets = pytest.importorskip("datasets")
    train, test = ([datasets.Dataset.from_list(rows) for rows in split.values()] for split in (BY_CLIENT, TESTS))
    tests = [f"tests/local_testing_{client}.jsonl" for client in SIZES]
    of_files = fedgen.load_data(experiment(name, train=FILES, test=tests))
    by_name = (datasets.DatasetDict(zip("abc", split, strict=True)) for split in (train, test))
    for each in (experiment(name, train=train, test=test), experiment(name, train=next(by_name), test=next(by_name))):
        data = fedgen.load_data(each)
        assert each.data.clients == 3
        for field in ("x", "y", "client", "test_x", "test_y", "test_owner"):
            assert torch.equal(getattr(data, field), getattr(of_files, field))
    pooled = fedgen.load_data(experiment(name, train=train[2].with_format("torch").select(range(2, 10)), test=0.25))
    assert (len(pooled.y), len(pooled.test_y), pooled.client) == (6, 2, None)
    with pytest.raises(SettingError, match=r"data\.dataset\.train\[1\] has no"):
        fedgen.load_data(experiment(name, train=[train[0], train[1].select([])]))
    with pytest.raises(SettingError, match="keys 'train' and 'test'"):
        fedgen.load_data(experiment(name, train=datasets.DatasetDict(train=train[0], test=test[0])))


@pytest.mark.needs("hub")
def test_a_run_on_a_data_set_resumes_and_notices_any_changed_row(experiment, tmp_path):
    datasets = pytest.importorskip("datasets")

    def with_rows(rows, rounds):
        created = experiment("tokenised", {"clients": 2}, train=datasets.Dataset.from_list(rows))
        return created.replace(federation={"rounds": rounds})

    rows = records(12)
    fedgen.run(with_rows(rows, 1), tmp_path / "run")
    with pytest.raises(SettingError, match=r"data\.dataset\.train"):
        fedgen.run(with_rows([rows[0], {**rows[1], "text": "w5"}, *rows[2:]], 2), tmp_path / "run", resume=True)
    resumed = fedgen.run(with_rows(rows, 2), tmp_path / "run", resume=True)
    assert resumed.metrics["loss"] == fedgen.run(with_rows(rows, 2)).metrics["loss"]


@pytest.mark.release(unless=["model0"])
@pytest.mark.needs("hub")
@pytest.mark.parametrize(
    "model", [{"loss": "mean_squared_error"}, {"loss": torch.nn.MSELoss(), "metrics": ["r_squared"]}]
)
def test_a_regression_on_sentence_pairs_equals_transformers(models, tmp_path, model):
    import transformers
    from sklearn.metrics import r2_score

    rows = [{**row, "second": "w3 w4", "score": 0.4 * place} for place, row in enumerate(records(8))]
    file = write_jsonl(tmp_path / "scores.jsonl", rows)
    dataset = {"name": "tokenised", "train": file, "test": file, "text_pair": "second", "label": "score", "length": 12}
    experiment = Experiment(
        data={"dataset": dataset, "clients": 2, "partition": "iid"},
        model={"name": str(models / "sentiment"), **model},
        federation={"rounds": 1},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    result = fedgen.run(experiment, tmp_path / "run")
    fedgen.export(tmp_path / "run", tmp_path / "exported")
    plain = transformers.AutoModelForSequenceClassification.from_pretrained(tmp_path / "exported")
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "exported")
    scores = torch.tensor([row["score"] for row in rows])
    with torch.no_grad():
        output = plain(**tokenizer([row["text"] for row in rows], ["w3 w4"] * 8, return_tensors="pt"), labels=scores)
    assert output.logits.shape == (8, 1)
    assert result.metrics["loss"] == pytest.approx(float(output.loss), rel=1e-4)
    assert result.metrics["r_squared"] == pytest.approx(r2_score(scores, output.logits[:, 0]), rel=1e-4)


def test_the_loss_decides_whether_labels_are_numbers(folder):
    file = write_jsonl(folder / "stars.jsonl", [{**row, "stars": 1 + n % 2 * 4} for n, row in enumerate(records(10))])

    def create(loss, **keys):
        dataset = {"name": "tokenised", "train": file, "label": "stars", "tokenizer": f"{__name__}:Words", **keys}
        return Experiment(data={"dataset": dataset}, model={"name": Classifier, "loss": loss})

    assert fedgen.load_data(create("cross_entropy")).y.unique().tolist() == [0, 1]
    assert fedgen.load_data(create("huber")).y.unique().tolist() == [1.0, 5.0]
    assert fedgen.load_data(create("cross_entropy", kind="numbers")).kind == "numbers"
    by_name = Experiment(data={"dataset": "tokenised"}, model={"name": "minilm", "loss": "huber"})
    assert (by_name.data.partition.name, by_name.model.metric_names) == ("iid", ["r_squared"])
    with pytest.raises(SettingError, match="'category' has 'a'"):
        fedgen.load_data(create("huber", label="category"))
