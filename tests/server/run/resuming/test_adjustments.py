"""A resumed run may change its device and the settings that save memory, unless a guarantee rests on them."""

import json

import pytest
import torch
from pretended import PretendedGpu

from fedgen import SettingError, resume
from fedgen.server.cli import main


def notes(folder):
    events = map(json.loads, (folder / "events.jsonl").read_text().splitlines())
    return [event["reason"] for event in events if event["event"] == "note"]


@pytest.mark.ci
@pytest.mark.release(unless=["{'aggregation.slice': 64}"])
@pytest.mark.parametrize(
    "changes",
    [
        {"training.batch_size": 4},
        {"training.micro_batch_size": 4},
        {"training.block": 1},
        {"aggregation.slice": 64},
        {"federation.cohort": 3, "aggregation.f": 0},
    ],
    ids=str,
)
def test_a_setting_that_saves_memory_changes_with_a_note_and_stays(changes, tiny, run_in):
    folder = run_in(tiny(aggregation={"rule": "median", "f": 1})).folder
    assert resume(folder, rounds=3, overrides=changes).state == "completed"
    assert resume(folder, rounds=4, overrides=changes).rounds == 4
    [note] = [note for note in notes(folder) if "hash" in note]
    [adjustment] = json.loads((folder / "environment.json").read_text())["adjustments"]
    assert adjustment["round"] == 2
    for key, value in changes.items():
        assert f"{key} = {value}" in note
        assert adjustment["settings"][key][1] == value
    assert main(["report", str(folder)]) == 0


@pytest.mark.ci
def test_a_change_before_the_first_checkpoint_gives_the_run_with_that_setting(tiny, run_in):
    folder = run_in(tiny()).folder
    for path in (folder / "checkpoints").iterdir():
        path.unlink()
    expected = run_in(tiny(training={"batch_size": 4}), "small").sha256
    assert resume(folder, overrides={"training.batch_size": 4}).sha256 == expected


@pytest.mark.ci
@pytest.mark.parametrize(
    ("tables", "key"),
    [
        ({"privacy": {"epsilon": 5.0, "unit": "sample"}}, "training.batch_size"),
        ({"privacy": {"epsilon": 5.0}}, "federation.cohort"),
        ({"aggregation": {"rule": "median"}}, "aggregation.f"),
    ],
)
def test_a_setting_that_noise_or_a_rule_depends_on_is_refused(tables, key, tiny, run_in):
    folder = run_in(tiny(**tables)).folder
    before = (folder / "resolved.toml").read_text()
    with pytest.raises(SettingError, match=key):
        resume(folder, rounds=3, overrides={key: 1})
    assert (folder / "resolved.toml").read_text() == before


@pytest.mark.release
def test_a_run_with_the_rule_auto_moves_to_a_gpu_and_back(tiny, run_in):
    tables = {"aggregation": {"rule": "auto", "f": 1}}
    whole = run_in(tiny(**tables, federation={"rounds": 5, "cohort": 8}), "whole")
    folder = run_in(tiny(**tables, federation={"cohort": 8})).folder
    with PretendedGpu():
        resume(folder, rounds=3, overrides={"training.device": torch.device("cuda")})
        resume(folder, rounds=4)
    with pytest.raises(SettingError, match=r'set training\.device = "cpu"'):
        resume(folder, rounds=5)
    resumed = resume(folder, rounds=5, overrides={"training.device": "cpu"})
    assert resumed.metrics["loss"] == pytest.approx(whole.metrics["loss"], abs=1e-4)


def idle_fit(model, loader, context):
    for _ in loader:
        context.optimizer(model)


@pytest.mark.ci
def test_resolved_defaults_get_no_note_after_a_resume(tiny, run_in):
    folder = run_in(tiny(training={"fit": idle_fit})).folder
    resume(folder, rounds=3)
    assert not [note for note in notes(folder) if "keep_optimizer" in note]


class OnGpu(torch.nn.Linear):
    def __init__(self):
        super().__init__(64, 10)

    def forward(self, x):
        return super().forward(x.flatten(1).cuda())


class Synchronising(OnGpu):
    def forward(self, x):
        torch.cuda.synchronize()
        return super().forward(x)


@pytest.mark.ci
@pytest.mark.skipif(torch.cuda.is_available(), reason="needs a machine without a GPU")
@pytest.mark.parametrize("name", ["OnGpu", "Synchronising"])
def test_a_check_without_a_gpu_says_what_it_could_not_try(name, tmp_path, capsys):
    file = tmp_path / "experiment.toml"
    file.write_text(f'model.name = "{__name__}:{name}"\ntraining.device = "cuda"\nruntime.backend = "ray"\n')
    assert main(["run", str(file), "--check"]) == 0
    assert "model.name could not be tried on a GPU" in capsys.readouterr().err


@pytest.mark.ci
def test_a_cohort_of_one_client_differs_from_that_of_all(tiny, run_in):
    folder = run_in(tiny(federation={"cohort": 1.0})).folder
    resume(folder, rounds=3, overrides={"federation.cohort": 1})
    assert any("federation.cohort = 1 (before: 1.0)" in note for note in notes(folder))
    private = run_in(tiny(federation={"cohort": 1.0}, privacy={"epsilon": 5.0}), "private").folder
    with pytest.raises(SettingError, match="calibrated"):
        resume(private, rounds=3, overrides={"federation.cohort": 1})
