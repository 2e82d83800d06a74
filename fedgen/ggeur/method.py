"""GGEUR: participants augment their embeddings with samples from the pooled class covariances."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from fedgen.basics.lazy import lazy_property
from fedgen.contracts import Block, Broadcast, Inbox, PrivacyCost, ReportContext, Samples, Update
from fedgen.exhibits import ReportItem
from fedgen.geometry.changes import changes_of
from fedgen.geometry.heads import Head, lda, nearest_mean, ridge, row_of
from fedgen.geometry.sampler import AugmentedSet, Centre, Recall, augment
from fedgen.geometry.shapes import Geometry, Scale, geometry_of
from fedgen.geometry.statistics import Statistics
from fedgen.geometry.uploads import SumsUpload, Upload, dense_bytes, size_bytes, upload_of
from fedgen.ggeur.exhibits import MOST_CLIENTS, Uploads, exhibits_of
from fedgen.ggeur.parameters import GgeurParameters
from fedgen.ggeur.setup_exchange import PHASE, StatisticsExchange, places_of
from fedgen.machine.device import on_host
from fedgen.parameters import Tensors
from fedgen.privacy.accountant import compose_epsilon
from fedgen.privacy.fixed_point import STEP
from fedgen.privacy.noise import NoisySums
from fedgen.registry import register

COUNTS, MEANS, ROOTS = "ggeur.counts", "ggeur.means", "ggeur.roots"
REMAINDERS, PROTOTYPES, TRUSTED = "ggeur.remainders", "ggeur.prototypes", "ggeur.trusted"

MODES: dict[str, tuple[Centre, Scale]] = {
    "centred": ("mean", "standard_deviation"),
    "code": ("sample", "standard_deviation"),
    "paper": ("sample", "eigenvalue"),
}
"""mode -> the centre of new samples, and how the eigenvalues of the covariance scale them."""


@register("wrapper", "ggeur")
@dataclass(frozen=True, kw_only=True)
class Ggeur(GgeurParameters):
    """Pools the statistics of all embeddings once, then trains on real and generated ones (GGEUR).

    Before round 0 every participant sends count, mean and covariance of each class of which it holds `minimum_count`
    samples.  With the pooled mean_i and Sigma_i = sum_m lambda_m xi_m xi_m^T every class is brought to `target`:

    centred: mean_i + sum_m eps_m sqrt(lambda_m) xi_m, also of classes that the participant lacks, eps_m ~ N(0, 1)
    code: X + sum_m eps_m sqrt(lambda_m) xi_m, X its own samples in turn;  paper: X + sum_m eps_m lambda_m xi_m

    `prototypes` further samples lie around the class mean of every other participant, each of which counts as a
    domain. The inner method trains on the result, under any rule, server optimiser and attack; an attack
    acts on the row of statistics too, which a robust rule therefore pools with `robust_pooled`.  Inputs are
    flattened: give it embeddings.

    With `epsilon` participants add Gaussian noise to their sums, so that the pool is (epsilon, delta)-differentially
    private for every sample; classes that few hold are then sent too.  The noise is the system's own, unless
    `privacy.noise` says that it is simulated.

    Source: Y. Ma, W. Dai, W. Huang, J. Chen, Geometric knowledge-guided localized global distribution alignment for
    federated learning, arXiv 2503.06457 (2025), equations 1, 4, 5 and algorithms 1 and 2. "code" follows the standard
    deviations of its implementation. "centred" is fedgen's own form, with samples as in M. Luo et al., No fear of
    heterogeneity: Classifier calibration for federated learning with non-IID data, arXiv 2106.05001 (2021), but drawn
    by the participants.
    """

    recall: Recall = field(default_factory=Recall, init=False, repr=False, compare=False)

    display_name = "GGEUR"

    # What is exchanged.

    @property
    def modes(self) -> frozenset[str]:
        """The inner method's modes, without gossip under privacy: noise protects only the sum."""
        return self.inner.modes if self.epsilon is None else self.inner.modes - {"gossip"}

    @property
    def setup_rounds(self) -> int:
        return self.inner.setup_rounds + 1

    @property
    def setup_protected(self) -> bool:
        return self.epsilon is not None and self.inner.setup_protected

    @lazy_property
    def encoding(self) -> Upload:
        rank = min(self.rank, self.features)
        return upload_of(
            self.upload, self.run_info.targets.classes, self.features, getattr(torch, self.precision), rank
        )

    @lazy_property
    def exchange(self) -> StatisticsExchange:
        noise = None
        if self.epsilon is not None and self.clip is not None and isinstance(self.encoding, SumsUpload):
            run_info = self.run_info
            finest = STEP if run_info.min_clients_per_sum else 0.0
            budget = self.epsilon, self.delta, self.clip
            noise = NoisySums(self.encoding, *budget, run_info.noise_shares, run_info.shows_rows, finest)
        return StatisticsExchange(
            encoding=self.encoding,
            classes=self.run_info.targets.classes,
            minimum_count=self.minimum_count,
            bound=self.bound if self.pooling == "bounded" or self.run_info.robust else None,
            by_class=self.run_info.robust,
            legacy_pooling=self.run_info.legacy_pooling,
            client_effects=self.client_effects,
            needs_rows=self.prototypes > 0 or self.client_effects,
            noise=noise,
            repeatable=self.run_info.repeatable_noise,
        )

    @property
    def _geometry(self) -> tuple[str, ...]:
        """The names of the state tensors that participants need."""
        return (COUNTS, MEANS, ROOTS, REMAINDERS, *([PROTOTYPES] if self.prototypes else []))

    @property
    def common(self) -> frozenset[str]:
        return super().common | {*self._geometry, TRUSTED}

    def initial_state(self, replica: int) -> Tensors:
        classes = self.run_info.targets.classes
        features = self.features
        blocks = 1 if self.upload == "second_moment" else classes
        rows = min(self.rank, features) if self.upload == "low_rank" else features
        state = {
            COUNTS: torch.zeros(classes),
            MEANS: torch.zeros(classes, features),
            ROOTS: torch.zeros(blocks, rows, features),
            REMAINDERS: torch.zeros(blocks),
            TRUSTED: torch.zeros(self.run_info.clients),
        }
        if self.prototypes:
            state[PROTOTYPES] = torch.full((self.run_info.clients, classes, features), torch.nan)
        inner = self.inner.initial_state(replica)
        return {**inner, **{name: value.to(inner["model"].device) for name, value in state.items()}}

    def broadcast(self, state: Tensors, round: int) -> Broadcast:
        if round == -self.setup_rounds:
            return self.exchange.broadcast(state["model"])
        inner = self.inner.broadcast(state, round)
        if round < 0:
            return inner
        geometry = {name: state[name] for name in self._geometry}
        return replace(
            inner, tensors={**inner.tensors, **geometry}, static_tensors=inner.static_tensors | geometry.keys()
        )

    # The participant's half.

    def client_update(self, broadcast: Broadcast, block: Block) -> Update:
        if broadcast.phase == PHASE:

            def samples(places: Tensor) -> tuple[Tensor, Tensor]:
                x, y = block.samples.take(places)
                return self._flat_embeddings(x), y

            rows = self.exchange.rows(samples, block)
            return Update(rows.to(block.start.device), torch.ones(len(rows), dtype=torch.float64))
        if broadcast.phase == "train":
            block = self.augmented(broadcast.tensors, block)
        return self.inner.client_update(broadcast, block)

    def prepare_samples(self, broadcast: Broadcast, block: Block) -> Block:
        return self.inner.prepare_samples(broadcast, self.augmented(broadcast.tensors, block))

    def local_steps(self, counts: Tensor, planned: Callable[[Tensor], Tensor]) -> Tensor:
        return super().local_steps(self._with_generated(counts), planned)

    def update_steps(self, counts: Tensor, planned: Callable[[Tensor], Tensor]) -> Tensor:
        return self.inner.update_steps(self._with_generated(counts), planned)

    def _with_generated(self, counts: Tensor) -> Tensor:
        """Add the generated samples, assuming that the server accepts the statistics of all participants."""
        if (class_counts := self.run_info.class_counts) is not None:
            sent = (class_counts >= (1 if self.epsilon else self.minimum_count)).long()
            has_centre = sent.any(0) & ((class_counts > 0) | (self.mode == "centred"))
            lacking = (torch.tensor(self.target) - class_counts).clamp_min(0) * has_centre
            counts = counts + (lacking + self.prototypes * (sent.sum(0) - sent)).sum(1)
        return counts

    def augmented(self, tensors: Tensors, block: Block) -> Block:
        """Return the block with generated samples after the real ones."""
        parts = self.augmentations(tensors, block)
        x = pad_sequence([part.x.view(-1, *self.run_info.input_shape) for part in parts], batch_first=True)
        y = pad_sequence([part.y for part in parts], batch_first=True)
        samples = Samples.of(x, y)
        return replace(block, samples=samples, counts=torch.tensor([len(part.y) for part in parts]))

    def augmentations(self, tensors: Tensors, block: Block) -> list[AugmentedSet]:
        """Return the real and generated samples of each client, drawn on the block's device."""
        samples = block.samples
        geometry = [value for name, value in tensors.items() if name.startswith("ggeur.")]
        tensors = {name: tensors[name].to(block.start.device) for name in self._geometry}
        parts = []
        for client, places in zip(block.clients.tolist(), places_of(block), strict=True):
            make = partial(self._augment, client, samples, places, tensors)
            parts.append(self.recall.get(client, (samples.pool_x, samples.pool_y, *geometry), places, make))
        return parts

    def _augment(self, client: int, samples: Samples, places: Tensor, tensors: Tensors) -> AugmentedSet:
        x, y = samples.take(places)
        others = tensors[PROTOTYPES][torch.arange(self.run_info.clients) != client] if self.prototypes else None
        x = self._flat_embeddings(x)
        # How many samples a client lacks reveals how many it has: under a target epsilon all get the same number more.
        real_count = len(y) if self.run_info.private else 0
        generated = augment(
            x[real_count:],
            y[real_count:],
            Geometry(tensors[COUNTS], tensors[MEANS], tensors[ROOTS], tensors[REMAINDERS]),
            target=self.target,
            centre=MODES[self.mode][0],
            prototypes=others,
            per_prototype=self.prototypes,
            seed=self.run_info.streams.seed_for("ggeur", client),
        )
        self._clip(generated.x[generated.real :])
        if not real_count:
            return generated
        return AugmentedSet(torch.cat([x.float(), generated.x]), torch.cat([y, generated.y]), real_count)

    def _flat_embeddings(self, x: Tensor) -> Tensor:
        """Copy embeddings to [s, d], normalised if `normalise` is set."""
        return self._clip(x.flatten(1).clone())

    def _clip(self, x: Tensor) -> Tensor:
        return x.div_(x.norm(dim=1, keepdim=True).clamp_min(1e-12)) if self.normalise else x

    # The server's half.

    def server_update(self, state: Tensors, inbox: Inbox, round: int) -> Tensors:
        if round != -self.setup_rounds:
            return self.inner.server_update(state, inbox, round)
        pool = self.exchange.pool(inbox)
        rows = state[ROOTS].shape[-2]
        geometry = geometry_of(
            pool.statistics,
            MODES[self.mode][1],
            rank=rows if self.upload == "low_rank" else None,
            size=rows,
            definite=self.precision == "float64" and self.exchange.noise is None,
        )
        new = {
            COUNTS: geometry.counts,
            MEANS: geometry.means,
            ROOTS: geometry.roots,
            REMAINDERS: geometry.remainders,
            TRUSTED: torch.zeros(self.run_info.clients).index_fill(0, pool.clients, 1.0),
        }
        if self.prototypes:
            new[PROTOTYPES] = torch.full(state[PROTOTYPES].shape, torch.nan).index_copy(0, pool.clients, pool.means)
        if self.start != "none":
            new["model"] = row_of(self.head(pool.statistics), self.layout)
        device = state["model"].device
        return {**state, **{name: value.to(device).expand_as(state[name]).contiguous() for name, value in new.items()}}

    def spent(self, broadcast: Broadcast, inbox: Inbox) -> tuple[PrivacyCost, ...]:
        noise = self.exchange.noise
        if broadcast.phase != PHASE or noise is None:
            return self.inner.spent(broadcast, inbox)
        return noise.spent(len(inbox.clients))

    def planned(self, round: int) -> tuple[PrivacyCost, ...]:
        noise = self.exchange.noise
        if round != -self.setup_rounds or noise is None:
            return self.inner.planned(round)
        return noise.spent(noise.participants)

    def head(self, statistics: Statistics) -> Head:
        """Compute the closed-form head that `start` names, with a ridge that outweighs the privacy noise."""
        if self.exchange.noise is not None:
            statistics = statistics.with_ridge(2 * self.exchange.noise.spectral_norm)
        if self.start == "lda":
            return lda(statistics, self.shrinkage)
        if self.start == "nearest_mean":
            return nearest_mean(statistics)
        # Ridge scores lie around 0 .. 1, which as logits would be almost uniform.
        return ridge(statistics, self.penalty, self.balanced).scaled(self.sharpness)

    def exhibits(self, state: Tensors, context: ReportContext) -> Sequence[ReportItem]:
        """Add the augmentation's report items once, after the setup exchange."""
        inner = super().exhibits(state, context)
        if context.round != -1:
            return inner
        privacy = None
        if self.exchange.noise is not None:  # fewer participants add less noise
            privacy = compose_epsilon(self.exchange.noise.spent(int(state[TRUSTED].sum())), self.delta), self.delta
        uploads = Uploads(
            clients=self.run_info.clients,
            size_bytes=size_bytes(self.encoding),
            dense_bytes=dense_bytes(self.run_info.targets.classes, self.features),
            left_out=(state[TRUSTED] == 0).nonzero().flatten().tolist(),
            privacy=privacy,
            simulated=self.run_info.repeatable_noise,
        )
        changes = changes_of(self._before_and_after(state, context), self.run_info.targets.classes)
        return [*inner, *exhibits_of(changes, uploads, context)]

    def _before_and_after(self, state: Tensors, context: ReportContext) -> Iterator[tuple[AugmentedSet, Tensor | None]]:
        """Yield the samples of the first clients, with the domains of the real ones."""
        tensors = self.broadcast(state, 0).tensors
        domain = context.dataset.domain
        for client in range(min(self.run_info.clients, MOST_CLIENTS)):
            block = context.block(torch.tensor([client]))
            (places,) = places_of(block)
            (augmented,) = self.augmentations(tensors, block)
            yield augmented.on_host(), None if domain is None else domain[on_host(places)]

    def evaluate(self, state: Tensors, x: Tensor, y: Tensor) -> Tensors:
        if self.normalise:
            x = self._flat_embeddings(x).view_as(x)
        return self.inner.evaluate(state, x, y)
