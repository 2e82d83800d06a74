"""A run has a report and a comparison, whichever setting adds metrics to it."""

import pytest

from fedgen.server.cli import main
from fedgen.server.report.page import write_report

GOSSIP = {"federation": {"mode": "gossip"}}
HELD_OUT = {"data": {"validation": 0.1, "client_test": 0.2}}
BACKDOOR = {"byzantine": {"attack": "backdoor", "clients": 2}}


def evaluate(model, loader, context):
    return {"acc@1": 0.5, "margin": 0.1}


SETTINGS = {
    "mean model": (GOSSIP | HELD_OUT | BACKDOOR | {"gossip": {"evaluate_mean_model": True}}, "mean_model_accuracy"),
    "personal models": (HELD_OUT | BACKDOOR | {"training": {"method": "ditto"}}, "client_backdoor_rate"),
    "fine-tuning": (HELD_OUT | {"federation": {"finetune_steps": 1}, "model": {"metrics": ["f1", "auc"]}}, "client_f1"),
    "flipped labels": (
        {"byzantine": {"attack": {"name": "label_flip", "source": 1, "target": 7}, "clients": 2}},
        "label_flip_rate",
    ),
    "custom evaluation": ({"training": {"evaluate": evaluate}}, "margin"),
}


@pytest.mark.ci
@pytest.mark.usefixtures("empty_pdfs")
@pytest.mark.parametrize(("tables", "metric"), SETTINGS.values(), ids=SETTINGS)
def test_the_report_and_the_comparison_take_the_metric(tables, metric, tiny, run_in, tmp_path, capsys):
    result = run_in(tiny(**tables))
    assert metric in result.metrics
    words = metric.split("_")[-1]
    assert words in write_report(result.folder).read_text().lower()
    capsys.readouterr()
    assert main(["compare", str(result.folder), "--metric", metric, "--out", str(tmp_path / "comparison")]) == 0
    assert words in capsys.readouterr().out.lower()


@pytest.mark.ci
@pytest.mark.usefixtures("empty_pdfs")
def test_the_mean_model_has_its_curves(tiny, run_in):
    experiment = tiny(federation={"mode": "gossip", "evaluate_every": 1}, gossip={"evaluate_mean_model": True})
    folder = write_report(run_in(experiment).folder).parent
    for figure in ("accuracy", "loss"):
        assert "mean model" in (folder / "figures" / f"{figure}.svg").read_text()
