"""What released states stored opens whole, and goes on as it would have done there."""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from messages import missing
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from stored_runs import FORMATS, RUNS, STORED, copied

from fedgen import Result, Study, load_generator, resume, run, sample, sweep
from fedgen.contracts.dataset import Dataset
from fedgen.data.dataset import Source
from fedgen.data.targets import Reading
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.migrations.identity import decisive_settings
from fedgen.server.cli import main
from fedgen.server.compare.reading import read_runs
from fedgen.server.experiment_file import load_experiment
from fedgen.server.report.header import state_words
from fedgen.server.report.run_record import RunFolder
from fedgen.server.run.notes.after_training import broken_bound_warnings
from fedgen.server.store.checkpoint import load_newest
from fedgen.server.store.logs import read_lines
from fedgen.server.store.old_formats import FORMAT
from fedgen.server.store.stored_run import Index
from fedgen.server.study.planning.plan import PlannedRun
from fedgen.server.study.reuse.changed_code import RunComparison
from fedgen.settings.experiment import Experiment

CORRECTED = ("c6ccffd/gan",)
"""Runs whose method computes otherwise since then."""


def contents(folder: Path) -> dict[str, bytes]:
    return {str(path): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.ci
@pytest.mark.parametrize("name", RUNS)
def test_a_stored_run_resumes_as_it_would_have_done(name: str, tmp_path: Path) -> None:
    """The model is that of the same resume by the commit that wrote the folder."""
    folder = copied(name, tmp_path)
    rounds = 12 if name.endswith("ticks") else 6
    assert resume(folder, rounds=rounds).rounds == rounds
    if name not in CORRECTED:
        commit, own = name.split("/")
        expected = load_file(STORED / commit / "expected" / f"{own}.safetensors")
        model = load_file(folder / "model.safetensors")
        if own in ("gossip", "ticks"):  # whose saved model then included the peers that are away or untrained
            federation = Federation(load_experiment(folder / "resolved.toml"))
            model = federation.to_state_dict(load_newest(folder)[0].state["model"][~federation.byzantine].mean(0))
        assert model.keys() == expected.keys()
        for key, value in model.items():
            torch.testing.assert_close(value, expected[key], rtol=1e-4, atol=1e-5)
    assert json.loads((folder / "environment.json").read_text())["format"] == FORMAT
    reasons = [str(event.get("reason")) for event in read_lines(folder / "events.jsonl")]
    renamings = [reason for reason in reasons if " is now " in reason and " is now corrected" not in reason]
    assert not renamings, "nobody wrote old keys"
    if name.endswith("/gossip"):  # which has churn
        assert any("absent peers counted" in reason for reason in reasons)
    assert resume(folder, rounds=rounds + 1).rounds == rounds + 1


@pytest.mark.parametrize("name", RUNS)
def test_a_stored_run_can_be_read_and_reported(name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = copied(name, tmp_path)
    before = contents(folder)
    result = Result.open(folder)
    training_rounds = [record.round for record in result.records if record.round >= 0]
    assert (result.state, result.rounds) == ("stopped" if "killed" in name else "completed", len(training_rounds))
    assert all(len(values) == len(result.records) for values in result.history.values())
    assert main(["compare", str(folder)]) == 0
    assert "accuracy" in capsys.readouterr().out
    assert main(["runs", str(tmp_path)]) == 0
    assert folder.name in capsys.readouterr().out
    assert contents(folder) == before, "opening changes nothing"
    assert main(["report", str(folder)]) == 0
    assert "<html" in (folder / "report.html").read_text()


@pytest.mark.parametrize(
    ("tables", "identity"),
    [
        ({}, "66058a6f2dde0cb15fc8abad9171201cf1086502ea5b5649b90bf3d1f0fdcdc0"),
        (
            {
                "data": {
                    "dataset": {"name": "table", "path": "patients.csv", "reading": 5},
                    "standardise": False,
                    "split_reading": 0,
                }
            },
            "9c14e4f9fa9933aac3bd2f694fc02be799ce478d50397434951e7eaec4657dfc",
        ),
        (
            {"federation": {"mode": "gossip"}, "gossip": {"seed_agreement": False}},
            "98f2a861f0a82429584d47f6a83697851b0495b58f9047891f5adbc5ed1f9230",
        ),
        (
            {"training": {"method": {"name": "spsa", "eps": 0.001}, "optimizer": {"lr": 0.1}}},
            "2fbfe701c3974255a4e172e75954c6d245636629c92edeab0e521f26a302be50",
        ),
    ],
)
def test_new_keys_do_not_change_the_identity_of_stored_experiments(
    tables: dict[str, dict[str, object]], identity: str
) -> None:
    """As commit c6ccffd computes it."""
    assert Experiment(**tables).identity == identity


@pytest.mark.parametrize(
    ("attack", "rule", "identity"),
    [
        ("backdoor", "mean", "cc532f031cbd5728"),
        ("dba", "mean", "6ed188f346083204"),
        ("none", {"name": "foolsgold", "history": False}, "1d004ec520824412"),
    ],
)
def test_new_parameters_do_not_change_the_identity_of_stored_attacks_and_rules(attack, rule, identity):
    """As commit 2d959475 computes it."""
    byzantine = {"attack": attack, "clients": 0 if attack == "none" else 2}
    assert Experiment(byzantine=byzantine, aggregation={"rule": rule}).identity.startswith(identity)


def shifted(honest, margin=0):
    return honest.mean(0) + margin


def test_a_custom_attack_keeps_a_parameter_that_backdoors_gained_later_in_its_identity():
    experiment = Experiment(byzantine={"attack": {"name": f"{__name__}:shifted", "margin": 0}, "clients": 2})
    assert decisive_settings(experiment.model_dump())["byzantine"]["attack"]["margin"] == 0


@dataclass(frozen=True, kw_only=True)
class Mended(Source):
    """Samples that were once read at half their size."""

    reading: Reading = 2

    def load(self, folder: Path) -> Dataset:
        x = torch.arange(40.0).view(20, 2) * self.reading
        y = torch.arange(20) % 2
        return Dataset("mended", x, y, x[:4], y[:4], classes=("a", "b"))


def test_a_run_resumes_with_its_original_data_reader_version(tiny: Callable[..., Experiment], tmp_path: Path) -> None:
    """A run without a record of its reading is older than the newer one."""
    data = {"dataset": {"name": f"{__name__}:Mended", "reading": 1}, "clients": 2, "partition": "iid"}
    experiment = tiny(data=data, federation={"cohort": 2, "rounds": 2})
    folder = run(experiment, tmp_path / "old").folder
    resolved = folder / "resolved.toml"
    resolved.write_text(re.sub(r", reading = 1", "", resolved.read_text()))
    environment = json.loads((folder / "environment.json").read_text())
    environment["identity"] = load_experiment(resolved).identity
    (folder / "environment.json").write_text(json.dumps(environment))
    for rounds in (3, 4):
        assert resume(folder, rounds=rounds).rounds == rounds
        assert ", reading = 1" in resolved.read_text()
    resolved.write_text(resolved.read_text().replace(", reading = 1", ", reading = 2"))
    with pytest.raises(SettingError, match="has changed"):
        resume(folder, rounds=5)


@pytest.mark.ci
def test_a_stored_study_opens_and_resumes(tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch) -> None:
    """Its runs are kept, and their names are those of the same settings today."""
    folder = copied("c6ccffd/study", tmp_path)
    monkeypatch.setenv("FEDGEN_DATA_DIR", str(tmp_path / "data"))
    study = Study.open(folder)
    assert [(each.state, each.folder.parent.parent) for each in study.runs] == [("completed", folder)] * 2
    assert main(["compare", str(folder)]) == 0
    assert "96.67" in capsys.readouterr().out
    names = {path.name for path in (folder / "runs").iterdir()}
    varying = {"grid": {"training.optimizer.lr": [0.1, 0.5]}, "seeds": 1}
    again = sweep(load_experiment(next((folder / "runs").glob("*/experiment.toml"))), out=folder, **varying)
    assert {path.name for path in (folder / "runs").iterdir()} == names
    assert [run.metrics["accuracy"] for run in again.runs] == [run.metrics["accuracy"] for run in study.runs]


def test_a_stored_generator_gives_samples(tmp_path: Path) -> None:
    folder = copied("c6ccffd/generator", tmp_path)
    x, y = load_generator(folder).sample(12, seed=1)
    assert x.shape == (12, 4)
    assert y.shape == (12,)


def of_a_later_fedgen(path: Path, key: str) -> None:
    found = json.loads(path.read_text())
    path.write_text(json.dumps({**found, key: 99}))


COMMANDS = ["report", "resume", "compare", "sample", "export", "replay"]


@pytest.mark.parametrize("command", COMMANDS)
def test_a_later_format_is_refused_by_name(command: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = copied("c6ccffd/gan", tmp_path)
    of_a_later_fedgen(folder / "environment.json", "format")
    out = ["--out", str(tmp_path / "new.npz")] if command in ("sample", "export", "replay") else []
    out += ["--n", "5"] if command == "sample" else []
    assert main([command, str(folder), *out]) == 2
    assert not missing(capsys.readouterr().err, "format 99", "later version")
    with pytest.raises(SettingError, match="has format 99"):
        Result.open(folder)


@pytest.mark.ci
def test_later_formats_of_checkpoints_and_studies_are_refused(tmp_path: Path) -> None:
    folder = copied("c6ccffd/star", tmp_path)
    [path] = (folder / "checkpoints").glob("*.safetensors")
    with safe_open(path, "pt") as file:
        metadata = file.metadata()
    known = json.dumps({**json.loads(metadata["fedgen"]), "format": 99})
    save_file(load_file(path), path, {"fedgen": known})
    with pytest.raises(SettingError, match="has format 99"):
        resume(folder, rounds=6)
    study = copied("c6ccffd/study", tmp_path)
    of_a_later_fedgen(study / "study.json", "version")
    with pytest.raises(SettingError, match="has version 99"):
        Study.open(study)


@pytest.mark.ci
@pytest.mark.parametrize("own", ["gossip", "ticks", "ggeur"])
def test_the_same_experiment_in_different_stored_formats_counts_as_one_run(own: str, tmp_path: Path) -> None:
    """The same experiment, played by each state, is one run without settings of its own."""
    folders = [copied(f"{commit}/{own}", tmp_path / commit) for commit in FORMATS]
    settings = load_experiment(folders[1] / "resolved.toml")
    if own == "gossip":  # its median covered only the model update then
        settings = settings.replace(aggregation={"scope": "update"})
    folders.append(run(settings, tmp_path / "today").folder)
    [one] = read_runs(folders)
    assert one.settings == {}
    assert len(one.repeats) == 2


def test_a_study_does_not_mix_data_reader_versions(tmp_path: Path) -> None:
    runs = tmp_path / "study" / "runs"
    runs.mkdir(parents=True)
    copied("c6ccffd/pictures", tmp_path).rename(runs / "first")
    index = Index(tmp_path / "study", "study", base={}, axes=(), runs={"first": {}})
    with pytest.raises(SettingError, match=r"'pictures'.*parsed differently.*study"):
        RunComparison.of(index, [PlannedRun("id", "first", {}, load_experiment(runs / "first" / "resolved.toml"))])


def test_reports_show_what_an_earlier_format_kept_of_generated_samples(tmp_path: Path) -> None:
    folder = copied("d026631/ggeur", tmp_path)
    assert main(["report", str(folder)]) == 0
    assert "81 samples became 360." in (folder / "report.html").read_text()
    (folder / "augmentation.json").write_text('{"counts": []}')
    assert main(["report", str(folder)]) == 0
    assert "augmentation.json cannot be understood" in (folder / "report.html").read_text()


@pytest.mark.ci
def test_stored_runs_can_be_sampled_and_replayed(tmp_path: Path) -> None:
    x, y = sample(copied("c6ccffd/gan", tmp_path), 6)
    assert (x.shape, y.shape) == ((6, 4), (6,))
    folder = copied("c6ccffd/spsa", tmp_path)
    assert main(["replay", str(folder), "--out", str(tmp_path / "again.safetensors")]) == 0
    model = load_file(folder / "model.safetensors")
    for name, value in load_file(tmp_path / "again.safetensors").items():
        torch.testing.assert_close(value, model[name])


@pytest.mark.ci
def test_events_of_format_0_are_read_with_their_current_fields(tiny: Callable[..., Experiment], tmp_path: Path) -> None:
    attacked = tiny(
        federation={"rounds": 1, "cohort": 1.0},
        aggregation={"rule": "trimmed_mean", "f": 1},
        byzantine={"clients": 2, "attack": "sign_flip"},
    )
    events = run(attacked, tmp_path / "run").folder / "events.jsonl"
    assert '"byzantine": 2' in events.read_text()
    events.write_text(events.read_text().replace('"byzantine":', '"liars":    '))  # checkpoints record the length
    (compared,) = read_runs([events.parent])
    assert compared.outnumbered is not None
    assert compared.outnumbered.most == 2
    assert "up to 2" in state_words(RunFolder(events.parent))
    assert "up to 2" in broken_bound_warnings(Federation(attacked), events.parent)[0]
    assert resume(events.parent, rounds=2).state == "completed"
