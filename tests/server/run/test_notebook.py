"""Runs in a notebook: cards, the live view, parts that `__main__` defines, errors in one line.

The tests with `needs("notebook")` execute notebooks.
"""

import pickle
import signal
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import ModuleType
from typing import Any
from xml.etree import ElementTree

import pytest
import torch
from paths import ROOT

from fedgen import Experiment, Result, load_experiment, resume, run, sweep
from fedgen.clients.project.snapshot import ProjectSnapshot
from fedgen.errors import SettingError
from fedgen.server.pools.pool import Interrupt
from fedgen.server.run.notebook import NotebookView
from fedgen.server.store.own_sources import by_value, main_code
from fedgen.server.store.stored_run import Index
from fedgen.server.study.execution.run_pool import RunPool
from fedgen.server.study.progress import NotebookStudyView
from fedgen.server.study.study import StudyStopped
from fedgen.tracking.observer import Plan

EXAMPLE = ROOT / "examples" / "notebook.ipynb"


@pytest.fixture(scope="module")
def result(tiny: Callable[..., Experiment], tmp_path_factory: pytest.TempPathFactory) -> Result:
    return run(tiny(federation={"rounds": 3}), tmp_path_factory.mktemp("runs") / "<run>")


@pytest.mark.ci
def test_a_result_shows_itself_as_a_card(result: Result) -> None:
    card = ElementTree.fromstring(result._repr_html_())  # well-formed
    words = "".join(card.itertext())
    assert "✓ completed accuracy" in words
    assert str(result.folder) in words, "escaped"
    assert [path.tag for path in card.iter("svg")] == ["svg"]
    assert "#0072b2" not in "".join(each.get("style", "") for each in card.iter("path")), "colours of a light page"


def test_a_result_of_one_round_has_no_curve(result: Result) -> None:
    assert "<svg" not in replace(result, records=result.records[:1])._repr_html_()


def test_the_live_view_draws_at_most_once_a_second(result: Result, monkeypatch: pytest.MonkeyPatch) -> None:
    now, shown = [0.0], list[str]()
    view = NotebookView(lambda: now[0])
    monkeypatch.setattr(view.output, "show", shown.append)
    experiment = load_experiment(result.folder / "resolved.toml")
    view.start(Plan(experiment, result.folder, {"validation_accuracy": False}))
    for record in result.records:
        view.round(record)
        now[0] += 0.6
    view.note("a note")
    view.end(result)
    assert len(shown) == 4, "start, rounds 0 and 2, end"
    assert "2 of" in shown[2] or "3/3 rounds" in shown[2]
    assert "<svg" in shown[2]
    assert "<svg" not in shown[3], "the result shows its own card"
    assert "a note" in shown[3]
    for html in shown[:3]:
        ElementTree.fromstring(html)


def test_the_live_view_of_a_study_ends_as_one_line(result: Result, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its words follow the runs; the pictures are drawn as often as their time allows."""
    now, shown = [0.0], list[str]()
    index = Index(result.folder.parent, "study", {}, (("experiment.seed",),), {"<run>": {"experiment.seed": 3}})
    monkeypatch.setattr(Index, "folders", property(lambda self: [result.folder]))
    index.write()
    with NotebookStudyView(lambda: now[0]) as view:
        monkeypatch.setattr(view.output, "show", shown.append)
        view.begin("study", str(index.folder), 4, 0, 2)
        view.progress("<run>", 1, 3, "")
        view.progress("<run>", 2, 3, "")
        now[0] += 2
        view.on_run_ended("<run>", "failed", "", "a reason")
        view.note("stopping")
    assert [ElementTree.fromstring(html).tag for html in shown[:-1]] == ["div"] * 4
    assert "1/4 runs, 1 failed" in shown[2]
    assert "<svg" in shown[2]
    assert shown[-1].startswith("<div>1/4 runs, 1 failed in 2.0 s</div><div>&lt;run&gt;: failed, a reason")


def test_the_live_view_of_a_study_limits_the_output_of_workers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shown: list[str] = []
    Index(tmp_path, "study", {}, (), {}).write()
    with NotebookStudyView(clock=lambda: 0.0) as view:
        monkeypatch.setattr(view.output, "show", shown.append)
        view.begin("study", str(tmp_path), 1, 0, 1)
        view.note("an early note")
        for number in range(100):
            view.on_output(f"line {number}")
            assert f"line {number}" in shown[-1]
    assert "an early note" in shown[-1]
    assert "line 99" in shown[-1]
    assert "line 0" not in shown[-1]


@pytest.mark.ci
def test_a_study_that_is_stopped_raises(
    tiny: Callable[..., Experiment], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So that a loop of studies ends too."""

    def interrupted(run_pool: RunPool, interrupt: Interrupt) -> None:
        signal.raise_signal(signal.SIGINT)
        assert interrupt.requested

    monkeypatch.setattr(RunPool, "run", interrupted)
    with pytest.raises(StudyStopped) as stopped:
        sweep(tiny(), out=tmp_path / "study", seeds=2)
    assert stopped.value.study.state == "stopped"
    assert isinstance(stopped.value, KeyboardInterrupt)


SCRIPT = """
import torch
from fedgen import Experiment, run

WIDTH = 16
x = "not used by Net, in which x is a name of its own"

def hidden(outputs):
    return torch.nn.Linear(64, outputs)

class Net(torch.nn.Sequential):
    def __init__(self):
        super().__init__(torch.nn.Flatten(), hidden(WIDTH), torch.nn.Linear(WIDTH, 10))

    def forward(self, x):
        return super().forward(x)

def middle(updates, f):
    return updates.sort(0).values[len(updates) // 2]

experiment = Experiment(
    model={"name": Net}, aggregation={"rule": middle}, data={"clients": 12, "partition": "iid"}, training={"steps": 1},
    federation={"rounds": 1, "cohort": 4}, runtime={"backend": "serial"}, tracking={"report": False},
)
assert run(experiment, "run").state == "completed"
"""


@pytest.mark.ci
def test_components_defined_in_a_script_are_used_and_recorded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its source is a module, without what the parts do not use; a resume elsewhere says where it is."""
    main = ModuleType("__main__")
    main.__file__ = str(tmp_path / "script.py")
    (tmp_path / "script.py").write_text(SCRIPT)
    monkeypatch.chdir(tmp_path)
    with monkeypatch.context() as patched:
        patched.setitem(sys.modules, "__main__", main)
        exec(SCRIPT, vars(main))
        assert resume("run", rounds=2).state == "completed"
    recorded = (tmp_path / "run" / "main_code.py").read_text()
    assert "not used" not in recorded
    assert "Experiment" not in recorded
    module: dict[str, Any] = {"__name__": "main_code"}
    exec(recorded, module)
    assert module["Net"]()[1].out_features == 16
    with monkeypatch.context() as patched:
        main.__file__ = "run/main_code.py"
        patched.setitem(sys.modules, "__main__", main)
        assert resume("run", rounds=3).state == "completed", "its text is as good as the script"
    with pytest.raises(SettingError, match=r"Net and middle.*main_code\.py"):
        resume(tmp_path / "run")


def test_cells_that_do_not_compile_are_left_out_and_the_last_definition_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    cells = [
        "await load()",
        "two words",
        "nonlocal x",
        "x = 1\nlater = 5",
        "x = 2",
        "def y(later):\n    return x + later",
    ]
    monkeypatch.setattr("fedgen.server.store.own_sources.script.main_texts", lambda: cells)
    assert main_code(["y"]) == "x = 2\ndef y(later):\n    return x + later\n"
    cells.append("x = 2")  # the cell runs once more
    assert main_code(["y"]) == "x = 2\ndef y(later):\n    return x + later\n"
    cells.append("x = 1\nlater = 5")
    assert main_code(["y"]) == "x = 1\ndef y(later):\n    return x + later\n"


def test_a_function_is_named_by_its_import_path_if_it_has_one() -> None:
    assert Experiment(aggregation={"rule": lambda updates, f: updates[0]}).aggregation.rule.name.startswith("object:")
    assert Experiment(model={"loss": torch.nn.functional.mse_loss}).model.loss == "torch.nn.functional:mse_loss"


def test_a_definition_of_main_that_cannot_be_pickled_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    main = ModuleType("__main__")
    exec("import threading\nlock = threading.Lock()\ndef fit(): return lock", vars(main))
    monkeypatch.setitem(sys.modules, "__main__", main)
    with pytest.raises(SettingError, match=r"'__main__:fit' cannot be sent .*lock"):
        by_value(["fit"])


def test_workers_get_what_main_defines_by_value(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    monkeypatch.setitem(sys.modules, "__main__", ModuleType("__main__"))
    ProjectSnapshot(main=pickle.dumps({"WIDTH": 3})).install()
    assert sys.modules["__main__"].WIDTH == 3


def executed(notebook: Any, folder: Path) -> Any:
    """The notebook after all its cells, which may have failed."""
    from nbclient import NotebookClient

    resources = {"metadata": {"path": str(folder)}}
    return NotebookClient(
        notebook, timeout=300, kernel_name="python3", allow_errors=True, resources=resources
    ).execute()


@pytest.mark.release
@pytest.mark.needs("notebook")
@pytest.mark.filterwarnings("ignore")
def test_the_example_leads_from_arrays_to_a_figure(tmp_path: Path) -> None:
    nbformat = pytest.importorskip("nbformat", reason="needs nbclient and ipykernel: pip install '.[notebook]'")
    cells = executed(nbformat.read(EXAMPLE, 4), tmp_path).cells
    outputs = [output for cell in cells for output in cell.get("outputs", [])]
    outputs = [output for output in outputs if "TqdmWarning" not in output.get("text", "")]  # torch imports tqdm
    live, card, figure, runs, study = (output.data for output in outputs)
    assert "✓ completed after 40 rounds" in live["text/html"]
    assert "<svg" in card["text/html"]
    assert "image/png" in figure
    assert "6/6 runs" in runs["text/html"]
    assert "<svg" in study["text/html"]


CELLS = [
    """
import signal
import torch
from fedgen import Experiment, Observer, run, sweep
from fedgen.attacks.base import BaseAttack
""",
    """
class Net(torch.nn.Sequential):
    def __init__(self):
        super().__init__(torch.nn.Flatten(), torch.nn.Linear(64, 10))

def squared(outputs, targets):
    return (outputs - torch.nn.functional.one_hot(targets, 10)).square().mean(1)

def middle(updates, f):
    return updates.sort(0).values[len(updates) // 2]

class Silent(BaseAttack):
    def corrupt(self, rows, attack_context):
        return rows, attack_context.weights, attack_context.memory

class Pressing(Observer):
    def round(self, record):
        signal.raise_signal(signal.SIGINT)

def experiment(backend, observers=(), **tables):
    return Experiment(
        data={"clients": 12, "partition": "iid"}, training={"steps": 1, "block": 2},
        federation={"rounds": 2, "cohort": 4},
        runtime={"backend": backend, "workers": 1 if backend == "ray" else "auto", "address": "local"},
        tracking={"report": False, "observers": observers},
        **{"model": {"name": Net, "loss": squared}, "aggregation": {"rule": middle},
           "byzantine": {"attack": Silent, "clients": 1}, **tables},
    )
""",
    """
hashes = {run(experiment(backend), backend).sha256 for backend in ("serial", "processes", "ray")}
print(len(hashes) == 1)
""",
    """
print([run.state for run in sweep(experiment("serial"), out="study", seeds=2).runs])
""",
    """
def broken(updates, f):
    return updates.missing

run(experiment("serial", aggregation={"rule": broken}), "broken")
""",
    """
for seed in range(3):
    run(experiment("serial", observers=[Pressing], experiment={"seed": seed}), f"loop-{seed}")
""",
]


@pytest.mark.release
@pytest.mark.needs("notebook")
@pytest.mark.filterwarnings("ignore")
def test_a_notebook_defines_custom_components_and_can_be_interrupted(tmp_path: Path) -> None:
    nbformat = pytest.importorskip("nbformat", reason="needs nbclient and ipykernel: pip install '.[notebook]'")
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(cell.strip()) for cell in CELLS])
    cells = executed(notebook, tmp_path).cells
    printed = [output.text for output in cells[2].outputs if output.output_type == "stream" and output.name == "stdout"]
    assert printed == ["True\n"], cells[2].outputs
    assert "class Net" in (tmp_path / "ray" / "main_code.py").read_text()
    warnings = [output for output in cells[3].outputs if output.get("name") == "stderr"]
    assert all(line.startswith("warning: ") for output in warnings for line in output.text.splitlines())
    progress, states = (output for output in cells[3].outputs if output not in warnings)
    assert "2/2 runs in" in progress.data["text/html"]
    assert states.text == "['completed', 'completed']\n"
    assert all("class Net" in path.read_text() for path in tmp_path.glob("study/runs/*/main_code.py"))
    (failed,) = (output for output in cells[4].outputs if output.output_type == "error")
    assert "\x1b" not in "".join(failed.traceback)
    assert "Cell In[5]:2: AttributeError" in failed.evalue
    (stopped,) = (output for output in cells[5].outputs if output.output_type == "error")
    assert stopped.ename == "RunStopped"
    assert sorted(path.name for path in tmp_path.glob("loop-*")) == ["loop-0"]
    assert (tmp_path / "loop-0" / "result.json").exists()
