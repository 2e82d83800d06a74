"""Convolutions as matrix products, beside torch's own."""

from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor, nn
from torch.func import functional_call, grad, vmap
from torch.utils._python_dispatch import TorchDispatchMode

from fedgen.training.engines.convolution_products import AsProducts, convolving_on


class NoConvolutions(TorchDispatchMode):
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        assert func.overloadpacket is not torch.ops.aten.convolution
        return func(*args, **(kwargs or {}))


@st.composite
def layers(draw: st.DrawFn) -> tuple[nn.Module, tuple[int, ...]]:
    """(a convolution, the shape of a sample), of one to three dimensions."""
    sides = draw(st.integers(1, 3))
    turned = draw(st.booleans())

    def each(low: int, high: int) -> Any:
        return draw(st.tuples(*[st.integers(low, high)] * sides))

    groups = draw(st.integers(1, 2))
    inner, outer = groups * draw(st.integers(1, 2)), groups * draw(st.integers(1, 3))
    stride, dilation = each(1, 3), each(1, 2)
    options: dict[str, Any] = {"stride": stride, "dilation": dilation, "groups": groups, "bias": draw(st.booleans())}
    if turned:
        options["output_padding"] = [min(step, gap) - 1 for step, gap in zip(stride, dilation, strict=True)]
        options["padding"] = each(0, 1)
    else:
        options["padding"] = draw(st.sampled_from(["same", "valid"])) if set(stride) == {1} else each(0, 2)
    kinds = (
        (nn.ConvTranspose1d, nn.ConvTranspose2d, nn.ConvTranspose3d) if turned else (nn.Conv1d, nn.Conv2d, nn.Conv3d)
    )
    return kinds[sides - 1](inner, outer, each(1, 3), **options), (inner, *each(6, 8))


@pytest.mark.ci
@pytest.mark.filterwarnings("ignore:Using padding=.same.")
@given(layers(), st.integers(0, 99), st.booleans())
def test_matrix_products_match_torchs_convolutions(
    drawn: tuple[nn.Module, tuple[int, ...]], seed: int, common: bool
) -> None:
    layer, shape = drawn
    torch.manual_seed(seed)
    clients = 3
    x = torch.randn(clients, 2, *shape)
    weights = {
        name: torch.randn(*(() if common else (clients,)), *held.shape) for name, held in layer.named_parameters()
    }

    def loss(weights: dict[str, Tensor], x: Tensor) -> Tensor:
        made: Tensor = functional_call(layer, weights, (x,))
        return (made * torch.arange(made.numel()).view(made.shape).cos()).sum()

    def gradients() -> Any:
        return vmap(grad(loss, (0, 1)), (None if common else 0, 0))(weights, x)

    with AsProducts():
        found, found_x = gradients()
        with NoConvolutions():
            alone = layer(x[0, 0])
    expected, expected_x = gradients()
    torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-4)
    torch.testing.assert_close(found_x, expected_x, rtol=1e-4, atol=1e-4)
    torch.testing.assert_close(alone, layer(x[0, 0]), rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize(("device", "products"), [("cpu", False), ("cuda", True)])
def test_only_gpus_convolve_by_matrix_products(device: str, products: bool) -> None:
    assert isinstance(convolving_on(torch.device(device)), AsProducts) is products
