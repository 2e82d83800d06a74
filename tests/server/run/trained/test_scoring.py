"""The numbers on a model card are those of the exported model, and a run reports the score of its initial weights."""

import json
import shutil
import signal
from dataclasses import dataclass

import pytest
import torch
from messages import missing

import fedgen
from fedgen.federation import Federation
from fedgen.methods.sgd import LocalSgd
from fedgen.server.exports.standalone import ExportedModel
from fedgen.server.screen.run_view import end_line

GOSSIP = {
    "model": {"name": "mlp", "hidden": [16]},
    "training": {"steps": 20, "optimizer": {"lr": 0.3}},
    "federation": {"mode": "gossip", "rounds": 3},
    "gossip": {"topology": "ring", "seed_agreement": True},
}


@pytest.fixture(autouse=True)
def without_programs(monkeypatch):
    """Export the layers only; tracing takes longer than these runs."""
    monkeypatch.setattr("fedgen.server.exports.export_model.program_of", lambda *given: None)


@pytest.fixture(scope="module")
def digits(tiny):
    return Federation(tiny()).dataset


@pytest.fixture(scope="module")
def gossip(tiny, tmp_path_factory):
    experiment = tiny(**GOSSIP, tracking={"report": True})
    return fedgen.run(experiment, tmp_path_factory.mktemp("gossip") / "run")


def accuracy_of(folder, digits, **options):
    predicted = fedgen.predict(folder, digits.test_x, **options).probabilities.argmax(1)
    return float((predicted == digits.test_y.numpy()).mean())


def card_metrics(folder):
    return json.loads((folder / "card.json").read_text())["metrics"]


@pytest.mark.ci
def test_a_gossip_run_says_what_its_mean_model_scores(gossip, digits):
    accuracy = accuracy_of(gossip.folder, digits)
    assert gossip.saved_metrics["accuracy"] == pytest.approx(accuracy)
    assert abs(accuracy - gossip.metrics["accuracy"]) > 0.02
    assert fedgen.Result.open(gossip.folder).saved_metrics == gossip.saved_metrics
    for text in (end_line(gossip), gossip.report.read_text()):
        assert f"has accuracy {100 * accuracy:.2f} %" in text
        assert "fedgen export --client" in text


@pytest.mark.ci
@pytest.mark.parametrize("options", [{}, {"best": True}, {"client": 5}])
def test_the_card_of_a_gossip_run_has_the_accuracy_of_the_exported_model(options, gossip, digits, tmp_path):
    exported = fedgen.export(gossip.folder, tmp_path / "exported", **options)
    assert card_metrics(exported)["accuracy"] == pytest.approx(accuracy_of(exported, digits))
    assert not {"accuracy_p10", "train_loss"} & card_metrics(exported).keys()


@pytest.mark.ci
def test_the_best_mean_model_is_scored_if_it_is_not_the_last(tiny, run_in, digits, tmp_path):
    attack = {"attack": {"name": "sign_flip", "scale": 20.0}, "clients": 4, "start": 2}
    result = run_in(tiny(**GOSSIP, byzantine=attack))
    assert result.best.round < 2
    exported = fedgen.export(result.folder, tmp_path / "exported", best=True)
    assert card_metrics(exported)["accuracy"] == pytest.approx(accuracy_of(exported, digits))


@pytest.mark.ci
def test_a_gossip_run_that_was_never_scored_has_no_metrics_on_its_card_until_it_is_resumed(gossip, tmp_path):
    folder = shutil.copytree(gossip.folder, tmp_path / "old")
    stored = json.loads((folder / "result.json").read_text())
    del stored["saved_metrics"], stored["best"]["saved_metrics"]
    (folder / "result.json").write_text(json.dumps(stored))
    assert card_metrics(fedgen.export(folder, tmp_path / "before")) == {}
    assert fedgen.resume(folder).saved_metrics == gossip.saved_metrics


@pytest.mark.ci
@pytest.mark.parametrize("has_time", [True, False])
def test_the_card_of_a_stopped_run_has_only_metrics_of_its_last_round(has_time, tiny, tmp_path, monkeypatch):
    if not has_time:
        monkeypatch.setattr("fedgen.server.run.trained.final_evaluation.STOPPED_EVALUATION_S", 0.0)

    class Stop(fedgen.Observer):
        def round(self, record):
            if record.round == 2:
                signal.raise_signal(signal.SIGINT)

    with pytest.raises(fedgen.RunStopped) as stopped:
        fedgen.run(tiny(federation={"rounds": 6, "evaluate_every": 2}), tmp_path / "run", observers=[Stop()])
    assert "accuracy" in stopped.value.result.metrics
    expected = fedgen.run(tiny(federation={"rounds": 3}), tmp_path / "short").metrics if has_time else {}
    assert card_metrics(fedgen.export(tmp_path / "run", tmp_path / "exported")) == pytest.approx(expected)


@pytest.mark.ci
def test_predict_and_the_export_normalise_as_ggeur_does(tiny, run_in, digits, tmp_path):
    result = run_in(tiny(training={"wrappers": [{"name": "ggeur", "normalise": True}]}))
    exported = fedgen.export(result.folder, tmp_path / "exported")
    assert result.message == ""
    assert accuracy_of(result.folder, digits) == accuracy_of(exported, digits) == result.metrics["accuracy"]
    alone = ExportedModel(exported)
    loss = torch.nn.functional.cross_entropy(alone.outputs(alone.prepare(digits.test_x)), digits.test_y)
    assert float(loss) == pytest.approx(result.metrics["loss"], rel=1e-4)


@dataclass(frozen=True, kw_only=True)
class EvaluatesOtherInputs(LocalSgd):
    def evaluate(self, state, x, y):
        return super().evaluate(state, -x, y)


@pytest.mark.ci
def test_a_method_that_evaluates_another_function_than_it_saves_is_reported(tiny, run_in, digits):
    result = run_in(tiny(training={"method": f"{__name__}:EvaluatesOtherInputs", "steps": 20}))
    assert f"has accuracy {100 * accuracy_of(result.folder, digits):.2f} %" in result.message


@pytest.mark.ci
def test_a_model_that_cannot_be_loaded_is_a_note(tiny, run_in, monkeypatch):
    monkeypatch.setattr("fedgen.server.run.trained.scoring.LARGE_MODEL_PARAMETERS", 1)
    monkeypatch.setattr("fedgen.server.run.trained.scoring.free_bytes", lambda: 100)
    result = run_in(tiny())
    assert (result.state, result.saved_metrics) == ("completed", None)
    assert not missing((result.folder / "events.jsonl").read_text(), "not scored", "loading it takes")


@pytest.mark.ci
@pytest.mark.parametrize(
    "tables",
    [
        {},
        {"training": {"method": "spsa", "steps": None}},
        {"federation": {"mode": "gossip"}},
        {"training": {"method": "spsa", "steps": None}, "federation": {"mode": "gossip"}},
    ],
    ids=["sgd", "spsa", "gossip", "flooding"],
)
def test_given_weights_are_scored_before_training(tables, tiny, run_in):
    first = run_in(tiny(training={"steps": 10}), "first")
    assert first.initial_metrics is None
    result = run_in(tiny(model={"weights": str(first.folder)}, **tables))
    assert result.initial_metrics == pytest.approx(first.saved_metrics)
    assert f"before training {100 * first.metrics['accuracy']:.2f} %" in end_line(result)
    resumed = fedgen.resume(result.folder, rounds=3)
    assert resumed.initial_metrics == result.initial_metrics == fedgen.Result.open(result.folder).initial_metrics
