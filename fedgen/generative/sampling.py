"""Labelled samples drawn from one generator, or from several."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Self, SupportsIndex, TypeVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from fedgen.basics.scaling import Scaling
from fedgen.contracts.generators import GeneratorState, StandaloneGenerator
from fedgen.errors import SettingError, suggest
from fedgen.files.categories import reading
from fedgen.generative.gan import Gan, OutputForm
from fedgen.generative.gaussian import gaussian_buffer_names
from fedgen.machine.device import HOST
from fedgen.machine.generator import evaluating, own_generator, seed_generator
from fedgen.models.model import Model
from fedgen.models.tensor_kinds import measured_by, travelling
from fedgen.old_names import with_old_members
from fedgen.parameters import Layout, Tensors

Holder = TypeVar("Holder", bound=GeneratorState)

CHUNK = 500
"""The number of samples generated at a time."""

CALIBRATION = 16, 64
"""The number and size of the batches on which running statistics are measured before sampling."""


@dataclass(frozen=True)
class Jury:
    """m discriminators rows[m, q] that keep the best fraction `keep` of each label's generated samples.

    A sample of label y scores sum_k counts_k(y) likeness_k / sum_k counts_k(y), with the label counts[m, classes], so a
    single discriminator can change it by at most its weight.
    """

    rows: Tensor
    layout: Layout
    counts: Tensor
    keep: float

    @property
    def shares(self) -> Tensor:
        """The weights float64[m, classes] of the discriminators, which sum to 1 for each known label."""
        counts = self.counts.cpu().double().nan_to_num(0, 0, 0).clamp_min(0)
        return counts / counts.sum(0).clamp_min(1e-300)

    def candidates(self, labels: Tensor) -> Tensor:
        """Return the labels int64[c] of the candidates that are needed to keep samples for labels[n]."""
        wanted = torch.bincount(labels)
        return torch.repeat_interleave(torch.arange(len(wanted)), (wanted / self.keep).ceil().long())

    def chosen(self, gan: Gan, x: Tensor, y: Tensor, labels: Tensor) -> Tensor:
        """Select the best-scoring samples [n, ...] for labels[n] from the candidates x[c, ...], y[c]."""
        likeness = self.likeness(gan, x, y)
        best = torch.empty_like(labels)
        for label in labels.unique().tolist():
            wanted = (labels == label).nonzero()[:, 0]
            there = (y == label).nonzero()[:, 0]
            order = likeness[there].argsort(descending=True, stable=True)[: len(wanted)]
            best[wanted] = there[order.sort().values]  # unsorted, so that any prefix is representative
        return x[best]

    def likeness(self, gan: Gan, x: Tensor, y: Tensor) -> Tensor:
        """Score the candidates x[c, ...], y[c] as float64[c]; 0 if no discriminator knows the label."""
        shares = self.shares
        total = torch.zeros(len(y), dtype=torch.float64)
        for number, row in enumerate(self.rows):
            asked = (shares[number][y] > 0).nonzero()[:, 0]
            if len(asked):
                load_into(gan, self.layout.view(row))
            for places in asked.split(CHUNK):
                likeness = gan.likeness(x[places].to(row), y[places].to(row.device)).cpu().double()
                total[places] += shares[number][y[places]] * likeness.nan_to_num(0).clamp(0, 1)
        return total


@with_old_members
@dataclass(frozen=True)
class Generators(GeneratorState):
    """k generators rows[k, p] of one `layout`, with the unnormalised `label_distribution`[classes].

    A generator is used for a label in proportion to its counts `known`[k, classes], or else uniformly. `scaling` is
    that of the training data, and `constants` are shared buffers, such as class statistics.
    """

    rows: Tensor
    layout: Layout
    label_distribution: Tensor
    jury: Jury | None = None
    known: Tensor | None = None
    scaling: Scaling | None = None
    constants: Tensors = field(default_factory=dict)

    @property
    def count(self) -> int:
        return len(self.rows)

    def tensors(self) -> Tensors:
        jury = {} if self.jury is None else {"jury": self.jury.rows, "jury_counts": self.jury.counts}
        return {"generators": self.rows, **jury, **({} if self.known is None else {"known": self.known})}

    def holding(self, tensors: Tensors) -> Self:
        jury = self.jury and replace(self.jury, rows=tensors["jury"], counts=tensors["jury_counts"])
        return replace(self, rows=tensors["generators"], jury=jury, known=tensors.get("known"))

    def labels(self, count: int, seed: int) -> Tensor:
        """Draw labels int64[count] from the distribution of the data."""
        return drawn_labels(self.label_distribution, count, seed)

    def draw(self, model: Model, labels: Tensor, seed: int) -> Tensor:
        """Draw x[n, ...] with the labels int64[n], on the host and in training units; repeatable by seed."""
        return self.sampler(model).draw(labels, seed)

    def sampler(self, model: Model) -> Sampler:
        """Load the generators and their jury into a new module."""
        gan = gan_of(model)
        load_into(gan, self.constants)
        names = {name: name.removeprefix("generator.") for name in self.layout.shapes}
        each = [{names[name]: value for name, value in self.layout.view(row).items()} for row in self.rows]
        jury = self.jury
        if model.layout.statistics or model.kept:
            each, jury = self._calibrate(gan, each, model.device)
        selection = None if jury is None else JurySelection(replace(jury, rows=jury.rows.to(model.device)), gan)
        form = gan.design.form
        return Sampler(gan.generator, each, form, model.device, selection, self.known, self.scaling, gan.conditional)

    def _calibrate(self, gan: Gan, each: list[Tensors], device: torch.device) -> tuple[list[Tensors], Jury | None]:
        """Add running statistics, measured on generated batches, to each generator's tensors and to the jury."""
        batches, size = CALIBRATION
        z = torch.randn(batches, size, gan.design.form.latent, generator=torch.Generator().manual_seed(0)).to(device)
        calibrated, inputs = [], []
        for tensors, label_distribution in zip(
            each, [self.label_distribution] * len(each) if self.known is None else self.known, strict=True
        ):
            inputs = [
                *zip(z, drawn_labels(label_distribution.cpu(), batches * size, 0).to(device).split(size), strict=True)
            ]
            load_into(gan.generator, tensors)
            calibrated.append(tensors | measure_buffers(gan.generator, inputs))
        if self.jury is None:
            return calibrated, None
        with torch.no_grad(), own_generator(), evaluating(gan):
            seed_generator(0)
            samples = [(gan.generate(z, y), y) if gan.judges_labels else (gan.generate(z, y),) for z, y in inputs]
        discriminator = gan.get_submodule("discriminator")
        shapes = {f"discriminator.{name}": tuple(value.shape) for name, value in measured_by(discriminator).items()}
        layout, rows = self.jury.layout.extended(**shapes), []
        for row in self.jury.rows:
            load_into(gan, self.jury.layout.view(row))
            measure_buffers(discriminator, samples)
            rows.append(layout.flatten(travelling(gan)))
        return calibrated, replace(self.jury, rows=torch.stack(rows), layout=layout)

    def beside(self, others: Sequence[Self]) -> Self:
        """Concatenate the generators of several holders, without a jury."""
        known = [each.known for each in (self, *others) if each.known is not None]
        return replace(
            self,
            rows=torch.cat([self.rows, *(each.rows for each in others)]),
            jury=None,
            known=torch.cat(known) if len(known) == 1 + len(others) else None,
        )

    def of_data(self, scaling: Scaling | None) -> Self:
        return replace(self, scaling=scaling)


@dataclass(frozen=True, eq=False)
class JurySelection:
    """A jury, and the module into which its discriminators are loaded."""

    jury: Jury
    gan: Gan


@dataclass(frozen=True, eq=False)
class Sampler(StandaloneGenerator):
    """A module generator(z, y), and the `tensors` of each generator to load into it. See `Generators`.

    Even without an objective that `uses_labels`, samples follow their labels if the generator starts from class
    statistics, or if each generator has learned a single class.
    """

    generator: nn.Module
    tensors: Sequence[Tensors]
    form: OutputForm
    device: torch.device = HOST
    selection: JurySelection | None = None
    known: Tensor | None = None
    scaling: Scaling | None = None
    uses_labels: bool = True

    def __post_init__(self) -> None:
        object.__setattr__(self, "output", self.form.output)
        by_class = self.known is not None and bool(((self.known > 0).sum(1) <= 1).all())
        has_statistics = bool(gaussian_buffer_names(self.generator))
        object.__setattr__(self, "conditional", self.uses_labels or by_class or has_statistics)

    @property
    def shape(self) -> tuple[int, ...]:
        return self.form.shape

    def draw_values(self, labels: Tensor, seed: int) -> Tensor:
        x = self.draw(labels, seed)
        return x if self.scaling is None else self.scaling.restored(x)

    def draw(self, labels: Tensor, seed: int) -> Tensor:
        """Draw x[n, ...] with the labels int64[n], in training units and each from a random generator."""
        with own_generator(), torch.no_grad(), evaluating(self.generator):
            _arrange(self.generator, torch.zeros(2, self.form.latent, device=self.device))
            seed_generator(seed)
            varying = torch.Generator().manual_seed(seed + 1)
            if self.selection is None:
                return self._vary(self._generate(labels, seed), varying)
            jury = self.selection.jury
            gan = self.selection.gan
            with evaluating(gan):
                y = jury.candidates(labels)
                return self._vary(jury.chosen(gan, self._generate(y, seed), y, labels), varying)

    def _vary(self, x: Tensor, random: torch.Generator) -> Tensor:
        """Apply the form's variations, which work in the data's own units."""
        if self.scaling is None or not self.form.variations:
            return self.form.apply_variations(x, random)
        return self.scaling.scaled(self.form.apply_variations(self.scaling.restored(x), random))

    def _generate(self, labels: Tensor, seed: int) -> Tensor:
        random = torch.Generator().manual_seed(seed)
        z = torch.randn(len(labels), self.form.latent, generator=random)
        sources = self._draw_sources(labels, random)
        samples = torch.empty(len(labels), *self.form.shape)
        for number in sources.unique().tolist():
            load_into(self.generator, self.tensors[number])
            for places in (sources == number).nonzero()[:, 0].split(CHUNK):
                numbers = z[places].to(self.device)
                y = labels[places].to(self.device)
                samples[places] = self.form.generate(self.generator, numbers, y).to(samples)
        return samples

    def _draw_sources(self, labels: Tensor, random: torch.Generator) -> Tensor:
        """Draw the generator int64[n] of each sample; uniformly for a label that none knows."""
        if self.known is None:
            return torch.randint(len(self.tensors), labels.shape, generator=random)
        sources = torch.empty_like(labels)
        for label in labels.unique().tolist():
            places = labels == label
            shares = valid_distribution(self.known[:, label])
            sources[places] = torch.multinomial(shares, int(places.sum()), replacement=True, generator=random)
        return sources

    def state_dicts(self) -> list[Tensors]:
        states = []
        for tensors in self.tensors:
            load_into(self.generator, tensors)
            state = [(name, value) for name, value in self.generator.state_dict().items() if isinstance(value, Tensor)]
            states.append({name: value.cpu().clone(memory_format=torch.contiguous_format) for name, value in state})
        return states


def _arrange(generator: nn.Module, z: Tensor) -> None:
    """Store kernels with channels last, which halves the time of transposed convolutions, if the module allows it."""
    _store(generator, torch.channels_last)
    try:
        generator(z, torch.zeros(len(z), dtype=torch.int64, device=z.device))
    except RuntimeError:  # such as view() of images
        _store(generator, torch.contiguous_format)


def _store(module: nn.Module, form: torch.memory_format) -> None:
    for value in (*module.parameters(), *module.buffers()):
        if value.dim() == 4:
            value.data = value.data.contiguous(memory_format=form)


def load_into(module: nn.Module, tensors: Tensors) -> None:
    module_tensors: Tensors = dict(module.named_parameters(remove_duplicate=False))
    module_tensors |= module.named_buffers(remove_duplicate=False)
    with torch.no_grad():
        for name, value in tensors.items():
            module_tensors[name].copy_(value)


def measure_buffers(module: nn.Module, batches: Sequence[tuple[Tensor, ...]]) -> Tensors:
    """Update a module's buffers by training-mode passes over these inputs, and return copies of them.

    BatchNorm's statistics from training belong to other weights than the moving average from which samples are drawn.
    They are replaced by the mean over the batches, with dropout off as in sampling.
    """
    momenta = {}
    with torch.no_grad(), own_generator(), evaluating(module):
        seed_generator(0)
        for layer in module.modules():
            layer.training = next(layer.buffers(recurse=False), None) is not None
            if isinstance(layer, nn.modules.batchnorm._BatchNorm):
                layer.reset_running_stats()
                momenta[layer] = layer.momentum
                layer.momentum = None
        for inputs in batches:
            module(*inputs)
    for layer, momentum in momenta.items():
        layer.momentum = momentum
    return {name: value.clone() for name, value in module.named_buffers()}


def gan_of(model: Model) -> Gan:
    module = model.fresh()
    if not isinstance(module, Gan):
        raise SettingError(
            f'training.method trains a generator, and model.name gives {type(module).__name__}; set model.name = "gan"'
        )
    return module


def join_generators(several: Sequence[Holder]) -> Holder:
    first, *others = several
    return first.beside(others) if others else first


def drawn_labels(label_distribution: Tensor, count: int, seed: int, even: bool = False) -> Tensor:
    """Draw int64[count] from unnormalised label frequencies; with `even`, within one of the expected counts.

    >>> drawn_labels(torch.tensor([1.0, 3.0]), 8, 0, even=True).bincount().tolist()
    [2, 6]
    """
    generator = torch.Generator().manual_seed(seed)
    if even:
        ends = valid_distribution(label_distribution).cumsum(0)
        start = torch.rand(1, generator=generator, dtype=torch.float64)
        aims = (torch.randperm(count, generator=generator) + start) / count
        return torch.searchsorted(ends, aims * ends[-1], right=True).clamp_max(len(ends) - 1)
    return torch.multinomial(valid_distribution(label_distribution), count, replacement=True, generator=generator)


def valid_distribution(values: Tensor) -> Tensor:
    """Normalise untrusted values to probabilities float64[..., classes]; uniform if none is positive.

    >>> valid_distribution(torch.tensor([[3.0, 1.0], [-1.0, float("nan")]])).tolist()
    [[0.75, 0.25], [0.5, 0.5]]
    """
    sound = values.double().nan_to_num(0, 0, 0).clamp_min(0)
    total = sound.sum(-1, keepdim=True)
    return torch.where(total > 0, sound / total.clamp_min(1e-300), torch.full_like(sound, 1 / sound.shape[-1]))


Label = str | SupportsIndex
"""The name of a class, which may be a number."""

Labels = Label | Sequence[Label] | NDArray[Any] | Tensor | None
"""One label for all samples, one for each, "balanced", or "like-data" (the same as None)."""

BALANCED, LIKE_DATA = "balanced", "like-data"

WHOLE = re.compile("[0-9]{1,18}")


def asked_labels(
    labels: Labels, count: int, seed: int, label_distribution: Tensor, classes: Sequence[str], even: bool = False
) -> Tensor:
    """Resolve `Labels` to int64[count]. "balanced" cycles through the classes. Raises SettingError.

    >>> asked_labels("balanced", 5, 0, torch.ones(2), ("cat", "dog")).tolist()
    [0, 1, 0, 1, 0]
    >>> asked_labels("dog", 3, 0, torch.ones(2), ("cat", "dog")).tolist()
    [1, 1, 1]
    """
    if isinstance(labels, np.ndarray | Tensor):
        labels = labels.tolist()
    if labels is None or labels == LIKE_DATA:
        return drawn_labels(label_distribution, count, seed, even)
    if labels == BALANCED:
        return torch.arange(count) % len(classes)
    if isinstance(labels, str) or not isinstance(labels, Sequence):
        return torch.full((count,), number_of(labels, classes))
    if len(labels) != count:
        raise SettingError(f"labels must be one for each of n = {count} samples, got {len(labels)}")
    return torch.tensor([number_of(label, classes) for label in labels])


def number_of(label: Label, classes: Sequence[str]) -> int:
    """Look up a class by name (3, 3.0 and "3" are equal), or by index if no name is an integer.

    >>> number_of(3, ("3", "8")), number_of(1, ("cat", "dog"))
    (0, 1)
    """
    text = reading(str(label))
    names = [reading(name) for name in classes]
    if text in names:
        return names.index(text) if str(label) not in classes else list(classes).index(str(label))
    numbered = any(map(WHOLE.fullmatch, names))
    if not numbered and WHOLE.fullmatch(text) and int(text) < len(classes):
        return int(text)
    or_number = "" if numbered else f" (or a number of a class, 0 .. {len(classes) - 1})"
    raise SettingError(f"label {label!r} is not known: {suggest(str(label), classes)}{or_number}")
