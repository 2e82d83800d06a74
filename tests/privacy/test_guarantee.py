"""Every epsilon that is shown belongs to what is shown: a model, one of a client, the choice among several runs."""

import json
import re
from collections.abc import Callable
from math import exp, sqrt
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from messages import missing
from scipy.special import ndtr

import fedgen
from fedgen import Experiment, Result
from fedgen.contracts import PrivacyCost
from fedgen.privacy.accountant import compose_epsilon, epsilon
from fedgen.server.report.page import write_report
from fedgen.server.run.start import resume
from fedgen.server.study.study import Study
from fedgen.server.study.sweep import sweep

pytestmark = pytest.mark.usefixtures("empty_pdfs")

Tiny = Callable[..., Experiment]
LARGER = {"data": {"clients": 60}, "federation": {"rounds": 2, "cohort": 30}}


def card_of(folder: Path) -> dict[str, Any]:
    card: dict[str, Any] = json.loads((folder / "card.json").read_text())
    return card


def privacy_in(folder: Path) -> str:
    """The section of a run's report, as text."""
    page = re.sub(r"<[^>]+>", "", write_report(folder).read_text().partition('<section id="privacy">')[2])
    return " ".join(page.partition("noise multiplier")[0].split())


@pytest.mark.ci
@pytest.mark.parametrize("method", ["ditto", "fedrep"])
def test_server_side_noise_guarantees_nothing_for_a_personal_model(
    method: str, tiny: Tiny, run_in: Callable[..., Result], tmp_path: Path
) -> None:
    run = run_in(
        tiny(**LARGER, model={"name": "mlp", "hidden": [8]}, training={"method": method}, privacy={"epsilon": 2.0})
    )
    own = fedgen.export(run.folder, tmp_path / "own", client=3)
    common = fedgen.export(run.folder, tmp_path / "common")
    assert card_of(own)["privacy"] == "none"
    assert "trained on its client's samples without noise" in (own / "README.md").read_text()
    assert "The model has no differential privacy guarantee" in (own / "README.md").read_text()
    assert card_of(common)["privacy"]["epsilon"]["participant"] == pytest.approx(2, rel=2e-3)
    assert not missing(privacy_in(run.folder), "global model", "not the clients")


@pytest.mark.ci
@pytest.mark.parametrize(
    ("changes", "unit"),
    [
        ({"training": {"method": "ditto", "steps": 1}, "privacy": {"epsilon": 5.0, "unit": "sample"}}, "sample"),
        (
            {"federation": {"mode": "gossip"}, "privacy": {"release": {"name": "local", "multiplier": 5.0}}},
            "participant",
        ),
    ],
)
def test_noise_of_the_participants_is_in_their_own_models_too(
    changes: Any, unit: str, tiny: Tiny, run_in: Callable[..., Result], tmp_path: Path
) -> None:
    run = run_in(tiny(**changes))
    assert run.privacy is not None
    assert run.privacy["covers"] == ["model", "own models"]
    own = card_of(fedgen.export(run.folder, tmp_path / "own", client=3))
    assert own["privacy"]["epsilon"][unit] == run.privacy["epsilon"][unit]  # type: ignore[index, call-overload]


@pytest.mark.ci
@pytest.mark.parametrize("rounds", [0, 2])
def test_noisy_statistics_guarantee_nothing_for_a_model_that_trains_on_without_noise(
    rounds: int, tiny: Tiny, run_in: Callable[..., Result], tmp_path: Path
) -> None:
    ggeur = {"name": "ggeur", "upload": "second_moment", "clip": 6.0, "epsilon": 3.0, "start": "ridge"}
    run = run_in(tiny(training={"wrappers": [ggeur], "steps": 1}, federation={"rounds": rounds}))
    assert run.privacy is not None
    assert run.privacy["epsilon"]["sample"] == pytest.approx(3, rel=1e-3)  # type: ignore[index, call-overload]
    exported = fedgen.export(run.folder, tmp_path / "exported")
    statement = privacy_in(run.folder)
    if rounds:
        assert card_of(exported)["privacy"] == "none"
        assert not missing(statement, "No epsilon holds", "without noise")
    else:
        assert card_of(exported)["privacy"]["epsilon"]["sample"] == pytest.approx(3, rel=1e-3)
        assert "No epsilon" not in statement


@pytest.fixture(scope="module")
def search(tmp_path_factory: pytest.TempPathFactory, tiny: Tiny) -> Study:
    folder = tmp_path_factory.mktemp("search") / "study"
    select = {"on": "validation_accuracy", "over": ["training.optimizer.lr"]}
    grid = {"training.optimizer.lr": [0.01, 0.1, 1.0]}
    return sweep(tiny(**LARGER, privacy={"epsilon": 2.0}), out=folder, grid=grid, select=select, runs_at_once=1)


@pytest.mark.ci
def test_selecting_among_runs_composes_the_privacy_cost_of_all(search: Study, tmp_path: Path) -> None:
    """Three runs of two rounds are six releases of the same participants."""
    (chosen,) = search.selected
    stored = json.loads((chosen.folder / "privacy.json").read_text())
    (release,) = stored["releases"]
    together = compose_epsilon((PrivacyCost("", release["multiplier"], "participant", release["rate"], 6),), 1e-5)
    assert stored["epsilon"]["participant"] == pytest.approx(2, rel=2e-3)
    assert stored["search"]["runs"] == 3
    assert stored["search"]["epsilon"]["participant"] == pytest.approx(together)
    statement = f"epsilon is {together:.3g} for every participant, at delta 1e-05, and not that of one run"
    assert statement in str(search)
    assert statement in search.page.read_text()
    exported = fedgen.export(chosen.folder, tmp_path / "exported")
    assert card_of(exported)["privacy"]["epsilon"]["participant"] == pytest.approx(together)
    assert "all 3 runs" in (exported / "README.md").read_text()
    assert f"the choice is ({together:.3g}, 1e-05)-differentially private" in privacy_in(chosen.folder)


@pytest.mark.ci
def test_a_chosen_run_that_continues_alone_still_counts_the_others(search: Study) -> None:
    (chosen,) = search.selected
    before = Result.open(chosen.folder).privacy
    after = resume(chosen.folder, rounds=3, overrides={"privacy.epsilon_budget": 9.0}).privacy
    assert before is not None
    assert after is not None
    assert after["search"]["epsilon"]["participant"] > before["search"]["epsilon"]["participant"] + 0.05  # type: ignore[index, call-overload, operator]
    assert Result.open(chosen.folder).privacy == after


@pytest.mark.ci
def test_selecting_among_runs_has_no_epsilon_if_one_had_no_noise(tiny: Tiny, tmp_path: Path) -> None:
    clip = {"clip": 1.0}
    grid = {"privacy.release": ["none", {"name": "central", "multiplier": 5.0, **clip}]}
    study = sweep(tiny(), out=tmp_path / "study", grid=grid, runs_at_once=1)
    assert not missing(str(study), "1 of 2 runs had no noise", "no epsilon")
    (noisy,) = [run for run in study.runs if run.privacy]
    assert json.loads((noisy.folder / "privacy.json").read_text())["search"]["epsilon"] == {"participant": None}
    exported = fedgen.export(noisy.folder, tmp_path / "exported")
    assert "The model has no differential privacy guarantee" in (exported / "README.md").read_text()


@pytest.mark.ci
@pytest.mark.parametrize("runs", [2, 5, 20])
def test_the_best_of_several_noisy_scores_costs_more_than_one_and_at_most_all(runs: int) -> None:
    """The largest of k numbers of the law N(0, s^2), or N(1, s^2) with the participant, has the law Phi(x / s)^k."""
    deviation, delta = 2.0, 1e-5
    x = np.linspace(-10 * deviation, 1 + 10 * deviation, 400_001)
    without, with_it = (np.diff(ndtr(each / deviation) ** runs) for each in (x, x - 1))

    def lost(spent: float) -> float:
        return float(np.maximum(with_it - exp(spent) * without, 0).sum())

    low, high = 0.0, 20.0
    for _ in range(40):
        middle = (low + high) / 2
        low, high = (middle, high) if lost(middle) > delta else (low, middle)
    assert epsilon(deviation, delta) < high < epsilon(deviation / sqrt(runs), delta)


@pytest.mark.ci
def test_costs_that_earlier_versions_halved_are_charged_in_full(tiny: Tiny, run_in: Callable[..., Result]) -> None:
    """Up to format 2 the noise of `central` was said to be over the length of one update."""
    run = run_in(tiny(privacy={"release": {"name": "central", "multiplier": 4.0}}))
    path = run.folder / "privacy.json"
    found = json.loads(path.read_text())
    earlier = {key: value for key, value in found.items() if key != "covers"}
    (release,) = earlier["releases"]
    del release["neighbours"]
    release["multiplier"] *= 2
    earlier["epsilon"] = {"participant": epsilon(4.0 / sqrt(release["times"]), 1e-5)}
    path.write_text(json.dumps(earlier))
    again = Result.open(run.folder).privacy
    assert again is not None
    assert again["covers"] == ["model"]
    assert again["epsilon"] == pytest.approx(found["epsilon"])
