"""The ledger: what releases cost together, who paid, and that runs keep it."""

from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import replace
from math import inf, sqrt
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgen.federation import Federation
from fedgen.privacy.accountant import epsilon
from fedgen.privacy.ledger import Ledger, PrivacyCost, epsilon_of
from fedgen.privacy.release import clip_rows
from fedgen.server.store import checkpoint
from fedgen.settings.experiment import Experiment
from fedgen.tracking.result import Result

DELTA = 1e-5


@pytest.mark.ci
@given(st.lists(st.floats(0.5, 50), min_size=1, max_size=5), st.integers(1, 9))
@settings(max_examples=100, deadline=None)
def test_gaussian_releases_compose_to_one_gaussian_release(multipliers: list[float], times: int) -> None:
    entries = [PrivacyCost("a mean", each, times=times) for each in multipliers]
    one = 1 / sqrt(times * sum(each**-2 for each in multipliers))
    assert epsilon_of(entries, DELTA) == pytest.approx(epsilon(one, DELTA), rel=1e-9)


@pytest.mark.ci
@given(st.lists(st.tuples(st.sampled_from([1.0, 2.0, 3.0]), st.lists(st.integers(0, 9), max_size=6)), max_size=10))
@settings(max_examples=100, deadline=None)
def test_the_accounts_are_those_that_no_client_exceeds(charges) -> None:
    ledger, by_client = Ledger(), defaultdict(Counter)
    for multiplier, clients in charges:
        ledger = ledger.with_charges([PrivacyCost("a mean", multiplier)], torch.tensor(clients, dtype=torch.int64))
        for client in clients:
            by_client[client][multiplier] += 1
    paid = by_client.values()
    expected = {tuple(sorted(own.items())) for own in paid if not any(other > own for other in paid)}
    accounts = [tuple((cost.multiplier, cost.times) for cost in account) for account in ledger.accounts()]
    assert sorted(accounts) == sorted(expected)


def test_sample_level_noise_guarantees_nothing_to_a_participant() -> None:
    entries = [PrivacyCost("counts", 2.0), PrivacyCost("updates", 4.0, "participant")]
    assert epsilon_of(entries, DELTA, "participant") == inf
    assert epsilon_of(entries[1:], DELTA, "participant") == epsilon(4.0, DELTA)
    assert epsilon_of(entries, DELTA, "sample") == pytest.approx(epsilon(sqrt(2), DELTA)), "another one: twice as far"
    assert epsilon_of([], DELTA) == 0


@pytest.mark.ci
@pytest.mark.parametrize("name", ["central", "local"])
def test_a_release_is_charged_for_its_sensitivity_to_replacing_one_update(
    name: str, tiny: Callable[..., Experiment]
) -> None:
    """Of one participant of 12, whose update points the other way."""
    release = Federation(tiny(privacy={"release": {"name": name, "clip": 3.0, "multiplier": 0.5}})).privacy_mechanism
    rows = torch.full((12, 4), 9.0)
    other = rows.clone()
    other[0] *= -1
    moved = float((clip_rows(rows, 3.0) - clip_rows(other, 3.0)).norm())
    federation = Federation(tiny())
    context = federation.mechanism_context(torch.arange(12), torch.ones(12), federation.method.layout, 0, reduce="mean")
    if name == "central":
        moved *= context.largest
        sent = torch.stack([release.combined(torch.zeros(4), context) for _ in range(4000)])
    else:
        sent = release.sent(torch.zeros(4000, 4), context)
    (charged,) = release.spent(replace(context, aggregates=1))
    assert charged.multiplier == pytest.approx(float(sent.std()) / moved, rel=0.05)
    assert epsilon_of([charged], DELTA, "participant") == epsilon_of([charged], DELTA, "sample")


def test_a_ledger_of_an_earlier_format_is_recomputed() -> None:
    """Noise of `central` and `local` was compared with an update of zeros, and is half as much against another one."""
    names = (
        '{"what": "updates", "multiplier": 2.0, "unit": "participant", "rate": 1.0, "times": 1}',
        '{"what": "counts", "multiplier": 2.0, "unit": "sample", "rate": 1.0, "times": 1}',
    )
    ledger = Ledger.restore({name: torch.tensor([[0], [3]]) for name in names})
    assert sorted(kind.multiplier for kind in ledger.paid) == [1.0, 2.0]
    assert Ledger.restore(ledger.tensors()).accounts() == ledger.accounts()


def test_a_release_without_noise_is_no_privacy() -> None:
    assert epsilon_of([PrivacyCost("counts", 2.0), PrivacyCost("names", 0.0)], DELTA) == inf


def test_the_client_with_the_highest_cost_determines_epsilon() -> None:
    update = PrivacyCost("updates", 10.0, "participant")
    ledger = Ledger()
    for clients in ([0, 1], [1, 2], [3, 1]):
        ledger = ledger.with_charges([update], torch.tensor(clients))
    assert ledger.accounts() == [(replace(update, times=3),)]
    assert ledger.epsilon(DELTA, "participant") == pytest.approx(epsilon(10 / sqrt(3), DELTA))
    both = ledger.with_charges([PrivacyCost("counts", 1.0)], torch.tensor([2]))
    assert len(both.accounts()) == 2, "neither has paid all that the other one has"
    assert Ledger.restore(both.tensors()).accounts() == both.accounts()


@pytest.mark.ci
def test_noisy_statistics_are_charged_and_kept(tiny: Callable[..., Experiment], run_in: Callable[..., Result]) -> None:
    ggeur: dict[str, Any] = {"name": "ggeur", "epsilon": 8.0, "clip": 6.0, "start": "none", "upload": "second_moment"}
    result = run_in(tiny(training={"wrappers": [ggeur]}), "noisy")
    loaded = checkpoint.load_newest(result.folder)
    assert loaded is not None
    assert loaded[0].ledger.epsilon(DELTA, "sample") == pytest.approx(8.0, rel=1e-5)
