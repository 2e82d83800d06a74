"""`training.evaluate` gives the numbers of a plain test loop, wherever a model is evaluated."""

from statistics import fmean

import pytest
import torch
from paths import ROOT
from scans import SITES, TEST, VALIDATION, experiment, plain_test_loop, pooled

import fedgen
from fedgen.federation import Federation
from fedgen.server.screen.run_view import end_line

RING = {"federation": {"mode": "gossip"}, "gossip": {"topology": "ring"}}


@pytest.mark.ci
def test_all_held_out_sets_have_the_numbers_of_a_plain_loop(run_in):
    result = run_in(experiment(tracking={"report": True}))
    model = result.model()
    expected = plain_test_loop(model, pooled(TEST))
    assert (result.state, result.warnings) == ("completed", ())
    assert result.metrics["dice"] == result.saved_metrics["dice"] == pytest.approx(expected["dice"])
    assert result.metrics["validation_dice"] == pytest.approx(plain_test_loop(model, pooled(VALIDATION))["dice"])
    assert result.metrics["client_dice"] == pytest.approx(fmean(plain_test_loop(model, TEST[s])["dice"] for s in SITES))
    assert result.metrics["client_sample_weighted_miss"] == pytest.approx(expected["miss"])
    assert result.initial_metrics["miss"] > result.metrics["miss"]
    assert not {"loss", "pixels"} & result.metrics.keys()
    assert result.best.by == "validation_miss"
    assert "dice" not in end_line(result).lower()


@pytest.mark.release
@pytest.mark.parametrize("tables", [RING, {"training": {"method": "ditto"}}, {"training": {"method": "local"}}])
def test_own_models_are_evaluated(tables, run_in):
    result = run_in(experiment(**tables))
    scores = [plain_test_loop(result.model(client=site), TEST[site])["dice"] for site in SITES]
    assert result.metrics["client_dice"] == pytest.approx(fmean(scores))


@pytest.mark.ci
def test_the_context_names_the_samples(run_in):
    def evaluate(model, loader, context):
        assert not model.training
        assert not torch.is_grad_enabled()
        return {
            "is_test": context.split == "test",
            "round": context.round,
            "owner": context.client,
            "size": len(loader),
        }

    result = run_in(experiment(training={"evaluate": evaluate}))
    expected = {"is_test": 1, "validation_is_test": 0, "round": 2, "client_round": 2, "client_owner": 1.5, "size": 4}
    assert expected.items() <= result.metrics.items()
    assert any("lower_is_better" in warning for warning in result.warnings)


def accuracy_loop(model, loader, context):
    return {"accuracy": sum(int((model(x).argmax(1) == y).sum()) for x, y in loader) / len(loader.dataset)}


@pytest.mark.release
def test_it_stops_early_and_rates_a_backdoor_like_the_built_in_evaluation(tiny, run_in):
    stop = {"on": "validation_accuracy", "patience": 2, "min_delta": 0.9}
    built_in = tiny(federation={"rounds": 9, "stop": stop}, byzantine={"attack": "backdoor", "clients": 3})
    expected = run_in(built_in, "built-in")
    result = run_in(built_in.replace(training={"evaluate": accuracy_loop}))
    assert (result.rounds, result.sha256) == (3, expected.sha256)
    for name in ("accuracy", "validation_accuracy", "backdoor_rate"):
        assert result.metrics[name] == pytest.approx(expected.metrics[name])


@pytest.mark.parametrize(
    ("returned", "attributes", "named"),
    [
        (0.5, {}, "dictionary"),
        ({"f1": [1, 2]}, {}, "'f1'"),
        ({"validation_f1": 1}, {}, "prefix"),
        ({"f1": 1}, {"leading": "f2"}, "leading"),
        ({"f1": 1}, {"weight": "nodes"}, "nodes"),
        ({"f1": 1}, {"lower_is_better": True}, "lower_is_better"),
    ],
)
def test_a_wrong_result_is_refused_before_training(returned, attributes, named):
    def evaluate(model, loader, context):
        return returned

    vars(evaluate).update(attributes)
    with pytest.raises(fedgen.SettingError, match=named):
        Federation(experiment(training={"evaluate": evaluate}))


def test_an_error_shows_before_training():
    with pytest.raises(fedgen.SettingError, match=r"initial model.*equal size"):
        Federation(experiment(training={"evaluate": accuracy_loop}))


@pytest.mark.release
@pytest.mark.parametrize("backend", ["processes", pytest.param("ray", marks=pytest.mark.needs("ray"))])
def test_all_backends_agree(backend, run_in, recwarn):
    def evaluate(model, loader, context):
        return {"dice": plain_test_loop(model, loader.dataset)["dice"] + torch.rand(())}

    attack = {"attack": lambda sample: (sample[0] + torch.rand(()), sample[1]), "clients": 1}
    serial = experiment(training={"evaluate": evaluate}, byzantine=attack, **RING)
    result = run_in(serial.replace(runtime={"backend": backend, "workers": 2}))
    assert result.metrics == run_in(serial, "serial").metrics
    assert not recwarn.list, "workers forward their warnings, which are not raised as errors"


@pytest.mark.release
def test_the_example_has_the_node_f1_of_scikit_learn(run_in, monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "examples")
    f1_score = pytest.importorskip("sklearn.metrics").f1_score
    import graph_nodes

    example = vars(graph_nodes)
    result = run_in(example["experiment"].replace(runtime={"backend": "serial"}, tracking={"report": False}))
    model = result.model(client=2)
    predicted = torch.cat([model(graph).argmax(1) for graph in example["test"]])
    expected = f1_score(torch.cat([graph["y"] for graph in example["test"]]), predicted, average="macro")
    assert result.records[-1].peers["f1"][2] == pytest.approx(expected)
    assert min(result.metrics["f1"], result.metrics["backdoor_f1"]) > 0.8
