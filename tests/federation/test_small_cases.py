"""Small cases of data, schedules and notes, each with a value from outside this code."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from messages import missing

from fedgen import Experiment, resume, run
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.federation.samples import load_dataset
from fedgen.plugins.tables.inference.column_roles import is_identifier
from fedgen.server.compare.differences import differing
from fedgen.server.run.result import Result


def table(folder: Path, text: str, **dataset: Any) -> Experiment:
    (folder / "own.csv").write_text(text)
    return Experiment(
        data={
            "dataset": {"name": "table", "path": str(folder / "own.csv"), **dataset},
            "clients": 2,
            "partition": "iid",
        },
        model={"name": "logistic"},
        federation={"rounds": 2, "cohort": 2},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )


def test_restoring_samples_also_undoes_the_norm_scaling(tmp_path: Path) -> None:
    x = np.random.default_rng(0).normal([5, 1000, 0.01], [1, 50, 0.002], (40, 3))
    np.savez(tmp_path / "own.npz", x_train=x, y_train=np.arange(40) % 2, x_test=x[:4], y_test=np.arange(4) % 2)
    for standardise in (False, True):
        dataset = {"name": "features", "path": str(tmp_path / "own.npz"), "norm": 10.0}
        data = load_dataset(Experiment(data={"dataset": dataset, "clients": 2, "standardise": standardise})).dataset
        assert data.scaling is not None
        np.testing.assert_allclose(data.scaling.restored(data.x).numpy(), x, rtol=1e-4, atol=1e-5)


@pytest.mark.ci
def test_a_run_with_large_and_nearly_equal_targets_completes(tmp_path: Path) -> None:
    rows = "".join(f"{i % 7},{5412345 + i % 3}\n" for i in range(60))
    experiment = table(tmp_path, f"a,metres\n{rows}", kind="numbers")
    experiment = experiment.replace(model={"loss": "mean_squared_error", "metrics": ["r_squared"]})
    assert run(experiment, tmp_path / "run").rounds == 2


def test_numbers_are_read_whichever_program_wrote_them(tmp_path: Path) -> None:
    rows = "".join(f"{('.5', '0.5', '+3', '3')[i % 4]},{'ab'[i % 4 // 2]}\n" for i in range(40))
    data = load_dataset(table(tmp_path, f"dose,ill\n{rows}", categorical=["dose"])).dataset
    assert data.input_shape == (2,)


def test_a_country_may_be_called_na(tmp_path: Path) -> None:
    rows = "".join(f"{('NA', 'DE', 'CH')[i % 3]},{'ab'[i % 2]}\n" for i in range(60))
    with pytest.raises(SettingError, match=r"empty = \[.*\] where it is a value"):
        load_dataset(table(tmp_path, f"country,ill\n{rows}"))
    assert load_dataset(table(tmp_path, f"country,ill\n{rows}", empty=[""])).dataset.input_shape == (3,)


@pytest.mark.parametrize(
    "name", ["patientid", "PATIENTID", "userid", "caseid", "Patienten-Nr", "Kundennummer", "sample"]
)
def test_identifier_columns_with_one_word_names_are_detected(name: str) -> None:
    assert is_identifier(name, [str(number) for number in range(50)])
    assert not is_identifier(name, [str(number % 5) for number in range(50)])


@pytest.mark.ci
def test_a_longer_run_says_that_its_schedule_is_stretched(
    tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    result = run_in(tiny(training={"schedule": "cosine"}, federation={"rounds": 4}))
    resume(result.folder, rounds=8)
    events = (result.folder / "events.jsonl").read_text()
    assert not missing(events, "8 rounds now", "4 before", "round 4", "0.5 of the learning rate")


def test_noise_that_protects_nothing_is_named(tiny: Callable[..., Experiment]) -> None:
    [note] = notes(Federation(tiny(privacy={"noise": "repeatable"})))
    assert 'privacy.noise = "repeatable" has no effect' in note


@pytest.mark.ci
def test_gossip_that_learns_nothing_says_why(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fedgen.server.run.notes.after_training.LONG", 3)
    tables: dict[str, Any] = {"runtime": {"backend": "serial"}, "tracking": {"report": False}, "data": {"clients": 20}}
    apart = Experiment(federation={"mode": "gossip", "rounds": 3}, gossip={"seed_agreement": False}, **tables)
    result = run(apart, tmp_path / "run")
    assert result.state == "degraded"
    assert "set gossip.seed_agreement = true" in (tmp_path / "run" / "events.jsonl").read_text()


def test_a_method_without_epochs_differs_only_by_its_name() -> None:
    """As resolved.toml has them."""
    trained = {"method": {"name": "sgd"}, "epochs": 1, "keep_optimizer": False}
    found = differing([{"training": trained}, {"training": {"method": {"name": "spsa"}}}])
    assert list(found) == ["training.method"]


@pytest.mark.ci
def test_a_short_asynchronous_run_is_not_flagged_for_lack_of_learning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A tick is no round of training: as many of them as rounds say nothing yet."""
    monkeypatch.setattr("fedgen.server.run.notes.after_training.LONG", 3)
    tables: dict[str, Any] = {"runtime": {"backend": "serial"}, "tracking": {"report": False}, "data": {"clients": 20}}
    federation = {"mode": "gossip", "rounds": 12}
    result = run(Experiment(federation=federation, gossip={"clock": "events"}, **tables), tmp_path / "run")
    assert result.state == "completed"
