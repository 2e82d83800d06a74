"""A trial of a GAN's networks: whether they treat samples independently, and sample as they train."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from fedgen.errors import SettingError
from fedgen.generative.gan import Gan
from fedgen.generative.sampling import gan_of, hold
from fedgen.machine.device import HOST
from fedgen.machine.generator import own_generator, seed_generator
from fedgen.models.frozen_guard import guard_frozen
from fedgen.models.model import Model

SAMPLES = 8
"""In the batches of a trial."""


@dataclass(frozen=True)
class Call:
    """What one module of a network took and gave; `module` is its name, "" that of the network itself."""

    module: str
    kind: str
    inputs: tuple[Tensor, ...]
    outputs: tuple[Tensor, ...]


def check_networks(model: Model) -> None:
    """Raises SettingError where the networks of a GAN cannot give what they are trained to give."""
    if isinstance(model.module, Gan):
        with guard_frozen("the trial of model.networks", model.module):
            check_generator(gan_of(model))
            check_discriminator(gan_of(model))


def check_generator(gan: Gan) -> None:
    """Raises SettingError for a generator that does not draw samples as it was trained to draw them.

    gan: a module that nothing else uses.
    """
    gan.to(HOST)
    form = gan.design.form
    random = torch.Generator().manual_seed(0)
    z = torch.randn(2, SAMPLES, form.latent, generator=random)
    y = torch.arange(2 * SAMPLES).view(2, SAMPLES) % gan.design.classes
    _shake(gan.generator, random)
    _check_apart(gan.generator, "generator", (z[0], y[0]), (z[1], y[1]))
    trained = _calls(gan.generator, z[0], y[0])
    gan.generator.eval()
    if layer := _first_difference(trained, _calls(gan.generator, z[0], y[0]), whole=True):
        raise SettingError(
            f"model.networks: {layer} of the generator behaves differently in training and in sampling, so that these "
            "would not be what it was trained to give; leave it out (the latent numbers make samples differ), or "
            "normalise with GroupNorm or LayerNorm"
        )


def check_discriminator(gan: Gan) -> None:
    """Raises SettingError where the discriminator, or the objective's head on it, makes a sample's score depend on the
    other samples.

    gan: a module that nothing else uses.
    """
    gan.to(HOST)
    random = torch.Generator().manual_seed(0)
    first, second = torch.rand(2, SAMPLES, *gan.design.form.shape, generator=random)
    _shake(gan, random)
    _check_apart(gan.get_submodule("discriminator"), "discriminator", (first,), (second,))
    features = torch.randn(2, SAMPLES, gan.discriminator.features, generator=random)
    _check_apart(gan.head, "objective's head", (features[0],), (features[1],))


def _check_apart(network: nn.Module, part: str, first: Sequence[Tensor], second: Sequence[Tensor]) -> None:
    """Raises SettingError where the first sample of a training batch comes out otherwise beside other samples."""
    beside = [torch.cat([one[:1], other[1:]]) for one, other in zip(first, second, strict=True)]
    kept = {name: value.clone() for name, value in network.named_buffers()}
    alone = _calls(network, *first)
    hold(network, kept)  # a pass may change them, such as the singular vectors of a spectral norm
    if layer := _first_difference(alone, _calls(network, *beside), whole=False):
        raise SettingError(
            f"model.networks: {layer} of the {part} lets the samples of a training batch affect each other, so that a "
            "sample would depend on those that it is drawn or scored with; normalise with GroupNorm or LayerNorm, "
            "never over the batch"
        )


def _shake(network: nn.Module, random: torch.Generator) -> None:
    """Move every parameter, as a layer behind a weight of zero shows nothing. Frozen memory is shared, and stays."""
    for value in network.parameters():
        value.data = value.data + 0.1 * torch.randn(value.shape, generator=random)


def _calls(network: nn.Module, *batch: Tensor) -> list[Call]:
    """The calls of a pass over a batch, inner modules before those that they are in; every pass draws the same."""
    calls: list[Call] = []
    begun: list[tuple[Tensor, ...]] = []

    def begin(module: nn.Module, inputs: object) -> None:
        begun.append(tuple(_tensors(inputs)))

    def end(name: str) -> Callable[[nn.Module, object, object], None]:
        def note(module: nn.Module, inputs: object, outputs: object) -> None:
            calls.append(Call(name, type(module).__name__, begun.pop(), tuple(_tensors(outputs))))

        return note

    hooks = [module.register_forward_pre_hook(begin) for module in network.modules()]
    hooks += [module.register_forward_hook(end(name)) for name, module in network.named_modules()]
    try:
        with torch.no_grad(), own_generator():
            seed_generator(0)
            network(*batch)
    finally:
        for hook in hooks:
            hook.remove()
    return calls


def _tensors(value: object) -> Iterator[Tensor]:
    """Copies, as a later layer may write into them."""
    if isinstance(value, Tensor):
        yield value.detach().clone()
    elif isinstance(value, list | tuple):
        for each in value:
            yield from _tensors(each)


def _first_difference(calls: list[Call], others: list[Call], whole: bool) -> str:
    """The innermost layer that gives other numbers for the same ones, in words; "" where none does.

    whole: compares all samples, else the first of the batch alone.
    """
    for one, other in zip(calls, others, strict=False):
        if _same(one.inputs, other.inputs, whole) and not _same(one.outputs, other.outputs, whole):
            return f"layer {one.module!r} ({one.kind})" if one.module else f"the network {one.kind}"
    return ""


def _same(one: Sequence[Tensor], other: Sequence[Tensor], whole: bool) -> bool:
    return len(one) == len(other) and all(
        _close(a if whole else _of_first(a), b if whole else _of_first(b)) for a, b in zip(one, other, strict=True)
    )


def _of_first(value: Tensor) -> Tensor:
    """What belongs to the first sample, whose parts lie one behind the other."""
    return value[: len(value) // SAMPLES] if value.dim() and len(value) % SAMPLES == 0 else value


def _close(a: Tensor, b: Tensor) -> bool:
    if a.shape != b.shape:
        return False
    apart = a.double().nan_to_num() - b.double().nan_to_num()
    return not a.numel() or bool(apart.abs().max() <= 1e-4 * a.double().nan_to_num().abs().max())
