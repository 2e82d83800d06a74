"""One law for what becomes of rows: who is rejected is no attacker, f stays where the rule can have it."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st
from scipy.stats import trim_mean

from fedgen.aggregation.admission import Limits, decide, quorum
from fedgen.aggregation.aggregate import aggregate, rule_of
from fedgen.aggregation.mean import Mean
from fedgen.contracts import Aggregation, Broadcast, Context, Derived, Inbox, Rows, Rule, Tensors
from fedgen.methods.sgd import LocalSgd
from fedgen.parameters import Layout
from fedgen.rows import LocalRows
from fedgen.server.run.start import Result
from fedgen.server.store.logs import read_lines
from fedgen.settings.experiment import Experiment


def context(n: int, f: int) -> Context:
    return Context(torch.zeros(3), Layout({"row": (3,)}), torch.arange(n), f)


@example(2, 5, 1, "median")
@given(st.integers(0, 6), st.integers(0, 12), st.integers(0, 8), st.sampled_from(["median", "krum", "mean", "bulyan"]))
@settings(max_examples=100)
def test_f_is_the_largest_that_the_rows_allow(f: int, rows: int, rejected: int, name: str) -> None:
    rule = rule_of(name, (), {})
    found = quorum(rule, f, rows, rejected)
    assert max(0, f - rejected) <= found.f <= f
    assert found.met == (rows >= max(1, rule.minimum(found.f)))
    assert all(rule.minimum(larger) > rows for larger in range(found.f + 1, f + 1))
    assert bool(found.lowered) == (found.met and found.f < f)


def test_rejecting_an_honest_update_does_not_reduce_robustness() -> None:
    """Nine rows are left, two of them Byzantine: two are trimmed on each side, as scipy does it."""
    data = torch.cat([torch.randn(7, 3, generator=torch.Generator().manual_seed(0)), torch.full((2, 3), 50.0)])
    rows = LocalRows(torch.cat([data, torch.full((1, 3), torch.nan)]))
    decision = decide(rule_of("trimmed_mean", (), {}), rows, torch.ones(10), context(10, 2), Limits(1e6, 1e6))
    assert decision.admission is not None
    assert decision.admission.reasons == {9: "update is not finite"}
    np.testing.assert_allclose(decision.aggregation.aggregate, trim_mean(data.numpy(), 2 / 9, axis=0), rtol=1e-6)


def hospitals(tiny: Callable[..., Experiment], mode: str, f: int, rejected: list[int], cohort: int) -> Experiment:
    """Some always send NaN, and nobody lies."""
    return tiny(
        data={"clients": cohort},
        federation={"mode": mode, "rounds": 1, **({"cohort": cohort} if mode == "star" else {})},
        gossip={"topology": "complete"} if mode == "gossip" else {},
        aggregation={"rule": "trimmed_mean", "f": f},
        byzantine={"attack": "garbage", "clients": rejected},
    )


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("mode", ["star", "gossip"])
@pytest.mark.parametrize(
    ("f", "rejected", "lowered"),
    [(2, [0], None), (3, [0, 1, 2], None), (4, [0, 1, 2], 3)],
)
def test_lowering_f_is_logged_as_an_event(
    mode: str,
    f: int,
    rejected: list[int],
    lowered: int | None,
    tiny: Callable[..., Experiment],
    run_in: Callable[..., Result],
) -> None:
    result = run_in(hospitals(tiny, mode, f, rejected, 11 if mode == "star" else 12))
    events = [event for event in read_lines(result.folder / "events.jsonl") if event["event"] == "bound_lowered"]
    assert [event["f"] for event in events] == ([] if lowered is None else [lowered])
    if lowered is not None:
        assert f"aggregation.f = {f}, and with" in events[0]["reason"]
    assert result.state == "completed"


class ThreeGroups(LocalSgd):
    """Aggregates three groups of five rows, of which one, three and one are invalid."""

    def broadcast(self, state: Tensors, round: int) -> Broadcast:
        return replace(super().broadcast(state, round), reduce="derive")

    def server_update(self, state: Tensors, inbox: Inbox, round: int) -> Tensors:
        assert inbox.derive is not None
        rows = torch.ones(15, 2)
        rows[[0, 5, 6, 7, 10]] = torch.nan
        for group in range(3):
            inbox.derive(Derived(rows, Layout({"w": (2,)}), torch.zeros(2), groups=torch.arange(15) // 5, group=group))
        return state


@pytest.mark.ci
def test_the_event_has_the_lowest_f_of_all_groups(
    tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    experiment = tiny(
        data={"clients": 15},
        training={"method": ThreeGroups},
        federation={"rounds": 1, "cohort": 15},
        aggregation={"rule": "trimmed_mean", "f": 2},
    )
    events = read_lines(run_in(experiment).folder / "events.jsonl")
    (event,) = (event for event in events if event["event"] == "bound_lowered")
    assert event["f"] == 0
    assert "3 rejected" in event["reason"]


class RowsAlone(Rule):
    """The weighted mean, by a rule that wants the rows themselves."""

    def minimum(self, f: int) -> int:
        return 1

    def aggregate(self, updates: Rows, weights: torch.Tensor, context: Context) -> Aggregation:
        return Aggregation((weights @ updates.collect().double() / weights.sum()).float())


UPDATES = np.random.default_rng(0).normal(size=(6, 4)).astype(np.float32)
WEIGHTS = [1.0, 5.0, 2.0, 9.0, 1.0, 3.0]


@pytest.mark.parametrize(
    ("wrapper", "expected"),
    [
        ({"name": "clip", "radius": 1e5}, lambda: np.average(UPDATES, axis=0, weights=WEIGHTS)),
        ({"name": "clip", "radius": 0.5}, lambda: np.average(shortened(0.5), axis=0, weights=WEIGHTS)),
        ({"name": "arc"}, lambda: np.average(shortened(third_longest()), axis=0, weights=WEIGHTS)),
        ({"name": "bucketing", "size": 1}, lambda: np.average(UPDATES, axis=0, weights=WEIGHTS)),
        ({"name": "nnm"}, lambda: nearest_mean()),
    ],
    ids=["clip far", "clip near", "arc", "bucketing", "nnm"],
)
@pytest.mark.parametrize("rule", [Mean(), RowsAlone()], ids=["from a Gram matrix", "from rows"])
def test_a_wrapper_leaves_the_weights_to_the_rule(wrapper: dict[str, Any], expected: Any, rule: Any) -> None:
    found = aggregate(UPDATES, rule, wrappers=[wrapper], weights=WEIGHTS, f=1)
    np.testing.assert_allclose(found.aggregate, expected(), rtol=1e-5)


def shortened(radius: float) -> Any:
    return UPDATES * np.minimum(1, radius / np.linalg.norm(UPDATES, axis=1))[:, None]


def third_longest() -> float:
    """floor(2 f (n - f) / n) = 1 row is clipped, to the length of the second longest."""
    return float(np.sort(np.linalg.norm(UPDATES, axis=1))[-2])


def nearest_mean() -> Any:
    """Every row becomes the mean of the five nearest to it, and its weight the mean of their weights."""
    distances = np.linalg.norm(UPDATES[:, None] - UPDATES, axis=2)
    nearest = np.argsort(distances, axis=1)[:, :5]
    return np.average(UPDATES[nearest].mean(1), axis=0, weights=np.array(WEIGHTS)[nearest].mean(1))


def test_updates_are_compared_in_both_directions() -> None:
    one, more = {"w": np.ones(2, np.float32)}, {"w": np.ones(2, np.float32), "b": np.ones(1, np.float32)}
    with pytest.raises(ValueError, match=r"update 1: 'b' is not in the first update"):
        aggregate([one, more])
    with pytest.raises(ValueError, match=r"update 1: 'b' must be \[1\], .*; got only w"):
        aggregate([more, one])
