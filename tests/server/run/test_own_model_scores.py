"""Attack rates and client scores are those of the models that clients use."""

from statistics import fmean

import pytest
import torch
from torch import nn

from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.server.early_stopping import deciding
from fedgen.server.formatting import leading_metric
from fedgen.server.metric_directions import directions
from fedgen.server.report.attack_outcome import durability_sentence
from fedgen.server.report.run_record import RunFolder

FLIP = {"name": "label_flip", "source": 1, "target": 7}


def normalised_network():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 10))


LOCAL_STATISTICS = {"name": normalised_network, "local_tensors": ["*running_*"]}


def accuracy(model, x, y):
    return float((model.eval()(x).argmax(1) == y).double().mean())


@pytest.mark.release
@pytest.mark.parametrize(
    ("tables", "attack", "metric"),
    [
        ({"training": {"method": "ditto"}, "data": {"client_test": 0.2}}, "backdoor", "backdoor_rate"),
        ({"training": {"method": "fedrep"}, "model": {"name": "mlp"}}, FLIP, "label_flip_rate"),
        ({"model": LOCAL_STATISTICS}, "backdoor", "backdoor_rate"),
    ],
)
def test_the_attack_is_rated_on_the_honest_clients_own_models(tables, attack, metric, tiny, run_in):
    experiment = tiny(byzantine={"clients": [0], "attack": attack}, federation={"cohort": 1.0}, **tables)
    result = run_in(experiment)
    federation = Federation(experiment)
    x, y = federation.attack.triggered(federation.dataset.test_x, federation.dataset.test_y)
    expected = fmean(accuracy(result.model(client=client), x, y) for client in range(1, experiment.data.clients))
    assert result.metrics[f"client_{metric}"] == pytest.approx(expected)
    assert leading_metric(result.metrics).endswith("accuracy")


@pytest.mark.ci
def test_the_report_says_on_which_models_it_measures_durability(tiny, run_in):
    byzantine = {"clients": [0], "attack": "backdoor", "stop": 0}
    result = run_in(tiny(training={"method": "ditto"}, byzantine=byzantine, federation={"cohort": 1.0}))
    assert "backdoor in the clients' own models" in durability_sentence(RunFolder(result.folder))


@pytest.mark.ci
def test_a_global_model_has_only_its_own_rate(tiny, run_in):
    result = run_in(tiny(data={"client_test": 0.2}, byzantine={"clients": [0], "attack": "backdoor"}))
    assert "client_backdoor_rate" not in result.metrics


@pytest.mark.release
def test_clients_are_scored_with_their_local_statistics(tiny, run_in):
    experiment = tiny(model=LOCAL_STATISTICS, data={"client_test": 0.3}, federation={"cohort": 1.0})
    result = run_in(experiment)
    federation = Federation(experiment)
    models = [result.model(client=client) for client in range(experiment.data.clients)]
    scores = [
        accuracy(model, *federation.local_test_samples(torch.tensor([index]))[:2]) for index, model in enumerate(models)
    ]
    assert not torch.equal(models[0][2].running_mean, models[1][2].running_mean)
    assert result.metrics["client_accuracy"] == pytest.approx(fmean(scores))
    assert leading_metric(result.metrics) == "client_accuracy"


@pytest.mark.release
def test_local_statistics_count_in_validation(tiny, run_in):
    data = {"client_test": 0.2, "validation": 0.2}
    experiment = tiny(model=LOCAL_STATISTICS, data=data, federation={"cohort": 1.0})
    result = run_in(experiment)
    federation = Federation(experiment)
    samples = [federation.validation_of(client) for client in range(experiment.data.clients)]
    scores = [accuracy(result.model(client=client), x, y) for client, (x, y) in enumerate(samples) if len(y)]
    assert result.metrics["validation_client_accuracy"] == pytest.approx(fmean(scores))
    assert deciding("validation_accuracy", directions(federation)) == "validation_client_sample_weighted_accuracy"


@pytest.mark.release
@pytest.mark.parametrize("tables", [{"federation": {"mode": "gossip"}}, {"training": {"method": "local"}}])
def test_each_model_is_scored_on_the_common_set_with_its_local_statistics(tables, tiny, run_in):
    experiment = tiny(model=LOCAL_STATISTICS, **tables)
    result = run_in(experiment)
    data = Federation(experiment).dataset
    models = [result.model(client=client).eval() for client in range(experiment.data.clients)]
    losses = [nn.functional.cross_entropy(model(data.test_x), data.test_y).item() for model in models]
    assert result.metrics["loss"] == pytest.approx(fmean(losses), rel=1e-5)


def test_a_note_names_the_trained_parameters_that_a_local_pattern_matches(tiny):
    federation = Federation(
        tiny(model={"name": normalised_network, "local_tensors": ["2.*"]}, training={"method": "scaffold"})
    )
    assert any("'2.weight'" in note and "sgd" in note for note in notes(federation))


@pytest.mark.parametrize(("model", "boost"), [(normalised_network, 5.0), (normalised_network, 1.0), ("mlp", 5.0)])
def test_a_note_says_that_a_boost_leaves_running_statistics_honest(model, boost, tiny):
    experiment = tiny(model={"name": model}, byzantine={"clients": 1, "attack": {"name": "backdoor", "boost": boost}})
    has_note = any("boost" in note and "statistics" in note for note in notes(Federation(experiment)))
    assert has_note == (model is normalised_network and boost > 1)
