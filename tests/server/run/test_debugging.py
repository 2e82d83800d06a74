"""Tracebacks of custom code, debug mode, and quitting the debugger."""

import bdb
import sys
import traceback

import pytest
from forked_group import forking

from fedgen import RunFailed, RunStopped, SettingError, run
from fedgen.server.cli import main
from fedgen.settings.experiment import with_search_path

SOURCE = """
import bdb

import torch
from torch import nn

from fedgen.methods.sgd import LocalSgd

calls = []


def data():
    x = torch.randn(160, 5, generator=torch.Generator().manual_seed(0))
    both = x, (x.sum(1) > 0).long()
    return torch.utils.data.TensorDataset(*both), torch.utils.data.TensorDataset(*both)


class Net(nn.Module):
    def __init__(self, outputs: int = 2, squash: bool = False):
        super().__init__()
        self.layer, self.squash = nn.Linear(5, outputs), squash
        self.register_buffer("steps", torch.zeros(()))

    def forward(self, x):
        calls.append((len(x), self.training, torch.is_grad_enabled()))
        self.steps += self.training
        outputs = self.layer(x) / self.steps.clamp_min(1)
        return outputs.sigmoid() if self.squash else outputs


class Unpicklable(Exception):
    def __init__(self, first, second):
        super().__init__(first)


def explode(*arguments):
    raise Unpicklable("boom", 2)


def broken_loss(outputs, y):
    return explode()


def broken_rule(updates, f):
    return explode()


def late_metric(outputs, y):
    return explode() if len(y) > 2 else y.float()


class BrokenStart(LocalSgd):
    def initial_state(self, replica):
        return explode()


def bad_call(model, loader, context):
    for x, y in loader:
        model(x[:, :3])


def one_fails(model, loader, context):
    if context.client == 1:
        raise ValueError(f"round {context.round}")


def quitting_fit(model, loader, context):
    if (context.round, context.client) == (1, 0):
        raise bdb.BdbQuit


def quitting_rule(updates, f):
    raise bdb.BdbQuit


def quitting_loss(outputs, y):
    if outputs.requires_grad:  # as in the trials of the engines
        raise bdb.BdbQuit
    return outputs[:, 0]


def compute_loss(model, batch):
    return {"loss": nn.functional.cross_entropy(model(batch[0]), batch[1]), "size": len(batch[1])}
"""

RUNTIMES = {
    "serial": {},
    "processes": {"backend": "processes", "workers": 2},
    "ranks": {"backend": "ray", "workers": 2, "transport": "collective"},
    "ray": {"backend": "ray", "workers": 2},
}
EVERYWHERE = pytest.mark.parametrize(
    "runtime", ["serial", "processes", "ranks", pytest.param("ray", marks=pytest.mark.needs("ray"))]
)

BROKEN = {
    "loss": {"model": {"loss": "debugged:broken_loss"}},
    "metric": {"model": {"metrics": ["debugged:late_metric"]}},
    "rule": {"aggregation": {"rule": "debugged:broken_rule"}},
    "method": {"training": {"method": "debugged:BrokenStart"}},
}


@pytest.fixture
def custom(tiny, user_module, monkeypatch):
    """custom(runtime, **tables) -> an experiment with the model and the data of SOURCE."""
    file = user_module("debugged", SOURCE)
    forking(monkeypatch.setattr)

    def make(runtime="serial", model=(), **tables):
        experiment = tiny(
            data={"dataset": "debugged:data", "clients": 4},
            model={"name": "debugged:Net", **dict(model)},
            runtime=RUNTIMES[runtime],
            **tables,
        )
        return with_search_path(experiment, (str(file.parent),))

    return make


def printed(error):
    return "".join(traceback.format_exception(error))


@pytest.mark.ci
@pytest.mark.release(unless=["processes"])
@EVERYWHERE
def test_a_bad_call_shows_the_calling_line(custom, runtime, tmp_path, capsys):
    with pytest.raises(RunFailed) as raised:
        run(custom(runtime, training={"fit": "debugged:bad_call"}), tmp_path / "run")
    line = SOURCE.splitlines().index("        model(x[:, :3])") + 1
    assert f"debugged.py:{line} -> " in str(raised.value)
    assert "model.name" not in str(raised.value)
    assert "model(x[:, :3])" in printed(raised.value)
    assert "Traceback" not in capsys.readouterr().err
    stored = (tmp_path / "run" / "tracebacks.txt").read_text()
    assert stored.count("model(x[:, :3])") == 1
    assert "linear.py" in stored


@pytest.mark.ci
@pytest.mark.release(unless=["serial"])
@EVERYWHERE
@pytest.mark.usefixtures("tolerating_exceptions")
def test_a_failing_client_is_shown_once(custom, runtime, tmp_path, capsys):
    result = run(custom(runtime, training={"fit": "debugged:one_fails"}), tmp_path / "run")
    shown = capsys.readouterr().err
    assert result.state == "degraded"
    assert shown.count("in one_fails") == shown.count('  File "') == 1
    assert "Traceback" not in (tmp_path / "run" / "events.jsonl").read_text()


@pytest.mark.ci
@pytest.mark.release(unless=["processes"])
@EVERYWHERE
def test_an_unpicklable_exception_keeps_its_frames(custom, runtime, tmp_path):
    with pytest.raises(RunFailed) as raised:
        run(custom(runtime, **BROKEN["metric"]), tmp_path / "run")
    assert "in late_metric" in printed(raised.value)
    assert "in late_metric" in (tmp_path / "run" / "tracebacks.txt").read_text()


@pytest.mark.ci
@pytest.mark.parametrize("kind", BROKEN)
def test_python_shows_the_frames_and_debug_mode_raises_the_exception(custom, kind, tmp_path):
    with pytest.raises(Exception, match="boom") as raised:
        run(custom(**BROKEN[kind]), tmp_path / "normal")
    assert "in explode" in printed(raised.value)
    with pytest.raises(sys.modules["debugged"].Unpicklable) as raised:
        run(custom("processes", **BROKEN[kind]), tmp_path / "debug", debug=True)
    assert raised.traceback[-1].name == "explode"
    assert "in explode" in (tmp_path / "debug" / "tracebacks.txt").read_text()


def test_the_command_line_shows_a_module_that_fails_on_import(user_module, tmp_path, capsys):
    user_module("unloadable", "def load():\n    return int('x')\n\nNet = load()\n")
    (file := tmp_path / "e.toml").write_text('[model]\nname = "unloadable:Net"\n')
    assert main(["run", str(file)]) == 2
    assert "Net = load()" in capsys.readouterr().err
    with pytest.raises(ValueError, match=r"^invalid literal"):
        main(["run", str(file), "--debug"])


@pytest.mark.ci
def test_debug_mode_makes_no_second_attempt(custom, tmp_path):
    with pytest.raises(RuntimeError, match="shapes"):
        run(custom(training={"fit": "debugged:bad_call"}), tmp_path / "run", debug=True)
    assert sys.modules["debugged"].calls == [(16, True, True)]


@pytest.mark.ci
@pytest.mark.parametrize("model", [{}, {"outputs": 1}, {"outputs": 1, "squash": True}])
def test_debug_mode_trains_the_same_model_without_trials(custom, model, tmp_path):
    result = run(custom("processes", model), tmp_path / "debug", debug=True)
    calls = sys.modules["debugged"].calls
    assert calls[:4] == [(16, True, True)] * 4
    assert sum(training for _, training, _ in calls) == 8
    assert "hash may differ" in (tmp_path / "debug" / "events.jsonl").read_text()
    assert result.sha256 == run(custom(model=model), tmp_path / "normal").sha256


@pytest.mark.ci
def test_debug_mode_keeps_the_scalars_of_compute_loss(custom, tmp_path):
    result = run(custom(training={"compute_loss": "debugged:compute_loss"}), tmp_path / "run", debug=True)
    assert "size" in result.metrics
    assert sys.modules["debugged"].calls[0] == (16, True, True)


def test_debug_mode_is_refused_with_incompatible_options(custom, tmp_path, capsys):
    with pytest.raises(SettingError, match=r"--debug.*privacy\.unit"):
        run(custom(privacy={"unit": "sample", "epsilon": 1.0}), tmp_path / "run", debug=True)
    assert main(["run", "e.toml", "--debug", "--address", "local"]) == 2
    with pytest.raises(SystemExit):
        main(["resume", "run", "--debug"])
    assert "new run" in capsys.readouterr().err


@pytest.mark.ci
@pytest.mark.release(unless=["serial"])
@EVERYWHERE
def test_quitting_the_debugger_stops_the_run(custom, runtime, tmp_path):
    with pytest.raises(RunStopped) as raised:
        run(custom(runtime, training={"fit": "debugged:quitting_fit"}), tmp_path / "run")
    assert raised.value.result.rounds == 1
    assert issubclass(bdb.BdbQuit, Exception)


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("debug", [False, True])
@pytest.mark.parametrize(
    "tables",
    [
        {"model": {"name": "logistic", "loss": "debugged:quitting_loss"}},
        {"aggregation": {"rule": "debugged:quitting_rule"}},
    ],
)
def test_quitting_the_debugger_stops_trials_and_the_server(custom, tables, debug, tmp_path):
    with pytest.raises(KeyboardInterrupt):
        run(custom("ranks", **tables), tmp_path / "run", debug=debug)
