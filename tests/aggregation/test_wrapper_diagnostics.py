"""Every wrapper passes on whom its rule trusts, the rule's diagnostics and its memory."""

from dataclasses import dataclass, replace
from itertools import product

import pytest
import torch

from fedgen import registry
from fedgen.aggregation.delta_sum import with_delta
from fedgen.aggregation.filtering import exclusion_scores
from fedgen.aggregation.krum import MultiKrum
from fedgen.aggregation.mean import Mean
from fedgen.errors import SettingError
from fedgen.parameters import Layout

WRAPPERS = sorted(registry.members("rule_wrapper"))
LAYOUT = with_delta(Layout({"weight": (2, 4)}))
MODEL = torch.zeros(LAYOUT.size)
BYZANTINE = torch.arange(18) == 3
ROWS = torch.randn(18, LAYOUT.size, generator=torch.Generator().manual_seed(0)) + 1 - 30 * BYZANTINE[:, None]


def wrapped(rule, *names):
    for name in names:
        rule = registry.build("rule_wrapper", name, {}, inner=rule)
    return rule


@pytest.mark.ci
@pytest.mark.release(unless=["foolsgold"])
@pytest.mark.parametrize("name", ["multi_krum", "voices", "flag", "flame", "signguard", "foolsgold", "alignins"])
def test_wrappers_keep_the_coefficients_and_diagnostics(name):
    rule = registry.build("rule", name, {})
    plain = rule(ROWS, f=1, layout=LAYOUT, model=MODEL)
    for names in [*((each,) for each in WRAPPERS), *product(WRAPPERS, repeat=2)]:
        result = wrapped(rule, *names)(ROWS, f=1, layout=LAYOUT, model=MODEL)
        assert (result.trust is None) == (plain.coefficients is None), names
        assert plain.diagnostics.all.keys() <= {key.replace("mixed_", "") for key in result.diagnostics.all}, names
        assert all(len(values) == len(ROWS) for values in result.diagnostics.by_row.values()), names
        if {*names} <= {"variance_correction", "delta_sum", "history"}:
            assert exclusion_scores(result, BYZANTINE) == exclusion_scores(plain, BYZANTINE) or "history" in names
            assert plain.coefficients is None or torch.allclose(result.trust, plain.coefficients)


def test_diagnostics_follow_their_clients_through_the_shuffle_of_bucketing():
    rule = registry.build("rule", "voices", {})
    shuffled = registry.build("rule_wrapper", "bucketing", {"size": 1}, inner=rule)
    torch.testing.assert_close(shuffled(ROWS, f=1).diagnostics.by_row, rule(ROWS, f=1).diagnostics.by_row)


@dataclass(frozen=True, kw_only=True)
class Counting(MultiKrum):
    def aggregate(self, rows, weights, context):
        return replace(super().aggregate(rows, weights, context), memory={"calls": context.memory["calls"] + 1})


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_wrappers_keep_the_memory_of_a_custom_rule(wrapper):
    assert wrapped(Counting(), wrapper)(ROWS, f=1, model=MODEL, memory={"calls": torch.tensor(4)}).memory["calls"] == 5


@pytest.mark.ci
@pytest.mark.parametrize("wrapper", ["variance_correction", "delta_sum"])
def test_a_gossip_run_records_the_exclusions_under_a_wrapper(wrapper, tiny, run_in):
    experiment = tiny(
        federation={"mode": "gossip", "rounds": 1},
        gossip={"topology": "complete"},
        aggregation={"rule": "multi_krum", "f": 2, "wrappers": [wrapper]},
        byzantine={"clients": 2, "attack": "uniform"},
    )
    recorded = run_in(experiment).records[-1].aggregation
    assert (recorded["byzantine"], recorded["exclusion_recall"]) == (0, 1)


@dataclass(frozen=True, kw_only=True)
class Halved(Mean):
    def aggregate(self, rows, weights, context):
        result = super().aggregate(rows, weights, context)
        return result.with_aggregate(result.aggregate / 2)


@pytest.mark.ci
@pytest.mark.parametrize(("mode", "wrappers"), [("star", []), ("gossip", []), ("gossip", ["variance_correction"])])
def test_no_shortcut_bypasses_the_aggregate_method_of_a_subclass(mode, wrappers, tiny, run_in):
    def loss(rule, name):
        experiment = tiny(federation={"mode": mode, "rounds": 1}, aggregation={"rule": rule, "wrappers": wrappers})
        return run_in(experiment, name).metrics["loss"]

    assert loss(Halved, "halved") != pytest.approx(loss("mean", "mean"), abs=1e-5)


class Watching(Mean):
    def aggregate(self, updates, weights, context):
        return super().aggregate(updates, weights, context)


@pytest.mark.ci
def test_a_subclass_of_the_mean_keeps_its_weights(tiny, run_in):
    tables = {"data": {"partition": "dirichlet"}, "federation": {"rounds": 1}}
    own = run_in(tiny(**tables, aggregation={"rule": Watching}), "own")
    assert own.metrics["loss"] == pytest.approx(run_in(tiny(**tables), "mean").metrics["loss"], abs=1e-6)


@pytest.mark.ci
def test_central_noise_refuses_a_subclass_that_may_change_the_sensitivity(tiny, run_in):
    with pytest.raises(SettingError, match="sensitivity of the mean"):
        run_in(tiny(aggregation={"rule": Halved}, privacy={"epsilon": 8.0, "unit": "participant"}), "halved")
