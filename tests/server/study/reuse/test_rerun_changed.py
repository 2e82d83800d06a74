"""`rerun_changed` repeats the runs that an edit may affect, and `accept_code` records that it keeps them."""

import json
import subprocess
import sys

import pytest
from studies import play_here

from fedgen import SettingError, Study, registry, resume, run, stress, sweep
from fedgen.server.cli import main
from fedgen.server.compare.reading import read_runs
from fedgen.server.compare.table import table_of
from fedgen.server.compare.table_formats import as_text
from fedgen.server.run.resuming.code_changes import using_identity_of_study
from fedgen.server.run.resuming.run_record import Recorded
from fedgen.server.store.code_identity import CodeIdentity

MODULE = "edited_rules"
SOURCE = "def first(updates):\n    return updates.mean(0) / {}\n\ndef second(updates):\n    return updates[0]\n"
RULES = {"aggregation.rule": [f"{MODULE}:first", f"{MODULE}:second", "mean"]}


@pytest.fixture
def edit(tmp_path, monkeypatch):
    """edit(divisor) rewrites the first rule, which the next study imports again."""
    play_here(monkeypatch)
    monkeypatch.setattr(Study, "write", lambda self: None)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.setattr(registry, "_SEARCHED", [])
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)

    def edit(divisor):
        (tmp_path / f"{MODULE}.py").write_text(SOURCE.format(divisor))
        sys.modules.pop(MODULE, None)

    edit(1)
    yield edit
    sys.modules.pop(MODULE, None)


def run_ids(study):
    return {json.loads((run.folder / "environment.json").read_text())["run_id"] for run in study.selected}


@pytest.mark.release
def test_changed_runs_are_refused_with_their_number_and_both_remedies(edit, tiny):
    sweep(tiny(), out="study", grid=RULES)
    edit(2)
    with pytest.raises(SettingError, match=rf"{MODULE}\.first.* 1 of 3 .*rerun_changed.*accept_code"):
        sweep(tiny(), out="study", grid=RULES)
    with pytest.raises(SettingError, match="only one"):
        sweep(tiny(), out="study", grid=RULES, rerun_changed=True, accept_code=True)
    assert sweep(tiny(), out="study", grid={"aggregation.rule": RULES["aggregation.rule"][1:]}).state == "completed"


def test_superseded_runs_stay_in_the_folder_but_in_no_table(edit, tiny, tmp_path, capsys):
    before = run_ids(sweep(tiny(), out="study", grid=RULES))
    edit(2)
    after = sweep(tiny(), out="study", grid=RULES, rerun_changed=True)
    assert len(run_ids(after) - before) == 1
    [superseded] = (tmp_path / "study/superseded/1").iterdir()
    assert f"{MODULE}.first" in (told := capsys.readouterr().err)
    assert superseded.name in told
    assert len(read_runs([tmp_path])) == len(after.planned) == 3
    assert len(read_runs([tmp_path / "study/superseded"])) == 1
    assert run_ids(sweep(tiny(), out="study", grid=RULES, rerun_changed=True)) == run_ids(after)


@pytest.mark.ci
@pytest.mark.release(unless=["change1"])
@pytest.mark.parametrize(
    "change", [{"training": {"steps": 2}}, {"federation": {"rounds": 1}}, {"model": {"name": "mlp"}}]
)
def test_other_settings_supersede_all_runs(edit, tiny, tmp_path, change):
    sweep(tiny(), out="study", seeds=2)
    with pytest.raises(SettingError, match=r"other settings.*2 runs.*rerun_changed"):
        sweep(tiny(**change), out="study", seeds=2)
    study = sweep(tiny(**change), out="study", seeds=2, rerun_changed=True)
    assert len(study.planned) == len(list(tmp_path.glob("study/superseded/1/*"))) == 2
    assert str(study) == str(sweep(tiny(**change), out="new", seeds=2))


@pytest.mark.ci
def test_fewer_rounds_repeat_a_run_that_was_continued(edit, tiny):
    for rounds in (1, 2, 1):
        study = sweep(tiny(federation={"rounds": rounds}), out="study", rerun_changed=True)
        assert [run.rounds_run for run in study.planned] == [rounds]


@pytest.mark.ci
def test_superseded_runs_count_in_the_privacy_cost(edit, tiny, tmp_path, capsys):
    def private(steps):
        return tiny(privacy={"epsilon": 2.0}, training={"steps": steps})

    sweep(private(1), out="study")
    capsys.readouterr()
    study = sweep(private(2), out="study", rerun_changed=True)
    told = capsys.readouterr().err
    assert told.index("spends privacy again") < told.index("at once")
    both = sweep(private(1), out="both", grid={"training.steps": [1, 2]})
    costs = [json.loads(path.read_text())["search"] for path in tmp_path.glob("study/**/privacy.json")]
    assert [cost["epsilon"] for cost in costs] == [Study.open(both.folder).runs[0].privacy["search"]["epsilon"]] * 2
    assert "2 runs, 1 of them superseded" in " ".join(str(study).split())


@pytest.mark.ci
def test_new_private_runs_in_place_of_dropped_ones_warn_too(edit, tiny, capsys):
    for steps, warns in (([1], False), ([1, 2], False), ([1, 3], True), ([1], False)):
        sweep(tiny(privacy={"epsilon": 2.0}), out="study", grid={"training.steps": steps})
        assert ("spends privacy again" in capsys.readouterr().err) == warns


@pytest.mark.ci
def test_a_run_of_a_study_checks_another_run_by_that_ones_code(edit, tiny, tmp_path):
    other = run(tiny(aggregation={"rule": f"{MODULE}:first"}), "other")
    with using_identity_of_study(tmp_path / "study/runs/one", CodeIdentity(definitions={})):
        recorded = Recorded.read(other.folder)
        assert not recorded.compare_code(recorded.experiment({}), accept=False)[1].changed


@pytest.mark.release
def test_accepted_code_is_named_once_and_hides_no_later_edit(edit, tiny, capsys):
    sweep(tiny(), out="study", grid=RULES, seeds=1)
    edit(2)
    accepted = sweep(tiny(), out="study", grid=RULES, seeds=1, accept_code=True)
    assert f"{MODULE}.first" in capsys.readouterr().err
    assert any(f"{MODULE}.first" in warning for warning in accepted.warnings)
    table = sweep(tiny(), out="study", grid=RULES, seeds=2).table()
    assert [row.remark for row in table.rows] == ["different code", "", ""]
    assert f"different code ({MODULE}.first)" in " ".join(as_text(table).split())
    edit(3)
    with pytest.raises(SettingError, match="2 of 6"):
        sweep(tiny(), out="study", grid=RULES, seeds=2)


@pytest.mark.ci
def test_a_run_that_continues_with_accepted_code_says_so(edit, tiny):
    [stored] = sweep(tiny(aggregation={"rule": f"{MODULE}:first"}), out="study").runs
    edit(2)
    resume(stored.folder, rounds=3, accept_code=True)
    assert [row.remark for row in table_of(read_runs([stored.folder])).rows] == ["different code"]


@pytest.mark.ci
def test_a_study_compares_the_graph_of_a_file_but_not_its_comments(edit, tiny, tmp_path):
    def study(edges):
        (tmp_path / "graph.txt").write_text(edges)
        tables = {"data": {"clients": 3}, "federation": {"mode": "gossip"}, "gossip": {"topology": "file"}}
        return sweep(tiny(**tables), out="study")

    assert run_ids(study("0 1\n1 2\n")) == run_ids(study("# a path\n0 1\n1 2\n"))
    with pytest.raises(SettingError, match=r"graph\.txt has changed"):
        study("0 1\n1 2\n2 0\n")


def test_only_the_run_whose_start_weights_have_changed_is_repeated(edit, tiny, tmp_path):
    models = [run(tiny(experiment={"seed": seed})).folder / "model.safetensors" for seed in (0, 1)]
    grid = {"model.weights": models}
    before = run_ids(sweep(tiny(), out="study", grid=grid))
    models[0].write_bytes(models[1].read_bytes())
    assert len(run_ids(sweep(tiny(), out="study", grid=grid, rerun_changed=True)) - before) == 1


@pytest.mark.release
def test_a_stress_test_repeats_only_the_edited_rule(edit, tiny, tmp_path):
    experiment = tiny(byzantine={"clients": 1}, federation={"cohort": 12})
    options = {"rules": RULES["aggregation.rule"][:2], "attacks": ["sign_flip"], "out": "study"}
    stress(experiment, **options)
    edit(2)
    stress(experiment, **options, rerun_changed=True)
    superseded = [folder.name for folder in tmp_path.glob("study/superseded/1/*")]
    assert superseded
    assert all("first" in name for name in superseded)
    with pytest.raises(SystemExit):
        main(["stress", "experiment.toml", "--rerun-changed", "--accept-code"])


SCRIPT = f"""
import sys
import fedgen
import {MODULE} as ours

if __name__ == "__main__":
    experiment = fedgen.Experiment(
        data={{"clients": 7, "partition": "iid"}},
        model="logistic",
        federation={{"rounds": 2}},
        byzantine={{"clients": 1, "attack": {{"name": "sign_flip", "scale": 4.0}}}},
        runtime={{"backend": sys.argv[2]}},
        tracking={{"report": False}},
    )
    grid = {{
        "aggregation.rule": [ours.first, ours.second, "mean", "median"],
        "byzantine.attack": ["sign_flip", "alie", "ipm"],
    }}
    print(fedgen.sweep(experiment, out=sys.argv[1], grid=grid, seeds=2, runs_at_once=1, rerun_changed=True))
"""


@pytest.mark.release
@pytest.mark.parametrize("backend", ["serial", "ray"])
def test_an_edit_of_one_rule_repeats_6_of_24_runs(edit, tmp_path, backend):
    def script(out, backend):
        command = [sys.executable, "-B", "script.py", out, backend]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout

    (tmp_path / "script.py").write_text(SCRIPT)
    script("study", backend)
    before = run_ids(Study.open("study"))
    edit(2)
    assert script("study", backend) == script("new", "serial")
    assert (len(before), len(run_ids(Study.open("study")) - before)) == (24, 6)
