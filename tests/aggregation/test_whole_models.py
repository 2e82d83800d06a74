"""`fedgen.aggregate` in the user's own loop: whole models with `start`, and the lists that torch's functions give."""

import warnings
from functools import partial

import pytest
import torch
from torch import nn

import fedgen
from fedgen import registry
from fedgen.aggregation.base import BaseRule
from fedgen.contracts import Aggregation


def models(scales=(-8, -8, 1, 1, 1, 1, 1, 1, 1, 1, 1)):
    """Return a global state dict, the honest step, and the clients' state dicts, of which the first two attack."""
    torch.manual_seed(0)
    start = nn.Linear(16, 8).state_dict()
    step = {name: 0.001 * torch.randn_like(value) for name, value in start.items()}
    states = [
        {name: value + scale * (step[name] + 0.0003 * torch.randn_like(value)) for name, value in start.items()}
        for scale in scales
    ]
    return start, step, states


@pytest.mark.parametrize("rule", [name for name in registry.places("rule") if name != "learned_weights"])
def test_start_gives_the_aggregate_of_the_differences_and_its_absence_is_noticed(rule):
    start, _, states = models()
    differences = [{name: state[name] - start[name] for name in start} for state in states]
    root = rule == "fltrust"
    found = fedgen.aggregate(states, rule, f=2, start=start, root=states[-1] if root else None).aggregate
    change = fedgen.aggregate(differences, rule, f=2, model=start, root=differences[-1] if root else None).aggregate
    torch.testing.assert_close(found, {name: start[name] + change[name] for name in start})

    if rule in ("alignins", "flame", "fldetector"):  # which refuse
        return
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        without = fedgen.aggregate(states, rule, f=2, root=states[-1] if root else None).aggregate
    assert caught or torch.allclose(without["weight"], found["weight"], atol=1e-4)
    if rule in ("mean", "median", "krum", "trimmed_mean", "geometric_median"):
        assert not caught


def test_flag_is_robust_on_whole_models_with_start():
    start, step, states = models()
    weight = fedgen.aggregate(states, "flag", f=2, start=start).aggregate["weight"]
    assert ((weight - start["weight"]) * step["weight"]).sum() / step["weight"].square().sum() > 0.3
    with pytest.warns(UserWarning, match="start"):
        fedgen.aggregate(states, "flag", f=2)
    fedgen.aggregate(states, "flag", f=2, start=0)


@pytest.mark.parametrize(
    ("rule", "wrappers"), [("flag", []), ("alignins", []), ("flame", []), ("mean", ["variance_correction"])]
)
def test_whole_models_are_noticed_if_the_global_one_is_passed_as_model(rule, wrappers):
    start, _, states = models()
    with pytest.warns(UserWarning, match="start"):
        fedgen.aggregate(states, rule, f=2, wrappers=wrappers, model=start)
    differences = [{name: state[name] - start[name] for name in start} for state in states]
    with warnings.catch_warnings(action="error"):
        fedgen.aggregate(differences, rule, f=2, wrappers=wrappers, model=start)
        fedgen.aggregate(states, "median", f=2, model=start)


@pytest.mark.parametrize("wrappers", [[], ["nnm"]])
@pytest.mark.parametrize("form", ["function", "function of the model", "object"])
def test_a_custom_rule_warns_about_whole_models_and_is_called_once(form, wrappers):
    calls = []

    def clipped(updates):
        calls.append(len(updates))
        return (updates / updates.norm(dim=1, keepdim=True).clamp_min(0.1)).mean(0)

    class Clipped(BaseRule):
        def aggregate(self, updates, weights, context):
            return Aggregation(clipped(updates.collect()))

    rules = {"function": clipped, "function of the model": lambda updates, model=None: clipped(updates)}
    aggregate = partial(fedgen.aggregate, rule=rules.get(form, Clipped()), f=2, wrappers=wrappers)
    start, _, states = models()
    with pytest.warns(UserWarning, match="start"):
        aggregate(states)
    assert len(calls) == 1
    with warnings.catch_warnings(action="error"):
        aggregate(states, start=start)
        aggregate(states, start=0)
        aggregate(torch.randn(11, 100))


def test_modules_count_as_their_state_dicts():
    nets = [nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3)) for _ in range(4)]
    found = fedgen.aggregate(nets[1:], "flag", start=nets[0]).aggregate
    states = [net.state_dict() for net in nets]
    torch.testing.assert_close(found, fedgen.aggregate(states[1:], "flag", start=states[0]).aggregate)


def test_variance_correction_restores_the_variance_with_start_and_refuses_without():
    torch.manual_seed(0)
    start, *states = (nn.Linear(64, 64).state_dict() for _ in range(8))
    merged = fedgen.aggregate(states, "mean", wrappers=["variance_correction"], start=start).aggregate
    assert merged["weight"].var() / start["weight"].var() == pytest.approx(1, abs=0.1)
    with pytest.raises(ValueError, match="model"):
        fedgen.aggregate(states, "mean", wrappers=["variance_correction"])


def test_a_rule_keeps_a_parameter_start_of_its_own():
    rows = torch.arange(6.0).view(3, 2)
    assert fedgen.aggregate(rows, lambda updates, start: updates[start], start=1).aggregate.tolist() == [2, 3]
    with pytest.raises(fedgen.SettingError, match="start"):
        fedgen.aggregate(rows, "fldetector", start=1)


@pytest.mark.parametrize("start", [torch.zeros(3), torch.tensor([0.0, torch.nan]), "global", {"weight": torch.ones(2)}])
def test_a_start_of_another_form_is_refused(start):
    with pytest.raises(ValueError, match="start"):
        fedgen.aggregate(torch.ones(3, 2), "flag", start=start)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64])
@pytest.mark.parametrize("rule", ["flag", "median"])
def test_a_list_of_vectors_keeps_its_type(rule, dtype):
    torch.manual_seed(0)
    updates = [(300 * torch.randn(40)).to(dtype).requires_grad_() for _ in range(5)]
    expected = fedgen.aggregate(torch.stack(updates).double(), rule, f=1).aggregate
    torch.testing.assert_close(fedgen.aggregate(updates, rule, f=1).aggregate, expected.to(dtype), rtol=0.01, atol=0.01)


def test_a_rule_called_directly_takes_a_list_of_vectors():
    rule = registry.build("rule", "median", {})
    rows = [torch.full((3,), value, requires_grad=True) for value in (1.0, 2.0, 9.0)]
    assert rule(rows, f=1).aggregate.tolist() == [2, 2, 2]
    with pytest.raises(ValueError, match="same length"):
        rule([*rows, torch.ones(2)])


def test_a_gradient_of_none_counts_as_zeros_unless_all_are_none():
    gradients = [[None, None, torch.ones(2)], [torch.ones(3), None, torch.ones(2)]]
    first, second, third = fedgen.aggregate(gradients).aggregate
    assert (first.tolist(), second, third.tolist()) == ([0.5] * 3, None, [1, 1])
