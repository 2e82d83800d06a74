"""The turns of a GAN by explicit backward passes. Autograd handles only the objective and the augmentations."""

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

    def __init__(self, pairs: list[tuple[Tensor, Tensor]]) -> None:
        super().__init__()
        self._pairs = pairs

    def forward(self, features: Tensor) -> Tensor:
        for known_features, outputs in self._pairs:
            if features is known_features:
                return outputs
        raise SettingError(
            "training.engine 'stacked' needs an objective that gives its head the features of all real, or of all "
            "generated, samples; use engine 'vmap' or 'sequential'"
        )


class PerChain(NamedTuple):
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

    def ready(self, values: Tensors) -> PerChain:
        return PerChain(self.realness.ready(values), self.features.ready(values), self.head.ready(values))

    def forward(self, ready: PerChain, x: Tensor) -> tuple[PerChain, PerChain]:
        """Return the results for x[b, ...], and the values saved for `backward`."""
        features, of_features = self.features.forward(ready.features, x)
        realness, of_realness = self.realness.forward(ready.realness, features)
        outputs, of_outputs = self.head.forward(ready.outputs, features)
        return PerChain(realness, features, outputs), PerChain(of_realness, of_features, of_outputs)

    def backward(
        self, ready: PerChain, saved: PerChain, dy: PerChain, gradients: Tensors | None, inner: bool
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
        self._ready: PerChain | None = None

    def ready(self, trained: bool) -> PerChain:
        """Return the prepared discriminator, which stays cached until it is `trained`."""
        ready = self._ready or self._discriminator.ready(self.values)
        self._ready = None if trained else ready
        return ready


@dataclass(frozen=True)
class StepRecord:
    """The clients of a step, with their samples concatenated in y[s], drawn[s, ...] and real[s, ...]."""

    clients: list[GanClient]
    gradients: list[Tensors]
    sizes: list[int]
    y: Tensor
    drawn: Tensor
    real: Tensor

    @property
    def weights(self) -> Tensor:
        """The weight [s] of each sample, 1 / its client's batch size."""
        return torch.cat([self.real.new_full((size,), 1 / size) for size in self.sizes])


class GanGradients:
    """The gradients of a GAN's turns. Nothing else may change the clients' rows while it is in use."""

    def __init__(self, model: Model) -> None:
        gan = model.module
        assert isinstance(gan, Gan)
        self.model, self.gan = model, gan
        body, discriminator = _bodies(gan)
        output = chain_of(OUTPUTS[gan.design.form.output], "")
        self.inputs = body.inputs
        self.generator = Chain((*chain_of(body.body, "generator.body.").layers, *output.layers))
        self.discriminator = Discriminator(
            features=chain_of(discriminator.body, "discriminator.body."),
            realness=chain_of(discriminator.realness, "discriminator.realness."),
            head=chain_of(gan.head, "head."),
        )
        self._clients: dict[int, GanClient] = {}

    def gradients_of(self, objective: TrainingObjective) -> StepGradients:
        layout = Layout({name: self.model.layout.shapes[name] for name in objective.trained(self.model.layout)})
        step_of = {"discriminator": self._discriminate, "generator": self._generate}[objective.name]
        cache: dict[int, Tensors] = {}

        def write(step: LockstepStep) -> Tensor:
            sizes = step.sizes.tolist()
            with torch.no_grad():
                step_record = StepRecord(
                    [self._client_of(row) for row in step.rows.unbind()],
                    [_views(layout, gradient, cache) for gradient in step.gradients.unbind()],
                    sizes,
                    *(_concat_samples(values, sizes) for values in (step.y, step.drawn, step.x)),
                )
                return torch.stack([losses.sum() for losses in step_of(step_record).split(sizes)])

        return write

    def _client_of(self, row: Tensor) -> GanClient:
        address = row.data_ptr()
        if address not in self._clients:
            self._clients[address] = GanClient(self.discriminator, self.model.layout.view(row))
        return self._clients[address]

    def _discriminate(self, step: StepRecord) -> Tensor:
        """Run the discriminator's turn, and return its losses [s]."""
        normals, of_real, of_fake = self.gan.split_draws(step.drawn)
        inputs = self.inputs(normals[:, : self.gan.design.form.latent], step.y).split(step.sizes)
        generated = [
            self.generator.forward(self.generator.ready(client.values), samples)[0]
            for client, samples in zip(step.clients, inputs, strict=True)
        ]
        real = self.gan.augment(step.real, of_real).split(step.sizes)
        fake = self.gan.augment(_cat(generated), of_fake).split(step.sizes)
        both = [torch.cat(pair) for pair in zip(real, fake, strict=True)]
        return self._score(step, both, trains_discriminator=True)[0]

    def _generate(self, step: StepRecord) -> Tensor:
        """Run the generator's turn, and return its losses [s]. Diversity appends a second sample per label."""
        design = self.gan.design
        normals, _, of_fake = self.gan.split_draws(step.drawn)
        z = normals.split(design.form.latent, 1)
        inputs = zip(*(self.inputs(numbers, step.y).split(step.sizes) for numbers in z), strict=True)
        weights = [self.generator.ready(client.values) for client in step.clients]
        generated = [self.generator.forward(ready, _cat(noise)) for ready, noise in zip(weights, inputs, strict=True)]
        # Regroup the samples from [client][draw of z] to [draw of z][client], as the losses take all clients at once.
        sample_sets = zip(*(fake.chunk(len(z)) for fake, _ in generated), strict=True)
        leaves = [_cat(samples).detach().requires_grad_() for samples in sample_sets]
        with torch.enable_grad():
            outputs = [self.gan.augment(leaves[0], of_fake)]
            if design.diversity:
                outputs.append(design.diversity * closeness(z[0] - z[1], leaves[0] - leaves[1]))
        losses, derivatives = self._score(step, outputs[0].detach().split(step.sizes), trains_discriminator=False)
        gradients = [_cat([dx for dx in derivatives if dx is not None]), step.weights][: len(outputs)]
        sample_gradients = [dx.split(step.sizes) for dx in torch.autograd.grad(outputs, leaves, gradients)]
        for ready, (_, saved), dx, out in zip(
            weights, generated, zip(*sample_gradients, strict=True), step.gradients, strict=True
        ):
            self.generator.backward(ready, saved, _cat(dx), out, False)
        return losses + outputs[1].detach() if design.diversity else losses

    def _score(
        self, step: StepRecord, x: Sequence[Tensor], trains_discriminator: bool
    ) -> tuple[Tensor, list[Tensor | None]]:
        """Return the losses [s] and each client's dx. To train the discriminator, x has real, then fake samples."""
        weights = [client.ready(trains_discriminator) for client in step.clients]
        passes = [self.discriminator.forward(ready, samples) for ready, samples in zip(weights, x, strict=True)]
        sample_losses, derivatives = self._objective(step, [judged for judged, _ in passes], trains_discriminator)
        destinations = step.gradients if trains_discriminator else [None] * len(weights)
        dx = [
            self.discriminator.backward(ready, saved, dy, gradients, inner=not trains_discriminator)
            for ready, (_, saved), dy, gradients in zip(weights, passes, derivatives, destinations, strict=True)
        ]
        return sample_losses, dx

    def _objective(
        self, step: StepRecord, outcomes: list[PerChain], trains_discriminator: bool
    ) -> tuple[Tensor, list[PerChain]]:
        """Return the losses [s], and the gradients of each client's mean loss in its discriminator's results."""
        objective = self.gan.design.objective
        losses: Callable[..., Tensor] = (
            objective.discriminator_losses if trains_discriminator else objective.generator_losses
        )
        parts = 2 if trains_discriminator else 1  # real and generated samples, or only the latter
        # leaves[chain][part] has the values of all clients.
        leaves = [
            [_cat([value.chunk(parts)[part] for value in values]).detach().requires_grad_() for part in range(parts)]
            for values in zip(*outcomes, strict=True)
        ]
        realness, features, outputs = leaves
        with torch.enable_grad():
            judged = [Judged(real[:, 0], of) for real, of in zip(realness, features, strict=True)]
            sample_losses = losses(KnownHead(list(zip(features, outputs, strict=True))), *judged, step.y)
            mean = torch.dot(sample_losses, step.weights)
            derivatives = torch.autograd.grad(mean, [*realness, *features, *outputs], allow_unused=True)
        values = [
            _regroup(derivatives[k * parts : (k + 1) * parts], leaves[k], step.sizes, needed)
            for k, needed in enumerate((True, False, True))
        ]
        return sample_losses.detach(), [PerChain(*client_gradients) for client_gradients in zip(*values, strict=True)]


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


def _views(layout: Layout, row: Tensor, cache: dict[int, Tensors]) -> Tensors:
    """Return the views of a row, cached by its address, which they keep alive."""
    address = row.data_ptr()
    if address not in cache:
        cache[address] = layout.view(row)
    return cache[address]


def _concat_samples(values: Tensor, sizes: list[int]) -> Tensor:
    """Concatenate the first sizes[i] samples of each client in values[k, b, ...]."""
    if min(sizes) == values.shape[1]:
        return values.flatten(0, 1)
    return torch.cat([samples[:size] for samples, size in zip(values, sizes, strict=True)])


def _cat(parts: Sequence[Tensor]) -> Tensor:
    return parts[0] if len(parts) == 1 else torch.cat(list(parts))


def _regroup(
    gradients: Sequence[Tensor | None], leaves: list[Tensor], sizes: list[int], needed: bool
) -> list[Tensor | None]:
    """Regroup gradients from parts to clients. Missing ones become zeros if `needed`, otherwise None."""
    if not needed and all(gradient is None for gradient in gradients):
        return [None] * len(sizes)
    whole = [torch.zeros_like(leaf) if dx is None else dx for dx, leaf in zip(gradients, leaves, strict=True)]
    return [_cat(samples) for samples in zip(*(part.split(sizes) for part in whole), strict=True)]
