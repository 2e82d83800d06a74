"""The turns of a GAN by explicit backward passes. Autograd handles only the objective and the augmentations."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from fedgen.errors import SettingError
from fedgen.generative.base import Judged
from fedgen.generative.gan import BodyDiscriminator, BodyGenerator, Gan, closeness
from fedgen.models.model import Model
from fedgen.models.objectives import TrainingObjective
from fedgen.parameters import Layout, Tensors
from fedgen.training.engines.backward.layers import Chain, chain_of
from fedgen.training.engines.lockstep import LockstepStep, StepGradients

OUTPUTS: dict[str, nn.Module] = {"unit": nn.Sigmoid(), "symmetric": nn.Tanh(), "linear": nn.Identity()}


class KnownHead(nn.Module):
    """A stand-in for the objective's head, which looks up precomputed (features[b, f], outputs) pairs."""

    def __init__(self, known: list[tuple[Tensor, Tensor]]) -> None:
        super().__init__()
        self._known = known

    def forward(self, features: Tensor) -> Tensor:
        for known, outputs in self._known:
            if features is known:
                return outputs
        raise SettingError(
            "training.engine 'stacked' needs an objective that gives its head the features of all real, or of all "
            "generated, samples; use engine 'vmap' or 'sequential'"
        )


class Threefold(NamedTuple):
    """One value for each of the chains of a discriminator."""

    realness: Any
    features: Any
    outputs: Any


@dataclass(frozen=True)
class Discriminator:
    """The chains from samples to features, and from features to realness[b, 1] and to the head's outputs."""

    features: Chain
    realness: Chain
    head: Chain

    def ready(self, values: Tensors) -> Threefold:
        return Threefold(self.realness.ready(values), self.features.ready(values), self.head.ready(values))

    def forward(self, ready: Threefold, x: Tensor) -> tuple[Threefold, Threefold]:
        """Return the results for x[b, ...], and the values saved for `backward`."""
        features, of_features = self.features.forward(ready.features, x)
        realness, of_realness = self.realness.forward(ready.realness, features)
        outputs, of_outputs = self.head.forward(ready.outputs, features)
        return Threefold(realness, features, outputs), Threefold(of_realness, of_features, of_outputs)

    def backward(
        self, ready: Threefold, saved: Threefold, dy: Threefold, gradients: Tensors | None, inner: bool
    ) -> Tensor | None:
        """Backpropagate dy. `dy.features` is None if the objective does not use the features directly."""
        total = self.realness.backward(ready.realness, saved.realness, dy.realness, gradients, True)
        of_head = self.head.backward(ready.outputs, saved.outputs, dy.outputs, gradients, True)
        assert total is not None
        assert of_head is not None
        total.add_(of_head)
        if dy.features is not None:
            total.add_(dy.features)
        return self.features.backward(ready.features, saved.features, total, gradients, inner)


class GanClient:
    """One client's tensors, as views of its row, and its cached prepared discriminator."""

    def __init__(self, discriminator: Discriminator, values: Tensors) -> None:
        self.values = values
        self._discriminator = discriminator
        self._ready: Threefold | None = None

    def ready(self, trained: bool) -> Threefold:
        """Return the prepared discriminator, which stays cached until it is `trained`."""
        ready = self._ready or self._discriminator.ready(self.values)
        self._ready = None if trained else ready
        return ready


@dataclass(frozen=True)
class StepRecord:
    """The clients of a step, with their samples concatenated in y[s], drawn[s, ...] and real[s, ...]."""

    replicas: list[GanClient]
    gradients: list[Tensors]
    sizes: list[int]
    y: Tensor
    drawn: Tensor
    real: Tensor

    @property
    def weights(self) -> Tensor:
        """The weight [s] of each sample, 1 / its client's batch size."""
        return torch.cat([self.real.new_full((size,), 1 / size) for size in self.sizes])


class Game:
    """The gradients of a GAN's turns. Nothing else may change the clients' rows while it is in use."""

    def __init__(self, model: Model) -> None:
        gan = model.module
        assert isinstance(gan, Gan)
        self.model, self.gan = model, gan
        body, judge = _bodies(gan)
        output = chain_of(OUTPUTS[gan.design.form.output], "")
        self.inputs = body.inputs
        self.generator = Chain((*chain_of(body.body, "generator.body.").layers, *output.layers))
        self.discriminator = Discriminator(
            features=chain_of(judge.body, "discriminator.body."),
            realness=chain_of(judge.realness, "discriminator.realness."),
            head=chain_of(gan.head, "head."),
        )
        self._replicas: dict[int, GanClient] = {}

    def gradients_of(self, objective: TrainingObjective) -> StepGradients:
        layout = Layout({name: self.model.layout.shapes[name] for name in objective.trained(self.model.layout)})
        step_of = {"discriminator": self._discriminate, "generator": self._generate}[objective.name]
        known: dict[int, Tensors] = {}

        def write(step: LockstepStep) -> Tensor:
            sizes = step.sizes.tolist()
            with torch.no_grad():
                table = StepRecord(
                    [self._replica(row) for row in step.rows.unbind()],
                    [_views(layout, gradient, known) for gradient in step.gradients.unbind()],
                    sizes,
                    *(_concat_samples(values, sizes) for values in (step.y, step.drawn, step.x)),
                )
                return torch.stack([losses.sum() for losses in step_of(table).split(sizes)])

        return write

    def _replica(self, row: Tensor) -> GanClient:
        place = row.data_ptr()
        if place not in self._replicas:
            self._replicas[place] = GanClient(self.discriminator, self.model.layout.view(row))
        return self._replicas[place]

    def _discriminate(self, table: StepRecord) -> Tensor:
        """Run the discriminator's turn, and return its losses [s]."""
        normals, of_real, of_fake = self.gan.split_draws(table.drawn)
        inputs = self.inputs(normals[:, : self.gan.design.form.latent], table.y).split(table.sizes)
        generated = [
            self.generator.forward(self.generator.ready(replica.values), own)[0]
            for replica, own in zip(table.replicas, inputs, strict=True)
        ]
        real = self.gan.augment(table.real, of_real).split(table.sizes)
        fake = self.gan.augment(_cat(generated), of_fake).split(table.sizes)
        both = [torch.cat(pair) for pair in zip(real, fake, strict=True)]
        return self._score(table, both, self.gan.design.objective.discriminator_losses, 2)[0]

    def _generate(self, table: StepRecord) -> Tensor:
        """Run the generator's turn, and return its losses [s]. Diversity appends a second sample per label."""
        design = self.gan.design
        normals, _, of_fake = self.gan.split_draws(table.drawn)
        z = normals.split(design.form.latent, 1)
        inputs = zip(*(self.inputs(numbers, table.y).split(table.sizes) for numbers in z), strict=True)
        weights = [self.generator.ready(replica.values) for replica in table.replicas]
        generated = [self.generator.forward(ready, _cat(noise)) for ready, noise in zip(weights, inputs, strict=True)]
        halves = zip(*(fake.chunk(len(z)) for fake, _ in generated), strict=True)
        leaves = [_cat(half).detach().requires_grad_() for half in halves]
        with torch.enable_grad():
            ends = [self.gan.augment(leaves[0], of_fake)]
            if design.diversity:
                ends.append(design.diversity * closeness(z[0] - z[1], leaves[0] - leaves[1]))
        losses, slope = self._score(table, ends[0].detach().split(table.sizes), design.objective.generator_losses, 1)
        gradients = [_cat([dx for dx in slope if dx is not None]), table.weights][: len(ends)]
        back = [dx.split(table.sizes) for dx in torch.autograd.grad(ends, leaves, gradients)]
        for ready, (_, saved), dx, out in zip(
            weights, generated, zip(*back, strict=True), table.gradients, strict=True
        ):
            self.generator.backward(ready, saved, _cat(dx), out, False)
        return losses + ends[1].detach() if design.diversity else losses

    def _score(
        self, table: StepRecord, x: Sequence[Tensor], losses: Callable[..., Tensor], parts: int
    ) -> tuple[Tensor, list[Tensor | None]]:
        """Return the losses [s] of x[i][parts * b, ...] and each dx; with two parts, train the discriminator."""
        trained = parts == 2
        weights = [replica.ready(trained) for replica in table.replicas]
        passes = [self.discriminator.forward(ready, samples) for ready, samples in zip(weights, x, strict=True)]
        losses_of, slope = self._objective(table, [judged for judged, _ in passes], losses, parts)
        dx = [
            self.discriminator.backward(ready, saved, dy, gradients if trained else None, not trained)
            for ready, (_, saved), dy, gradients in zip(weights, passes, slope, table.gradients, strict=True)
        ]
        return losses_of, dx

    def _objective(
        self, table: StepRecord, outcomes: list[Threefold], losses: Callable[..., Tensor], parts: int
    ) -> tuple[Tensor, list[Threefold]]:
        """Return the losses [s], and the gradients of each client's mean loss in its discriminator's results."""
        leaves = [
            [_cat([value.chunk(parts)[part] for value in values]).detach().requires_grad_() for part in range(parts)]
            for values in zip(*outcomes, strict=True)
        ]
        realness, features, outputs = leaves
        with torch.enable_grad():
            judged = [Judged(real[:, 0], of) for real, of in zip(realness, features, strict=True)]
            sample_losses = losses(KnownHead(list(zip(features, outputs, strict=True))), *judged, table.y)
            mean = torch.dot(sample_losses, table.weights)
            slope = torch.autograd.grad(mean, [*realness, *features, *outputs], allow_unused=True)
        values = [
            _regroup(slope[k * parts : (k + 1) * parts], leaves[k], table.sizes, needed)
            for k, needed in enumerate((True, False, True))
        ]
        return sample_losses.detach(), [Threefold(*client_gradients) for client_gradients in zip(*values, strict=True)]


def _bodies(gan: Gan) -> tuple[BodyGenerator, BodyDiscriminator]:
    generator = gan.generator
    discriminator = gan.get_submodule("discriminator")
    if not isinstance(generator, BodyGenerator) or type(generator).forward is not BodyGenerator.forward:
        raise SettingError(
            f"training.engine 'stacked' needs a BodyGenerator, not {type(generator).__name__}; use 'auto'"
        )
    if not isinstance(discriminator, BodyDiscriminator) or type(discriminator).forward is not BodyDiscriminator.forward:
        raise SettingError(
            f"training.engine 'stacked' needs a BodyDiscriminator, not {type(discriminator).__name__}; use 'auto'"
        )
    return generator, discriminator


def _views(layout: Layout, row: Tensor, known: dict[int, Tensors]) -> Tensors:
    """Return the views of a row, cached by its address, which they keep alive."""
    place = row.data_ptr()
    if place not in known:
        known[place] = layout.view(row)
    return known[place]


def _concat_samples(values: Tensor, sizes: list[int]) -> Tensor:
    """Concatenate the first sizes[i] samples of each client in values[k, b, ...]."""
    if min(sizes) == values.shape[1]:
        return values.flatten(0, 1)
    return torch.cat([own[:size] for own, size in zip(values, sizes, strict=True)])


def _cat(parts: Sequence[Tensor]) -> Tensor:
    return parts[0] if len(parts) == 1 else torch.cat(list(parts))


def _regroup(
    gradients: Sequence[Tensor | None], leaves: list[Tensor], sizes: list[int], needed: bool
) -> list[Tensor | None]:
    """Regroup gradients from parts to clients. Missing ones become zeros if `needed`, otherwise None."""
    if not needed and all(slope is None for slope in gradients):
        return [None] * len(sizes)
    whole = [torch.zeros_like(leaf) if slope is None else slope for slope, leaf in zip(gradients, leaves, strict=True)]
    return [_cat(own) for own in zip(*(part.split(sizes) for part in whole), strict=True)]
