"""Comparisons neither flatter a row, nor confuse runs, nor replace the user's files."""

import json
from dataclasses import replace

import pytest

import fedgen
from fedgen.server.cli import main
from fedgen.server.compare.cost_to_target import with_cost_columns
from fedgen.server.compare.plots.metric_curves import curve_of
from fedgen.server.compare.reading import read_runs
from fedgen.server.compare.table import table_of

MANUSCRIPT = "Three months of writing.\n"


@pytest.fixture
def folder(tiny, tmp_path):
    return fedgen.run(tiny(), tmp_path / "run", progress=False).folder


@pytest.mark.parametrize(("state", "has_mean"), [("failed", False), ("not begun", True), ("stopped", True)])
def test_a_row_with_a_failed_seed_has_no_mean(folder, state, has_mean):
    [run] = read_runs([folder])
    runs = [run, replace(run, state=state)]
    [row] = with_cost_columns(table_of(runs), target=0.0).rows
    assert ("accuracy" in row.estimates) == bool(row.estimates) == has_mean
    assert (curve_of(runs, "accuracy") is not None) == has_mean


@pytest.mark.ci
@pytest.mark.parametrize("name", ["paper.tex", "table.csv", "runs.csv", "figures/loss-curves-1.pdf"])
def test_no_command_replaces_a_file_of_the_user(folder, tiny, tmp_path, name):
    out = tmp_path / "paper"
    (out / name).parent.mkdir(parents=True)
    (out / name).write_text(MANUSCRIPT)
    assert main(["compare", str(folder), "--out", str(out)]) == 2
    with pytest.raises(fedgen.SettingError, match=name.partition("/")[0]):
        fedgen.sweep(tiny(), out=out, seeds=1, progress=False)
    with pytest.raises(fedgen.SettingError, match=name.partition("/")[0]):
        fedgen.stress(tiny(), rules=["median"], attacks=["none"], out=out, progress=False)
    assert [path.read_text() for path in out.rglob("*") if path.is_file()] == [MANUSCRIPT]


@pytest.mark.parametrize("suffix", [".csv", ".html", ".md", ".tex", ".txt"])
def test_a_single_file_is_replaced_only_if_fedgen_wrote_it(folder, tmp_path, suffix):
    out = tmp_path / f"results{suffix}"
    command = ["compare", str(folder), "--out", str(out)]
    assert main(command) == main(command) == 0
    text = MANUSCRIPT if suffix == ".html" else MANUSCRIPT + out.read_text()
    out.write_text(text)
    assert main(command) == 2
    assert out.read_text() == text


@pytest.mark.ci
@pytest.mark.parametrize(
    "settings",
    [
        {"training": {"schedule": "cosine"}},
        {"federation": {"server_optimizer": {"name": "sgd", "schedule": "cosine"}}},
    ],
)
def test_a_stretched_run_is_not_taken_for_a_new_one(tiny, tmp_path, settings):
    short = tiny(**settings).replace(federation={"rounds": 2})
    long = short.replace(federation={"rounds": 4})
    fedgen.run(short, tmp_path / "extended", progress=False)
    with pytest.raises(fedgen.SettingError, match="schedule 'cosine'"):
        fedgen.run(long, tmp_path / "extended", resume=True, progress=False)
    fedgen.resume(tmp_path / "extended", rounds=4, progress=False)
    fedgen.run(long, tmp_path / "new", progress=False)

    def earlier_rounds():
        return [row.settings["federation.earlier_rounds"] for row in table_of(read_runs([tmp_path])).rows]

    assert earlier_rounds() == [[2], None]
    path = tmp_path / "extended" / "environment.json"  # as version 0.9 wrote it
    path.write_text(json.dumps({k: v for k, v in json.loads(path.read_text()).items() if k != "stretched_from"}))
    assert earlier_rounds() == [[2], None]


@pytest.mark.ci
def test_a_run_under_another_schedule_gets_more_rounds_and_repeats_a_new_one(tiny, tmp_path):
    short = tiny(training={"schedule": lambda round: 0.9**round}, federation={"rounds": 2})
    long = short.replace(federation={"rounds": 4})
    fedgen.run(short, tmp_path / "extended", progress=False)
    extended = fedgen.run(long, tmp_path / "extended", resume=True, progress=False)
    assert extended.sha256 == fedgen.run(long, tmp_path / "new", progress=False).sha256
    assert len(read_runs([tmp_path])) == 1
