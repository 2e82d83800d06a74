"""Estimates the memory in which the busiest worker computes a round: that of its GPU, or else of its host.

A round has phases, whose tensors are freed before the next one. The estimate is the phase that needs most, plus what
stays. The factors count the copies that the code makes; tests compare them with the peaks of the mock GPU and of
torch's CUDA allocator.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum
from math import ceil, log, log2, prod, sqrt

import numpy as np
import torch

from fedgen.attacks.custom_attack import FunctionAttack
from fedgen.basics.cached_property import lazy_property
from fedgen.clients.reduction import Sum, reduction_of
from fedgen.clients.sharded_tables import OWN_PAGE_BYTES
from fedgen.contracts import Broadcast
from fedgen.federation import Federation
from fedgen.federation.notes.activation_memory import PassMemory, optimizer_rows
from fedgen.lazy_samples import reads_on_demand
from fedgen.machine.exact_noise import GPU_TRIES
from fedgen.models import functional
from fedgen.models.weights_on_demand import SavedModel
from fedgen.parameters import Tensors
from fedgen.privacy.dp_sgd import PrivateSteps, computed_at_once
from fedgen.rows import GPU_WIDE, columns_of
from fedgen.server.pools.placement import GROUPS_PER_WORKER, PLAN_BYTES, PLANS_PER_WORKER
from fedgen.server.rounds.gossip.peer_statistics import ROWS_PER_SUM
from fedgen.server.rounds.metrics.held_out_evaluation import PEERS_PER_TASK
from fedgen.server.rounds.storage.node_storage import assign_home_nodes
from fedgen.server.store.client_store import IN_MEMORY_BYTES, PIECE_BYTES
from fedgen.training.engines.choose import ONE_BY_ONE_ENGINES
from fedgen.training.engines.cuda_graphs import recorded_bytes

PERTURBED_BYTES = 1 << 24
"""The weights that SPSA perturbs at a time if Triton is missing."""

BYTES_PER_TRY = 150
"""What a GPU holds for each number of discrete noise that it draws."""


class Use(Enum):
    """What memory is used for."""

    DATA = "data set"
    WEIGHTS = "model and server"
    ACTIVATIONS = "activations"
    GRAPHS = "CUDA graphs"
    BLOCK = "a block of clients"
    SAMPLE_GRADIENTS = "per-sample gradients"
    NOISE = "noise"
    SUMS = "partial sums"
    UPDATES = "updates"
    GATHERED = "updates for a function"
    PEERS = "peer models"
    SLICE = "a slice"
    CLIENT_STATE = "client state"
    TRANSIT = "tensors in transit"


Parts = Counter[Use]
"""The bytes of each use."""


def _parts(**sizes: float) -> Parts:
    return Counter({Use[name.upper()]: ceil(size) for name, size in sizes.items() if size > 0})


def assumed_broadcast(federation: Federation) -> Broadcast:
    """Return the broadcast of a method that exchanges only models, without building a model."""
    keeps_rows = federation.experiment.training.server is not None
    return Broadcast(torch.empty(0), federation.method.layout, keeps_rows=keeps_rows)


def kept_rows(federation: Federation) -> float:
    """The state that a client keeps between rounds, in models."""
    errors = federation.channel(federation.method.layout)
    optimizer = federation.learner.trainer.keep_optimizer * optimizer_rows(federation)
    return bool(errors and errors.feedback) + federation.method.kept_rows + optimizer


def foreign_neighbours(federation: Federation, workers: Sequence[str]) -> int:
    """The most peers of other nodes from which one node receives models, given the node of each worker."""
    home = np.array(assign_home_nodes(federation, workers))
    edges = federation.network.graph(0).in_weights.tocoo()
    crossing = home[edges.row] != home[edges.col]
    received = set(zip(home[edges.row[crossing]].tolist(), edges.col[crossing].tolist(), strict=True))
    return max(Counter(node for node, _ in received).values(), default=0)


@dataclass(frozen=True)
class WorkerMemory:
    """The memory of the busiest of `workers` Ray workers, or for 0 of a run in one process.

    `state` is the server's, or that of all peers, and `broadcast` is made from it. Without `passes`, the estimate lacks
    activations and frozen weights.
    """

    federation: Federation
    state: Tensors
    broadcast: Broadcast
    workers: int
    passes: PassMemory | None = None

    def device(self) -> Parts:
        """Return the tensors of the training device at their peak."""
        if self.federation.method_traits.replicated:
            phases = self._replica_phases()
        else:
            phases = self._gossip_phases() if self.federation.run_info.gossip else self._server_phases()
        return self._lasting() + max(phases, key=Counter.total)

    def host(self) -> Parts:
        """Return what a rank of the collective transport keeps in host memory besides `device`."""
        experiment = self.federation.experiment
        clients, cohort = experiment.data.clients, experiment.cohort_size
        rows = min(clients, cohort * max(1, experiment.federation.rounds)) + cohort  # a round's old and new state
        is_copied = cohort < clients and self._model < OWN_PAGE_BYTES and clients * self._model <= IN_MEMORY_BYTES
        parts = _parts(client_state=(rows if is_copied else ceil(rows / self.workers)) * self._kept)
        if self.federation.method_traits.replicated and not self.federation.run_info.gossip:
            parts += _parts(weights=self._model)  # the snapshot from which the replica can be rebuilt
        if self._on_gpu and experiment.runtime.collective_backend == "gloo":
            parts += _parts(transit=self._in_transit())
        return parts

    def _lasting(self) -> Parts:
        federation, model = self.federation, self.federation.learner.model
        has_one_module = federation.method_traits.replicated or isinstance(model, SavedModel)
        has_working_row = self._trains_alone and not has_one_module
        weights = (1 + has_working_row) * self._model + (self.passes.frozen_bytes if self.passes else 0)
        is_uploaded = self._on_gpu and not reads_on_demand(federation.data.x)
        return _parts(data=is_uploaded * federation.data.dataset_bytes, weights=weights, graphs=self._graphs())

    def _graphs(self) -> int:
        """Clients with different numbers of samples leave a block one by one, which gives its steps further shapes."""
        federation, training = self.federation, self.federation.experiment.training
        is_vectorised = training.engine == "vmap" and federation.method_traits.gradients and not self._trains_alone
        if not (self._on_gpu and is_vectorised) or federation.learner.trainer.noisy:
            return 0
        steps = (
            {training.steps} if training.steps else {ceil(n / training.batch_size) for n in federation.counts.tolist()}
        )
        return recorded_bytes(self._model, self._block, (max(steps) > 1) + (len(steps) > 1))

    def _replica_phases(self) -> list[Parts]:
        """SPSA perturbs the module's own weights. Without Triton, that takes about five copies of a chunk."""
        peers = _parts(peers=self.federation.run_info.gossip * 3 * self._own_clients * self._model)
        perturbing = _parts(slice=self._on_gpu * 5 * min(self._model, PERTURBED_BYTES))
        step = _parts(activations=self.passes.step_bytes if self.passes else 0)
        return [peers + phase for phase in (perturbing, step, self._evaluation(1))]

    def _server_phases(self) -> list[Parts]:
        server = sum(value.nbytes for value in self.state.values()) or self._model
        if not self._is_resident:  # the coordinator has the state, and the nodes aggregate on the host
            sums = self._is_summed * log2(self._group_blocks) * self._sum
            has_earlier = self._group_blocks > 1 if self._is_summed else self._plan_clients > self._block
            earlier = has_earlier * self._block * (self._kept + (not self._is_summed) * self._row)
            held = _parts(weights=server, sums=sums, block=earlier)
            return [held + phase for phase in self._block_phases()] + [_parts(weights=server) + self._evaluation(1)]
        trained, aggregating, aggregated = self._summed() if self._is_summed else self._transposed()
        if not self.workers:  # ranks move it to the host block by block
            trained += _parts(client_state=(self._cohort - self._block) * self._kept)
            kept = _parts(client_state=self._cohort * self._kept)
            aggregating, aggregated = [phase + kept for phase in aggregating], aggregated + kept
        updated = aggregated + _parts(weights=server + self._row)
        phases = [trained + phase for phase in self._block_phases()] + aggregating + [updated + self._evaluation(1)]
        return [_parts(weights=server) + phase for phase in phases]

    def _summed(self) -> tuple[Parts, list[Parts], Parts]:
        """Return what is held while the last block trains, the phases of aggregation, and what is held after it."""
        blocks = ceil(self._own_clients / self._block)
        if not self.workers:
            return _parts(sums=int(log2(blocks)) * self._sum), [], _parts(sums=self._sum)
        groups = ceil(blocks / self._group_blocks)
        earlier = _parts(sums=(groups - 1 + log2(self._group_blocks)) * self._sum)
        subtrees = blocks.bit_count()
        adding = _parts(sums=(groups + min(2, groups - 1)) * self._sum)
        exchange = _parts(sums=(subtrees + (groups > subtrees)) * self._sum, transit=2 * subtrees * self._sum)
        return earlier, [adding, exchange], Counter()

    def _transposed(self) -> tuple[Parts, list[Parts], Parts]:
        """Like `_summed`, for a rule or an attack that reads the updates.

        A slice is joined, and then converted to float64, or sorted with int64 indices. An attack makes another copy.
        """
        rule = self.federation.rule
        copies = 3 if rule.linear else 3 + (rule.gram_weights() is None) + self.federation.attack.omniscient
        cohort, own = self._cohort, self._own_clients * self._row
        held = _parts(updates=cohort * self._stripe)
        phases = [held + _parts(slice=copies * cohort * self._slice)]
        if self.workers:
            phases.append(held + _parts(transit=2 * own))
        if gathered := self._gathered_rows():
            phases.append(held + _parts(gathered=2 * gathered * self._row))
        if self.federation.attack.gradient_samples:
            phases.append(phases[0] + self._attacker_gradients())
        return _parts(updates=own - self._block * self._row), phases, held

    def _attacker_gradients(self) -> Parts:
        """Return the gradients of an attack that uses them: as they arrive, as one tensor, and scaled."""
        federation = self.federation
        attackers = min(self._cohort, int(federation.byzantine.sum())) if federation.attack.gradient_samples else 0
        return _parts(gathered=3 * attackers * self._model)

    def _gathered_rows(self) -> float:
        """Return the updates that custom code or a rule needs in one place."""
        federation, size = self.federation, self.broadcast.reply_layout.size
        columns = federation.rule.gathered_columns(columns_of(size, federation.slice_width))
        takes_all = self.broadcast.keeps_rows or self.broadcast.reduce in ("gather", "derive")
        return self._cohort * (1 if takes_all or isinstance(federation.attack, FunctionAttack) else columns / size)

    def _gossip_phases(self) -> list[Parts]:
        """A round has three tables of models: before training, after it, and merged."""
        peers, own = self._cohort, self._own_clients * self._model
        degree = int(self.federation.network.graph(0).degrees.max())
        inboxes = min(peers, self._block * degree)
        if self.workers and self._plan_clients > self._block:  # those of a task, from which its blocks select theirs
            inboxes = 2 * inboxes + min(peers, self._plan_clients * degree)
        merging = _parts(peers=(inboxes + 2 * self._block) * self._model)
        distances = _parts(slice=(2 * min(peers, ROWS_PER_SUM) + 2 + 2 * bool(self.workers) * peers) * self._slice)
        stripe = _parts(transit=bool(self.workers) * peers * self._stripe) + self._attacker_gradients()
        evaluated = max(1, min(peers, PEERS_PER_TASK, PIECE_BYTES // self._model))
        evaluation = self._evaluation(evaluated) + _parts(peers=bool(self.workers) * evaluated * self._model)
        if not self._is_resident:
            return [*self._block_phases(), merging, evaluation, stripe + distances]
        later = [merging + _parts(transit=self._in_transit() / 2), stripe + distances, evaluation]
        if self.workers:
            later[-1] += _parts(transit=evaluated * (1 - 1 / self.workers) * self._model)
            later.append(stripe + _parts(transit=2 * own))
        training = [_parts(peers=2 * own - self._block * self._model) + phase for phase in self._block_phases()]
        return training + [_parts(peers=3 * own) + phase for phase in later]

    def _block_phases(self) -> list[Parts]:
        """A block trains, makes its updates, and has their norms measured in float64."""
        block, model, passes = self._block, self._model, self.passes
        optimizer = 2 * optimizer_rows(self.federation) * model  # before and after
        activations = 0 if passes is None else passes.step_bytes * (1 if self._trains_alone else block)
        gradients = model * (1 + bool(optimizer or self._kept)) if self._trains_alone else 2 * block * model
        training = _parts(block=block * (model + optimizer + 2 * self._kept) + gradients, activations=activations)
        sending = _parts(block=block * (model + 4 * self._kept + (self._row > model) * self._row))
        total = self._is_summed * self._sum
        rows = block * (self._row + 2 * self._kept) + (self._row > model) * self._row
        wide = min(block * self._slice, max(4 * GPU_WIDE, self._slice)) if self._on_gpu else block * self._slice
        admission = _parts(block=rows, slice=4 * wide, sums=total)
        noisy = self.federation.learner.trainer.noisy
        return [*(self._private_phases(noisy) if isinstance(noisy, PrivateSteps) else [training]), sending, admission]

    def _private_phases(self, noisy: PrivateSteps) -> list[Parts]:
        """DP-SGD computes the gradients of single samples, adds them in float64, and draws noise for their sums."""
        federation, block, model = self.federation, self._block, self._model
        experiment, size = federation.experiment, federation.learner.model.parameters.size
        largest = int(federation.counts.max())
        samples = self._sample_gradients_at_once(noisy)
        batch = min(experiment.training.micro_batch_size or experiment.training.batch_size, largest)
        activations = self.passes.step_bytes * samples / batch if self.passes else 0
        gradients = 4 * samples * size
        held = _parts(block=block * (model * (3 + 2 * optimizer_rows(federation)) + 2 * self._kept))
        tries = min(block * size, GPU_TRIES) if self._on_gpu and not noisy.repeatable else 0
        return [
            held + _parts(sample_gradients=gradients, activations=activations),
            held + _parts(sample_gradients=(3 if self._on_gpu else 2) * gradients),
            held + _parts(noise=max(8 * block * size + BYTES_PER_TRY * tries, 3 * 8 * block * size)),
        ]

    def _sample_gradients_at_once(self, noisy: PrivateSteps) -> int:
        """Return the most gradients that DP-SGD holds, over the batch sizes that Poisson sampling is likely to draw.

        The largest batch need not hold the most, because smaller ones leave room for more clients at once.
        """
        federation, learner = self.federation, self.federation.learner
        smallest, largest = int(federation.counts.min()), int(federation.counts.max())
        batches = self._cohort * learner.trainer.noisy_steps * max(1, federation.experiment.federation.rounds)
        spread = sqrt(2 * log(batches) * noisy.rate * (1 - noisy.rate) * largest)
        narrowest = max(1, ceil(noisy.rate * smallest - spread))
        widest = min(largest, ceil(noisy.rate * largest + spread))
        size = learner.model.parameters.size
        return max(prod(computed_at_once(self._block, width, size)) for width in range(narrowest, widest + 1))

    def _evaluation(self, models: int) -> Parts:
        """Plain dense networks are evaluated several at a time."""
        model, one = self.federation.learner.model, self.passes.evaluation_bytes if self.passes else 0
        is_stacked = models > 1 and functional.supports_module(
            model.skeleton, model.layout, self.federation.dataset.test_x
        )
        return _parts(activations=max(one, is_stacked * min(models * one, 8 * functional.MAX_OUTPUT_VALUES)))

    def _in_transit(self) -> float:
        """Return the bytes that a rank sends and receives in its largest exchange."""
        if self.workers < 2 or self.federation.method_traits.replicated:
            return 0
        if self.federation.run_info.gossip:
            return 2 * self._neighbours * self._model
        if self._is_summed:
            return 2 * ceil(self._own_clients / self._block).bit_count() * self._sum
        return self._own_clients * self._row + max(self._cohort * self._stripe, self._gathered_rows() * self._row)

    @lazy_property
    def _neighbours(self) -> int:
        return foreign_neighbours(self.federation, [*map(str, range(self.workers))])

    @property
    def _on_gpu(self) -> bool:
        return self.federation.experiment.training.on_gpu

    @property
    def _is_resident(self) -> bool:
        """Whether the server's state and the updates are on the training device."""
        return not self.workers or self.federation.experiment.runtime.is_collective

    @property
    def _trains_alone(self) -> bool:
        """Whether the clients of a block train one after another."""
        training = self.federation.experiment.training
        is_pretrained = isinstance(self.federation.learner.model, SavedModel)
        return is_pretrained or training.engine in ONE_BY_ONE_ENGINES or training.fit is not None

    @property
    def _is_summed(self) -> bool:
        return not self.federation.run_info.gossip and self.federation.sums_rows(self.broadcast)

    @property
    def _cohort(self) -> int:
        experiment = self.federation.experiment
        return experiment.data.clients if self.broadcast.everyone else experiment.cohort_size

    @property
    def _block(self) -> int:
        return min(int(self.federation.experiment.training.block), self._cohort)

    @property
    def _own_clients(self) -> int:
        """The clients that the busiest worker trains in a round."""
        return min(self._cohort, self._block * ceil(ceil(self._cohort / self._block) / max(1, self.workers)))

    @property
    def _plan_clients(self) -> int:
        """The clients of one task, if their updates are not summed."""
        blocks = min(ceil(self._own_clients / self._block / PLANS_PER_WORKER), PLAN_BYTES // (self._block * self._row))
        return self._block * max(1, blocks)

    @property
    def _group_blocks(self) -> int:
        """The blocks that one task adds up, which are a subtree of the sum."""
        return 1 << int(log2(max(1, self._cohort / self._block / self.workers / GROUPS_PER_WORKER)))

    @property
    def _model(self) -> int:
        return 4 * self.federation.learner.model.layout.size

    @property
    def _kept(self) -> float:
        return kept_rows(self.federation) * self._model

    @property
    def _row(self) -> int:
        return self.broadcast.reply_layout.size * self.broadcast.reply_layout.dtype.itemsize

    @property
    def _sum(self) -> int:
        """The bytes of a partial sum; 0 if the updates are not summed."""
        reduction = reduction_of(self.federation, self.broadcast)
        return reduction.leaf_bytes(self.broadcast.reply_layout.size) if isinstance(reduction, Sum) else 0

    @property
    def _slice(self) -> int:
        """The bytes of one update's columns in a slice."""
        return min(self._row, self.federation.slice_width * self.broadcast.reply_layout.dtype.itemsize)

    @property
    def _stripe(self) -> int:
        """The bytes of one update's columns on a worker."""
        return min(self._row, self._slice * ceil(ceil(self._row / self._slice) / max(1, self.workers)))
