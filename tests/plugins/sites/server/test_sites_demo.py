"""`fedgen sites demo` plays a whole study on this machine, and leaves nothing behind but its files."""

import json
from pathlib import Path

import pytest

from fedgen.errors import SettingError
from fedgen.plugins.sites.server import demo
from fedgen.server.commands.starters import PATIENTS, TEMPLATES

ROWS = "hospital,age,ill\nBasel,61,yes\nGenf,47,no\nBern,52,no\nBasel,70,yes\n"


def test_every_site_gets_the_rows_of_its_own_hospital(tmp_path: Path) -> None:
    (tmp_path / "rows.csv").write_text(ROWS)
    for name in (*demo.NAMES, "server"):
        (tmp_path / name).mkdir()
    demo._split_patients(tmp_path / "rows.csv", tmp_path)
    files = {name: f"{name}/{'test' if name == 'server' else 'data'}.csv" for name in (*demo.NAMES, "server")}
    written = {name: (tmp_path / file).read_text().split() for name, file in files.items()}
    assert written == {
        "basel": ["age,ill", "61,yes", "70,yes"],
        "bern": ["age,ill", "52,no"],
        "chur": ["age,ill"],
        "server": ["age,ill", "47,no"],
    }


def test_the_demo_overwrites_nothing(tmp_path: Path) -> None:
    with pytest.raises(SettingError, match="exists already"):
        demo.run_demo(tmp_path, TEMPLATES / PATIENTS)


@pytest.mark.release
@pytest.mark.needs("superlink")
def test_the_demo_runs_to_its_end(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    demo.run_demo(tmp_path / "study", TEMPLATES / PATIENTS)
    output = capfd.readouterr().out
    assert "completed after 10 rounds" in output
    for name in demo.NAMES:
        card = json.loads((tmp_path / "study" / name / "model/card.json").read_text())
        assert card["metrics"]["own_accuracy"] > 0.5
