"""Which report items a long run logs, and which of them its report reads."""

import json
import shutil
import tracemalloc
from dataclasses import dataclass

import numpy as np
import pytest
from killed import Acting
from stopping import StopAfter

from fedgen import RunStopped, resume, run
from fedgen.aggregation.mean import Mean
from fedgen.exhibits import Images, Text
from fedgen.server.report.exhibits import read_exhibits
from fedgen.server.report.run_record import RunFolder
from fedgen.server.store.logs import read_lines
from fedgen.server.store.report_items import logs_items, read_shown_items


@dataclass(frozen=True, kw_only=True)
class Telling(Mean):
    """Has one item in every round, and one in round 34 only, which is not among the logged rounds."""

    def exhibits(self, memory, context):
        print(f"asked in {context.round}")
        once = [Text("once", "Once", "only here")] if context.round == 34 else []
        return [Text("always", "Always", f"of round {context.round}"), *once]


@pytest.fixture
def experiment(tiny):
    return tiny(
        federation={"rounds": 45, "cohort": 1, "evaluate_every": 1},
        aggregation={"rule": f"{__name__}:Telling"},
        runtime={"checkpoint_every": 5},
        tracking={"report": True},
    )


def logged(folder):
    return [(line["round"], line["name"]) for line in read_lines(folder / "exhibits.jsonl")]


def shown(folder):
    return {each.exhibit.name: each.exhibit.text for each in RunFolder(folder).exhibits}


@pytest.mark.parametrize("every", [1, 7, 100])
def test_the_first_32_evaluations_are_logged_and_then_16_per_doubling(every):
    kept = [number for number in range(1, 20_001) if logs_items(number * every - 1, every)]
    assert kept[:33] == [*range(1, 33), 34]
    assert len([number for number in kept if 4096 < number <= 8192]) == 16
    assert logs_items(-1, every)


@pytest.mark.ci
def test_neither_a_stop_nor_a_kill_changes_the_logged_items(experiment, tmp_path, capsys):
    whole, killed = tmp_path / "whole", tmp_path / "killed"
    run(experiment, whole, observers=[Acting(lambda: shutil.copytree(whole, killed), rounds=35)])  # at a checkpoint
    assert capsys.readouterr().out.splitlines() == [f"asked in {round}" for round in range(45)]
    always = [round for round, name in logged(whole) if name == "always"]
    assert always == [*range(32), 33, 35, 37, 39, 41, 43, 44]
    assert shown(whole) == {"always": "of round 44", "once": "only here"}

    stopped = tmp_path / "stopped"
    with pytest.raises(RunStopped):
        run(experiment, stopped, observers=[StopAfter(34)])
    assert shown(stopped) == {"always": "of round 34", "once": "only here"}
    resume(stopped)
    assert logged(stopped) == logged(whole)

    assert (34, "once") not in logged(killed)
    resume(killed)
    assert logged(killed) == logged(whole)


def frame(round, name="digits", size=2):
    images = Images(name, "Digits", np.full((4, size, size), round % 250, np.uint8), series=True)
    return {"round": round, "by": "method", **images.to_json()}


def write(path, lines):
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    return path


def test_frames_spread_over_the_whole_run(tmp_path):
    rounds = [round for round in range(20_000) if logs_items(round, 1)] + [19_999]
    (series,) = read_exhibits(read_shown_items(write(tmp_path / "log", map(frame, rounds)), []), [])
    frames = [round for round, _ in series.frames]
    assert len(frames) == 12
    assert np.abs(frames - np.linspace(0, 19_999, 12)).max() < 20_000 / 16


@pytest.mark.parametrize("name", ["digits", 'with "quotes"', "Ziffern-ä"])
def test_the_chosen_lines_give_the_report_of_the_whole_log(name, tmp_path):
    lines = [frame(round, each) for round in [*range(-1, 60), 59] for each in ("other", name)]
    chosen, whole = (read_exhibits(each, []) for each in (read_shown_items(write(tmp_path / "log", lines), []), lines))
    assert [(each.figure, each.round, [round for round, _ in each.frames]) for each in chosen] == [
        (each.figure, each.round, [round for round, _ in each.frames]) for each in whole
    ]
    assert [each.exhibit.name for each in chosen] == ["other", name]


def test_a_large_log_of_an_earlier_version_is_not_held_in_memory(tmp_path):
    item = Text("text", "Text", "x" * 20_000).to_json()
    path = write(tmp_path / "log", ({"round": round, "by": "run", **item} for round in range(500)))
    tracemalloc.start()
    try:
        lines = read_shown_items(path, [])
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert lines[-1]["round"] == 499
    assert peak < path.stat().st_size / 10
