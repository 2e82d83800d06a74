"""Whole runs with the Flag Aggregator and with variance correction against plain loops, for each numerical option."""

import networkx as nx
import numpy as np
import pytest
from plain_flag import plain_flag
from plain_rounds import WEIGHTS
from small_runs import (
    CLIENTS,
    INITIAL,
    ROUNDS,
    SIZES,
    assert_close,
    cohorts_of,
    final_state,
    small_experiment,
    update_of,
)

GRAPH = nx.wheel_graph(CLIENTS)


@pytest.mark.ci
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"rank": 2, "iterations": 3, "length": "unit"}, id="unit"),
        pytest.param({"rank": 2, "iterations": 4, "regularisation": 0.3, "form": "paper"}, id="paper"),
        pytest.param({"iterations": 2, "regularisation": 2.5, "pairs": "code"}, id="code"),
    ],
)
def test_a_run_with_flag_equals_the_plain_loop(options, run_in):
    result = run_in(small_experiment(aggregation={"rule": {"name": "flag", **options}, "f": 1}))
    model = INITIAL
    for cohort in cohorts_of(result):
        model = model + plain_flag(np.array([update_of(model, client) for client in cohort]), **options)
    assert_close(final_state(result)["model"], model)


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("rule", ["mean", "median"])
@pytest.mark.parametrize("options", [{"policy": "paper"}, {"tolerance": 0.015, "limit": 1.02}], ids=["paper", "auto"])
def test_a_run_with_variance_correction_equals_the_plain_loop(options, rule, run_in):
    aggregation = {"rule": rule, "f": int(rule == "median"), "wrappers": [{"name": "variance_correction", **options}]}
    aggregation["weights"] = "samples" if rule == "mean" else "equal"
    gossip = {"topology": GRAPH, "mixing": "uniform", "self_weight": 0.3, "seed_agreement": True}
    result = run_in(small_experiment(aggregation=aggregation, gossip=gossip))
    models = np.tile(INITIAL, (CLIENTS, 1))
    postponed = np.ones(CLIENTS)
    for _ in range(ROUNDS):
        sent = models + [update_of(model, peer) for peer, model in enumerate(models)]
        variances = sent[:, :WEIGHTS].var(1)
        for peer in GRAPH:
            others = list(GRAPH[peer])
            received = np.average(sent[others], 0, SIZES[others]) if rule == "mean" else np.median(sent[others], 0)
            models[peer] = 0.3 * sent[peer] + 0.7 * received
            weights = models[peer, :WEIGHTS]
            if "policy" in options:
                target = np.mean(variances[others]) if rule == "mean" else np.median(variances[others])
            else:
                target = np.median(variances[[peer, *others]]).clip(variances[peer] / 1.02, variances[peer] * 1.02)
            postponed[peer] *= np.sqrt(target / weights.var())
            if max(postponed[peer], 1 / postponed[peer]) > 1 + options.get("tolerance", 0):
                weights[:] = (weights - weights.mean()) * postponed[peer] + weights.mean()
                postponed[peer] = 1
    assert_close(final_state(result)["model"], models)
