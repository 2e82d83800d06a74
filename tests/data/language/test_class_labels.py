"""A `ClassLabel` keeps its names, by which clients and a classifier's outputs are matched."""

import pytest
import torch
from language_models import save_language_models

import fedgen
from fedgen import Experiment
from fedgen.custom.records import LabelledRecords
from fedgen.federation import Federation

pytestmark = pytest.mark.needs("hub")
datasets = pytest.importorskip("datasets", reason='pip install ".[hub]" runs this test')

TEXTS = [f"w{n % 12} w{n // 12}" for n in range(20)]
NUMBERS = [int(n % 3 == 0) for n in range(20)]


@pytest.fixture(scope="module")
def classifier(tmp_path_factory):
    """The folder of a model with the outputs bad and good."""
    return str(save_language_models(tmp_path_factory.mktemp("models")) / "sentiment")


def labelled(names=None, labels=NUMBERS):
    dataset = datasets.Dataset.from_dict({"text": TEXTS, "category": labels})
    return dataset.cast_column("category", datasets.ClassLabel(names=names)) if names else dataset


def build(classifier, train, rounds=1, loss="cross_entropy", **keys):
    return Experiment(
        data={"dataset": {"name": "tokenised", "train": train, "length": 4, **keys}, "clients": 2, "partition": "iid"},
        model={"name": classifier, "loss": loss},
        federation={"rounds": rounds},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )


def outputs_of(experiment):
    federation = Federation(experiment)
    with torch.no_grad():
        return federation.learner.model.module.eval()(federation.dataset.x)


def test_the_classes_keep_their_order_and_the_samples_their_split(classifier):
    named, plain = (fedgen.load_data(build(classifier, labelled(names))) for names in (["z", "a"], None))
    assert named.classes == ("z", "a")
    for field in ("x", "y", "test_x", "test_y"):
        assert torch.equal(getattr(named, field), getattr(plain, field))


@pytest.mark.parametrize(
    "other",
    [
        lambda: labelled(["A", "z"], [1 - number for number in NUMBERS]),
        lambda: labelled(None, ["za"[number] for number in NUMBERS]),
        lambda: labelled(None),
    ],
    ids=["other order", "names", "numbers"],
)
def test_clients_and_the_test_set_are_matched_by_name(classifier, other):
    data = fedgen.load_data(build(classifier, [labelled(["z", "a"]), other()], test=other()))
    assert (data.classes, data.y.tolist(), data.test_y.tolist()) == (("z", "a"), 2 * NUMBERS, NUMBERS)


@pytest.mark.parametrize(("names", "order"), [(["good", "bad"], [1, 0]), (["neg", "pos"], [0, 1])])
def test_a_head_is_kept_and_ordered_by_name(classifier, names, order):
    expected = outputs_of(build(classifier, labelled()))[:, order]
    assert torch.equal(outputs_of(build(classifier, labelled(names))), expected)


def test_the_config_of_the_trained_model_names_its_logits(classifier, tmp_path):
    model = fedgen.run(build(classifier, labelled(["good", "bad"])), tmp_path).model().eval()
    ids = torch.tensor([[5, 6, 7]])

    def logits_by_name(module):
        return {module.config.id2label[n]: logit for n, logit in enumerate(module(input_ids=ids).logits[0].tolist())}

    assert model.config.label2id == {"good": 0, "bad": 1}
    assert logits_by_name(model) == logits_by_name(model.model)


@pytest.mark.release(unless=["True"])
@pytest.mark.parametrize("is_object", [False, True])
def test_a_study_on_a_model_in_a_folder_keeps_its_runs(classifier, tmp_path, is_object):
    model = pytest.importorskip("transformers").AutoModelForSequenceClassification.from_pretrained(classifier)
    experiment = build(model if is_object else classifier, labelled())
    written = []
    for _ in range(2):
        fedgen.sweep(experiment, out=tmp_path, seeds=1, runs_at_once=1, rerun_changed=True, progress=False)
        written.append({file: file.stat().st_mtime_ns for file in tmp_path.rglob("result.json")})
    assert len(written[0]) == 1
    assert written[1] == written[0]


def test_a_head_with_a_name_at_another_place_is_new(classifier):
    kept = outputs_of(build(classifier, labelled()))
    assert not torch.allclose(outputs_of(build(classifier, labelled(["good", "poor"]))), kept)


def test_a_regression_gets_the_numbers(classifier):
    data = fedgen.load_data(build(classifier, labelled(["z", "a"]), loss="huber", test=labelled(["a", "z"])))
    assert (data.y.tolist(), data.test_y.tolist()) == (NUMBERS, NUMBERS)


def test_a_stored_run_keeps_the_numbers(classifier, tmp_path):
    """Version 0.7 stored a data set with a ClassLabel as one without."""
    fedgen.run(build(classifier, labelled()), tmp_path / "run")
    script = build(classifier, labelled(["good", "bad"]), rounds=2)
    assert isinstance(script.objects[0].value, LabelledRecords)
    resumed = fedgen.run(script, tmp_path / "run", resume=True)
    assert resumed.metrics == fedgen.run(build(classifier, labelled(), rounds=2), tmp_path / "whole").metrics


def test_a_missing_label_is_left_out_and_index_lists_still_count_it(classifier):
    labels = [-1, -1, *NUMBERS[2:]]
    experiment = build(classifier, labelled(["bad", "good"], labels), test=labelled(["bad", "good"], labels))
    federation = Federation(experiment.replace(data={"partition": [[0, 3], [1, 4, 6]], "validation": 0.0}))
    data = federation.dataset
    assert (data.classes, data.y.tolist(), data.test_y.tolist()) == (("bad", "good"), NUMBERS[2:], NUMBERS[2:])
    assert [data.y[shard].tolist() for shard in federation.shards] == [[1], [0, 1]]
    assert sum("2 of 20 samples have the label -1" in remark for remark in data.remarks) == 2


def test_a_split_without_labels_is_refused(classifier):
    with pytest.raises(fedgen.SettingError, match=r"data.dataset.test: all 20 samples have the label -1"):
        fedgen.load_data(build(classifier, labelled(["z", "a"]), test=labelled(["z", "a"], [-1] * 20)))


@pytest.mark.parametrize(("names", "keys"), [(None, {}), (["z"], {"reading": 4})])
def test_minus_one_is_a_class_in_a_plain_column_and_in_a_stored_run(classifier, names, keys):
    data = fedgen.load_data(build(classifier, labelled(names, [-number for number in NUMBERS]), **keys))
    assert (data.classes[0], len(data.y) + len(data.test_y)) == ("-1", 20)


def test_unrelated_declarations_stay_different_classes_with_a_warning(classifier):
    clients = [labelled(["neg", "pos"]), labelled(["negative", "positive"])]
    data = fedgen.load_data(build(classifier, clients))
    assert data.classes == ("neg", "pos", "negative", "positive")
    assert "'neg', 'pos', and another 'negative', 'positive'" in " ".join(data.remarks)
    clients[0] = labelled(["neg", "pos", "negative", "positive"])
    assert "declares" not in " ".join(fedgen.load_data(build(classifier, clients)).remarks)
    with pytest.raises(fedgen.SettingError, match=r"'negative', 'positive', and training samples 'neg', 'pos'"):
        fedgen.load_data(build(classifier, labelled(["neg", "pos"]), test=clients[1]))


@pytest.fixture(scope="module")
def with_three_outputs(classifier, tmp_path_factory):
    """The folder of a model with the outputs bad, fair and good."""
    transformers = pytest.importorskip("transformers")
    folder = str(tmp_path_factory.mktemp("three"))
    config = transformers.AutoConfig.from_pretrained(classifier, id2label=dict(enumerate(["bad", "fair", "good"])))
    transformers.AutoModelForSequenceClassification.from_config(config).save_pretrained(folder)
    transformers.AutoTokenizer.from_pretrained(classifier).save_pretrained(folder)
    return folder


# The declared classes, the two numbers that have samples, and the outputs of the saved head that these must get.
@pytest.mark.release(
    unless=[
        "False-names1-numbers1-outputs1",
        "False-names3-numbers3-outputs3",
        "True-names2-numbers2-outputs2",
        "True-names4-numbers4-outputs4",
    ]
)
@pytest.mark.parametrize(
    ("names", "numbers", "outputs"),
    [
        (["bad", "fair", "good"], [0, 2], [0, 2]),
        (["GOOD", "bad", "fair"], [0, 1], [2, 0]),
        (["good", "bad"], [0, 1], [2, 0]),
        (["good", "unrated", "bad", "spam"], [0, 2], [2, 0]),
        (["neg", "neutral", "pos"], [1, 2], [1, 2]),
    ],
)
@pytest.mark.parametrize("is_object", [False, True])
def test_each_label_gets_its_output_although_a_class_has_no_samples(
    with_three_outputs, names, numbers, outputs, is_object
):
    model = pytest.importorskip("transformers").AutoModelForSequenceClassification.from_pretrained(with_three_outputs)
    train = labelled(names, [numbers[number] for number in NUMBERS])
    experiment = build(model if is_object else with_three_outputs, train, test=train)
    data = fedgen.load_data(experiment)
    with torch.no_grad():
        saved = model.eval()(data.x, attention_mask=data.x != data.intake.padding).logits
    expected = saved[range(20), [outputs[number] for number in NUMBERS]]
    torch.testing.assert_close(outputs_of(experiment)[range(20), data.y], expected)


@pytest.mark.parametrize("setting", [{"metrics": ["binary_f1"]}, {"loss": "binary_cross_entropy"}])
def test_settings_for_two_classes_are_refused_because_of_the_outputs(with_three_outputs, setting):
    with pytest.raises(fedgen.SettingError, match="the model has outputs for 3"):
        Federation(build(with_three_outputs, labelled(["bad", "good"])).replace(model=setting))


class Bag(torch.nn.EmbeddingBag):
    def __init__(self, outputs):
        super().__init__(500, outputs)


@pytest.mark.parametrize(
    ("outputs", "classes"),
    [(3, "abc"), (2, "ac"), (4, "abcd"), (None, "ac")],
)
def test_declared_numbers_are_kept_if_the_model_has_these_outputs(classifier, outputs, classes):
    train = labelled([*"abcd"], [2 * number for number in NUMBERS])
    data = fedgen.load_data(build(Bag(outputs) if outputs else "mlp", train, test=train, tokenizer=classifier))
    assert (data.classes, data.y.tolist()) == (tuple(classes), [classes.index("ac"[number]) for number in NUMBERS])
