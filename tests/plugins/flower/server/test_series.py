"""The names, sources and units of an app's metrics."""

import pytest

from fedgen.plugins.flower.server.series import MetricSeries


def recorded(*rounds, initial=()):
    """Return the metrics of rounds that are given as {"source name": value}, and the notes."""
    notes = []
    series = MetricSeries(lambda text, about: notes.append(text))

    def keyed(metrics):
        return {tuple(key.split()): value for key, value in dict(metrics).items()}

    return [series.name(keyed(each), keyed(() if at else initial), at) for at, each in enumerate(rounds)], notes


@pytest.mark.parametrize(
    ("others", "chosen"),
    [
        (["server train_acc"], "server val_acc"),
        (["server backdoor_accuracy", "server val_accuracy", "server best_acc"], "server test_accuracy"),
        (["server top5_acc", "evaluate test_acc"], "server Top-1/Acc"),
        (["train accuracy", "evaluate.train accuracy", "server acc_class_3"], "evaluate.test accuracy"),
        (["train val_acc", "server train_accuracy", "server attack_acc", "evaluate acc_std"], None),
    ],
)
def test_accuracy_is_a_held_out_accuracy(others, chosen):
    (metrics,), notes = recorded(dict.fromkeys(others, 0.1) | ({chosen: 0.6} if chosen else {}))
    assert metrics.get("accuracy") == (chosen and 0.6)
    assert len(metrics) >= len(others) + bool(chosen), "no metric is lost"
    assert [chosen.split()[1] in note for note in notes] == ([True] if chosen else [])


def test_a_series_has_one_source():
    rounds = [{"evaluate accuracy": 0.9}, {"evaluate accuracy": 0.9, "server accuracy": 0.5}]
    metrics, _ = recorded(*rounds, initial={"server accuracy": 0.1})
    assert metrics == [{"client_accuracy": 0.9}, {"client_accuracy": 0.9, "accuracy": 0.5}]
    assert recorded(*rounds)[0] == [{"accuracy": 0.9}, {"accuracy": 0.9, "server_accuracy": 0.5}]
    metrics, _ = recorded({"evaluate acc": 0.9}, {"server test_acc": 0.5})
    assert [each.get("accuracy") for each in metrics] == [0.9, None]


def test_percentages_become_fractions():
    rounds = [{"server acc": value, "train accuracy": 50.0, "server f1": 30.0} for value in (85.0, 0.5)]
    metrics, notes = recorded(*rounds)
    assert metrics[1] == {"acc": 0.5, "accuracy": 0.005, "train_accuracy": 0.5, "f1": 30.0}
    assert sum("per cent" in note for note in notes) == 2
    assert recorded({"server accuracy": 0.5}, initial={"server accuracy": 2.0})[0] == [{"accuracy": 0.005}]
    assert "before round 1 are 100 times too large" in recorded({"server acc": 0.5}, {"server acc": 5.0})[1][-1]
