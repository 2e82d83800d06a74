"""The files of `fedgen init --for` run as they are, and what they run learns."""

from importlib.util import find_spec
from pathlib import Path

import pytest
from paths import ROOT

from fedgen import run
from fedgen.server.cli import main
from fedgen.server.commands.starters import STARTERS, TEMPLATES
from fedgen.server.experiment_file import load_experiment

EXAMPLES = ROOT / "examples"

LEARNED = {
    "fedsyn": ("tstr_logistic_accuracy", 0.9),
    "spsa": ("accuracy", 0.8),
    "gossip": ("accuracy", 0.8),
    "robust": ("accuracy", 0.75),
    "table": ("accuracy", 0.75),
    "rows": ("quality", 0.5),
    "text": ("accuracy", 0.7),
    "chat": ("exact_match", 0.4),
    "pictures": ("accuracy", 0.9),
}
"""{purpose: (metric, what it passes)}; chance is .1."""


@pytest.mark.ci
@pytest.mark.parametrize("purpose", STARTERS)
def test_a_file_is_written_with_its_keys_explained(purpose: str, tmp_path: Path) -> None:
    path = tmp_path / "made.toml"
    assert main(["init", str(path), "--for", purpose]) == 0
    lines = path.read_text("utf-8").splitlines()
    keys = [place for place, line in enumerate(lines) if " = " in line and not line.startswith("#")]
    assert len(keys) < 15
    assert all(lines[place - 1].startswith("# ") for place in keys)
    assert all(len(line) <= 120 for line in lines)
    assert load_experiment(path).experiment.name == purpose


SLOW = ("gossip", "spsa", "fedsyn", "text", "chat", "pictures")
PRETRAINED = ("text", "chat", "pictures")


def marks_of(purpose: str) -> list[pytest.MarkDecorator]:
    missing = find_spec("transformers") is None
    needs_hub = [
        pytest.mark.needs("hub"),
        pytest.mark.skipif(missing, reason='pip install ".[hub]" runs this test'),
    ]
    return [*([pytest.mark.release] if purpose in SLOW else []), *(needs_hub if purpose in PRETRAINED else [])]


@pytest.mark.release
@pytest.mark.parametrize("purpose", [pytest.param(name, marks=marks_of(name)) for name in STARTERS])
def test_every_starter_experiment_learns(purpose: str, tmp_path: Path) -> None:
    path = tmp_path / "made.toml"
    main(["init", str(path), "--for", purpose])
    result = run(
        load_experiment(path).replace(runtime={"backend": "serial"}), tmp_path / "run", search_path=[str(tmp_path)]
    )
    metric, least = LEARNED[purpose]
    # The example table is too small for its noise, and the user must hear that.
    expected_warnings = ["192 training rows are few for epsilon = 10"] if purpose == "rows" else []
    assert result.state == "completed"
    assert [warning.partition(":")[0] for warning in result.warnings] == expected_warnings
    assert (result.metrics[metric] or 0) > least


def test_data_files_are_written_beside_the_starter_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """They are those of examples/, and never replace the user's own."""
    (tmp_path / "patients.csv").write_text("mine")
    assert main(["init", str(tmp_path / "rows.toml"), "--for", "rows"]) == 0
    assert f"Wrote {tmp_path}/rows.toml and {tmp_path}/patients.schema.toml. Run" in capsys.readouterr().out
    assert (tmp_path / "patients.csv").read_text() == "mine"
    for name in ("patients.csv", "patients.schema.toml"):
        assert (TEMPLATES / name).read_bytes() == (EXAMPLES / name).read_bytes()
