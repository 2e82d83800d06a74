"""The model "gan": a generator and a discriminator from an experiment file."""

from dataclasses import dataclass, replace
from functools import cached_property
from math import prod
from typing import Annotated, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor, nn

from fedgen.basics.debugging import skipped_when_debugging
from fedgen.basics.idle import NoEffect
from fedgen.custom.cuda_redirection import cuda_as_host
from fedgen.custom.origin import is_custom
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import SettingError
from fedgen.generative.base import GanNetworks, Objective, Shape
from fedgen.generative.custom_networks import PlainNetworks, takes_labels
from fedgen.generative.gan import Design, Gan, Output, SampleForm
from fedgen.generative.module_tensors import load_into
from fedgen.generative.objectives.adc import Adc
from fedgen.machine.random_generator import isolated_rng, seed_rng
from fedgen.registry import register
from fedgen.settings.choice import Choice, Count, PartKind, build_nested, name_of

MLP, ADC = Choice(name="mlp"), Choice(name="adc")


@register("model", "gan")
@dataclass(frozen=True, kw_only=True)
class GanModel:
    """A conditional GAN: a generator of labelled samples and its discriminator, trained in alternation."""

    ignored_settings: ClassVar[tuple[NoEffect, ...]] = (
        NoEffect(
            ("networks",),
            ", as {generator} takes their place",
            when=lambda values: values["generator"] and name_of(values["networks"]) != MLP.name,
            refused=True,
        ),
        NoEffect(
            ("output",),
            ", as {generator} has its own last activation",
            # Runs store "unit" for such a generator, so only "symmetric" is certainly the user's.
            when=lambda values: values["generator"] and values["output"] == "symmetric",
        ),
    )
    generator: Annotated[
        Annotated[Choice, PartKind("model")] | None,
        Field(description="custom generator G(z) or G(z, y) in place of `networks`: a module, class or factory"),
    ] = None
    discriminator: Annotated[
        Annotated[Choice, PartKind("model")] | None,
        Field(description="its discriminator D(x) or D(x, y), which gives one logit or probability per sample"),
    ] = None
    networks: Annotated[
        Choice,
        PartKind("gan_networks"),
        Field(description="generator and discriminator, or a custom pair as 'module:Class'; for fedsyn: classwise_mlp"),
    ] = MLP
    objective: Annotated[
        Choice,
        PartKind("objective"),
        Field(
            description="GAN objective, including the conditioning on labels; default with `generator`: non_saturating"
        ),
    ] = ADC
    augment: Annotated[
        tuple[Annotated[Choice, PartKind("augmentation")], ...],
        Field(
            strict=False,
            description="augmentations of real and generated samples before the discriminator, in this order",
        ),
    ] = ()
    vary: Annotated[
        tuple[Annotated[Choice, PartKind("augmentation")], ...],
        Field(strict=False, description="augmentations applied when sampling, not in training"),
    ] = ()
    latent: Annotated[
        Count | Annotated[tuple[Count, ...], Field(strict=False, min_length=1)],
        Field(description="dimension of the latent vector, or the shape in which `generator` takes it"),
    ] = 64
    output: Annotated[
        Output | Literal["auto"],
        Field(
            description="range of the samples: unit is 0 to 1, symmetric is -1 to 1, linear is unbounded; auto: linear "
            "for tables and samples beyond 0 to 1, else unit"
        ),
    ] = "auto"

    diversity: Annotated[
        float,
        Field(
            ge=0, description="weight of the generator's diversity loss, which penalises similar samples of one label"
        ),
    ] = 0.0

    display_name = "GAN"

    def module(self, input_shape: Shape, outputs: int) -> Gan:
        """Build the GAN for `outputs` classes."""
        is_plain = self.generator is not None or self.discriminator is not None
        networks = self.networks_for(input_shape, outputs)
        latent = prod(self.latent_shape)
        objective: Objective = build_nested("objective", self.objective)
        augmentations = tuple(build_nested("augmentation", each) for each in self.augment)
        variations = tuple(build_nested("augmentation", each) for each in self.vary)
        output = "unit" if self.output == "auto" else self.output  # before a run has resolved it
        form = SampleForm(latent, input_shape, "linear" if is_plain else output, variations)
        design = Design(objective, augmentations, outputs, form, self.diversity)
        if is_plain and objective.conditional and not is_custom(objective):
            raise SettingError(
                f"model.objective {Choice.model_validate(self.objective).name!r} needs the features of the "
                'discriminator, and model.discriminator gives only a score; choose "non_saturating" or "wgan_gp"'
            )
        generator = networks.generator(latent, outputs, input_shape)
        gan = Gan(generator, networks.discriminator(input_shape), design)
        for variation in variations:
            variation.width(input_shape)  # refuses samples that it cannot change
        if not is_plain:
            _check(gan, Choice.model_validate(self.networks).name)
        with cuda_as_host(is_plain):
            mixes_samples = _mixes_samples(gan)
        gan.design = replace(design, separate=mixes_samples or is_plain)
        gan.mixes_samples = mixes_samples or (isinstance(objective, Adc) and objective.adjusted)
        return gan

    def takes_labels(self) -> bool:
        """Return whether the generator may take labels, if the data have several classes."""
        return self.generator is None or takes_labels(Choice.model_validate(self.generator))

    @property
    def latent_shape(self) -> Shape:
        return (self.latent,) if isinstance(self.latent, int) else tuple(self.latent)

    def networks_for(self, shape: Shape, classes: int) -> GanNetworks:
        """Return the maker of both networks. Raises SettingError if the settings name only one."""
        if self.generator is None and self.discriminator is None:
            networks: GanNetworks = build_nested("gan_networks", self.networks)
            return networks
        if self.generator is None or self.discriminator is None:
            lacking = "generator" if self.generator is None else "discriminator"
            raise SettingError(f"model.generator and model.discriminator go together; set model.{lacking} too")
        choices = Choice.model_validate(self.generator), Choice.model_validate(self.discriminator)
        return self._tried.setdefault((shape, classes), PlainNetworks(*choices, self.latent_shape, classes, shape))

    @cached_property
    def _tried(self) -> dict[tuple[Shape, int], PlainNetworks]:
        """The makers by the shape and the classes of the samples, so that their trials run once."""
        return {}


@skipped_when_debugging(True)
def _mixes_samples(gan: Gan) -> bool:
    """Return whether a sample's score depends on the rest of its batch. The module and its buffers stay unchanged."""
    discriminator, shape = gan.get_submodule("discriminator"), gan.design.form.shape
    if any(isinstance(layer, nn.modules.batchnorm._BatchNorm) for layer in discriminator.modules()):
        return True
    x = torch.rand(3, *shape, generator=torch.Generator().manual_seed(0))
    buffers = {name: value.clone() for name, value in discriminator.named_buffers()}
    features = []
    for other in (1, 2):
        with torch.no_grad(), isolated_rng():
            seed_rng(0)
            judged = gan.judge(x[[0, other]], torch.zeros(2, dtype=torch.int64))
            features.append(judged.features[0] if judged.features.numel() else judged.realness[0])
        load_into(discriminator, buffers)
    return not torch.allclose(features[0], features[1], rtol=1e-4, atol=1e-6, equal_nan=True)


@skipped_when_debugging(None)
def _check(gan: Gan, name: str) -> None:
    shape = gan.design.form.shape
    labels = torch.zeros(2, dtype=torch.int64)
    setting = f"model.networks {name!r}"
    x: object = _try_module(
        gan.generator,
        f"{setting}: generator(z[2, {gan.design.form.latent}], y[2])",
        torch.zeros(2, gan.design.form.latent),
        labels,
    )
    if not isinstance(x, Tensor) or x.shape != (2, *shape):
        got = list(x.shape) if isinstance(x, Tensor) else type(x).__name__
        raise SettingError(
            f"{setting}: generator(z[2, {gan.design.form.latent}], y[2]) must give x{[2, *shape]}; it gave {got}"
        )
    judged = _try_module(gan.discriminator, f"{setting}: discriminator(x{[2, *shape]})", torch.zeros(2, *shape))
    wanted = [(2,), (2, gan.discriminator.features)]
    shapes = [tuple(each.shape) for each in judged if isinstance(each, Tensor)] if isinstance(judged, tuple) else judged
    if shapes != wanted:
        raise SettingError(
            f"{setting}: discriminator(x{[2, *shape]}) must give (realness[2], features{list(wanted[1])}), a tuple of "
            f"two tensors; it gave {shapes}"
        )


def _try_module(module: nn.Module, call: str, *arguments: Tensor) -> object:
    try:
        with torch.no_grad(), isolated_rng():
            return module(*arguments)
    except Exception as error:
        raise SettingError(f"{call} raised {format_exception(error)}") from error
