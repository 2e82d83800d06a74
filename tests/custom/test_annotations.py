"""Custom code may name types that it imports under `TYPE_CHECKING`, with or without the future import."""

import inspect
import sys
from functools import partial, wraps
from types import ModuleType

import forked
import pytest

import fedgen
from fedgen import SettingError, export, run
from fedgen.basics.annotations import annotations_as_text, own_annotations, signature_of

FUTURE = "from __future__ import annotations\n"

CODE = """
import multiprocessing
from dataclasses import dataclass
from pathlib import Path as Folder
from typing import TYPE_CHECKING

import torch
from torch import nn

from fedgen.aggregation.krum import MultiKrum

if TYPE_CHECKING:
    from collections.abc import Callable
    from logging import Logger
    from pathlib import Path

    from torch import Tensor
    from torch.utils.data import DataLoader, Dataset

def data() -> Dataset:
    return torch.utils.data.TensorDataset(torch.eye(4).repeat(30, 1), torch.arange(120) % 4)

def factory() -> torch.OnlyInStubs:
    return nn.Linear(4, 4)

@dataclass
class Options:
    gain: float = 1.0
    logs: list[Logger] | None = None

class Net(nn.Module):
    calls: list[Tensor]

    def __init__(self, activation: Callable[[Tensor], Tensor] | None = None) -> None:
        super().__init__()
        self.layer = nn.Linear(4, 4)
        self.options = Options()

    def forward(self, x: Tensor) -> Tensor:
        return self.options.gain * self.layer(x)

def fit(model: nn.Module, loader: DataLoader, context, queue: multiprocessing.Queue[int] | None = None):
    optimizer = context.optimizer(model)
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()

def evaluate(model: nn.Module, loader: DataLoader, context) -> dict[str, Tensor]:
    return {"loss": float(sum(loss(model(x), y).sum() for x, y in loader))}

def compute_loss(model: nn.Module, batch: list[Tensor]) -> Tensor:
    return loss(model(batch[0]), batch[1]).mean()

def loss(outputs: Tensor, y: Tensor) -> Tensor:
    return nn.functional.cross_entropy(outputs, y, reduction="none")

def rule(updates: Tensor, scale: float = 1.0, log: Path | None = None) -> Tensor:
    assert not isinstance(log, str)
    return scale * updates.mean(0)

def rule_with_alias(updates: Tensor, log: Folder) -> Tensor:
    assert isinstance(log, Folder)
    return updates.mean(0)

def attack(honest: Tensor) -> Tensor:
    return -honest.mean(0)

def backdoor(x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
    return x + 1, torch.zeros_like(y)

class CallableRule:
    def __init__(self, scale: float = 1.0, log: Logger | None = None) -> None:
        self.scale = scale

    def __call__(self, updates: Tensor) -> Tensor:
        return self.scale * updates.mean(0)

@dataclass(frozen=True, kw_only=True)
class RuleClass(MultiKrum):
    scale: float = 1.0
    log: Logger | None = None

def cases():
    torch.manual_seed(0)
    return {
        "factory": {"model": {"name": factory}},
        "class": {"model": {"name": Net}},
        "module": {"model": {"name": Net()}},
        "loss": {"model": {"name": Net, "loss": loss}},
        "fit": {"training": {"fit": fit}},
        "evaluate": {"training": {"evaluate": evaluate}},
        "compute_loss": {"model": {"name": Net}, "training": {"compute_loss": compute_loss}},
        "rule": {"aggregation": {"rule": {"name": rule, "scale": 0.5, "log": "log.txt"}}},
        "callable_rule": {"aggregation": {"rule": {"name": CallableRule, "scale": 0.5}}},
        "rule_class": {"aggregation": {"rule": {"name": RuleClass, "scale": 0.5}}},
        "attack": {"byzantine": {"attack": attack, "clients": 1}},
        "backdoor": {"byzantine": {"attack": backdoor, "clients": 1}},
    }
"""

CASES = [
    *("factory", "class", "module", "loss", "fit", "evaluate", "compute_loss"),
    *("rule", "callable_rule", "rule_class", "attack", "backdoor"),
]

ON_WORKERS = """
if __name__ == "__main__":
    import pickle

    import fedgen

    for name, rule_name, training in (
        ("module", "rule_class", {"fit": fit}),
        ("class", "callable_rule", {"compute_loss": compute_loss}),
    ):
        tables = cases()[name] | cases()[rule_name] | cases()["attack"]
        experiment = fedgen.Experiment(
            data={"dataset": data, "clients": 6, "partition": "iid"},
            training={**training, "evaluate": evaluate},
            federation={"rounds": 2, "cohort": 1.0},
            runtime={"backend": "serial"},
            tracking={"report": False},
            **tables,
        )
        serial = fedgen.run(experiment, f"serial_{name}", progress=False)
        on_workers = experiment.replace(runtime={"backend": BACKEND, "workers": 2})
        assert fedgen.run(on_workers, name, progress=False).sha256 == serial.sha256
        assert type(pickle.loads(pickle.dumps(serial)).model()).__name__ == "Net"
"""


@pytest.fixture
def script_of(monkeypatch):
    """script_of(text) -> a module whose definitions are those of a script."""

    def define(text):
        script = ModuleType("__main__")
        exec(compile(text, "<script>", "exec", dont_inherit=True), vars(script))
        for name, value in vars(script).items():
            if not name.startswith("__"):
                monkeypatch.setattr(sys.modules["__main__"], name, value, raising=False)
        return script

    return define


def experiment_of(tiny, script, **tables):
    return tiny(data={"dataset": script.data, "clients": 4}, **tables)


@pytest.mark.ci
@pytest.mark.release(unless=["fit", "rule", "callable_rule", "backdoor"])
@pytest.mark.parametrize("case", CASES)
def test_custom_code_trains_alike_with_and_without_the_future_import(case, script_of, tiny, tmp_path):
    hashes = set()
    for name, first_line in (("lazy", ""), ("text", FUTURE)):
        script = script_of(first_line + CODE)
        result = run(experiment_of(tiny, script, **script.cases()[case]), tmp_path / name)
        assert result.state == "completed"
        hashes.add(result.sha256)
    assert len(hashes) == 1


@pytest.mark.parametrize("first_line", ["", FUTURE], ids=["lazy", "text"])
@pytest.mark.parametrize("name", ["rule", "RuleClass"])
def test_the_other_annotations_still_check_settings(name, first_line, script_of, tiny, run_in):
    script = script_of(first_line + CODE)
    with pytest.raises(SettingError, match=r"aggregation\.rule\.scale"):
        run_in(experiment_of(tiny, script, aggregation={"rule": {"name": getattr(script, name), "scale": "large"}}))


def test_an_alias_still_declares_a_path(script_of, tiny, run_in):
    script = script_of(CODE)
    rule = {"name": script.rule_with_alias, "log": "log.txt"}
    assert run_in(experiment_of(tiny, script, aggregation={"rule": rule})).state == "completed"


@pytest.mark.ci
def test_an_export_has_the_traced_program(script_of, tiny, run_in, tmp_path):
    script = script_of(CODE)
    result = run_in(experiment_of(tiny, script, model={"name": script.Net}))
    export(result.folder, out=tmp_path / "export")
    assert (tmp_path / "export" / "model.pt2").exists()
    with pytest.raises(NameError, match="Tensor"):  # the user's function is as it was
        _ = script.Net.forward.__annotations__


@pytest.mark.release
@pytest.mark.parametrize("backend", ["processes", pytest.param("ray", marks=pytest.mark.needs("ray"))])
def test_the_code_of_a_script_reaches_workers(backend, tmp_path):
    script = tmp_path / "train.py"
    script.write_text(f"{CODE}\nBACKEND = {backend!r}\n{ON_WORKERS}")
    done = forked.script(script, tmp_path)
    assert done.returncode == 0, done.stderr


def test_other_tools_can_evaluate_the_public_signatures():
    """IPython shows no signature otherwise."""
    public = [each for name in fedgen.__all__ if callable(each := getattr(fedgen, name))]
    classes = [each for each in public if inspect.isclass(each)]
    methods = [each for owner in classes for name, each in vars(owner).items() if not name.startswith("_")]
    functions = [*filter(inspect.isfunction, [*public, *methods, *(each.__init__ for each in classes)])]
    assert fedgen.Result.model in functions
    for function in functions:
        inspect.signature(function)


def test_a_quoted_name_in_a_union_leaves_the_other_annotations():
    def function(rate: float, a: "Tensor" | None = None, b: None | "Tensor" = None, c: "A" | "B" | int = 0): ...  # noqa: F821, RUF036, UP037

    class Built:
        size: "Size" | None  # noqa: F821, UP037

        def __init__(self, rate: float, a: "Tensor" | None = None): ...  # noqa: F821, UP037

        def __call__(self, rate: float, a: list["Tensor" | None] = ()): ...  # noqa: F821, UP037

    code = function.__annotate__.__code__
    for each in (
        function,
        partial(function, a=None),
        wraps(function)(lambda: None),
        Built,
        Built(1),
        Built(1).__call__,
    ):
        assert signature_of(each).parameters["rate"].annotation is float
    assert [*own_annotations(Built)] == ["size"]
    with annotations_as_text(function):
        assert function.__annotations__["rate"] == "float"
    assert function.__annotate__.__code__ is code
