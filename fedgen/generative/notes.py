"""Notes on custom networks of a GAN whose last activation or labels do not fit the experiment."""

from collections.abc import Iterator

import torch
from torch import Tensor

from fedgen.basics.notes import Topic
from fedgen.custom.bugs import suppress_unless_bug
from fedgen.generative.custom_networks import PlainGenerator
from fedgen.generative.gan import RANGES, Gan, Output
from fedgen.generative.output_range import output_range

ACTIVATIONS = {"unit": "sigmoid", "symmetric": "tanh"}


def network_notes(gan: Gan, x: Tensor) -> Iterator[str]:
    """Yield the notes for training samples like x[s, ...]."""
    if isinstance(gan.generator, PlainGenerator):
        yield from _range_notes(_generator_range(gan), x)
        if gan.design.classes > 1 and not gan.conditional:
            yield Topic.GAN.warning(
                "model.generator and model.discriminator do not both take labels, so a sample need not belong to the "
                "class of its label, and TSTR accuracies mean nothing; for a conditional GAN, write forward(z, y) and "
                "forward(x, y)"
            )
        return
    output = gan.design.form.output
    if output != "linear" and (own := _generator_range(gan)) != "linear":
        yield Topic.GAN.warning(
            f"the generator of model.networks ends in a {ACTIVATIONS[own]}, and model.output = {output!r} adds a "
            f'{ACTIVATIONS[output]}, which narrows the range of its samples; set model.output = "linear"'
        )
    if _gives_probabilities(gan):
        yield Topic.GAN.warning(
            "the discriminator of model.networks ends in a sigmoid, and its probability is taken for a logit, which "
            "spoils training; remove the sigmoid, or pass ordinary modules as model.generator and model.discriminator"
        )


def _range_notes(output: Output, x: Tensor) -> Iterator[str]:
    low, high = RANGES.get(output, (-torch.inf, torch.inf))
    least, greatest = float(x.min()), float(x.max())
    if least < low - 1e-6 or greatest > high + 1e-6:
        yield Topic.GAN.warning(
            f"model.generator ends in a {ACTIVATIONS[output]}, so its samples lie in {low:g} .. {high:g}, and those of "
            f"the data reach {least:.3g} .. {greatest:.3g}; scale the data to that range, or remove the activation"
        )


def _generator_range(gan: Gan) -> Output:
    z = torch.zeros(2, gan.design.form.latent)
    with suppress_unless_bug():  # a network may refuse such values
        return output_range(gan.generator, lambda generator: generator(z, torch.zeros(2, dtype=torch.int64)))
    return "linear"


def _gives_probabilities(gan: Gan) -> bool:
    x = torch.zeros(2, *gan.design.form.shape)
    with suppress_unless_bug():
        return output_range(gan.get_submodule("discriminator"), lambda module: module(x)[0]) == "unit"
    return False
