"""Adapts the ordinary modules of `model.generator` and `model.discriminator` to the interfaces of a GAN."""

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import product
from math import prod
from typing import Literal

import torch
from torch import Tensor, nn

from fedgen.basics.annotations import signature_of
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.cuda_redirection import cuda_as_host, make_anywhere
from fedgen.custom.torchscript import refuse_compiled
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import SettingError
from fedgen.generative.base import GanNetworks, Shape, one_hot
from fedgen.generative.output_range import output_range
from fedgen.machine.random_generator import own_global_generators
from fedgen.settings.choice import Choice, build_nested

MODULES = "modules"
"""The name under which a model card lists these networks."""

LABEL_NAMES = re.compile("^[yc]$|label|cond|class|target")
"""Matches the names of optional parameters of `forward` that get the labels."""

TRIED = 3
"""The number of samples in a trial."""

PROBABILITIES = 1e-30, 1 - 2**-24
"""The probabilities whose logits are finite in float32."""

LabelForm = Literal["none", "indices", "one_hot", "planes"]


@dataclass(frozen=True)
class Inputs:
    """How a module takes a batch: in the `shape` of one input, and with labels as int64[b], [b, c] or [b, c, 1, 1]."""

    shape: Shape
    labels: LabelForm
    classes: int

    def call(self, module: nn.Module, x: Tensor, y: Tensor) -> Tensor:
        arguments = [x.reshape(-1, *self.shape)]
        if self.labels == "indices":
            arguments.append(y)
        elif self.labels != "none":
            encoded = one_hot(y, self.classes, x)
            arguments.append(encoded[..., None, None] if self.labels == "planes" else encoded)
        outputs: Tensor = module(*arguments)
        return outputs


class PlainGenerator(nn.Module):
    """(z[b, latent], y[b]) -> x[b, *shape], by the user's `module`."""

    def __init__(self, module: nn.Module, inputs: Inputs, shape: Shape) -> None:
        super().__init__()
        self.module = module
        self.inputs = inputs
        self.shape = shape
        self.takes_labels = inputs.labels != "none"

    def forward(self, z: Tensor, y: Tensor) -> Tensor:
        return self.inputs.call(self.module, z, y).reshape(z.shape[0], *self.shape)


class PlainDiscriminator(nn.Module):
    """(x[b, ...], y[b]) -> (realness[b], features[b, 0]), by the user's `module`. Probabilities become logits."""

    features = 0

    def __init__(self, module: nn.Module, inputs: Inputs, gives_probabilities: bool) -> None:
        super().__init__()
        self.module = module
        self.inputs = inputs
        self.gives_probabilities = gives_probabilities
        self.takes_labels = inputs.labels != "none"

    def forward(self, x: Tensor, y: Tensor | None = None) -> tuple[Tensor, Tensor]:
        scores = self.inputs.call(self.module, x, x if y is None else y).reshape(x.shape[0])
        if self.gives_probabilities:
            probabilities = scores.float().clamp(*PROBABILITIES)
            scores = probabilities.log() - (-probabilities).log1p()
        return scores, scores.new_zeros(x.shape[0], 0)


@dataclass(frozen=True)
class PlainNetworks(GanNetworks):
    """The user's two modules, classes or factories, for noise of the shape `latent` and samples of `shape`.

    Trials on modules of their own find out once how they are called, so the trained ones start unchanged.
    """

    of_generator: Choice
    of_discriminator: Choice
    latent: Shape
    classes: int
    shape: Shape

    def generator(self, latent: int, classes: int, shape: Shape) -> PlainGenerator:
        return PlainGenerator(_build("generator", self.of_generator), self._generator_inputs, shape)

    def discriminator(self, shape: Shape) -> PlainDiscriminator:
        return PlainDiscriminator(_build("discriminator", self.of_discriminator), *self._discriminator_form)

    @cached_property
    def _generator_inputs(self) -> Inputs:
        with own_global_generators():
            module = _build("generator", self.of_generator)
        fits = [(TRIED, *self.shape), (TRIED, prod(self.shape))]
        wanted = f"give samples {[TRIED, *self.shape]}, as the data have them, for noise of the shape model.latent"
        return self._find_inputs("generator", module, [self.latent], fits.__contains__, wanted)

    @cached_property
    def _discriminator_form(self) -> tuple[Inputs, bool]:
        with own_global_generators():
            module = _build("discriminator", self.of_discriminator)
        shapes = [self.shape, (prod(self.shape),)]
        wanted = "give one score for each sample of the data"
        inputs = self._find_inputs("discriminator", module, shapes, lambda shape: prod(shape) == TRIED, wanted)
        return inputs, output_range(module, partial(self._try, inputs)) == "unit"

    def _find_inputs(
        self, key: str, module: nn.Module, shapes: list[Shape], fits: Callable[[Shape], bool], wanted: str
    ) -> Inputs:
        """Return the first way to call a module whose result `fits`. Raises SettingError about the most usual way."""
        problems = []
        for shape, labels in product(shapes, _label_forms(module, self.classes)):
            inputs = Inputs(shape, labels, self.classes)
            given = f"given {[TRIED, *shape]}" + (f" and labels below {self.classes}" if labels != "none" else "")
            try:
                with torch.no_grad(), own_global_generators(), cuda_as_host():
                    result: object = self._try(inputs, module)
            except Exception as error:
                raise_if_bug()
                problems.append(f"{given}, it raised {format_exception(error)}")
                continue
            if isinstance(result, Tensor) and fits(tuple(result.shape)):
                return inputs
            gave = [*result.shape] if isinstance(result, Tensor) else f"a {type(result).__name__}"
            problems.append(f"{given}, it gave {gave}")
        raise SettingError(f"model.{key} {type(module).__name__} must {wanted}; {problems[0]}")

    def _try(self, inputs: Inputs, module: nn.Module) -> Tensor:
        x = torch.rand(TRIED, *inputs.shape, generator=torch.Generator().manual_seed(0))
        return inputs.call(module, x, (self.classes - 1 - torch.arange(TRIED)).clamp_min(0))


def takes_labels(generator: Choice) -> bool:
    """Return whether the user's generator may take labels, if the data have several classes."""
    with own_global_generators():
        return {*_label_forms(_build("generator", generator), classes=2)} != {"none"}


def _build(key: str, choice: Choice) -> nn.Module:
    module: object = make_anywhere(partial(build_nested, "model", choice))
    if not isinstance(module, nn.Module):
        raise SettingError(
            f"model.{key} {choice.name!r} must be a torch.nn.Module, its class, or a function that creates one; it "
            f"gave {type(module).__name__}"
        )
    refuse_compiled(module)
    return module.cpu()


def _label_forms(module: nn.Module, classes: int) -> Iterator[LabelForm]:
    """Yield the forms in which the second parameter of `forward` may take the labels."""
    parameters = signature_of(module.forward).parameters.values()
    positional = [each for each in parameters if each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD)]
    second = positional[1] if len(positional) > 1 else None
    is_required = second is not None and second.default is second.empty
    if is_required or (second is not None and classes > 1 and LABEL_NAMES.search(second.name)):
        yield from ("indices", "one_hot", "planes")
    if not is_required:
        yield "none"
    if second is None and any(each.kind == each.VAR_POSITIONAL for each in parameters):  # such as DataParallel
        yield "indices"
