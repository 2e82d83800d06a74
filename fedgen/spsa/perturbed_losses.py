"""The probes, which compute the perturbed losses of a block's clients: one by one, or at once for small models.

Each of n clients measures s directions z, and needs two losses for each: at w + eps z, and at w - eps z or, if
one-sided, at w. A row is a flat model of d values. These probes are unrelated to the trial of the model before a run,
which has the same name.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import cached_property, partial
from math import nan
from typing import Protocol

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from fedgen.contracts import Block
from fedgen.machine.device import HOST, computing_in
from fedgen.machine.fast_layers import fast_layers
from fedgen.machine.random_generator import evaluating, isolated_rng, seed_rng
from fedgen.models.base.length_groups import with_copy
from fedgen.models.base.repeated_batches import reading_batches_once
from fedgen.models.lower_blocks import LowerBlocks
from fedgen.models.model import Model
from fedgen.models.weights_on_demand import SavedModel
from fedgen.parameters import Array
from fedgen.spsa.replica import Replica
from fedgen.training.batches import Batches
from fedgen.training.engines.stacked import leaves_of, network_of
from fedgen.training.graphs.pass_runner import run_pass
from fedgen.training.graphs.step import GraphStep
from fedgen.training.loader import client_batches, lockstep_batches
from fedgen.training.passes import Pass, plain_pass, text_passes
from fedgen.training.trainer import Trainer

WeightsCheck = Callable[[int], None]
"""Raises an error, which names the given client, if measuring has changed the replica's weights."""

DIRECTIONS_AT_ONCE = 8
"""The directions that `GroupedProbe` evaluates at once. More are no faster, as activations then leave the cache."""

CHANNELWISE_LAYERS = (nn.Conv2d, nn.MaxPool2d, nn.AvgPool2d, nn.ReLU)
"""The layers that can process the channels of several models side by side."""


class Probe(Protocol):
    """The evaluator of perturbed losses in one process. A caller first calls `load`, and then `measure`.

    `reserve_row` and `overwrite_count` only save memory for large models. A worker can keep its replica's weights in
    the probe's own memory, so that `load` has nothing to copy. If the count has changed since, other work has
    overwritten them, and the worker rebuilds its replica (`replica_tasks.py`).
    """

    overwrite_count: int
    """How often the probe's memory was given out or filled with other weights."""

    def reserve_row(self) -> Tensor | None:
        """Return uninitialised memory [d] in which a replica is measured without a copy; None if copies are cheap."""

    def load(self, row: Tensor) -> Tensor:
        """Load row[d] into the memory in which losses are measured, and return that; it may be the row itself."""

    def measure(
        self, replica: Replica, block: Block, batches: Batches, check_weights_unchanged: WeightsCheck
    ) -> tuple[Array, Array]:
        """Return the numbers[n, s] that the clients send and their mean losses[n], each on its first batch.

        The replica's weights must be the tensor that `load` has returned, so that perturbing them perturbs the model.
        """


class ModuleProbe:
    """A probe for any model, which perturbs a module's own parameters without copying them.

    The module is `Model.scratch`. Its parameters are views of the flat `Model.working_row`, the probe's memory.
    """

    def __init__(self, trainer: Trainer) -> None:
        self._model = trainer.model
        self._precision = trainer.precision
        self._micro_batch_size = trainer.micro_batch_size
        self._batch_size = trainer.batch_size
        self._graphs = trainer.graphs
        self.overwrite_count = 0

    @cached_property
    def _lower_blocks(self) -> LowerBlocks:
        """Blocks are not skipped in a module that changes itself, or that caches them for each sample already."""
        model = self._model
        may_skip = model.changes_only_weights and not model.frozen.calls
        return LowerBlocks(model.scratch if may_skip else nn.Module(), model.device)

    def reserve_row(self) -> Tensor | None:
        is_pretrained = isinstance(self._model, SavedModel)  # such a model is too large to copy even on the host
        is_copy_cheap = self._model.device == HOST and not is_pretrained
        if is_copy_cheap:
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
        self, replica: Replica, block: Block, batches: Batches, check_weights_unchanged: WeightsCheck
    ) -> tuple[Array, Array]:
        numbers = []
        losses = []
        autocast = computing_in(self._precision, self._model.device)
        # Every loss seeds torch's random numbers, whose state is restored afterwards.
        module = self._model.scratch
        self._graphs.begin_block(block.round)
        with torch.no_grad(), isolated_rng(), evaluating(module), autocast, fast_layers(module):
            for index, client in enumerate(block.clients.tolist()):
                x, y = next(client_batches(block.samples, batches, index))
                client_numbers, loss = self._measure_client(replica, block.round, client, x, y)
                self._model.check_views()  # raises if the module has replaced one of its parameters
                check_weights_unchanged(client)
                numbers.append(client_numbers)
                losses.append(loss)
        return np.stack(numbers), np.array(losses)

    def _measure_client(self, replica: Replica, step: int, client: int, x: Tensor, y: Tensor) -> tuple[Array, float]:
        """Measure on one batch. If the model raises an error, that is deferred until the perturbation is undone."""
        x = self._model.arrange(x)  # in the module's memory format
        passes = self._split(with_copy(x) if self._model.frozen.calls else x, y)
        errors: list[Exception] = []

        def compute_loss() -> Tensor:
            if not errors:
                seed_rng(self._model.seed)  # all losses of a random module get the same random numbers
                try:
                    return self._compute_batch_loss(passes)
                except Exception as error:
                    errors.append(error)
            return torch.full((), nan, device=y.device)

        try:
            with reading_batches_once():
                numbers_and_loss = replica.measure(step, client, compute_loss)
        finally:
            self._lower_blocks.forget_batch()
        if errors:
            raise errors.pop()
        return numbers_and_loss

    def _split(self, x: Tensor, y: Tensor) -> list[Pass]:
        """Return the passes of every loss of a batch: groups of texts of similar length, or else micro-batches."""
        model, size = self._model, self._micro_batch_size
        if model.ignores_padding:
            return text_passes(model, model.scratch, x, y, self._batch_size, size)
        if size is None:
            return [plain_pass(model, model.scratch, x, y)]
        return [plain_pass(model, model.scratch, x, y, slice(first, first + size)) for first in range(0, len(y), size)]

    def _compute_batch_loss(self, passes: list[Pass]) -> Tensor:
        if len(passes) == 1:
            return self._compute_pass_loss(0, passes[0])
        (objective,) = self._model.objectives
        weigh = objective.weigh or (lambda y: torch.ones(len(y), device=y.device))
        weights = [weigh(part.y[: part.samples]) for part in passes]
        loss_sums = []
        for index, (micro_weights, part) in enumerate(zip(weights, passes, strict=True)):
            total_weight = micro_weights.double().sum()
            loss_sum = total_weight * self._compute_pass_loss(index, part)
            # If no sample counts, as when all targets are ignored, the mean loss is NaN.
            loss_sums.append(torch.where(total_weight == 0, 0.0, loss_sum))
        return torch.stack(loss_sums).sum() / torch.cat(weights).sum()

    def _compute_pass_loss(self, index: int, part: Pass) -> Tensor:
        model = self._model
        if model.device == HOST:
            return self._lower_blocks.compute_loss(index, partial(model.batch_loss, model.scratch, part.x, part.y))
        obstacle = "SPSA skips its frozen lower blocks instead" if self._lower_blocks.are_skipped else ""
        if not model.changes_only_weights:
            obstacle = "its module changes itself"
        step = GraphStep((model, "loss"), model.scratch, (model.loss_code,), obstacle=obstacle)

        def compute(x: Tensor, y: Tensor, is_real: Tensor | None) -> tuple[Tensor]:
            return (model.batch_loss(model.scratch, x, y, is_real),)

        def run() -> Tensor:
            return run_pass(self._graphs, model, step, compute, part, part.weights(None))[0].clone()

        return self._lower_blocks.compute_loss(index, run)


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
        self, replica: Replica, block: Block, batches: Batches, check_weights_unchanged: WeightsCheck
    ) -> tuple[Array, Array]:
        perturbed_rows = replica.copy_perturbed(block.round, block.clients.numpy())  # [n, s, 2, d]
        client_count, direction_count, sign_count, _ = perturbed_rows.shape
        x, y = next(lockstep_batches(block.samples, batches))
        first_batch_sizes = batches.sizes[:, 0]
        is_real = np.arange(y.shape[1]) < first_batch_sizes[:, None]  # [n, batch], false for padding
        models_per_client = direction_count * sign_count
        x_by_model = np.repeat(x.numpy(), models_per_client, axis=0)
        y_by_model = np.repeat(y.numpy(), models_per_client, axis=0)
        is_real_by_model = np.repeat(is_real, models_per_client, axis=0)
        with np.errstate(all="ignore"):  # an overflow shows in the reported loss
            losses = self._network.losses(perturbed_rows.flatten(0, 2), x_by_model, y_by_model, is_real_by_model)
        losses = losses.reshape(client_count, direction_count, sign_count)
        check_weights_unchanged(int(block.clients[0]))  # only copies were perturbed, so one check serves all clients
        return replica.quantise_derivatives(block.round, losses), losses.mean((1, 2))


class GroupedProbe(StackedProbe):
    """A probe for many directions per client, a few at a time. Leading convolutions run as grouped ones in torch.

    It is several times as fast on a CNN as `StackedProbe`, and rounds differently. Shared directions use it.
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
        self, replica: Replica, block: Block, batches: Batches, check_weights_unchanged: WeightsCheck
    ) -> tuple[Array, Array]:
        directions = replica.recipe.choose_directions(block.round, block.clients.numpy())  # [n, s]
        weights = replica.weights.expand(len(block.clients), -1)  # [n, d]; in gossip, each peer has its own
        x, y = next(lockstep_batches(block.samples, batches))
        losses = np.empty((*directions.shape, 2))
        first_batch_sizes = batches.sizes[:, 0].tolist()
        for start in range(0, directions.shape[1], DIRECTIONS_AT_ONCE):
            chunk = slice(start, start + DIRECTIONS_AT_ONCE)
            # Shared directions are the same for all clients, so their perturbations are built only for the first.
            built_directions: Array | None = None
            for index, batch_size in enumerate(first_batch_sizes):
                if built_directions is None or not np.array_equal(directions[index, chunk], built_directions):
                    built_directions = directions[index, chunk]
                    perturbations = replica.build_perturbations(block.round, built_directions).flatten(0, 1)
                perturbed_rows = weights[index] + perturbations
                chunk_losses = self._compute_losses(perturbed_rows, x[index, :batch_size], y[index, :batch_size])
                losses[index, chunk] = chunk_losses.reshape(-1, 2)
        check_weights_unchanged(int(block.clients[0]))
        return replica.quantise_derivatives(block.round, losses), losses.mean((1, 2))

    def _compute_losses(self, rows: Tensor, x: Tensor, y: Tensor) -> Array:
        """Return the mean losses float64[m] of the models rows[m, d] on one batch."""
        if self._leading_layers:
            inputs = self._convolve(rows, x).numpy()
        else:
            inputs = np.repeat(x.numpy()[None], len(rows), axis=0)
        targets = np.repeat(y.numpy()[None], len(rows), axis=0)
        with np.errstate(all="ignore"):  # an overflow shows in the reported loss
            return self._remaining_network.losses(rows, inputs, targets, np.ones(targets.shape[:2], bool))

    def _convolve(self, rows: Tensor, x: Tensor) -> Tensor:
        """Return the outputs [m, b, c, h, w] of the leading layers of the models rows[m, d] for x[b, c, h, w]."""
        # The output channels of all m models are concatenated, so that each model is a group of the convolution.
        leading_prefixes = tuple(prefix for prefix, _ in self._leading_layers)
        parameters = {}
        for name, value in self._network.views(rows).items():
            if name.startswith(leading_prefixes):
                parameters[name] = torch.from_numpy(value).flatten(0, 1)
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
