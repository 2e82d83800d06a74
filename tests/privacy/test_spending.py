"""What runs spend of their participants' privacy: kept through kills, told everywhere, and bounded by a budget."""

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from killed import killed_run

from fedgen import Experiment, resume
from fedgen.geometry.uploads import SumsUpload
from fedgen.privacy.accountant import epsilon
from fedgen.privacy.ledger import Ledger, epsilon_of
from fedgen.privacy.noise import NoisySums
from fedgen.server.rounds.metrics.training_metrics import average_training_metrics
from fedgen.server.rounds.session import Session
from fedgen.server.rounds.star import loop
from fedgen.server.run.result import RunFailed
from fedgen.server.store import checkpoint
from fedgen.tracking.result import Result

pytestmark = pytest.mark.usefixtures("brief_features")

DELTA = 1e-5
CENTRAL = {"release": {"name": "central", "multiplier": 4.0}}


def ledger_of(result: Result) -> Ledger:
    loaded = checkpoint.load_newest(result.folder)
    assert loaded is not None
    return loaded[0].ledger


@pytest.mark.ci
@pytest.mark.parametrize("release", ["central", "local"])
def test_each_client_is_charged_for_the_rounds_that_it_took_part_in(
    release: str, tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    experiment = tiny(privacy={"release": {"name": release, "multiplier": 4.0}}, federation={"rounds": 5, "cohort": 4})
    result = run_in(experiment, "noisy")
    (paid,) = ledger_of(result).paid.values()
    lines = [json.loads(line) for line in (result.folder / "events.jsonl").read_text().splitlines()]
    took_part = torch.tensor([client for line in lines if line["event"] == "admitted" for client in line["clients"]])
    clients, times = took_part.unique(return_counts=True)
    assert torch.equal(paid, torch.stack([clients, times]))
    expected = epsilon(2.0 / int(times.max()) ** 0.5, DELTA)  # another update is up to twice its length away
    assert result.privacy is not None
    assert result.privacy["epsilon"]["participant"] == pytest.approx(expected)
    assert (
        json.loads((result.folder / "privacy.json").read_text()) == result.privacy == Result.open(result.folder).privacy
    )


@pytest.mark.ci
def test_a_run_without_noise_has_no_file(tiny: Callable[..., Experiment], run_in: Callable[..., Result]) -> None:
    result = run_in(tiny(), "plain")
    assert result.privacy is None
    assert Result.open(result.folder).privacy is None
    assert not (result.folder / "privacy.json").exists()


@pytest.mark.ci
def test_peers_are_charged_for_what_they_send(tiny: Callable[..., Experiment], run_in: Callable[..., Result]) -> None:
    privacy = {"release": {"name": "local", "multiplier": 5.0}}
    result = run_in(tiny(privacy=privacy, federation={"mode": "gossip", "rounds": 3}), "gossip")
    ((spent, paid),) = ledger_of(result).paid.items()
    assert spent.unit == "participant"
    assert paid[1].tolist() == [3] * paid.shape[1]


def test_missing_participants_reduce_the_total_noise() -> None:
    noise = NoisySums(SumsUpload(3, 4, shared=True), epsilon=2.0, delta=DELTA, clip=2.0, participants=8)
    assert epsilon_of(noise.spent(8), DELTA) == pytest.approx(2.0, rel=1e-5)
    assert noise.spent(2)[0].multiplier == pytest.approx(noise.multiplier / 2)
    assert noise.spent(0) == ()


@pytest.mark.ci
def test_a_budget_ends_a_run_and_a_larger_one_lets_it_continue(
    tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    allowed = epsilon(2.0 / 3**0.5, DELTA) * 1.01
    everyone = {"rounds": 6, "cohort": 12}
    result = run_in(tiny(privacy={**CENTRAL, "epsilon_budget": allowed}, federation=everyone), "bounded")
    assert (result.state, result.rounds) == ("completed", 3)
    assert "epsilon_budget" in result.message
    assert "the next round" in result.message
    again = resume(result.folder)
    assert (again.rounds, again.message) == (3, result.message)
    assert again.sha256 == result.sha256
    further = resume(result.folder, overrides={"privacy.epsilon_budget": 100.0})
    assert (further.state, further.rounds) == ("completed", 6)
    assert "epsilon_budget" not in further.message  # the noise may leave the model no better than a constant
    (paid,) = ledger_of(further).paid.values()
    assert paid[1].tolist() == [6] * 12


@pytest.mark.ci
def test_a_killed_and_resumed_run_is_charged_for_all_its_noise(tiny: Callable[..., Experiment], tmp_path: Path) -> None:
    """Checkpoints follow every noisy round, and the exchange in which the run died counts again."""
    frugal = {"backend": "serial", "checkpoint_every": 100}
    tables = tiny(privacy=CENTRAL, federation={"rounds": 8, "cohort": 12}, runtime=frugal).model_dump()
    rounds = killed_run(tables, tmp_path / "run", after=3, more=2)
    loaded = checkpoint.load_newest(tmp_path / "run")
    assert loaded is not None
    assert loaded[0].round >= 2, "a line of the log may be one round ahead"
    begun = json.loads((tmp_path / "run" / "privacy.json").read_text()).get("begun")
    lost = begun is not None and begun["round"] == loaded[0].round
    (paid,) = ledger_of(resume(tmp_path / "run")).paid.values()
    assert paid[1].tolist() == [rounds + lost] * 12


@pytest.mark.ci
def test_a_round_that_fails_after_its_noise_counts_twice(
    tiny: Callable[..., Experiment], run_in: Callable[..., Result], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def failing(session: Session, *given: Any, **named: Any) -> Any:
        if session.run_state.round == 1:
            raise OSError("no metrics today")
        return average_training_metrics(session, *given, **named)

    with monkeypatch.context() as patched:
        patched.setattr(loop, "average_training_metrics", failing)
        with pytest.raises((RunFailed, OSError)):
            run_in(tiny(privacy=CENTRAL, federation={"rounds": 3, "cohort": 12}), "failing")
    (paid,) = ledger_of(resume(tmp_path / "failing")).paid.values()
    assert paid[1].tolist() == [4] * 12


@pytest.mark.ci
def test_reports_state_the_guarantee_of_the_noise(
    tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    gan = {"name": "gan", "networks": {"name": "mlp", "hidden": [8]}, "latent": 4}
    fedsyn = {"method": {"name": "fedsyn", "noise": 0.1}, "steps": 1}
    shown = {"tracking": {"report": True}}
    without = run_in(tiny(model=gan, training=fedsyn, **shown), "laplace")
    assert "No epsilon holds for it" in (without.folder / "report.html").read_text()
    noisy = run_in(tiny(privacy={"epsilon": 4.0}, **shown), "promised")
    page = (noisy.folder / "report.html").read_text()
    assert re.search(r"every participant.{0,20}\((3\.9\d|4), 1e-05\)", page)
    assert "sum of the updates" in page


@pytest.mark.ci
@pytest.mark.usefixtures("tolerating_exceptions")
def test_a_gossip_peer_that_fails_is_charged_like_a_client(tiny, run_in):
    def fit(model, loader, context):
        if context.client == 2:
            raise ValueError("damaged sample")
        with torch.no_grad():
            next(model.parameters()).add_(0.01)

    experiment = tiny(
        federation={"mode": "gossip", "rounds": 2},
        training={"fit": fit},
        privacy={"release": {"name": "local", "multiplier": 4.0}},
    )
    result = run_in(experiment)
    assert [record.clients.failed for record in result.records] == [1, 1]
    ((peers, times),) = ledger_of(result).paid.values()
    assert (peers.tolist(), times.tolist()) == (list(range(12)), [2] * 12)
