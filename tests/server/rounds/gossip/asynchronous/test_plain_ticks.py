"""Asynchronous gossip, and the metrics of rounds, against plain loops."""

from math import ceil

import networkx as nx
import numpy as np
import pytest
from small_runs import (
    CLIENTS,
    INITIAL,
    SIZES,
    assert_close,
    cohorts_of,
    final_state,
    loss_of,
    small_experiment,
    update_of,
)

from fedgen.federation import Federation

GRAPH = nx.wheel_graph(CLIENTS)
GOSSIP = {"topology": GRAPH, "mixing": "uniform", "self_weight": 0.3, "seed_agreement": True}
TICKS, MODEL_BYTES = 18, 60


def plain_ticks(protocol, delay, durations):
    """Return the final models, and for each tick (messages sent, messages arrived, ages of those merged)."""
    models = [INITIAL] * CLIENTS
    published, in_flight, history = {}, {}, []
    inboxes = [{} for _ in GRAPH]
    for tick in range(TICKS):
        trained = [peer for peer in GRAPH if tick and tick % durations[peer] == 0]
        sent = []
        for peer in trained:
            models[peer] = models[peer] + update_of(models[peer], peer)
            if protocol != "pull":
                sent += [(other, peer, models[peer], tick) for other in GRAPH[peer]]
            if protocol != "push":  # first, as a model that is pushed in the same tick is newer
                sent[:0] = [(peer, other, published[other], tick) for other in GRAPH[peer] if other in published]
        published |= {peer: models[peer] for peer in trained}
        in_flight[tick + (delay if protocol == "push" else 2 * delay)] = sent
        arrived = in_flight.pop(tick, [])
        for receiver, sender, model, sent_tick in arrived:
            inboxes[receiver][sender] = model, sent_tick
        merged_ages = []
        for peer, inbox in enumerate(inboxes):
            if len(inbox) >= ceil(0.7 * GRAPH.degree[peer]):
                received, sent_ticks = zip(*inbox.values(), strict=True)
                ages = tick - np.array(sent_ticks)
                weights = SIZES[list(inbox)] * (1 + ages) ** -0.6
                models[peer] = 0.3 * models[peer] + 0.7 * np.average(received, 0, weights)
                merged_ages.extend(ages)
                inbox.clear()
        history.append((len(sent), len(arrived), merged_ages))
    return models, history


@pytest.mark.ci
@pytest.mark.parametrize(("protocol", "delay"), [("push", 2), ("pull", 2), ("push_pull", 0)])
def test_asynchronous_gossip_equals_the_plain_loop(protocol, delay, run_in):
    speeds = {"training_ticks": [2, 2], "stragglers": 0.34, "slowdown": 2.2}
    experiment = small_experiment(
        federation={"rounds": TICKS},
        gossip=GOSSIP | {"clock": "events", "protocol": protocol},
        virtual_time={**speeds, "delay": [delay, delay], "inbox": 0.7, "age_decay": 0.6},
        aggregation={"weights": "samples", "wrappers": []},
    )
    result = run_in(experiment)
    models, history = plain_ticks(protocol, delay, np.where(Federation(experiment).participants.stragglers, 5, 2))
    assert_close(final_state(result)["model"], models)
    for record, (sent, arrived, ages) in zip(result.records, history, strict=True):
        assert (record.bytes.up, record.bytes.down) == (sent * MODEL_BYTES, arrived * MODEL_BYTES)
        assert record.staleness == (pytest.approx(np.mean(ages)) if ages else None)


@pytest.mark.ci
def test_the_training_loss_is_the_weighted_mean_of_the_honest_clients(run_in):
    byzantine = {"clients": [2], "attack": "sign_flip"}
    tables = {"federation": {"rounds": 1, "cohort": CLIENTS}, "aggregation": {"weights": "samples"}}
    (record,) = run_in(small_experiment(byzantine=byzantine, **tables)).records
    honest = [0, 1, 3, 4, 5]
    assert_close(record.metrics["train_loss"], np.average([loss_of(INITIAL, k) for k in honest], weights=SIZES[honest]))


@pytest.mark.ci
def test_a_robust_run_stops_by_the_median_training_loss(run_in):
    federation = {"rounds": 2, "cohort": 5, "stop": {"on": "train_loss", "patience": 1}}
    result = run_in(small_experiment(federation=federation, aggregation={"rule": "median"}))
    losses = [loss_of(INITIAL, client) for client in cohorts_of(result)[0]]
    assert_close(result.records[0].metrics["train_loss"], np.median(losses))


@pytest.mark.ci
def test_the_metrics_of_gossip_summarise_the_honest_peers(run_in):
    byzantine = {"clients": [2], "attack": "sign_flip"}
    result = run_in(small_experiment(gossip=GOSSIP, byzantine=byzantine, federation={"rounds": 1}))
    models = np.delete(final_state(result)["model"].numpy(), 2, axis=0)
    test_losses = [loss_of(model, 1) for model in models]
    record = result.records[-1]
    accuracies = np.delete(record.peers["accuracy"], 2)
    assert accuracies.min() < np.quantile(accuracies, 0.1)
    assert_close(record.metrics["loss"], np.mean(test_losses))
    assert_close(record.metrics["worst_accuracy"], accuracies.min())
    assert_close(record.metrics["p10_accuracy"], np.quantile(accuracies, 0.1))
    assert_close(record.metrics["consensus_distance"], np.sqrt(models.var(0).sum()))
