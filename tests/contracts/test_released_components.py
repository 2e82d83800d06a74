"""Parts and programs that were written for commit d026631 work as written, and learn what they learned there."""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from stored_runs import STORED

from fedgen import registry, resume
from fedgen.aggregation.aggregate import aggregate
from fedgen.aggregation.flag import Flag
from fedgen.aggregation.mean import Mean
from fedgen.attacks.base import Distort, Scaled
from fedgen.attacks.sign_flip import SignFlip
from fedgen.contracts import Aggregation, AttackContext, Context, RunInfo
from fedgen.federation import Federation
from fedgen.parameters import Layout
from fedgen.server.run.start import Result, run
from fedgen.settings.experiment import Experiment
from fedgen.streams import Streams

PARTS = STORED / "d026631"
GOSSIP = {"mode": "gossip", "rounds": 3, "topology": {"name": "k_regular", "degree": 4}}
BASE: dict[str, dict[str, Any]] = {
    "data": {"clients": 8, "partition": "iid"},
    "model": {"name": "logistic"},
    "training": {"steps": 2},
    "federation": {"rounds": 3, "cohort": 6},
    "runtime": {"backend": "serial"},
    "tracking": {"report": False},
}


@pytest.fixture(autouse=True)
def parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(PARTS)


@pytest.mark.parametrize(
    ("tables", "accuracy", "loss"),
    [
        (
            {
                "aggregation": {"rule": "parts:Medoid", "f": 1},
                "byzantine": {"attack": {"name": "alie", "formula": True}, "clients": 1},
            },
            0.1389,
            2.2347,
        ),
        (
            {
                "aggregation": {"rule": "parts:Medoid", "f": 1},
                "byzantine": {"attack": "parts:Uphill", "clients": 1},
                "federation": GOSSIP,
            },
            0.3036,
            2.1945,
        ),
        ({"aggregation": {"rule": "parts:Halfway"}}, 0.1722, 2.2324),
        ({"aggregation": {"rule": "parts:Halfway"}, "federation": GOSSIP}, 0.2965, 2.2024),
        ({"aggregation": {"rule": "parts:Longest"}}, 0.1333, 2.2397),
        ({"byzantine": {"attack": "parts:Uphill", "clients": 2}}, 0.1306, 2.3092),
        ({"byzantine": {"attack": "parts:Garbled", "clients": 2}}, 0.2, 2.2323),
        (
            {
                "training": {"method": {"name": "parts:AveragedSgd", "decay": 0.1}, "steps": 2, "optimizer": "adam"}
                | {"keep_optimizer": True},
                "federation": {"rounds": 3, "cohort": 6, "server_optimizer": "adam"},
            },
            0.325,
            2.1145,
        ),
        ({"training": {"method": "parts:Averages", "steps": 2}}, 0.1111, 2.2654),
        (
            {
                "data": {"dataset": "parts:Blobs", "clients": 4, "partition": "parts:ByDomain"},
                "federation": {"rounds": 3, "cohort": 4},
            },
            0.9,
            0.4916,
        ),
    ],
    ids=str,
)
@pytest.mark.filterwarnings("ignore::FutureWarning")
def test_components_written_for_a_release_reproduce_their_metrics(
    tables: dict[str, Any], accuracy: float, loss: float, run_in: Callable[..., Result]
) -> None:
    result = run_in(Experiment(**{**BASE, **tables}))
    assert result.state == "completed"
    assert result.metrics["accuracy"] == pytest.approx(accuracy, abs=0.003)
    assert result.metrics["loss"] == pytest.approx(loss, abs=1e-3)


@pytest.mark.filterwarnings("ignore::FutureWarning")
def test_mean_metrics_of_a_method_are_evaluated_per_client(tmp_path: Path) -> None:
    """Its own means and those of the model alike."""
    data = {**BASE["data"], "client_test": 0.2}
    own, plain = (
        run(
            Experiment(**{**BASE, "data": data, "training": {"method": f"parts:{name}", "steps": 2}}), tmp_path / name
        ).metrics
        for name in ("Averages", "AveragedSgd")
    )
    assert own["client_accuracy"] == pytest.approx(plain["client_accuracy"])
    assert own["client_error"] == pytest.approx(1 - own["client_accuracy"])
    assert own["client_worst_tenth_accuracy"] != own["client_accuracy"]


@pytest.mark.filterwarnings("ignore::FutureWarning")
def test_findings_of_a_method_are_in_the_report(run_in: Callable[..., Result]) -> None:
    tables = {"training": {"method": "parts:AveragedSgd", "steps": 1}, "tracking": {"report": True}}
    result = run_in(Experiment(**{**BASE, **tables}))
    assert result.report is not None
    text = " ".join(re.sub("<[^>]+>", " ", result.report.read_text().partition("Findings")[2]).split())
    samples = int(Federation(Experiment(**BASE)).counts.sum())
    assert f"classes 10 samples {samples} " in text


@pytest.mark.filterwarnings("ignore::FutureWarning")
def test_a_rule_without_a_base_class_works_in_a_wrapper() -> None:
    rows = [[0.0], [1.0], [2.0], [4.0], [1e9]]
    nearest = aggregate(rows, "parts:Medoid", f=1, wrappers=["nnm"])
    assert nearest.coefficients is not None
    assert nearest.aggregate.tolist() == pytest.approx([1.75])


def test_arguments_and_attributes_have_their_old_names() -> None:
    """Each tells the new one."""
    rows = [[2.0, -3.0], [4.0, 0.0]]
    with pytest.warns(FutureWarning, match=r"BaseAttack\.__call__\(liars=\.\.\.\) is now byzantine"):
        assert SignFlip()(rows, liars=[0]).tolist() == SignFlip()(rows, byzantine=[0]).tolist()
    with pytest.warns(FutureWarning, match=r"Distort\(lie=\.\.\.\) is now replacement"):
        assert Distort(torch.tensor([True]), lie=Scaled(2)) == Distort(torch.tensor([True]), Scaled(2))
    made = Flag()(rows)
    with pytest.warns(FutureWarning, match=r"diagnostics\['value'\] is now diagnostics\.all\['value'\]"):
        assert made.diagnostics["value"] is made.diagnostics.all["value"]
    with pytest.warns(FutureWarning, match="diagnostics={name: tensor} is now"):
        reported = Aggregation(
            torch.zeros(2), diagnostics={"one": torch.tensor(1.0), "each": torch.ones(3)}
        ).diagnostics
    assert (list(reported.scalars), list(reported.by_row)) == (["one"], ["each"])
    for rule, abilities in ((Mean(), (True, True, False)), (registry.build("rule", "median", {}), (False,) * 3)):
        for name, expected in zip(("from_gram", "mixes", "deltas"), abilities, strict=True):
            with pytest.warns(FutureWarning, match=rf"{type(rule).__name__}\.{name} is now"):
                assert getattr(rule, name) == expected
    with pytest.raises(AttributeError, match="'Mean' object has no attribute 'forms'"):
        _ = Mean().forms


def test_an_attack_context_accepts_its_old_arguments() -> None:
    streams = Streams(0)
    byzantine, weights, clients = torch.tensor([True, False]), torch.ones(2), torch.arange(2)
    layout = Layout({"row": (3,)})
    context = Context(torch.zeros(3), layout, clients, 1, {"seen": weights}, 4, streams)
    with pytest.warns(FutureWarning, match=r"old arguments.*AttackContext\(byzantine, "):
        attack_context = AttackContext(
            byzantine, clients, weights, 4, streams, context.reference, Mean(), 1, rule_memory={"seen": weights},
            layout=layout,
        )  # fmt: skip
    assert vars(attack_context).keys() == vars(AttackContext(byzantine, weights, context, attack_context.rule)).keys()
    assert (attack_context.byzantine is byzantine, attack_context.weights is weights) == (True, True)
    assert all(
        getattr(attack_context.context, name) is value for name, value in vars(context).items() if name != "memory"
    )
    assert attack_context.context.memory["seen"] is weights
    with pytest.warns(FutureWarning, match=r"old arguments.*AttackContext\(byzantine, "):
        assert replace(attack_context, f=2).context.f == 2
    with pytest.warns(FutureWarning, match=r"AttackContext\.f is now context\.f"):
        assert attack_context.f == 1


@pytest.mark.filterwarnings("ignore::FutureWarning")
def test_the_run_information_accepts_the_fields_of_a_learner(federation: Federation) -> None:
    learner = federation.learner
    run_info = RunInfo(12, (64,), 10, learner.model, learner.trainer, learner.server_optimizer, federation.streams)
    assert (run_info.classes, run_info.targets.classes, run_info.clients) == (10, 10, 12)
    assert run_info.model.layout == learner.model.layout
    row = learner.model.initial(federation.streams, 0)
    x, y = federation.dataset.test_x, federation.dataset.test_y
    assert run_info.model.evaluate(row, x, y)["loss"] == learner.model.evaluate(row, x, y)["loss"].mean()


class Watching:
    """A view of commit d026631."""

    def __init__(self) -> None:
        self.told: list[Any] = []

    def __enter__(self) -> Watching:
        self.told.append("enter")
        return self

    def __exit__(self, *exception: object) -> None:
        self.told.append("exit")

    def start(self, title: str, folder: str, rounds: int, first: int, earlier: Any = (), earlier_s: float = 0) -> None:
        self.told.append((title, rounds, first, len(earlier)))

    def doing(self, what: str) -> None:
        pass

    def round(self, record: dict[str, Any]) -> None:
        self.told.append((record["round"], record["clients"]["admitted"]))

    def note(self, message: str) -> None:
        self.told.append(message)

    def end(self, result: dict[str, Any], report: str = "") -> None:
        self.told.append((result["state"], report))


def test_the_deprecated_view_argument_works_in_run_and_resume(tiny: Callable[..., Experiment], tmp_path: Path) -> None:
    view = Watching()
    with pytest.warns(FutureWarning, match=r"run\(view=\.\.\.\) is now observers"):
        run(tiny(), tmp_path / "run", view=view)
    assert view.told == ["enter", ("tiny", 2, 0, 0), (0, 4), (1, 4), ("completed", ""), "exit"]
    view = Watching()
    with pytest.warns(FutureWarning, match=r"resume\(view=\.\.\.\) is now observers"):
        resume(tmp_path / "run", rounds=3, view=view)
    resumed = "resumed: continued before round 2"
    assert view.told == ["enter", ("tiny", 3, 2, 2), resumed, (2, 4), ("completed", ""), "exit"]


def test_keys_that_have_moved_can_be_read_where_they_were() -> None:
    experiment = Experiment(federation={"mode": "gossip"}, gossip={"topology": "ring"}, faults={"away": 3})
    changed = experiment.replace(gossip={"topology": "line"})
    with pytest.warns(FutureWarning, match=r"federation\.topology is now gossip\.topology"):
        assert [each.federation.topology.name for each in (experiment, changed)] == ["ring", "line"]
    with pytest.warns(FutureWarning, match=r"federation\.away is now faults\.away"):
        assert changed.federation.away == 3


def test_current_components_raise_no_warnings(run_in: Callable[..., Result], tiny: Callable[..., Experiment]) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        run_in(tiny(aggregation={"rule": "flag", "f": 1}, byzantine={"attack": "ipm", "clients": 1}))
