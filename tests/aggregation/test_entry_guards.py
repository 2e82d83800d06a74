"""`fedgen.aggregate` has the guards of a run, and no shortcut bypasses a subclass."""

import runpy
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from fedgen import aggregate, registry
from fedgen.aggregation.base import Weighing
from fedgen.aggregation.krum import Krum
from fedgen.aggregation.mean import Mean
from fedgen.rows import SLICE


def random_rows(n=11, d=20):
    return torch.randn(n, d, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize("rule", sorted(set(registry.members("rule")) - {"mean", "learned_weights"}))
def test_f_invalid_rows_are_left_out(rule):
    honest = random_rows()
    arguments = {"root": honest[0], "model": honest[1]}
    for factor in (1e8, 1e20, 1e37, torch.inf, torch.nan):
        remaining_f = 0 if np.isfinite(factor) else 2
        expected = aggregate(honest, rule, f=remaining_f, **arguments).aggregate
        result = aggregate(torch.cat([honest, factor * honest[:2]]), rule, f=2, **arguments)
        assert result.rejected == (11, 12)
        torch.testing.assert_close(result.aggregate, expected)


def trimmed(updates, n_byz):
    return updates.sort(0).values[n_byz : len(updates) - n_byz].mean(0)


@pytest.mark.parametrize(("rule", "wrappers"), [("trimmed_mean", []), ("median", ["nnm"]), (trimmed, [])])
def test_a_rule_that_only_averages_for_want_of_f_is_refused(rule, wrappers):
    with pytest.raises(ValueError, match="needs f"):
        aggregate(random_rows(), rule, wrappers=wrappers)
    torch.testing.assert_close(aggregate(random_rows(), rule, f=0, wrappers=wrappers).aggregate, random_rows().mean(0))


def test_a_function_keeps_its_defaults_of_f_and_the_model():
    def rule(updates, n_byz=2, model=None):
        assert model is None
        return trimmed(updates, n_byz)

    assert torch.equal(aggregate(random_rows(), rule).aggregate, trimmed(random_rows(), 2))


def test_the_limit_follows_the_scale_of_the_updates():
    assert aggregate(1e12 * random_rows(), "auto", f=2).rejected == ()


def test_rows_keep_their_positions_and_f_is_lowered_if_necessary():
    result = aggregate([[torch.nan], [0.0], [1.0], [1.5], [9.0]], "krum", f=1, start=0)
    assert result.coefficients.tolist() == [0, 0, 1, 0, 0]


def test_the_mean_keeps_a_huge_row():
    assert aggregate([[0.0], [0.0], [3e20], [torch.nan]], "mean", f=2).aggregate.item() == pytest.approx(1e20)


def test_a_huge_statistic_is_rejected():
    states = [{"weight": row, "running_var": torch.ones(2)} for row in random_rows()]
    states[3]["running_var"] *= 1e30
    result = aggregate(states, "flag", f=1)
    assert result.rejected == (3,)
    torch.testing.assert_close(result.aggregate["running_var"], torch.ones(2))


@pytest.mark.ci
@pytest.mark.parametrize("overflows", [1, 2])
def test_the_ddp_hook_passes_an_overflow_of_more_than_f_ranks_on(overflows, monkeypatch):
    rows = random_rows(5)
    rows[:overflows, 0] = torch.inf

    def all_gather(gradients, own, async_op):
        gradients[:] = rows
        future = torch.futures.Future()
        future.set_result(None)
        return SimpleNamespace(get_future=lambda: future)

    monkeypatch.setattr(torch.distributed, "all_gather", all_gather)
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 5)
    hook = runpy.run_path(str(Path(__file__).parents[2] / "examples/flag_ddp.py"))["flag_hook"]
    assert hook(1, SimpleNamespace(buffer=lambda: rows[4])).wait().isfinite().all() == (overflows == 1)


class LastOfKrum(Krum):
    def weigh_batch(self, grams, context):
        return Weighing(np.eye(grams.shape[1])[[-1] * len(grams)])


class LastOfMean(Mean):
    def weigh(self, gram, weights, context):
        return Weighing(np.eye(len(gram))[-1])


@pytest.mark.parametrize("rule", [LastOfKrum, LastOfMean])
@pytest.mark.parametrize("size", [20, SLICE + 1])
def test_a_subclass_decides_for_rows_of_any_length(rule, size):
    rows = random_rows(7, size) * torch.arange(1, 8)[:, None]
    assert torch.equal(aggregate(rows, rule(), f=2).aggregate, rows[-1])
