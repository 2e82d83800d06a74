"""The probes, which compute the perturbed losses of a block's clients: one by one, or at once for small models.

Each of n clients measures s directions z, and needs two losses for each: at w + eps z and at w - eps z. A row is a flat
model of d values.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from math import nan
from typing import Protocol

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from fedgen.contracts import Block
from fedgen.engines.stacked import leaves_of, network_of
from fedgen.machine.device import HOST, computing_in
from fedgen.machine.generator import evaluating, own_generator, seed_generator
from fedgen.models.model import Model
from fedgen.models.saved import SavedModel
from fedgen.parameters import Array
from fedgen.rows import columns_of
from fedgen.spsa.replica import Replica
from fedgen.training.batches import Batches
from fedgen.training.loader import client_batches, lockstep_batches
from fedgen.training.trainer import Trainer

ClientCheck = Callable[[int], None]
"""A callback with the number of each client that has finished measuring."""

DIRECTIONS_AT_ONCE = 8
"""The directions that `GroupedProbe` evaluates at once. More are no faster, as activations then leave the cache."""

CHANNELWISE_LAYERS = (nn.Conv2d, nn.MaxPool2d, nn.AvgPool2d, nn.ReLU)
"""The layers that can process the channels of several models side by side."""


class Probe(Protocol):
    """The evaluator of perturbed losses in one process."""

    overwrite_count: int
    """The number of times that the memory of `reserve_row` was overwritten."""

    def reserve_row(self) -> Tensor | None:
        """Return uninitialised memory [d] in which a replica is measured without a copy; None if copies are cheap."""

    def load(self, row: Tensor) -> Tensor:
        """Load row[d] into the memory in which losses are measured, and return that; it may be the row itself."""

    def measure(
        self, replica: Replica, block: Block, batches: Batches, check_client: ClientCheck
    ) -> tuple[Array, Array]:
        """Return the numbers[n, s] that the clients send and their mean losses[n], each on its first batch."""


class ModuleProbe:
    """A probe for any model, which perturbs the module's own parameters without copying them."""

    def __init__(self, trainer: Trainer) -> None:
        self._model = trainer.model
        self._precision = trainer.precision
        self._micro_batch_size = trainer.micro_batch_size
        self.overwrite_count = 0

    def reserve_row(self) -> Tensor | None:
        if self._model.device == HOST and not isinstance(self._model, SavedModel):
            return None
        self.overwrite_count += 1
        return self._model.working_row

    def load(self, row: Tensor) -> Tensor:
        working_row = self._model.working_row
        if row.data_ptr() != working_row.data_ptr():
            self.overwrite_count += 1
            working_row.copy_(row)
        return working_row

    def measure(
        self, replica: Replica, block: Block, batches: Batches, check_client: ClientCheck
    ) -> tuple[Array, Array]:
        numbers = []
        losses = []
        autocast = computing_in(self._precision, self._model.device)
        with torch.no_grad(), own_generator(), evaluating(self._model.scratch), autocast:
            for index, client in enumerate(block.clients.tolist()):
                x, y = next(client_batches(block.samples, batches, index))
                errors: list[Exception] = []
                compute_loss = partial(self._compute_loss, self._model.arrange(x), y, errors)
                client_numbers, loss = replica.measure(block.round, client, compute_loss)
                if errors:
                    raise errors.pop()
                self._model.check_views()
                check_client(client)
                numbers.append(client_numbers)
                losses.append(loss)
        return np.stack(numbers), np.array(losses)

    def _compute_loss(self, x: Tensor, y: Tensor, errors: list[Exception]) -> Tensor:
        """Return the mean loss with fixed random numbers. Errors are deferred until the perturbation is undone."""
        if not errors:
            seed_generator(self._model.seed)
            try:
                return self._compute_batch_loss(x, y)
            except Exception as error:
                errors.append(error)
        return torch.full((), nan, device=y.device)

    def _compute_batch_loss(self, x: Tensor, y: Tensor) -> Tensor:
        """Compute the loss of a batch, in forward passes of at most `micro_batch_size` samples."""
        model = self._model
        size = self._micro_batch_size
        if size is None or len(y) <= size:
            return model.batch_loss(model.scratch, x, y)
        (objective,) = model.objectives
        weights = torch.ones(len(y), device=y.device) if objective.weigh is None else objective.weigh(y)
        loss_sums = []
        micro_batches = zip(weights.double().split(size), x.split(size), y.split(size), strict=True)
        for micro_weights, micro_x, micro_y in micro_batches:
            loss_sums.append(micro_weights.sum() * model.batch_loss(model.scratch, micro_x, micro_y))
        return torch.stack(loss_sums).sum() / weights.sum()


class StackedProbe:
    """A probe for the stacked engine's layers, with one product per layer for all perturbations of all clients."""

    def __init__(self, model: Model) -> None:
        self._network = network_of(model)
        self.overwrite_count = 0

    def reserve_row(self) -> Tensor | None:
        return None

    def load(self, row: Tensor) -> Tensor:
        return row.clone()

    def measure(
        self, replica: Replica, block: Block, batches: Batches, check_client: ClientCheck
    ) -> tuple[Array, Array]:
        perturbed_rows = replica.copy_perturbed(block.round, block.clients.numpy())  # [n, s, 2, d]
        client_count, direction_count, sign_count, _ = perturbed_rows.shape
        x, y = next(lockstep_batches(block.samples, batches))
        is_real = np.arange(y.shape[1]) < batches.sizes[:, :1]  # [n, batch], false for padding
        models_per_client = direction_count * sign_count
        batch_of_each_model = (np.repeat(array, models_per_client, axis=0) for array in (x.numpy(), y.numpy(), is_real))
        with np.errstate(all="ignore"):  # an overflow shows in the reported loss
            losses = self._network.losses(perturbed_rows.flatten(0, 2), *batch_of_each_model)
        losses = losses.reshape(client_count, direction_count, sign_count)
        check_client(int(block.clients[0]))
        return replica.quantise_derivatives(block.round, losses), losses.mean((1, 2))


class GroupedProbe(StackedProbe):
    """A probe for many directions per client, a few at a time. Leading convolutions run as grouped ones in torch.

    It is several times as fast on a CNN, but rounds differently. Runs without shared directions keep `StackedProbe`,
    and with it their hashes.
    """

    def __init__(self, model: Model) -> None:
        super().__init__(model)
        named_layers = leaves_of(model.module)
        _, first_layer = named_layers[0]
        self._leading_layers: list[tuple[str, nn.Module]] = []  # each with the prefix of its parameters' names
        if isinstance(first_layer, nn.Conv2d):
            for prefix, layer in named_layers:
                if type(layer) not in CHANNELWISE_LAYERS:
                    break
                self._leading_layers.append((prefix, layer))
        self._remaining_network = replace(self._network, layers=self._network.layers[len(self._leading_layers) :])

    def measure(
        self, replica: Replica, block: Block, batches: Batches, check_client: ClientCheck
    ) -> tuple[Array, Array]:
        directions = replica.recipe.choose_directions(block.round, block.clients.numpy())
        weights = replica.weights.expand(len(directions), -1)
        x, y = next(lockstep_batches(block.samples, batches))
        losses = np.empty((*directions.shape, 2))
        for chunk in columns_of(directions.shape[1], DIRECTIONS_AT_ONCE):
            for index, batch_size in enumerate(batches.sizes[:, 0].tolist()):
                # A client with the same directions as the previous one reuses its perturbations.
                if index == 0 or (directions[index, chunk] != directions[index - 1, chunk]).any():
                    changes = replica.build_perturbations(block.round, directions[index, chunk]).flatten(0, 1)
                perturbed_rows = weights[index] + changes
                chunk_losses = self._compute_losses(perturbed_rows, x[index, :batch_size], y[index, :batch_size])
                losses[index, chunk] = chunk_losses.reshape(-1, 2)
        check_client(int(block.clients[0]))
        return replica.quantise_derivatives(block.round, losses), losses.mean((1, 2))

    def _compute_losses(self, rows: Tensor, x: Tensor, y: Tensor) -> Array:
        """Return the mean losses float64[n] of the models rows[n, d] on one batch."""
        if self._leading_layers:
            inputs = self._convolve(rows, x).numpy()
        else:
            inputs = np.repeat(x.numpy()[None], len(rows), axis=0)
        targets = np.repeat(y.numpy()[None], len(rows), axis=0)
        with np.errstate(all="ignore"):  # an overflow shows in the reported loss
            return self._remaining_network.losses(rows, inputs, targets, np.ones(targets.shape[:2], bool))

    def _convolve(self, rows: Tensor, x: Tensor) -> Tensor:
        """Return the outputs [n, b, c, h, w] of the leading layers of the models rows[n, d] for x[b, c, h, w]."""
        # The output channels of all n models are concatenated, so that each model is a group of the convolution.
        parameters = {
            name: torch.from_numpy(value).flatten(0, 1)
            for name, value in self._remaining_network.views(rows).items()
            if name.startswith(tuple(prefix for prefix, _ in self._leading_layers))
        }
        x = torch.empty_like(x, memory_format=torch.channels_last).copy_(x)
        groups = 1  # all models share the inputs of the first convolution
        for prefix, layer in self._leading_layers:
            if isinstance(layer, nn.Conv2d):
                kernels = parameters[f"{prefix}weight"]
                bias = parameters.get(f"{prefix}bias")
                x = functional.conv2d(x, kernels, bias, layer.stride, layer.padding, dilation=1, groups=groups)
                groups = len(rows)
            else:
                x = layer(x)
        return x.reshape(len(x), len(rows), -1, *x.shape[2:]).transpose(0, 1).contiguous()
