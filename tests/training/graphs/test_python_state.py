"""The search for the Python values that a CUDA graph would freeze."""

import itertools
import sys
from collections import ChainMap, UserDict, deque
from functools import partial
from types import ModuleType, SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from fedgen.training.graphs.python_state import PythonState, ValueSnapshot

STEPS = 0
TABLE = {"losses": [], "count": np.zeros(1), "last": deque([0], maxlen=1), "on host": torch.zeros(())}
SETTINGS = SimpleNamespace(loss=SimpleNamespace(weight=1.0), history=[])
GENERATOR, TORCH_GENERATOR, COUNTER = np.random.default_rng(0), torch.Generator(), itertools.count()
COUNTS, LAYERED, VOCABULARY = UserDict(n=0), ChainMap({"n": 0}), dict.fromkeys(range(30_000))
TEACHER = nn.BatchNorm1d(2)
config = ModuleType("config_of_a_user")
config.calls = 0


def counts_globally(x):
    global STEPS
    STEPS += 1


def counts_in_closure():
    calls = 0

    def count(x):
        nonlocal calls
        calls += 1

    return count


def counts_in_default(x, calls=[]):  # noqa: B006
    calls.append(None)


def counts_in_module(x):
    config.calls += 1


def imports_late(x):
    import config_of_a_user

    config_of_a_user.calls += 1


@torch.no_grad()
def calls_a_helper(x):
    return [counts_globally(each) for each in [x]]


class Meter:
    __slots__ = ("calls",)

    def __init__(self):
        self.calls = 0

    def __call__(self, x):
        self.count()

    def count(self):
        self.calls += 1


class CountsInClass:
    calls = 0

    def __call__(self, x):
        type(self).calls += 1


WRITERS = {
    "STEPS": counts_globally,
    "calls": counts_in_closure(),
    "a default argument of counts_in_default": counts_in_default,
    "config_of_a_user.calls": counts_in_module,
    "config_of_a_user.calls, imported": imports_late,
    "STEPS, through a decorator": calls_a_helper,
    "the loss.calls": Meter(),
    "the loss.calls, of a method": Meter().count.__self__.__call__,
    "CountsInClass.calls": CountsInClass(),
    "the loss": partial(lambda log, x: log.append(x), []),
    "TABLE, list": lambda x: TABLE["losses"].append(1.0),
    "TABLE, array": lambda x: np.add(TABLE["count"], 1, out=TABLE["count"]),
    "TABLE, deque": lambda x: TABLE["last"].append(TABLE["last"][0] + 1),
    "TABLE, tensor": lambda x: TABLE["on host"].data.add_(1),
    "SETTINGS.loss.weight": lambda x: setattr(SETTINGS.loss, "weight", SETTINGS.loss.weight / 2),
    "COUNTS.data": lambda x: COUNTS.update(n=COUNTS["n"] + 1),
    "LAYERED.maps": lambda x: LAYERED.update(n=LAYERED["n"] + 1),
    "GENERATOR": lambda x: GENERATOR.random(),
    "TORCH_GENERATOR": lambda x: torch.rand(1, generator=TORCH_GENERATOR),
    "TEACHER": lambda x: TEACHER(x),
}


def change_by(work, module, *code):
    state = PythonState(module, code)
    snapshot = ValueSnapshot([*state.of_layers, *state.of_code, *state.of_writes])
    work(torch.ones(2, 2))
    return snapshot.first_change()


@pytest.mark.parametrize("name", WRITERS)
def test_a_write_of_custom_code_is_named(name, monkeypatch):
    monkeypatch.setitem(sys.modules, config.__name__, config)
    assert change_by(WRITERS[name], nn.Identity(), WRITERS[name]) == name.partition(",")[0]


class Counting(nn.Module):
    def __init__(self):
        super().__init__()
        self.state = SimpleNamespace(steps=0)

    def forward(self, x):
        self.state.steps += 1


class Averaging(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.zeros(2))

    def forward(self, x):
        self.mean = 0.9 * self.mean + 0.1 * x.mean(0)


@pytest.mark.parametrize(("layer", "name"), [(Counting, "0.state.steps"), (Averaging, "0.mean")])
def test_a_write_of_a_layer_is_named(layer, name):
    module = nn.Sequential(layer())
    assert change_by(module, module) == name


def test_a_changed_attribute_of_a_known_layer_is_named():
    module = nn.Sequential(nn.Dropout(0.1))
    assert change_by(lambda x: setattr(module[0], "p", 0.2), module) == "0.p"


def test_what_the_code_does_not_name_may_change():
    def loss(x):
        return x.sum() * SETTINGS.loss.weight

    def observe(x):
        SETTINGS.history.append(loss(x))
        SETTINGS.loss.weight = float(str(SETTINGS.loss.weight))  # another object with the same value
        counts_globally(x)

    assert change_by(observe, nn.Identity(), loss) == ""


def test_an_object_that_refuses_to_be_searched_is_skipped():
    class Lazy:
        __slots__ = ()

        def __getattr__(self, name):
            raise ImportError(name)

    lazy = Lazy()
    assert change_by(counts_globally, nn.Identity(), lambda: lazy, counts_globally) == "STEPS"


def known_layers():
    normed = nn.utils.spectral_norm(nn.Linear(2, 2)), nn.utils.parametrizations.weight_norm(nn.Linear(2, 2))
    return nn.Sequential(*normed, nn.BatchNorm1d(2), nn.TransformerEncoderLayer(2, 1, 4), nn.LSTM(2, 2))


def test_the_layers_of_torch_are_no_custom_code_and_change_nothing():
    module = known_layers()
    state = PythonState(module, [nn.functional.cross_entropy, nn.CrossEntropyLoss()])
    assert (state.has_custom_code, state.obstacle, change_by(module, module)) == (False, "", "")


def test_custom_code_is_found_inside_a_known_layer():
    assert PythonState(nn.TransformerEncoderLayer(2, 1, 4, activation=lambda x: x)).has_custom_code


@pytest.mark.parametrize(
    "add_hook",
    [
        lambda layer: layer.register_forward_hook(lambda *_: None),
        lambda layer: layer.register_forward_pre_hook(partial(print)),
        lambda layer: layer.register_full_backward_hook(lambda *_: None),
        lambda layer: layer.weight.register_hook([].append),
        lambda layer: nn.modules.module.register_module_forward_hook(lambda *_: None),
    ],
    ids=["forward", "partial", "backward", "parameter", "global"],
)
def test_a_hook_of_the_user_is_an_obstacle(add_hook):
    module = nn.Sequential(nn.Linear(2, 2))
    with add_hook(module[0]):
        assert "hook" in PythonState(module).obstacle
    assert PythonState(module).obstacle == ""


@pytest.mark.parametrize(
    ("loss", "word"),
    [
        (lambda x: x.register_hook(print), "hook"),
        (lambda x: x * next(COUNTER), "COUNTER"),
        (lambda x: VOCABULARY, "VOCABULARY"),
    ],
)
def test_code_whose_effects_cannot_be_seen_is_an_obstacle(loss, word):
    assert word in PythonState(nn.Identity(), [loss]).obstacle
