"""Estimates the memory in which the busiest worker computes a round: that of its GPU, or else of its host.

A round has phases, whose tensors are freed before the next one. The estimate is the phase that needs most, plus what
stays. The factors count the copies that the code makes; tests compare them with the peaks of the mock GPU and of
torch's CUDA allocator.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum
from functools import cached_property
from math import ceil, log, log2, prod, sqrt

import numpy as np
import torch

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
from fedgen.server.rounds.metrics.held_out_evaluation import PEERS_PER_TASK
from fedgen.server.store.per_client.client_store import IN_MEMORY_BYTES, PIECE_BYTES
from fedgen.settings.stored_parts import engines_with
from fedgen.training.engines.vmap import graph_bytes

PERTURBED_BYTES = 1 << 24
"""The weights that SPSA perturbs at a time if Triton is missing."""

BYTES_PER_TRY = 150
"""What a GPU holds for each number of discrete noise that it draws."""


class Use(Enum):
    """What memory is used for."""

    DATA = "data set"
    GENERATED = "generated samples"
    SCORING = "scoring of samples"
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
    from fedgen.server.rounds.storage.node_storage import assign_home_nodes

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
        states = min(clients, cohort * max(1, experiment.federation.rounds)) + cohort  # a round's old and new state
        is_small = self._model_bytes < OWN_PAGE_BYTES and clients * self._model_bytes <= IN_MEMORY_BYTES
        is_on_every_rank = cohort < clients and is_small
        parts = _parts(client_state=(states if is_on_every_rank else ceil(states / self.workers)) * self._kept_bytes)

        if self.federation.method_traits.replicated and not self.federation.run_info.gossip:
            parts += _parts(weights=self._model_bytes)  # the snapshot from which the replica can be rebuilt
        if self._on_gpu and experiment.runtime.collective_backend == "gloo":
            parts += _parts(transit=self._transit_bytes())
        return parts

    def _lasting(self) -> Parts:
        federation, model = self.federation, self.federation.learner.model
        has_one_module = federation.method_traits.replicated or isinstance(model, SavedModel)
        has_working_row = self._trains_alone and not has_one_module
        weight_bytes = (1 + has_working_row) * self._model_bytes + (self.passes.frozen_bytes if self.passes else 0)
        is_uploaded = self._on_gpu and not reads_on_demand(federation.data.x)
        data_bytes = federation.data.dataset_bytes if is_uploaded else 0
        generated_bytes = federation.method.generated_bytes(federation.counts, self._block_clients)
        return _parts(data=data_bytes, generated=generated_bytes, weights=weight_bytes, graphs=self._graph_bytes())

    def _graph_bytes(self) -> int:
        """Clients with different numbers of samples leave a block one by one, which gives its steps further shapes."""
        federation, training = self.federation, self.federation.experiment.training
        is_vectorised = training.engine == "vmap" and federation.method_traits.gradients and not self._trains_alone
        if not (self._on_gpu and is_vectorised) or federation.learner.trainer.noisy:
            return 0
        steps = (
            {training.steps} if training.steps else {ceil(n / training.batch_size) for n in federation.counts.tolist()}
        )
        return graph_bytes(self._model_bytes, self._block_clients, (max(steps) > 1) + (len(steps) > 1))

    def _replica_phases(self) -> list[Parts]:
        """SPSA perturbs the module's own weights. Without Triton, that takes about five copies of a chunk."""
        peers = _parts(peers=self.federation.run_info.gossip * 3 * self._own_clients * self._model_bytes)
        perturbing = _parts(slice=self._on_gpu * 5 * min(self._model_bytes, PERTURBED_BYTES))
        step = _parts(activations=self.passes.step_bytes if self.passes else 0)
        return [peers + phase for phase in (perturbing, step, self._evaluation(1))]

    def _server_phases(self) -> list[Parts]:
        server_bytes = sum(value.nbytes for value in self.state.values()) or self._model_bytes
        server = _parts(weights=server_bytes)
        if not self._is_resident:  # the coordinator has the state, and the nodes aggregate on the host
            sums_bytes = self._is_summed * log2(self._group_blocks) * self._sum_bytes
            has_earlier_block = self._group_blocks > 1 if self._is_summed else self._plan_clients > self._block_clients
            result_bytes = self._kept_bytes + (not self._is_summed) * self._row_bytes  # of one client
            held = server + _parts(sums=sums_bytes, block=has_earlier_block * self._block_clients * result_bytes)
            return [held + phase for phase in self._block_phases()] + [server + self._evaluation(1)]

        trained, aggregating, aggregated = self._summed() if self._is_summed else self._transposed()
        if not self.workers:  # ranks move it to the host block by block
            trained += _parts(client_state=(self._cohort_clients - self._block_clients) * self._kept_bytes)
            kept = _parts(client_state=self._cohort_clients * self._kept_bytes)
            aggregating, aggregated = [phase + kept for phase in aggregating], aggregated + kept

        updated = aggregated + _parts(weights=server_bytes + self._row_bytes)
        phases = [trained + phase for phase in self._block_phases()] + aggregating + [updated + self._evaluation(1)]
        return [server + phase for phase in phases]

    def _summed(self) -> tuple[Parts, list[Parts], Parts]:
        """Return what is held while the last block trains, the phases of aggregation, and what is held after it."""
        blocks = ceil(self._own_clients / self._block_clients)
        if not self.workers:
            block_bytes = self._block_clients * self._row_bytes
            waiting = min(blocks - 1, self._room_for_waiting_bytes // block_bytes)  # these are not summed yet
            held = _parts(sums=int(log2(blocks - waiting)) * self._sum_bytes, updates=waiting * block_bytes)
            return held, [], _parts(sums=self._sum_bytes)
        groups = ceil(blocks / self._group_blocks)
        earlier = _parts(sums=(groups - 1 + log2(self._group_blocks)) * self._sum_bytes)
        subtrees = blocks.bit_count()
        adding = _parts(sums=(groups + min(2, groups - 1)) * self._sum_bytes)
        exchange = _parts(
            sums=(subtrees + (groups > subtrees)) * self._sum_bytes, transit=2 * subtrees * self._sum_bytes
        )
        return earlier, [adding, exchange], Counter()

    @property
    def _room_for_waiting_bytes(self) -> int:
        """The most that the updates of earlier blocks take while they share the wait for a GPU with the last."""
        return self._on_gpu * (self.federation.experiment.training.gpu_budget_mb << 20)

    def _transposed(self) -> tuple[Parts, list[Parts], Parts]:
        """Like `_summed`, for a rule or an attack that reads the updates.

        A slice is joined, and then converted to float64, or sorted with int64 indices. An attack makes another copy.
        """
        rule = self.federation.rule
        copies = 3 if rule.linear else 3 + (rule.gram_weights() is None) + self.federation.attack.omniscient
        cohort, own_updates_bytes = self._cohort_clients, self._own_clients * self._row_bytes
        held = _parts(updates=cohort * self._stripe_bytes)
        phases = [held + _parts(slice=copies * cohort * self._slice_bytes)]
        if self.workers:
            phases.append(held + _parts(transit=2 * own_updates_bytes))
        if gathered_rows := self._gathered_rows():
            phases.append(held + _parts(gathered=2 * gathered_rows * self._row_bytes))
        if self.federation.attack.gradient_samples:
            phases.append(phases[0] + self._attacker_gradients())
        return _parts(updates=own_updates_bytes - self._block_clients * self._row_bytes), phases, held

    def _attacker_gradients(self) -> Parts:
        """Return the gradients of an attack that uses them: as they arrive, as one tensor, and scaled."""
        federation = self.federation
        if not federation.attack.gradient_samples:
            return Counter()
        attackers = min(self._cohort_clients, int(federation.byzantine.sum()))
        return _parts(gathered=3 * attackers * self._model_bytes)

    def _gathered_rows(self) -> float:
        """Return the updates that custom code or a rule needs in one place."""
        from fedgen.attacks.custom_attack import FunctionAttack

        federation, row_columns = self.federation, self.broadcast.reply_layout.size
        columns = federation.rule.gathered_columns(columns_of(row_columns, federation.slice_width))
        takes_all = self.broadcast.keeps_rows or self.broadcast.reduce in ("gather", "derive")
        fraction = 1 if takes_all or isinstance(federation.attack, FunctionAttack) else columns / row_columns
        return self._cohort_clients * fraction

    def _gossip_phases(self) -> list[Parts]:
        """A round has three tables of models: before training, after it, and merged."""
        from fedgen.server.rounds.gossip.peer_statistics import ROWS_PER_SUM

        peers, has_workers = self._cohort_clients, bool(self.workers)
        own_table_bytes = self._own_clients * self._model_bytes
        degree = int(self.federation.network.graph(0).degrees.max())

        inbox_models = min(peers, self._block_clients * degree)
        if has_workers and self._plan_clients > self._block_clients:  # a task's blocks select theirs from its models
            inbox_models = 2 * inbox_models + min(peers, self._plan_clients * degree)
        merging = _parts(peers=(inbox_models + 2 * self._block_clients) * self._model_bytes)

        distance_slices = 2 * min(peers, ROWS_PER_SUM) + 2 + 2 * has_workers * peers
        distances = _parts(slice=distance_slices * self._slice_bytes)
        stripe = _parts(transit=has_workers * peers * self._stripe_bytes) + self._attacker_gradients()

        evaluated_peers = max(1, min(peers, PEERS_PER_TASK, PIECE_BYTES // self._model_bytes))
        evaluated_bytes = evaluated_peers * self._model_bytes
        evaluation = self._evaluation(evaluated_peers) + _parts(peers=has_workers * evaluated_bytes)
        if not self._is_resident:
            return [*self._block_phases(), merging, evaluation, stripe + distances]

        later = [merging + _parts(transit=self._transit_bytes() / 2), stripe + distances, evaluation]
        if has_workers:
            later[-1] += _parts(transit=evaluated_peers * (1 - 1 / self.workers) * self._model_bytes)
            later.append(stripe + _parts(transit=2 * own_table_bytes))
        other_peers = _parts(peers=2 * own_table_bytes - self._block_clients * self._model_bytes)
        training = [other_peers + phase for phase in self._block_phases()]
        return training + [_parts(peers=3 * own_table_bytes) + phase for phase in later]

    def _block_phases(self) -> list[Parts]:
        """A block trains, makes its updates, and has their norms measured in float64."""
        clients, model_bytes, kept_bytes = self._block_clients, self._model_bytes, self._kept_bytes
        optimizer_bytes = 2 * optimizer_rows(self.federation) * model_bytes  # before and after
        step_bytes = 0 if self.passes is None else self.passes.step_bytes
        if self._trains_alone:
            activation_bytes = step_bytes
            gradient_bytes = model_bytes * (1 + bool(optimizer_bytes or kept_bytes))
        else:
            activation_bytes = step_bytes * clients
            gradient_bytes = 2 * clients * model_bytes
        client_bytes = model_bytes + optimizer_bytes + 2 * kept_bytes
        training = _parts(block=clients * client_bytes + gradient_bytes, activations=activation_bytes)

        extended_row_bytes = self._row_bytes if self._row_bytes > model_bytes else 0  # a copy with further tensors
        sending = _parts(block=clients * (model_bytes + 4 * kept_bytes + extended_row_bytes))

        updates_bytes = clients * (self._row_bytes + 2 * kept_bytes) + extended_row_bytes
        measured_bytes = clients * self._slice_bytes
        if self._on_gpu:
            measured_bytes = min(measured_bytes, max(4 * GPU_WIDE, self._slice_bytes))
        admission = _parts(block=updates_bytes, slice=4 * measured_bytes, sums=self._is_summed * self._sum_bytes)

        noisy = self.federation.learner.trainer.noisy
        return [*(self._private_phases(noisy) if isinstance(noisy, PrivateSteps) else [training]), sending, admission]

    def _private_phases(self, noisy: PrivateSteps) -> list[Parts]:
        """DP-SGD computes the gradients of single samples, adds them in float64, and draws noise for their sums."""
        federation, clients, model_bytes = self.federation, self._block_clients, self._model_bytes
        experiment, parameter_count = federation.experiment, federation.learner.model.parameters.size
        most_samples = int(federation.counts.max())
        samples = self._sample_gradients_at_once(noisy)
        batch_samples = min(experiment.training.micro_batch_size or experiment.training.batch_size, most_samples)
        activation_bytes = self.passes.step_bytes * samples / batch_samples if self.passes else 0
        gradient_bytes = 4 * samples * parameter_count
        held = _parts(block=clients * (model_bytes * (3 + 2 * optimizer_rows(federation)) + 2 * self._kept_bytes))

        noise_values = clients * parameter_count
        tries = min(noise_values, GPU_TRIES) if self._on_gpu and not noisy.repeatable else 0
        noise_bytes = max(8 * noise_values + BYTES_PER_TRY * tries, 3 * 8 * noise_values)
        return [
            held + _parts(sample_gradients=gradient_bytes, activations=activation_bytes),
            held + _parts(sample_gradients=(3 if self._on_gpu else 2) * gradient_bytes),
            held + _parts(noise=noise_bytes),
        ]

    def _sample_gradients_at_once(self, noisy: PrivateSteps) -> int:
        """Return the most gradients that DP-SGD holds, over the batch sizes that Poisson sampling is likely to draw.

        The largest batch need not hold the most, because smaller ones leave room for more clients at once.
        """
        if noisy.one_by_one:
            return 1
        federation, learner = self.federation, self.federation.learner
        smallest, largest = int(federation.counts.min()), int(federation.counts.max())
        batches = self._cohort_clients * learner.trainer.noisy_steps * max(1, federation.experiment.federation.rounds)
        spread = sqrt(2 * log(batches) * noisy.rate * (1 - noisy.rate) * largest)
        narrowest = max(1, ceil(noisy.rate * smallest - spread))
        widest = min(largest, ceil(noisy.rate * largest + spread))
        size = learner.model.parameters.size
        return max(prod(computed_at_once(self._block_clients, width, size)) for width in range(narrowest, widest + 1))

    def _evaluation(self, models: int) -> Parts:
        """Plain dense networks are evaluated several at a time."""
        model, one_model_bytes = self.federation.learner.model, self.passes.evaluation_bytes if self.passes else 0
        is_stacked = models > 1 and functional.supports_module(
            model.skeleton, model.layout, self.federation.dataset.test_x
        )
        stacked_bytes = min(models * one_model_bytes, 8 * functional.MAX_OUTPUT_VALUES) if is_stacked else 0
        evaluator = self.federation.method.state_evaluator() if self._on_gpu else None
        scoring_bytes = 0 if evaluator is None else evaluator.gpu_bytes(self.federation.real_count)
        return _parts(activations=max(one_model_bytes, stacked_bytes), scoring=scoring_bytes)

    def _transit_bytes(self) -> float:
        """Return the bytes that a rank sends and receives in its largest exchange."""
        if self.workers < 2 or self.federation.method_traits.replicated:
            return 0
        if self.federation.run_info.gossip:
            return 2 * self._neighbour_count * self._model_bytes
        if self._is_summed:
            return 2 * ceil(self._own_clients / self._block_clients).bit_count() * self._sum_bytes
        received_bytes = max(self._cohort_clients * self._stripe_bytes, self._gathered_rows() * self._row_bytes)
        return self._own_clients * self._row_bytes + received_bytes

    @cached_property
    def _neighbour_count(self) -> int:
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
        return is_pretrained or training.engine in engines_with("one_by_one") or training.fit is not None

    @property
    def _is_summed(self) -> bool:
        return not self.federation.run_info.gossip and self.federation.sums_rows(self.broadcast)

    @property
    def _cohort_clients(self) -> int:
        experiment = self.federation.experiment
        return experiment.data.clients if self.broadcast.everyone else experiment.cohort_size

    @property
    def _block_clients(self) -> int:
        return min(int(self.federation.experiment.training.block), self._cohort_clients)

    @property
    def _own_clients(self) -> int:
        """The clients that the busiest worker trains in a round."""
        return min(
            self._cohort_clients,
            self._block_clients * ceil(ceil(self._cohort_clients / self._block_clients) / max(1, self.workers)),
        )

    @property
    def _plan_clients(self) -> int:
        """The clients of one task, if their updates are not summed."""
        blocks = min(
            ceil(self._own_clients / self._block_clients / PLANS_PER_WORKER),
            PLAN_BYTES // (self._block_clients * self._row_bytes),
        )
        return self._block_clients * max(1, blocks)

    @property
    def _group_blocks(self) -> int:
        """The blocks that one task adds up, which are a subtree of the sum."""
        return 1 << int(log2(max(1, self._cohort_clients / self._block_clients / self.workers / GROUPS_PER_WORKER)))

    @property
    def _model_bytes(self) -> int:
        return 4 * self.federation.learner.model.layout.size

    @property
    def _kept_bytes(self) -> float:
        return kept_rows(self.federation) * self._model_bytes

    @property
    def _row_bytes(self) -> int:
        return self.broadcast.reply_layout.size * self.broadcast.reply_layout.dtype.itemsize

    @property
    def _sum_bytes(self) -> int:
        """A partial sum; 0 if the updates are not summed."""
        reduction = reduction_of(self.federation, self.broadcast)
        return reduction.leaf_bytes(self.broadcast.reply_layout.size) if isinstance(reduction, Sum) else 0

    @property
    def _slice_bytes(self) -> int:
        """One update's columns in a slice."""
        return min(self._row_bytes, self.federation.slice_width * self.broadcast.reply_layout.dtype.itemsize)

    @property
    def _stripe_bytes(self) -> int:
        """One update's columns on a worker."""
        return min(
            self._row_bytes, self._slice_bytes * ceil(ceil(self._row_bytes / self._slice_bytes) / max(1, self.workers))
        )
