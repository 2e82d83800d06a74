"""Every written layer against torch's own forward and backward, by being registered."""

from collections.abc import Callable

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor, nn

from fedgen.errors import SettingError
from fedgen.generative.gan import SpectralConv2d, SpectralLinear
from fedgen.training.engines.backward.layers import Chain, chain_of
from fedgen.training.engines.backward.products import WRITTEN

IMAGE, VECTOR = (4, 6, 7), (5,)

CASES: dict[type[nn.Module], list[tuple[Callable[[], nn.Module], tuple[int, ...]]]] = {
    nn.Linear: [(lambda: nn.Linear(5, 4), VECTOR), (lambda: nn.Linear(5, 4, bias=False), VECTOR)],
    SpectralLinear: [(lambda: SpectralLinear(5, 4), VECTOR), (lambda: SpectralLinear(5, 1), VECTOR)],
    nn.Conv2d: [
        (lambda: nn.Conv2d(4, 6, 3), IMAGE),
        (lambda: nn.Conv2d(4, 6, (2, 3), stride=(2, 1), padding=(1, 0), bias=False), IMAGE),
        (lambda: nn.Conv2d(4, 6, 3, dilation=2, groups=2), IMAGE),
        (lambda: nn.Conv2d(1, 6, 4, 2, 1), (1, 8, 8)),
        (lambda: nn.Conv2d(6, 1, 4, 2, 1), (6, 8, 8)),
    ],
    SpectralConv2d: [
        (lambda: SpectralConv2d(4, 6, 4, 2, 1), IMAGE),
        (lambda: SpectralConv2d(1, 6, 4, 2, 1), (1, 8, 8)),
        (lambda: SpectralConv2d(6, 7, 3, 1, 1), (6, 5, 5)),
    ],
    nn.ConvTranspose2d: [
        (lambda: nn.ConvTranspose2d(4, 6, 4, 2, 1), IMAGE),
        (lambda: nn.ConvTranspose2d(4, 1, 4, 2, 1), IMAGE),
        (lambda: nn.ConvTranspose2d(4, 3, (3, 2), (2, 3), (0, 1), output_padding=(1, 0), bias=False), IMAGE),
        (lambda: nn.ConvTranspose2d(4, 6, 3, groups=2), IMAGE),
    ],
    nn.LayerNorm: [
        (lambda: nn.LayerNorm(5), VECTOR),
        (lambda: nn.LayerNorm((6, 7)), IMAGE),
        (lambda: nn.LayerNorm(5, elementwise_affine=False), VECTOR),
        (lambda: nn.LayerNorm(5, bias=False), VECTOR),
    ],
    nn.GroupNorm: [
        (lambda: nn.GroupNorm(1, 4), IMAGE),
        (lambda: nn.GroupNorm(2, 4), IMAGE),
        (lambda: nn.GroupNorm(2, 4, affine=False), IMAGE),
    ],
    nn.ReLU: [(nn.ReLU, VECTOR), (nn.ReLU, IMAGE)],
    nn.LeakyReLU: [(nn.LeakyReLU, IMAGE), (lambda: nn.LeakyReLU(0.2), VECTOR), (lambda: nn.LeakyReLU(-0.5), VECTOR)],
    nn.Tanh: [(nn.Tanh, IMAGE)],
    nn.Sigmoid: [(nn.Sigmoid, IMAGE)],
    nn.Flatten: [(nn.Flatten, IMAGE)],
    nn.Unflatten: [(lambda: nn.Unflatten(1, (2, 3, 1)), (6,)), (lambda: nn.Unflatten(1, (1, 3, 2)), (6,))],
    nn.Identity: [(nn.Identity, VECTOR)],
}

CHAINS: list[tuple[Callable[[], nn.Module], tuple[int, ...]]] = [
    (lambda: nn.Sequential(nn.Linear(5, 6), nn.LeakyReLU(0.2), nn.Tanh(), nn.ReLU(), nn.Linear(6, 2)), VECTOR),
    (lambda: nn.Sequential(nn.LeakyReLU(-0.5), nn.Linear(5, 6), nn.LeakyReLU(-0.5), nn.ReLU()), VECTOR),
    (
        lambda: nn.Sequential(
            SpectralConv2d(4, 6, 3, 1, 1), nn.LeakyReLU(0.2), nn.GroupNorm(2, 6), nn.ReLU(), nn.Flatten(), nn.Tanh()
        ),
        IMAGE,
    ),
    (
        lambda: nn.Sequential(
            nn.Linear(5, 8),
            nn.Unflatten(1, (2, 2, 2)),
            nn.GroupNorm(1, 2),
            nn.ReLU(),
            nn.ConvTranspose2d(2, 1, 4, 2, 1),
        ),
        VECTOR,
    ),
    (lambda: nn.Sequential(nn.Linear(5, 8), nn.Unflatten(1, (2, 2, 2)), nn.ConvTranspose2d(2, 1, 4, 2, 1)), VECTOR),
]

EACH_CASE = [*(case for cases in CASES.values() for case in cases), *CHAINS]


def test_every_written_layer_has_cases() -> None:
    assert set(CASES) == set(WRITTEN)


def passed(
    chain: Chain, module: nn.Module, x: Tensor, dy: Tensor | None
) -> tuple[Tensor, Tensor | None, dict[str, Tensor]]:
    """(y, dx, gradients of the parameters, NaN where none was written)."""
    values = {f"here.{name}": value.detach() for name, value in module.named_parameters()}
    slopes = {name: torch.full_like(value, torch.nan) for name, value in values.items()}
    with torch.no_grad():
        ready = chain.ready(values)
        y, saved = chain.forward(ready, x.clone())
        made = y.clone()
        dx = chain.backward(ready, saved, torch.ones_like(y) if dy is None else dy.clone(), slopes, True)
        fixed, saved = chain.forward(ready, x.clone())
        alone = chain.backward(ready, saved, torch.ones_like(y) if dy is None else dy.clone(), None, True)
    torch.testing.assert_close(fixed, made)
    torch.testing.assert_close(alone, dx, rtol=1e-4, atol=1e-5)
    return made, dx, slopes


@pytest.mark.ci
@pytest.mark.parametrize(("make", "shape"), EACH_CASE, ids=range(len(EACH_CASE)))
@given(b=st.integers(1, 4), seed=st.integers(0, 99))
def test_layer_matches_torch(make: Callable[[], nn.Module], shape: tuple[int, ...], b: int, seed: int) -> None:
    torch.manual_seed(seed)
    module = make()
    x = torch.randn(b, *shape)
    inputs = x.clone().requires_grad_()
    outputs = module(inputs)
    dy = torch.randn(outputs.shape)
    expected = torch.autograd.grad(outputs, [inputs, *module.parameters()], dy)
    y, dx, slopes = passed(chain_of(module, "here."), module, x, dy)
    torch.testing.assert_close(y, outputs.detach(), rtol=1e-4, atol=1e-5)
    torch.testing.assert_close(dx, expected[0], rtol=1e-3, atol=1e-4)
    for (name, _), slope in zip(module.named_parameters(), expected[1:], strict=True):
        torch.testing.assert_close(slopes[f"here.{name}"], slope, rtol=1e-3, atol=1e-4)


def test_a_weight_of_zeros_stays_finite() -> None:
    module = SpectralLinear(5, 4)
    nn.init.zeros_(module.weight)
    _, dx, slopes = passed(chain_of(module, "here."), module, torch.randn(2, 5), None)
    assert dx is not None
    assert (dx == 0).all()
    assert all(slope.isfinite().all() for slope in slopes.values())


def test_other_layers_are_refused() -> None:
    with pytest.raises(SettingError, match="no layer Softmax"):
        chain_of(nn.Sequential(nn.Linear(2, 2), nn.Softmax(1)), "here.")
    with pytest.raises(SettingError, match="zeros as padding only"):
        chain_of(nn.Conv2d(1, 1, 3, padding="same"), "here.")
