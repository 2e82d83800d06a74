"""The exported files of generators that are neural networks."""

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

import torch
from safetensors.torch import save
from torch import Tensor, nn
from torch.func import functional_call

from fedgen.basics.json_types import Json
from fedgen.basics.scaling import Scaling
from fedgen.custom.module_copy import deep_copy
from fedgen.federation.model.module_factory import build_module_factory
from fedgen.generative.custom_networks import MODULES
from fedgen.generative.discriminator_filter import DiscriminatorFilter, LoadedFilter
from fedgen.generative.gan import Gan, SampleForm
from fedgen.generative.gaussian import gaussian_buffer_names
from fedgen.generative.module_tensors import load_into, track_statistics
from fedgen.generative.sampling import Generators, Sampler, build_gan
from fedgen.machine.random_generator import isolated_rng
from fedgen.models.lora import merge_adapters
from fedgen.models.tensor_kinds import list_row_tensors
from fedgen.parameters import Layout, Tensors
from fedgen.server.exports.torch_program import VERSION, program_of
from fedgen.server.samples.exported import COUNTS, GENERATOR, JURY, OF_NETWORKS, SCALING
from fedgen.server.samples.trained import RunGenerators
from fedgen.settings.choice import Choice, PartKind


def merged_sampler(source: RunGenerators, sampler: Sampler) -> Sampler:
    """Return the sampler in the networks that the card names: with merged adapters, and without frozen layers."""
    federation = source.federation
    if federation.experiment.model.trained.name == "all":
        return sampler

    constants = source.generators.constants if isinstance(source.generators, Generators) else {}

    def merge(tensors: Tensors) -> Gan:
        gan = build_gan(federation.learner.model)
        track_statistics(gan)
        load_into(gan, constants | tensors)
        merge_adapters(gan)
        return gan

    with isolated_rng():
        plain = build_module_factory(federation.experiment, federation.dataset)().to(sampler.device)
    assert isinstance(plain, Gan)
    track_statistics(plain)
    named = [{f"generator.{name}": value for name, value in each.items()} for each in sampler.tensors]
    generators = [merge(each).generator.state_dict() for each in named]
    selection = sampler.sample_filter
    if selection is not None:
        jury = selection.discriminators
        members = [merge(jury.layout.view(row)).state_dict() for row in jury.rows]
        plain.load_state_dict(members[0])
        trained = list_row_tensors(plain).items()
        layout = Layout({name: tuple(value.shape) for name, value in trained if not name.startswith("generator.")})
        selection = LoadedFilter(replace(jury, rows=torch.stack([*map(layout.flatten, members)]), layout=layout), plain)
    return replace(sampler, generator=plain.generator, tensors=generators, sample_filter=selection)


def files_of(generators: Generators, sampler: Sampler) -> dict[str, bytes]:
    """Return {name: contents} of the generator, the scaling, and any discriminators that filter the samples.

    No other discriminator is exported, as its scores tell training samples from others.
    """
    files = {GENERATOR: save(stack_generators(sampler.state_dicts(), gaussian_buffer_names(sampler.generator)))}
    if jury := _jury(sampler):
        files[JURY] = save(jury)
    if (scaling := generators.scaling) is not None:
        shape = sampler.form.shape  # the file has a value for every pixel, also if the scaling is per channel
        files[SCALING] = save(
            _apart({"mean": scaling.mean.expand(shape), "deviation": scaling.deviation.expand(shape)})
        )
    return files


def describe_networks(source: RunGenerators, sampler: Sampler) -> dict[str, Json]:
    """Return the card's description of the networks."""
    settings = source.federation.experiment.model.params
    selection = sampler.sample_filter
    model = build_gan(source.federation.learner.model)
    discriminators = (model.discriminator, model.head)
    return {
        "format": OF_NETWORKS,
        "networks": _describe_modules(settings) or _complete_part("gan_networks", settings["networks"]),
        "objective": _complete_part("objective", settings["objective"]),
        "parameters": {
            "generator": sum(parameter.numel() for parameter in model.generator.parameters()),
            "discriminator": sum(parameter.numel() for part in discriminators for parameter in part.parameters()),
        },
        "generators": len(sampler.tensors),
        "conditional": source.trained.has_labels,
        "jury": None
        if selection is None
        else {"members": int(trained_members(selection.discriminators).sum()), "keep": selection.discriminators.keep},
        "latent": sampler.form.latent,
        "shape": list(sampler.form.shape),
        "output": sampler.form.output,
        "vary": [_complete_part("augmentation", choice) for choice in settings["vary"]],
        "range": None if source.trained.shown is None else list(source.trained.shown),
        "scaled": sampler.scaling is not None,
        "known": None if sampler.label_counts is None else sampler.label_counts.tolist(),
    }


def _describe_modules(settings: Mapping[str, Any]) -> dict[str, Json]:
    """Describe `model.generator` and `model.discriminator`; {} if the run has `model.networks` instead."""
    if settings["generator"] is None:
        return {}
    return {"name": MODULES, **{key: settings[key] for key in ("generator", "discriminator", "latent")}}


def _complete_part(kind: str, choice: object) -> dict[str, Json]:
    return PartKind(kind).complete(Choice.model_validate(choice)).model_dump()


def stack_generators(generators: list[Tensors], shared: Collection[str]) -> Tensors:
    """{name: [k, ...]} of k generators; {name: [...]} of one, and of the tensors that all share."""
    first = generators[0]
    if len(generators) == 1:
        return _apart(first)
    return {name: first[name] if name in shared else torch.stack([each[name] for each in generators]) for name in first}


def trained_members(jury: DiscriminatorFilter) -> Tensor:
    """bool[m]: the members that have learned from a sample; no other is ever asked."""
    return (jury.counts > 0).any(1)


def _jury(sampler: Sampler) -> Tensors:
    """Return the jury's parameters {name: [m, ...]}, constants and sample counts by label; empty without a jury."""
    selection = sampler.sample_filter
    if selection is None:
        return {}
    jury = selection.discriminators
    asked = trained_members(jury)
    state = selection.gan.state_dict()
    constants = {name: value for name, value in state.items() if not name.startswith("generator.")}
    return _apart({**constants, **jury.layout.view(jury.rows[asked]), COUNTS: jury.counts[asked]})


def _apart(tensors: Tensors) -> Tensors:
    """Copies that share no memory, as the format wants them."""
    return {name: value.cpu().clone(memory_format=torch.contiguous_format) for name, value in tensors.items()}


GENERATOR_PROGRAM, JURY_PROGRAM, VARY = "generator.pt2", "jury.pt2", "vary.pt2"
PROGRAMS = (GENERATOR_PROGRAM, JURY_PROGRAM, VARY)
CODE = "generator.py"


def programs_of(sampler: Sampler) -> tuple[dict[str, bytes], dict[str, Json]] | None:
    """({file: its contents}, what the card says of them); None where torch cannot follow one of them."""
    form = sampler.form

    # Tracing needs example inputs: a batch of two samples, and the number of a generator or of a jury member.
    random = torch.Generator().manual_seed(0)
    noise, x = (torch.randn(2, *shape, generator=random) for shape in ((form.latent,), form.shape))
    y = torch.zeros(2, dtype=torch.int64)
    number = torch.tensor(0)

    several = len(sampler.tensors) > 1
    wanted: dict[str, tuple[nn.Module, tuple[Tensor, ...]]] = {
        GENERATOR_PROGRAM: (_drawing(sampler), (noise, y, number) if several else (noise, y))
    }
    if sampler.sample_filter is not None:
        wanted[JURY_PROGRAM] = (SampleScorer(sampler.sample_filter, sampler.scaling), (x, y, number))
    widths = [each.width(form.shape) for each in form.variations]
    if widths:
        wanted[VARY] = (Varying(form, widths), (x, torch.rand(2, sum(widths), generator=random)))

    # The export needs every program, and each must take whole batches.
    files = {}
    for name, (module, inputs) in wanted.items():
        program = program_of(module.eval(), *inputs)
        if program is None:
            return None
        contents, takes_one_sample = program
        if takes_one_sample:
            return None
        files[name] = contents

    parts = {"generator": GENERATOR_PROGRAM, "jury": JURY_PROGRAM, "vary": VARY}
    file_by_part = {part: name if name in files else None for part, name in parts.items()}
    return files, {**file_by_part, "uniforms": [*widths], "torch": VERSION}


def _drawing(sampler: Sampler) -> nn.Module:
    """Build the sampling module. With several generators, its last input selects one."""
    generators = sampler.state_dicts()
    generator = deep_copy(sampler.generator).cpu()
    generator.load_state_dict(generators[0])
    drawing = Drawing(generator, sampler.form, sampler.scaling)
    if len(generators) == 1:
        return drawing
    shared = gaussian_buffer_names(generator)
    tensors = stack_generators(generators, shared).items()
    return OneOfSeveral(drawing, {f"generator.{name}": value for name, value in tensors if name not in shared})


class Drawing(nn.Module):
    """(noise[n, latent], labels[n]) -> x[n, ...] in the units of the data."""

    def __init__(self, generator: nn.Module, form: SampleForm, scaling: Scaling | None) -> None:
        super().__init__()
        self.generator = generator
        self.form = form
        self.scaling = scaling

    def forward(self, noise: Tensor, y: Tensor) -> Tensor:
        x = self.form.generate(self.generator, noise, y)
        return x if self.scaling is None else self.scaling.restored(x)


class OneOfSeveral(nn.Module):
    """A module of two inputs that holds one of k sets of tensors {name: [k, ...]}; a third input says which."""

    def __init__(self, module: nn.Module, tensors: Tensors) -> None:
        super().__init__()
        self.module = module
        self.names = [*tensors]
        for place, value in enumerate(tensors.values()):
            self.register_buffer(f"held_{place}", value.detach().cpu())

    def forward(self, first: Tensor, y: Tensor, number: Tensor) -> Tensor:
        tensors = {
            name: self.get_buffer(f"held_{place}").index_select(0, number[None])[0]
            for place, name in enumerate(self.names)
        }
        x: Tensor = functional_call(self.module, tensors, (first, y))
        return x


class SampleScorer(nn.Module):
    """(x[n, ...] in the units of the data, labels[n], number of a member) -> float64[n]: its part of the likeness."""

    shares: Tensor

    def __init__(self, selection: LoadedFilter, scaling: Scaling | None) -> None:
        super().__init__()
        jury: DiscriminatorFilter = selection.discriminators
        has_learned = trained_members(jury).cpu()
        gan = deep_copy(selection.gan).cpu()
        gan.generator = nn.Identity()
        members = {f"gan.{name}": value for name, value in jury.layout.view(jury.rows.cpu()[has_learned]).items()}
        self.member = OneOfSeveral(Likeness(gan, scaling), members)
        self.register_buffer("shares", jury.weights[has_learned])

    def forward(self, x: Tensor, y: Tensor, number: Tensor) -> Tensor:
        likeness: Tensor = self.member(x, y, number).double().nan_to_num(0).clamp(0, 1)
        return self.shares.index_select(0, number[None])[0][y] * likeness


class Likeness(nn.Module):
    """(x[n, ...] in the units of the data, labels[n]) -> how real they look to the discriminator."""

    def __init__(self, gan: Gan, scaling: Scaling | None) -> None:
        super().__init__()
        self.gan = gan
        self.scaling = scaling

    def forward(self, x: Tensor, y: Tensor) -> Tensor:
        return self.gan.likeness(x if self.scaling is None else self.scaling.scaled(x), y)


class Varying(nn.Module):
    """(x[n, ...] in the units of the data, uniform numbers u[n, sum of widths]) -> x after all variations."""

    def __init__(self, form: SampleForm, widths: list[int]) -> None:
        super().__init__()
        self.form = form
        self.widths = widths

    def forward(self, x: Tensor, u: Tensor) -> Tensor:
        for variation, own in zip(self.form.variations, u.split(self.widths, 1), strict=True):
            x = variation.apply(x, own)
        return x
