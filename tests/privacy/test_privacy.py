"""The accountant against closed forms and dp-accounting, and noise on statistics against its promise."""

from math import exp, inf
from pathlib import Path
from statistics import NormalDist
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgen import Experiment, run
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.geometry.statistics import statistics_of
from fedgen.geometry.uploads import SumsUpload
from fedgen.machine.exact_noise import GRID_BITS
from fedgen.privacy.accountant import epsilon, multiplier_for
from fedgen.privacy.noise import NoisySums


def test_zero_noise_gives_an_infinite_epsilon() -> None:
    assert epsilon(0.0, 1e-5) == inf


@pytest.mark.parametrize("wanted", [0.1, 1.0, 8.0, 50.0])
def test_the_multiplier_is_the_smallest_that_meets_the_target(wanted: float) -> None:
    multiplier = multiplier_for(wanted, 1e-5)
    assert epsilon(multiplier, 1e-5) <= wanted
    assert epsilon(0.999 * multiplier, 1e-5) > wanted


OF_DP_ACCOUNTING = {
    (0.5, 1e-3): 7.581279926592958, (0.5, 1e-5): 9.997256150242432, (0.5, 1e-8): 12.74924640438469,
    (1.0, 1e-3): 3.138670552625377, (1.0, 1e-5): 4.3771781000249295, (1.0, 1e-8): 5.776098383915925,
    (2.0, 1e-3): 1.3522762506682184, (2.0, 1e-5): 1.99309140790881, (2.0, 1e-8): 2.7076063387057214,
    (4.0, 1e-3): 0.5920067218930297, (4.0, 1e-5): 0.9263415237343745, (4.0, 1e-8): 1.2926800723570213,
    (16.0, 1e-3): 0.11103208821470288, (16.0, 1e-5): 0.2041483995738306, (16.0, 1e-8): 0.30129696305167863,
}  # fmt: skip
"""(multiplier, delta) -> epsilon by dp-accounting 0.6.0, in an environment of its own, as it asks for attrs < 24:

from dp_accounting import GaussianDpEvent
from dp_accounting.pld import PLDAccountant
accountant = PLDAccountant()
accountant.compose(GaussianDpEvent(multiplier))
accountant.get_epsilon(delta)
"""


@pytest.mark.parametrize(("multiplier", "delta"), OF_DP_ACCOUNTING)
def test_the_accountant_has_the_figures_of_dp_accounting(multiplier: float, delta: float) -> None:
    assert epsilon(multiplier, delta) == pytest.approx(OF_DP_ACCOUNTING[multiplier, delta], rel=1e-6)


@pytest.mark.ci
@given(st.floats(0.1, 1e3), st.floats(1e-6, 0.4))
@settings(max_examples=100, deadline=None)
def test_epsilon_and_delta_lie_on_the_gaussian_privacy_curve(multiplier: float, delta: float) -> None:
    """Balle and Wang's delta at that epsilon, by plain normal laws where these still have digits."""
    spent = epsilon(multiplier, delta)
    near = 1 / (2 * multiplier) - spent * multiplier
    far = -1 / (2 * multiplier) - spent * multiplier
    found = NormalDist().cdf(near) - (exp(min(spent, 10)) * NormalDist().cdf(far))
    if not spent:
        assert found <= delta * 1.0001
    elif spent < 10:
        assert found == pytest.approx(delta, rel=1e-2, abs=1e-13)


def noisy(participants: int = 5, wanted: float = 2.0) -> NoisySums:
    return NoisySums(SumsUpload(3, 4, shared=True), epsilon=wanted, delta=1e-5, clip=2.0, participants=participants)


def test_one_sample_moves_the_sums_by_no_more_than_the_noise_allows() -> None:
    """In units of the noise's deviations a sample's row has a length of at most 1 / multiplier."""
    noise, generator = noisy(), torch.Generator().manual_seed(0)
    for _ in range(50):
        x = noise.clip_samples(5 * torch.randn(1, 4, generator=generator, dtype=torch.float64))
        row = noise.sums.encode(statistics_of(x, torch.tensor([1]), 3))
        assert (row / noise.deviations).norm() <= 1 / noise.multiplier + 1e-9
    longest = torch.tensor([[2.0, 0, 0, 0]])
    row = noise.sums.encode(statistics_of(longest, torch.tensor([1]), 3))
    assert (row / noise.deviations).norm() == pytest.approx(1 / noise.multiplier)


@pytest.mark.ci
def test_the_noise_shares_of_all_participants_add_up_to_the_full_noise() -> None:
    noise = noisy(participants=4)
    zeros = torch.zeros(4, 4_000, noise.sums.layout.size, dtype=torch.float64)
    total = torch.stack([noise.with_noise(own) for own in zeros]).sum(0)
    torch.testing.assert_close(total.std(0), noise.deviations, rtol=0.06, atol=0)


def test_any_value_that_a_participant_sends_is_possible_with_other_samples() -> None:
    """Somebody knows all samples but one: each number that is sent can be sent without it, too."""
    noise = NoisySums(
        SumsUpload(3, 4, shared=True), epsilon=1.0, delta=1e-5, clip=2.0, participants=5, full_noise_each=True
    )
    x, y = torch.randn(30, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0)), torch.arange(30) % 3
    rows = torch.stack([noise.sums.encode(statistics_of(noise.clip_samples(x[:n]), y[:n], 3)) for n in (30, 29)])
    finest = 2.0 ** (noise.deviations.log2().floor() - GRID_BITS)
    sent = noise.with_noise(rows) / finest
    assert torch.equal(sent, sent.round())


def experiment(**ggeur: Any) -> Experiment:
    chosen = {"name": "ggeur", "upload": "second_moment", "clip": 6.0, **ggeur}
    return Experiment(
        data={"clients": 8, "partition": {"name": "label_skew"}},
        model={"name": "logistic"},
        training={"wrappers": [chosen]},
        federation={"rounds": 0},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )


@pytest.mark.ci
@pytest.mark.parametrize(("noise", "equal"), [("system", False), ("repeatable", True)])
def test_two_runs_of_one_file_differ_by_their_noise(noise: str, equal: bool, tmp_path: Path) -> None:
    chosen = experiment(epsilon=8.0).replace(privacy={"noise": noise}, tracking={"report": True})
    results = [run(chosen, tmp_path / str(number)) for number in range(2)]
    assert (results[0].sha256 == results[1].sha256) == equal
    page = (results[0].folder / "report.html").read_text()
    assert ("for simulations only" in page) == equal
    assert run(experiment(), tmp_path / "plain").sha256 == run(experiment(), tmp_path / "again").sha256


@pytest.mark.ci
@pytest.mark.parametrize("wanted", [1e-9, 1e-4, 1e-2, 1e5, 1e200])
def test_every_epsilon_works(wanted: float, tmp_path: Path) -> None:
    assert epsilon(multiplier_for(wanted, 1e-5), 1e-5) <= wanted
    assert run(experiment(epsilon=wanted), tmp_path / "run").state == "completed"


def test_the_privacy_table_does_not_change_the_identity_of_older_runs() -> None:
    assert Experiment().identity == Experiment(privacy={"noise": "system"}).identity
    assert Experiment().identity != Experiment(privacy={"noise": "repeatable"}).identity


@pytest.mark.ci
def test_a_smaller_epsilon_costs_more_accuracy(tmp_path: Path) -> None:
    accuracies = [
        run(experiment(epsilon=wanted), tmp_path / str(wanted)).metrics["accuracy"] for wanted in (1e6, 8.0, 0.01)
    ]
    assert accuracies[0] > 0.85
    assert accuracies[0] > accuracies[1] > 0.5
    assert accuracies[2] < accuracies[1]


@pytest.mark.ci
def test_epsilon_needs_sums_of_clipped_samples() -> None:
    for wrong in ({"clip": None}, {"precision": "float16"}, {"pooling": "bounded"}, {"prototypes": 3}):
        with pytest.raises(SettingError, match=r"epsilon = 8\.0 covers only sums of clipped samples"):
            Federation(experiment(**{"epsilon": 8.0, **wrong}))


@pytest.mark.ci
def test_the_report_names_epsilon(tmp_path: Path) -> None:
    chosen = experiment(epsilon=8.0).replace(federation={"rounds": 0}, tracking={"report": True})
    page = (run(chosen, tmp_path / "run").folder / "report.html").read_text()
    assert "are (8, 1e-05)-differentially private for every sample" in page
