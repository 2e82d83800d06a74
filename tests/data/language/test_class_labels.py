"""A `ClassLabel` keeps its names, by which clients and a classifier's outputs are matched."""

import pytest
import torch
from language_models import save_language_models

import fedgen
from fedgen import Experiment
from fedgen.custom.records import LabelledRecords
from fedgen.federation import Federation

pytestmark = pytest.mark.transformers
datasets = pytest.importorskip("datasets", reason='pip install "fedgen[hub]" runs this test')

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
