"""The programs of the README and of every page of the manual run unedited, and print what their pages show."""

import re
import subprocess
from itertools import pairwise
from pathlib import Path

import forked
import pytest
from documents import DOCUMENTS, commands, fences, names, shape_of
from paths import ROOT
from toy_app_folder import write_app

pytestmark = pytest.mark.ci

README, TUTORIAL = ROOT / "README.md", ROOT / "docs/start.md"
"""These have tests of their own, which also compare the printed numbers."""

WITH_HUB_MODELS = ("docs/howto/pretrained.md", "docs/howto/spsa.md")


WITH_PYTHON = [path for path in DOCUMENTS if path not in (README, TUTORIAL) and fences(path.read_text(), "python")]


def execute(name: str, text: str, folder: Path) -> subprocess.CompletedProcess[str]:
    """All Python blocks of a document in one process and one namespace, warnings as errors."""
    blocks = ["\n" * fence.line + fence.text for fence in fences(text, "python")]
    code = [f"exec(compile({block!r}, {name!r}, 'exec', dont_inherit=True))" for block in blocks]
    return forked.python("\n".join(code), folder)


def test_python_blocks_share_a_namespace_and_fail_on_errors_and_warnings(tmp_path: Path) -> None:
    assert execute("x.md", "```python\na = 1\n```\n\n```python\nassert a == 1\n```\n", tmp_path).returncode == 0
    assert 'File "x.md", line 4' in execute("x.md", "\n\n```python\nraise ValueError\n```\n", tmp_path).stderr
    assert execute("x.md", "```python\nimport warnings\nwarnings.warn('x')\n```\n", tmp_path).returncode != 0


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.needs("hub")) if name in WITH_HUB_MODELS else name
        for name in names(WITH_PYTHON)
    ],
)
def test_python_blocks_run(name: str, tmp_path: Path) -> None:
    """The output that follows a block has the form of what the blocks print."""
    text = (ROOT / name).read_text()
    done = execute(name, text, tmp_path)
    assert done.returncode == 0, done.stderr
    printed = [" ".join(line.split()) for line in (done.stdout + done.stderr).splitlines()]
    for block, output in pairwise(fences(text)):
        if (block.language, output.language) == ("python", "text"):
            for line in filter(None, (" ".join(line.split()) for line in output.text.splitlines())):
                assert any(re.fullmatch(shape_of(line), real) for real in printed), line


def sample(command: str) -> list[str]:
    """What docs/start.md shows of a command's output."""
    blocks = fences((ROOT / "docs/start.md").read_text(), "console")
    (fence,) = [each for each in blocks if f"$ {command}\n" in each.text]
    return [line for line in fence.text.splitlines()[1:] if line not in ("...", "")]


@pytest.fixture(scope="module")
def quickstart(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """What the quickstart prints."""
    done = forked.command(tmp_path_factory.mktemp("quickstart"), "run", ROOT / "examples/quickstart.toml")
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def test_the_start_page_shows_what_make_run_prints(quickstart: list[str]) -> None:
    """Every line has the form of one that is printed; the last ones have their numbers too, to a per cent."""
    shown, first = sample("make run"), "fedgen run examples/quickstart.toml"
    assert shown[0] == f".venv/bin/{first}" in (ROOT / "Makefile").read_text().replace("$(BIN)", ".venv/bin")
    assert re.fullmatch(shape_of(shown[1]), quickstart[0]), quickstart[0]
    for line in shown[2:]:
        assert any(re.fullmatch(shape_of(line), printed) for printed in quickstart), f"nothing printed is like: {line}"
    for line, printed in zip(shown[-2:], quickstart[-2:], strict=True):
        documented_accuracy, real = (float(re.search(r"accuracy (\d+\.\d+) %", each)[1]) for each in (line, printed))  # type: ignore[index]
        assert abs(documented_accuracy - real) < 1, printed


def test_readme_shows_what_its_code_prints(tmp_path: Path) -> None:
    """Every line has the form of the printed one, and its numbers to two points beyond their standard deviation.

    Each block runs in a new process, unless it says that it continues the one before it.
    """
    text, output = README.read_text(), ""
    for section in re.split(r"(?=^```python\n(?!# Continues))", text, flags=re.MULTILINE)[1:]:
        done = execute(README.name, section, tmp_path)
        assert done.returncode == 0, done.stderr
        output += done.stdout
        assert not re.findall(r"(?m)^warning: .*", done.stderr)
    shown = "".join(fence.text for fence in fences(text, "text"))
    for line, real in zip(shown.splitlines(), output.rstrip().splitlines(), strict=True):
        assert re.fullmatch(shape_of(" ".join(line.split())), " ".join(real.split())), real
        expected, found = ([float(number) for number in re.findall(r"\d+\.\d+", each)] for each in (line, real))
        deviation = expected[1] if "±" in line else 0
        assert line == "..." or found == pytest.approx(expected, abs=2 + deviation), real
    assert (tmp_path / "runs/attack/paper.tex").exists()
    assert list((tmp_path / "runs/attack/figures").glob("*.pdf"))


def test_tutorial_can_be_followed(tmp_path: Path) -> None:
    """Every shown line has the form of the printed one, and its first accuracy to two points."""
    text = TUTORIAL.read_text()
    done = execute(TUTORIAL.name, text, tmp_path)
    assert done.returncode == 0, done.stderr
    shown = "".join(fence.text for fence in fences(text, "text")).splitlines()
    for line, real in zip(shown, done.stdout.splitlines()[: len(shown)], strict=True):
        assert re.fullmatch(shape_of(line), real), real
        documented, found = (re.search(r"(\d+\.\d+)(?: ±|%)", each) for each in (line, real))
        assert documented is None or (found and abs(float(documented[1]) - float(found[1])) < 2), real
    assert (tmp_path / "label-skew.pdf").exists()


def test_the_commands_of_the_guide_to_flower_apps_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    app = write_app(tmp_path / "my-app", monkeypatch)
    project = app / "pyproject.toml"
    project.write_text(project.read_text().replace("noise =", "learning-rate = 0.1\nnoise ="))
    shown = [words for line, words in commands((ROOT / "docs/howto/flower.md").read_text()) if line]
    assert {words[1] for words in shown} == {"run", "sweep", "stress"}
    for _, *words in shown:
        done = forked.command(tmp_path, *words)
        assert done.returncode == 0, done.stderr
    assert (tmp_path / "runs/app/report.html").exists()
