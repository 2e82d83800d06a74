"""Test rows of a category that no training row has: a few get a note, and many are refused."""

from pathlib import Path

import pytest

from fedgen import Experiment, run
from fedgen.errors import SettingError


def write(path: Path, clinics: list[str]) -> str:
    rows = (f"{clinic},{row % 7 - 3.5},{'yes' if row % 7 > 3 else 'no'}\n" for row, clinic in enumerate(clinics))
    path.write_text("clinic,sign,ill\n" + "".join(rows))
    return str(path)


def checked(folder: Path, unseen: list[str], standardise: bool) -> None:
    files = {"path": write(folder / "a.csv", ["north", "south"] * 30), "test": write(folder / "b.csv", unseen)}
    table = {"name": "table", "missing": "category", **files}
    experiment = Experiment(
        data={"dataset": table, "clients": 2, "partition": "iid", "standardise": standardise},
        federation={"rounds": 1},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    assert run(experiment, folder / f"run-{unseen.count('north')}").state == "completed"


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("standardise", [False, True])
@pytest.mark.parametrize(("cell", "words"), [("", "empty"), ("east", "'east'")])
def test_many_such_rows_are_refused(cell: str, words: str, standardise: bool, tmp_path: Path) -> None:
    checked(tmp_path, [cell] * 9 + ["north"] * 31, standardise)
    with pytest.raises(SettingError, match=f"column 'clinic' is {words} in 10 of 40 test rows and in no training row"):
        checked(tmp_path, [cell] * 10 + ["north"] * 30, standardise)
