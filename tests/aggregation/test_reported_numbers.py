"""A rule reports its own numbers, and a result has them by round and by client."""

import numpy as np
import pytest
import torch

import fedgen
from fedgen.errors import SettingError
from fedgen.server.store.logs import each_event
from fedgen.server.store.stored_run import StoredRun

ATTACKERS = [1, 4]
ATTACKED = {"clients": ATTACKERS, "attack": {"name": "sign_flip", "scale": 10.0}}


def numbering(updates, clients, round):
    """Report values from which the round and the client can be told."""
    excluded = torch.isin(clients, torch.tensor(ATTACKERS))
    return updates[~excluded].mean(0), {"excluded": excluded, "trust": 100.0 * round + clients, "threshold": round / 2}


def reporting(updates, reported="trust", shape=()):
    return updates.mean(0), {reported: torch.ones(tuple(shape))}


def lengths(updates):
    return updates.mean(0), {"length": updates.norm(dim=1)}


@pytest.fixture(scope="module")
def experiment(tiny):
    return tiny(federation={"rounds": 3, "cohort": 8}, aggregation={"rule": numbering}, byzantine=ATTACKED)


@pytest.fixture(scope="module")
def result(experiment, tmp_path_factory):
    return fedgen.run(experiment.replace(tracking={"report": True}), tmp_path_factory.mktemp("numbers") / "run")


def test_a_vector_is_logged_by_client_with_nan_for_the_absent(result):
    trust = result.by_client("trust")
    took_part = ~np.isnan(trust)
    assert took_part.sum(1).tolist() == [8, 8, 8]
    assert (trust == 100 * np.arange(3)[:, None] + np.arange(12))[took_part].all()
    expected = np.where(took_part, np.isin(np.arange(12), ATTACKERS), np.nan)
    np.testing.assert_array_equal(result.by_client("excluded"), expected)


def test_the_history_has_numbers_means_detection_and_times(result):
    trust, history = np.ma.masked_invalid(result.by_client("trust")), result.history
    assert history["threshold"].tolist() == [0, 0.5, 1]
    np.testing.assert_allclose(history["honest_trust"], trust[:, ~np.isin(np.arange(12), ATTACKERS)].mean(1))
    np.testing.assert_allclose(history["byzantine_trust"], trust[:, ATTACKERS].mean(1).filled(np.nan))
    assert np.nanmin(history["exclusion_recall"]) == 1
    assert not history["false_exclusion_rate"].any()
    assert (history["aggregate_seconds"] > 0).all()
    assert (history["honest_cosine"] > 0.99).all()
    assert history.keys() == result.kinds.keys()


def test_the_values_survive_a_resume_and_opening(experiment, result, tmp_path):
    fedgen.run(experiment.replace(federation={"rounds": 1}), tmp_path / "run")
    fedgen.resume(tmp_path / "run", rounds=3)
    opened = fedgen.Result.open(tmp_path / "run")
    np.testing.assert_array_equal(opened.by_client("trust"), result.by_client("trust"))
    np.testing.assert_array_equal(opened.history["honest_trust"], result.history["honest_trust"])


def test_the_report_draws_the_clients_against_the_rounds(result):
    page = (result.folder / "report.html").read_text()
    assert "trust of each client" in page
    assert "Clients that the rule excluded" in page
    sampled_attackers = np.isfinite(result.by_client("trust")[:, ATTACKERS]).any(0).sum()
    assert (
        f">{sampled_attackers} attacker" in next((result.folder / "figures").glob("by-client-*-trust.svg")).read_text()
    )


def test_the_map_of_a_thousand_clients_is_no_larger_than_that_of_a_hundred(tiny, tmp_path):
    heights = []
    for clients in (100, 1000):
        experiment = tiny(
            data={"clients": clients},
            federation={"rounds": 1, "cohort": 1.0},
            aggregation={"rule": lengths},
            byzantine={"clients": 3, "attack": "sign_flip"},
            tracking={"report": True},
        )
        (picture,) = (fedgen.run(experiment, tmp_path / str(clients)).folder / "figures").glob("by-client-*.svg")
        heights.append(picture.read_text().partition("viewBox=")[2].split('"')[1])
    assert heights[0] == heights[1]


def test_an_unknown_name_is_refused_with_the_known_ones(result):
    with pytest.raises(SettingError, match=r"no values of 'trusts' by client.*trust"):
        result.by_client("trusts")


@pytest.mark.parametrize(
    ("name", "shape", "cause"),
    [
        ("accuracy", (), "'accuracy', but that name is taken"),
        ("validation_loss", (), "'validation_loss', but that name is taken"),
        ("aggregate_seconds", (), "'aggregate_seconds', but that name is taken"),
        ("cosine", (4,), "'honest_cosine', is taken"),
        ("trust", (3,), r"\[4\] with one for each update; it returned \[3\]"),
        ("trust", (4, 2), r"it returned \[4, 2\]"),
    ],
)
def test_a_taken_name_or_another_shape_fails_in_the_first_round(name, shape, cause, tiny, tmp_path):
    rule = {"name": reporting, "reported": name, "shape": shape}
    experiment = tiny(aggregation={"rule": rule}, federation={"rounds": 5, "evaluate_every": 5})
    with pytest.raises(fedgen.FedgenError, match=cause):
        fedgen.run(experiment, tmp_path / "run")
    assert not list((tmp_path / "run").glob("metrics.jsonl")) or not fedgen.Result.open(tmp_path / "run").records


@pytest.mark.parametrize("rule", ["multi_krum", "flag"])
def test_built_in_rules_have_weights_and_exclusions(rule, tiny, tmp_path):
    experiment = tiny(federation={"cohort": 1.0}, aggregation={"rule": rule}, byzantine=ATTACKED)
    result = fedgen.run(experiment, tmp_path / "run")
    weights, excluded = result.by_client("weight"), result.by_client("excluded")
    assert weights.shape == (2, 12)
    assert np.abs(weights[:, ATTACKERS]).mean() < np.abs(np.delete(weights, ATTACKERS, 1)).mean()
    assert excluded[:, ATTACKERS].all() if rule == "multi_krum" else not excluded.any()


def test_clients_have_no_values_of_their_own_under_bucketing(tiny, tmp_path):
    experiment = tiny(federation={"cohort": 1.0}, aggregation={"rule": lengths, "wrappers": ["bucketing"]})
    values = fedgen.run(experiment, tmp_path / "run").by_client("length")
    assert values.shape == (2, 12)
    assert np.isnan(values).all()


def test_the_plain_mean_logs_nothing_by_client(tiny, tmp_path):
    result = fedgen.run(tiny(), tmp_path / "run")
    assert not list(each_event(result.folder, "aggregated"))
    with pytest.raises(SettingError, match="its rule reports nothing about single clients"):
        result.by_client("weight")


@pytest.mark.parametrize(
    "tables",
    [
        {"federation": {"mode": "gossip"}, "byzantine": ATTACKED},
        {"privacy": {"unit": "sample", "clip": 1.0, "epsilon": 8.0}},
    ],
    ids=["gossip", "private"],
)
def test_gossip_and_private_runs_log_only_the_means(tables, tiny, tmp_path):
    result = fedgen.run(tiny(aggregation={"rule": lengths}, **tables), tmp_path / "run")
    assert (result.history["honest_length"] > 0).all()
    assert not any("length" in event for event in each_event(result.folder, "aggregated"))
    with pytest.raises(SettingError, match="only the means"):
        result.by_client("length")


def test_declared_attackers_are_honest_under_the_attack_none(tiny, tmp_path):
    honest = tiny(federation={"cohort": 1.0}, aggregation={"rule": "multi_krum", "f": 2})
    declared = honest.replace(byzantine={"clients": ATTACKERS, "attack": "none"})
    expected, history = (fedgen.run(each, tmp_path / name).history for name, each in (("a", honest), ("b", declared)))
    assert not {"exclusion_recall", "exclusion_precision", "byzantine"} & history.keys()
    np.testing.assert_array_equal(history["false_exclusion_rate"], expected["false_exclusion_rate"])


def reversing(updates, round):
    ranks = np.arange(len(updates))
    return updates.mean(0), {"rank": ranks[::-1], "excluded": (ranks == 0)[::-1] if round else None}


def test_a_vector_may_be_a_reversed_array_and_the_exclusions_undefined(tiny, tmp_path):
    result = fedgen.run(tiny(data={"clients": 4}, aggregation={"rule": reversing}), tmp_path / "run")
    assert result.by_client("rank").tolist() == [[3, 2, 1, 0]] * 2
    np.testing.assert_array_equal(result.by_client("excluded"), [[np.nan] * 4, [0, 0, 0, 1]])


@pytest.mark.parametrize("name", ["upload_MB", "rounds_run", "self"])
def test_a_number_may_not_have_the_name_of_a_column_of_studies_or_of_a_parameter_of_the_log(name):
    with pytest.raises(fedgen.FedgenError, match="is taken"):
        fedgen.aggregate(torch.ones(3, 2), lambda updates: reporting(updates, name))


def test_a_rule_of_gossip_keeps_its_f_under_the_attack_none(tiny, tmp_path):
    """A study's row without an attack must have the same rule as the others."""
    tables = {"federation": {"mode": "gossip"}, "gossip": {"topology": "complete"}, "aggregation": {"rule": "median"}}
    result = fedgen.run(tiny(**tables, byzantine={"clients": ATTACKERS, "attack": "none"}), tmp_path / "run")
    assert StoredRun(result.folder).setting("aggregation", "f") == 2
