"""A row of a study is the run that was written: with its parameters, and with all its rounds from the start."""

import json

import numpy as np
import pytest
import torch
from studies import play_here

from fedgen import Experiment, Observer, RunFailed, SettingError, Study, resume, run, sweep
from fedgen.files.keys import get
from fedgen.server.store.stored_run import StoredRun
from fedgen.server.study.execution.run_pool import RunPool
from fedgen.server.study.planning.plan import plan_runs
from fedgen.server.study.planning.sweep_settings import parse_sweep

SCALED = {"byzantine": {"clients": 1, "attack": {"name": "sign_flip", "scale": 4.0}}}
COSINE = {"training": {"schedule": "cosine"}}


@pytest.fixture(autouse=True)
def in_this_process(tmp_path, monkeypatch):
    play_here(monkeypatch)
    monkeypatch.setattr(Study, "write", lambda self: None)
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("tables", "key", "values", "parameter", "expected"),
    [
        (SCALED, "byzantine.attack", ["sign_flip", {"name": "sign_flip"}], "scale", [4.0, 1.0]),
        ({"data": {"partition": {"alpha": 0.05}}}, "data.partition", ["dirichlet", "iid"], "alpha", [0.05, None]),
        ({"training": {"optimizer": {"lr": 0.3}}}, "training.optimizer", ["sgd", "adam"], "lr", [0.3, 0.001]),
        ({"model": {"name": "mlp", "hidden": [7]}}, "model", ["mlp", "logistic"], "hidden", [(7,), None]),
    ],
)
def test_only_the_name_of_the_own_component_keeps_its_parameters(tables, key, values, parameter, expected):
    runs = plan_runs(tables, parse_sweep({"grid": {key: values}}, "file"), "file")
    assert [get(each.experiment.model_dump(), f"{key}.{parameter}") for each in runs] == expected


@pytest.mark.ci
def test_a_stored_study_keeps_the_runs_that_lost_their_parameters(tiny, monkeypatch):
    def scales(seeds):
        study = sweep(tiny(**SCALED), out="study", grid={"byzantine.attack": ["sign_flip"]}, seeds=seeds)
        return [get(each.config, "byzantine.attack.scale") for each in study.planned], study.index

    with monkeypatch.context() as earlier_version:
        earlier_version.setattr("fedgen.server.study.planning.plan.with_own_parameters", lambda point, *_: point)
        file = scales(1)[1].folder / "study.json"
    file.write_text(json.dumps({k: v for k, v in json.loads(file.read_text()).items() if k != "resets_parameters"}))
    for _ in range(2):
        kept, index = scales(2)
        assert kept == [1.0, 1.0]
        assert "byzantine.attack.scale = 1.0" in index.warnings[0]


@pytest.mark.ci
def test_defaults_follow_the_swept_method_as_in_a_file():
    experiment = Experiment(data={"clients": 4}, training={"method": "fedadam", "steps": 1})
    study = sweep(experiment.replace(federation={"rounds": 1}), out="study", grid={"training.method": ["scaffold"]})
    assert get(study.runs[0].config, "federation.server_optimizer.name") == "sgd"


@pytest.mark.ci
def test_ranges_tuples_and_arrays_are_lists(tiny):
    grid = {"training.optimizer.lr": np.logspace(-2, -1, 2), "training.steps": (np.int64(1),)}
    assert len(sweep(tiny(federation={"rounds": 1}), out="study", grid=grid, seeds=range(1, 2)).runs) == 2


def halving(round, planned_rounds):
    return 0.5 if round >= planned_rounds // 2 else 1.0


@pytest.mark.release
@pytest.mark.parametrize(
    ("tables", "is_continued"),
    [
        ({}, True),
        ({"training": {"schedule": {"name": "cosine", "rounds": 4}}}, True),
        (COSINE, False),
        ({"training": {"schedule": halving}}, False),
        ({"federation": {"server_optimizer": {"name": "sgd", "schedule": "cosine"}}}, False),
        ({"aggregation": {"unlearning_samples": 16}}, False),
    ],
)
def test_more_rounds_give_the_hash_of_a_run_of_that_length(tiny, tables, is_continued, capsys):
    short = tiny(**tables)
    long = short.replace(federation={"rounds": 4})
    sweep(short, out="study")
    study = sweep(long, out="study")
    [shown] = study.selected
    assert StoredRun(shown.folder).result["sha256"] == run(long, "alone").sha256
    assert len(study.runs) == 1 if is_continued else [each.rounds_run for each in study.runs] == [2, 4]
    assert ("cannot be continued" in capsys.readouterr().err) != is_continued
    assert not study.index.warnings


@pytest.mark.ci
@pytest.mark.parametrize("rerun_changed", [False, True])
def test_a_private_run_is_not_started_again(tiny, tmp_path, rerun_changed):
    private = tiny(privacy={"epsilon": 2.0})
    select = {"over": ["training.steps"], "rounds": 4}
    with pytest.raises(SettingError, match=r"spend their privacy again.*select\.rounds"):
        sweep(private, out="study", grid={"training.steps": [1, 2]}, select=select)
    assert not (tmp_path / "study").exists()
    sweep(private, out="study", seeds=1)
    with pytest.raises(SettingError, match=r"spend their privacy again.*federation\.rounds = 2"):
        sweep(private.replace(federation={"rounds": 4}), out="study", seeds=2, rerun_changed=rerun_changed)
    assert len(Study.open("study").planned) == 1


def test_a_private_candidate_is_not_started_again_beside_a_public_one(tiny, tmp_path):
    experiment = tiny(training={"schedule": "cosine"})
    grid = {"privacy.release": [{"name": "local", "clip": 1.0, "multiplier": 1.0}, "none"]}
    with pytest.raises(SettingError, match=r"spend their privacy again.*select\.rounds"):
        sweep(experiment, out="study", grid=grid, select={"over": ["privacy.release"], "rounds": 4})
    assert not (tmp_path / "study").exists()


@pytest.mark.ci
def test_a_selected_run_starts_again_under_a_schedule(tiny):
    def study():
        select = {"over": ["training.steps"], "rounds": 4}
        return sweep(tiny(**COSINE), out="study", grid={"training.steps": [1, 3]}, select=select)

    for each in (study(), study()):
        [winner] = each.selected
        assert (each.state, len(each.runs), winner.rounds_run) == ("completed", 3, 4)
    alone = run(tiny(training={"schedule": "cosine", "steps": 3}, federation={"rounds": 4}), "alone")
    assert StoredRun(winner.folder).result["sha256"] == alone.sha256
    assert each.table().rows[0].estimates["accuracy"].mean == alone.metrics["accuracy"]


@pytest.mark.ci
def test_a_study_warns_of_a_run_whose_schedule_was_stretched(tiny):
    resume(sweep(tiny(**COSINE), out="study").runs[0].folder, rounds=4)
    [warning] = sweep(tiny(**COSINE, federation={"rounds": 4}), out="study").index.warnings
    assert "training.schedule" in warning


def failing_late(updates, round):
    assert round < 3
    return updates.mean(0)


@pytest.mark.ci
def test_the_earlier_result_survives_a_failed_extension(tiny, tmp_path):
    short = run(tiny(aggregation={"rule": failing_late}), "run")
    model = (short.folder / "model.safetensors").read_bytes()
    with pytest.raises(RunFailed):
        resume("run", rounds=5)
    assert StoredRun(short.folder).state == "failed"
    assert json.loads((tmp_path / "run/earlier/result.json").read_text())["sha256"] == short.sha256
    assert (tmp_path / "run/earlier/model.safetensors").read_bytes() == model


@pytest.mark.ci
def test_a_run_has_no_result_while_it_gets_more_rounds(tiny, tmp_path):
    states = []

    class Watching(Observer):
        def round(self, record):
            states.append(StoredRun(tmp_path / "run").state)

    run(tiny(), "run")
    short_result = (tmp_path / "run/result.json").read_text()
    resume("run", rounds=3, observers=[Watching()])
    assert states == ["running"]
    assert not (tmp_path / "run/earlier").exists()
    (tmp_path / "run/result.json").write_text(short_result)  # as earlier versions left it after a kill
    assert StoredRun(tmp_path / "run").state == "killed"
    assert run(tiny(federation={"rounds": 3}), "run", resume=True).rounds == 3


@pytest.mark.release
@pytest.mark.parametrize(("rounds", "final_rounds"), [(2, 4), (3, 6)])
def test_a_selection_uses_no_run_that_was_not_evaluated_after_its_rounds(tiny, rounds, final_rounds):
    def study(out, rounds, final_rounds, **options):
        experiment = tiny(federation={"rounds": rounds, "evaluate_every": 10})
        select = {"over": ["training.steps"], "rounds": final_rounds}
        return sweep(experiment, out=out, grid={"training.steps": [1, 3]}, select=select, **options)

    study("study", 2, 6)
    with pytest.raises(SettingError, match=r"1 run .*without an evaluation.*rerun_changed"):
        study("study", rounds, final_rounds)
    assert str(study("study", rounds, final_rounds, rerun_changed=True)) == str(study("new", rounds, final_rounds))


@pytest.mark.ci
def test_an_automatic_evaluation_interval_does_not_divide_the_seeds_of_a_continued_study(tiny, monkeypatch):
    monkeypatch.setattr("fedgen.federation.defaults.evaluation_interval.EVALUATIONS_PER_CURVE", 1)
    for rounds, seeds in ((2, [0]), (20, [0, 1])):
        experiment = tiny(federation={"rounds": rounds, "evaluate_every": "auto", "cohort": 1}, training={"steps": 1})
        study = sweep(experiment, out="study", grid={"training.batch_size": [4]}, seeds=seeds)
    assert [get(each.config, "federation.evaluate_every") for each in study.runs] == [10, 20]
    assert study.runs[0].settings == study.runs[1].settings
    assert "federation.evaluate_every = 10 or federation.evaluate_every = 20" in str(study)


@pytest.mark.ci
def test_a_table_tells_a_measured_rate_from_the_formula_of_a_stored_run(tiny):
    def study(measure_lr, seeds):
        experiment = tiny(training={"method": "spsa", "steps": None})
        return sweep(experiment, out="study", grid={"training.method.measure_lr": measure_lr}, seeds=seeds)

    resolved = study([False], [0]).runs[0].folder / "resolved.toml"
    resolved.write_text(resolved.read_text().replace(", measure_lr = false", ""))  # as version 0.5 wrote it
    reopened = Study.open("study")
    assert get(reopened.runs[0].config, "training.method.measure_lr") is False
    assert "the learning rate is measured" in str(study([False, True], [1]))


GENERATOR = torch.Generator().manual_seed(0)


def drawing_from_a_global(updates):
    return updates.mean(0) * torch.rand(1, generator=GENERATOR)


@pytest.mark.release
def test_a_run_inherits_no_variable_from_the_one_before_it(tiny, monkeypatch):
    monkeypatch.setattr("fedgen.server.study.runner.RunPool", RunPool)
    experiment = tiny(aggregation={"rule": drawing_from_a_global})
    both, alone = (sweep(experiment, out=f"{len(seeds)}", seeds=seeds, runs_at_once=1) for seeds in ([0, 1], [1]))
    assert both.runs[1].metrics == alone.runs[0].metrics
