"""`--part`: the jobs of an array execute every run once, also after the study has grown."""

import json
from itertools import permutations

import pytest

from fedgen.errors import SettingError
from fedgen.server.study.planning.sweep_settings import parse_sweep
from fedgen.server.study.reuse.command_plan import plan_command
from fedgen.server.study.runner import StudyOptions


def begin(folder, part, rates, seeds=2, rounds=1, earlier_version=False):
    """Plan one part and write its index, as a job does first. Return its (rate, seed) pairs."""
    sweep = parse_sweep({"grid": {"training.optimizer.lr": rates}, "seeds": seeds}, "test")
    plan = plan_command({"federation": {"rounds": rounds}}, sweep, "test", folder, StudyOptions(part=part))
    plan.study_index.write()
    if earlier_version:
        stored = json.loads((folder / "study.json").read_text())
        del stored["division"]
        (folder / "study.json").write_text(json.dumps(stored))
    return [(run.experiment.training.optimizer.params["lr"], run.experiment.experiment.seed) for run in plan.runs]


def assert_divided(parts, total):
    runs = [run for part in parts for run in part]
    assert len(runs) == len(set(runs)) == total
    assert max(map(len, parts)) - min(map(len, parts)) <= 1


@pytest.mark.ci
@pytest.mark.release(unless=["part-{}-order0-False"])
@pytest.mark.parametrize("earlier_version", [False, True])
@pytest.mark.parametrize("order", [*permutations((1, 2, 3))][::2])
@pytest.mark.parametrize("name", ["part-{}", "lr2-{}-of-3"])
def test_runs_stay_in_their_part_and_new_ones_are_shared_evenly(tmp_path, earlier_version, order, name):
    before = {k: begin(tmp_path / name.format(k), (k, 3), [0.1, 0.2], 3, 1, earlier_version) for k in (1, 2, 3)}
    after = {k: begin(tmp_path / name.format(k), (k, 3), [0.05, 0.1, 0.2], 3, rounds=2) for k in order}
    assert all(set(before[k]) < set(after[k]) for k in order)
    assert_divided(after.values(), 9)


@pytest.mark.ci
@pytest.mark.parametrize("earlier_version", [False, True])
def test_a_part_that_starts_late_takes_the_remaining_runs(tmp_path, earlier_version):
    first = begin(tmp_path / "job0", (1, 2), [0.1, 0.2, 0.3], earlier_version=earlier_version)
    assert_divided([first, begin(tmp_path / "job1", (2, 2), [0.1, 0.2, 0.3])], 6)


@pytest.mark.ci
def test_parts_that_cannot_see_each_other_keep_their_runs(tmp_path):
    folders = {1: tmp_path / "a" / "study", 2: tmp_path / "b" / "study"}
    before = {k: begin(folder, (k, 2), [0.1, 0.2]) for k, folder in folders.items()}
    after = {k: begin(folder, (k, 2), [0.1, 0.2, 0.3], rounds=2) for k, folder in folders.items()}
    assert all(set(before[k]) < set(after[k]) for k in folders)
    assert_divided(after.values(), 6)


@pytest.mark.ci
def test_another_array_beside_it_is_independent(tmp_path):
    first = [begin(tmp_path / f"try1-part{k}", (k, 2), [0.1, 0.2], earlier_version=True) for k in (1, 2)]
    assert [begin(tmp_path / f"try2-part{k}", (k, 2), [0.1, 0.2]) for k in (1, 2)] == first


@pytest.mark.ci
def test_a_further_part_without_further_runs_is_refused(tmp_path):
    begin(tmp_path / "part-1", (1, 2), [0.1, 0.2])
    with pytest.raises(SettingError, match="3/3 has nothing to do"):
        begin(tmp_path / "part-3", (3, 3), [0.1, 0.2])
