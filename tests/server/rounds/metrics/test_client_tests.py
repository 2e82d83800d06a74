"""Clients that hold back samples of their own, and are judged on them with the model that they use."""

import csv
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from sklearn.metrics import f1_score

from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.server.report.run_record import RunFolder
from fedgen.server.report.tables import metric_rows
from fedgen.server.run.start import Result
from fedgen.server.store.checkpoint import load_newest
from fedgen.settings.experiment import Experiment

HELD = {"clients": 12, "client_test": 0.2}
ATTACKED = {"attack": "sign_flip", "clients": [2, 7]}


def rows_of(result: Result) -> list[dict[str, str]]:
    with (result.folder / "clients.csv").open() as file:
        return list(csv.DictReader(file))


def accuracy(federation: Federation, model: torch.Tensor, client: int) -> float:
    x, y, _ = federation.local_test_samples(torch.tensor([client]))
    return float(federation.method.evaluate({"model": model}, x, y)["accuracy"].mean())


@pytest.mark.ci
def test_every_client_holds_out_a_fraction_of_its_samples(tiny: Callable[..., Experiment]) -> None:
    data = {"clients": 300, "partition": "dirichlet"}
    whole, parted = Federation(tiny(data=data)), Federation(tiny(data={**data, "client_test": 0.3}))
    for before, left, held in zip(whole.shards, parted.shards, parted.client_tests, strict=True):
        assert torch.equal(torch.cat([left, held]).sort().values, before.sort().values)
        assert len(held) == min(int(0.3 * len(before) + 0.5), len(before) - 1)
    held = torch.cat(parted.client_tests)
    assert not torch.isin(held, parted.training_indices).any()
    assert len(held) + len(parted.training_indices) == len(whole.training_indices)
    alone = [client for client, shard in enumerate(whole.shards) if len(shard) == 1]
    [note] = notes(parted)
    assert note.startswith(f"data.client_test = 0.3: {len(alone)} of 300 clients have too few samples")
    assert f"({alone[0]}, " in note


def test_what_cannot_be_held_out_is_refused(tiny: Callable[..., Experiment]) -> None:
    with pytest.raises(SettingError, match=r"client_test = 0.01.*the largest"):
        Federation(tiny(data={"clients": 100, "client_test": 0.01}))
    with pytest.raises(SettingError, match=r"finetune_steps = 3.*data.client_test"):
        tiny(federation={"finetune_steps": 3})


@pytest.mark.ci
@pytest.mark.parametrize("mode", ["star", "gossip"])
def test_clients_are_evaluated_with_the_model_that_they_use(
    mode: str, tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    """The global model, or the peer's own; Byzantine clients are in the table, not in the means."""
    experiment = tiny(
        data=HELD, federation={"mode": mode, "rounds": 4}, byzantine=ATTACKED, tracking={"report": True},
        model={"name": "logistic", "metrics": ["accuracy", "auc"]},
    )  # fmt: skip
    result = run_in(experiment)
    federation, loaded = Federation(experiment), load_newest(result.folder)
    assert loaded is not None
    models = loaded[0].state["model"].expand(12, -1)
    expected = np.array([accuracy(federation, models[client], client) for client in range(12)])
    rows = rows_of(result)
    np.testing.assert_allclose([float(row["accuracy"]) for row in rows], expected)
    assert [int(row["byzantine"]) for row in rows] == [int(client in (2, 7)) for client in range(12)]
    assert [int(row["held_back"]) for row in rows] == [len(held) for held in federation.client_tests]
    assert {row["round"] for row in rows} == {"3"}
    honest = np.sort(np.delete(expected, [2, 7]))
    metrics = result.metrics
    assert metrics["client_accuracy"] == pytest.approx(honest.mean())
    assert metrics["client_worst_tenth_accuracy"] == pytest.approx(honest[0])
    assert metrics["client_deviation_accuracy"] == pytest.approx(honest.std())
    for part, share in {"p10": 0.1, "median": 0.5, "p90": 0.9}.items():
        assert metrics[f"client_{part}_accuracy"] == pytest.approx(np.quantile(honest, share))
    shown = {each.exhibit.name: each.exhibit for each in RunFolder.read(result.folder).exhibits}
    curves = {curve.name: curve.y for curve in shown["each-client-accuracy"].curves}  # type: ignore[attr-defined]
    np.testing.assert_allclose(curves["honest"], 100 * honest)
    assert len(curves["Byzantine"]) == 2


@pytest.mark.ci
def test_absent_clients_are_not_plotted_as_byzantine(tiny, run_in):
    faults = {"churn": 0.3, "away": 5}
    experiment = tiny(data=HELD, federation={"rounds": 2}, byzantine=ATTACKED, faults=faults, tracking={"report": True})
    absent = np.delete(Federation(experiment).participants.find_away(1), ATTACKED["clients"]).sum()
    shown = {each.exhibit.name: each.exhibit for each in RunFolder.read(run_in(experiment).folder).exhibits}
    sizes = {curve.name: len(curve.y) for curve in shown["each-client-accuracy"].curves}
    assert sizes == {"honest": 10 - absent, "Byzantine": 2, "absent": absent}


@pytest.mark.ci
def test_metrics_that_some_clients_lack_say_how_many_were_evaluated(
    tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    """Clients with samples of one class have no F1; scikit-learn says that of the others."""
    names = ["accuracy", "f1", "balanced_accuracy", "auc"]
    data = {"clients": 12, "client_test": 0.3, "partition": {"name": "dirichlet", "alpha": 0.05}}
    experiment = tiny(data=data, federation={"rounds": 2}, model={"name": "logistic", "metrics": names})
    result = run_in(experiment)
    federation, loaded = Federation(experiment), load_newest(result.folder)
    assert loaded is not None
    model = federation.learner.model
    expected = {}
    for client, held in enumerate(federation.client_tests):
        x, y, _ = federation.local_test_samples(torch.tensor([client]))
        if len(held) and len(y.unique()) > 1:
            predicted = model.forward(model.layout.view(loaded[0].state["model"]), x).argmax(1)
            expected[client] = f1_score(y, predicted, average="macro")
    rows = rows_of(result)
    assert {int(row["client"]): float(row["f1"]) for row in rows if row["f1"]} == pytest.approx(expected)
    assert 0 < len(expected) < len(rows)
    metrics = result.metrics
    for name in names[1:]:
        assert (metrics[f"client_{name}_judged"], metrics["client_all_judged"]) == (len(expected), len(rows)), name
    assert metrics["client_f1"] == pytest.approx(np.mean([*expected.values()]))
    assert metrics["client_worst_tenth_f1"] == pytest.approx(min(expected.values()))
    shown = dict(row[:2] for row in metric_rows(RunFolder.read(result.folder)))
    judged = f"(evaluated: {len(expected)} of {len(rows)})"
    assert shown["test client worst tenth F1"].endswith(judged)
    assert "evaluated" not in shown["test client accuracy"]
    assert not [name for name in shown if name.endswith("judged")]


@pytest.mark.ci
def test_finetuned_clients_are_evaluated_and_the_run_is_the_same(
    tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    plain = tiny(data=HELD, federation={"rounds": 2})
    tuned = plain.replace(federation={"finetune_steps": 6})
    results = [run_in(plain, "plain"), run_in(tuned, "tuned")]
    assert results[0].sha256 == results[1].sha256
    federation, loaded = Federation(tuned), load_newest(results[1].folder)
    assert loaded is not None
    block = federation.block(torch.arange(12), loaded[0].state["model"], {}, 2)
    models = replace(federation.learner.trainer, steps=6).train(block).rows
    expected = [accuracy(federation, models[client], client) for client in range(12)]
    np.testing.assert_allclose([float(row["accuracy"]) for row in rows_of(results[1])], expected)
    losses = [result.metrics["client_loss"] for result in results]
    assert losses[1] < losses[0]  # type: ignore[operator]


@pytest.mark.ci
@pytest.mark.release(unless=["star"])
@pytest.mark.parametrize("mode", ["star", "gossip"])
@pytest.mark.needs("ray")
def test_clients_are_evaluated_alike_by_any_number_of_workers(
    mode: str, tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    experiment = tiny(data={"clients": 60, "client_test": 0.3}, federation={"mode": mode}, training={"block": 7})
    runtimes: list[dict[str, Any]] = [{"backend": "serial"}, {"backend": "ray", "workers": 2}]
    tables = [
        (run_in(experiment.replace(runtime=runtime), runtime["backend"]).folder / "clients.csv").read_text()
        for runtime in runtimes
    ]
    assert tables[0] == tables[1]
