"""`Result.open`: what `run` returned, read from its folder; also where the run has not ended."""

import shutil
import sys
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from fedgen import Experiment, Result, Study, run
from fedgen.errors import SettingError


@pytest.fixture(scope="module")
def result(tiny: Callable[..., Experiment], tmp_path_factory: pytest.TempPathFactory) -> Result:
    return run(tiny(federation={"rounds": 3, "evaluate_every": 2}), tmp_path_factory.mktemp("runs") / "run")


@pytest.mark.ci
def test_a_folder_gives_what_the_run_returned(result: Result) -> None:
    again = Result.open(str(result.folder))
    assert again == result
    assert again.best is not None
    np.testing.assert_array_equal(again.history["accuracy"], result.history["accuracy"])


@pytest.mark.ci
def test_a_run_that_has_not_ended_has_its_rounds_so_far(result: Result, tmp_path: Path) -> None:
    killed = tmp_path / "killed"
    shutil.copytree(result.folder, killed)
    (killed / "result.json").unlink()
    found = Result.open(killed)
    assert (found.state, found.rounds, found.metrics) == ("stopped", 3, result.metrics)
    assert f"fedgen resume {killed}" in found.message


def test_a_folder_without_a_run_and_a_damaged_one_are_refused(result: Result, tmp_path: Path) -> None:
    with pytest.raises(SettingError, match="holds no run"):
        Result.open(tmp_path)
    with pytest.raises(SettingError, match="holds no study"):
        Study.open(tmp_path)
    with pytest.raises(SettingError, match=r"one run: open it with Result\.open"):
        Study.open(result.folder)
    (tmp_path / "study.json").write_text("{}")
    with pytest.raises(SettingError, match=r"a study: open it with Study\.open"):
        Result.open(tmp_path)
    shutil.copytree(result.folder, tmp_path / "run")
    (tmp_path / "run" / "result.json").write_text("{}")
    with pytest.raises(SettingError, match=r"result\.json is damaged"):
        Result.open(tmp_path / "run")


def test_a_frame_has_one_line_a_round_and_needs_pandas(result: Result, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patched:
        patched.setitem(sys.modules, "pandas", None)
        with pytest.raises(SettingError, match="pip install pandas"):
            result.frame()
    pytest.importorskip("pandas", reason="needs pandas")
    frame = result.frame()
    assert list(frame.index) == [0, 1, 2]
    np.testing.assert_array_equal(frame["accuracy"], result.history["accuracy"])
