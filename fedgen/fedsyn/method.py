"""FedSyn, reconstructed: clients train whole GANs, whose parameters the server, or every peer, aggregates."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import ceil
from typing import Annotated, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from fedgen.contracts import Block, Broadcast, Inbox, ReportContext, Update
from fedgen.contracts.method import CLIENT, Traits
from fedgen.exhibits import ReportItem, Text
from fedgen.fedsyn.base import DISCRIMINATOR, EMA, GENERATOR, HELD, NETWORK, OWN, Decay, Generative
from fedgen.fedsyn.exhibits import SECTION
from fedgen.generative.sampling import Generators
from fedgen.parameters import Layout, Tensors
from fedgen.registry import register
from fedgen.training.server_optimizers import apply_server_optimizer, initial_server_state
from fedgen.training.trainer import Pace, Trainer


@register("method", "fedsyn")
@dataclass(frozen=True, kw_only=True)
class FedSyn(Generative):
    """FedSyn: clients train a generator and a discriminator on their own samples, and send the updates.

    Client k sends (G_k, D_k) - (G, D) + Laplace(0, noise) and its label distribution, with the weight n_k.
    Once per round, (G, D) takes the aggregated step, and ema <- d ema + (1 - d) G.

    A network that `sync` does not send stays with its client, and starts as replica 0's. With local generators, samples
    of a label come from the clients that hold it. The noise gives no privacy guarantee, as the sensitivity is
    unbounded.

    Source: M. Behera et al., FedSyn: Synthetic data generation using federated learning, arXiv 2203.05931 (2022).
    This is a reconstruction from its outline: the noise scale, steps, networks, weights, labels and moving average are
    fedgen's own.
    """

    modes: ClassVar[frozenset[str]] = frozenset({"star", "gossip"})
    traits: ClassVar[Traits] = replace(Generative.traits, suggested={**Generative.traits.suggested, "steps": 20})

    sync: Annotated[
        Literal["both", "generator", "discriminator"], Field(description="networks that are sent and aggregated")
    ] = "both"
    noise: Annotated[
        float, Field(ge=0, description="scale of Laplace noise on what is sent; gives no privacy guarantee")
    ] = 0.0
    ema: Decay = 0.9
    generator_lr: Annotated[
        float | None, Field(gt=0, description="learning rate of the generator; default: that of training.optimizer")
    ] = None
    discriminator_lr: Annotated[
        float | None, Field(gt=0, description="learning rate of the discriminator; default: that of training.optimizer")
    ] = None
    discriminator_steps: Annotated[
        int, Field(ge=1, description="discriminator steps per generator step; each takes a batch, and is a local step")
    ] = 1

    display_name = "FedSyn"

    @property
    def travels(self) -> slice:
        """The columns of the model that a client sends."""
        if self.sync == "both":
            return slice(0, self.learner.model.layout.size)
        return self.objective(self.sync).columns

    @property
    def stays(self) -> slice:
        """The columns of the local network; empty if both are sent."""
        if self.sync == "both":
            return slice(0, 0)
        return self.objective(DISCRIMINATOR if self.sync == GENERATOR else GENERATOR).columns

    @property
    def scattered(self) -> bool:
        return self.sync == DISCRIMINATOR

    @property
    def exposes(self) -> Literal["", "rows", "networks"]:
        return "networks" if self.scattered else ""

    @property
    def layout(self) -> Layout:
        return self.with_label_distribution(self.part(self.travels))

    @property
    def _paces(self) -> dict[str, Pace]:
        lr = self.learner.trainer.optimizer.lr
        return {
            GENERATOR: Pace((self.generator_lr or lr) / lr, every=self.discriminator_steps),
            DISCRIMINATOR: Pace((self.discriminator_lr or lr) / lr),
        }

    def notes(self) -> Sequence[str]:
        trainer, counts = self.learner.trainer, self.run_info.class_counts
        steps = trainer.steps
        if steps is None and trainer.epochs and counts is not None and not self.run_info.private:
            steps = trainer.epochs * ceil(int(counts.sum(1).median()) / trainer.batch_size)
        if not steps or steps >= self.discriminator_steps:
            return super().notes()
        note = (
            f"training.method.discriminator_steps = {self.discriminator_steps} acts like {steps}, the local steps of a "
            "typical client, as every round has a generator step; set training.steps to a multiple of it"
        )
        return [*super().notes(), note]

    def initial_training_state(self, replica: int) -> Tensors:
        row = self.learner.model.initial(self.run_info.streams, replica)
        label_distribution = row.new_full((self.classes,), 1 / self.classes)
        state = initial_server_state(
            self.learner.server_optimizer, torch.cat([row[self.travels], label_distribution]), self.layout
        )
        if self.sync == DISCRIMINATOR:
            return state
        return {**state, EMA: row[self.objective(GENERATOR).columns].clone()}

    def training_broadcast(self, state: Tensors) -> Broadcast:
        return Broadcast(state["model"], self.layout)

    def train_clients(self, trainer: Trainer, block: Block) -> Update:
        begun, label_distribution = block.start.split([self.layout.size - self.classes, self.classes], 1)
        parts = [(self.travels, begun)]
        if self.sync != "both":
            parts.append((self.stays, self.local_parameters(block, self.stays)))
        trainer = replace(trainer, paces=self._paces)
        trained = trainer.train(replace(block, start=self.rows_of(parts, len(begun))))
        changed = trained.rows[:, self.travels] - begun
        if self.noise:
            parameters = changed[:, self.layout.parameters]
            parameters += self._noise(block, parameters.shape[1])
        state = trained.client_state
        if self.sync != "both":
            state = {**state, **NETWORK.keeping(trained.rows[:, self.stays])}
        rows = torch.cat([changed, self.label_distribution_of(block) - label_distribution], 1)
        return Update(rows, block.counts.double(), state, trained.metrics)

    def apply_updates(self, state: Tensors, inbox: Inbox, round: int) -> Tensors:
        new = apply_server_optimizer(self.learner.server_optimizer, state, inbox.aggregate, self.layout)
        if self.sync == DISCRIMINATOR:
            return new
        own = self.objective(GENERATOR).columns  # a generator that is sent comes first in the row
        return {**new, EMA: self.update_average(state[EMA], new["model"][..., own], self.ema, round)}

    def exhibits(self, state: Tensors, context: ReportContext) -> Sequence[ReportItem]:
        inner = super().exhibits(state, context)
        if not self.noise:
            return inner
        words = (
            f"Clients add Laplace noise of scale {self.noise:g} to what they send. No epsilon holds for it: nothing "
            "bounds the sensitivity to a client or a sample."
        )
        return [*inner, Text("laplace-words", "Laplace noise", words, section=SECTION)]

    def trained(self, state: Tensors, client_state: Tensors) -> Generators:
        rows, known = self._local_generators(client_state) if self.scattered else (state[EMA][None], None)
        layout = self.part(self.objective(GENERATOR).columns)
        return Generators(rows, layout, self.known.sum(0), None, known, self.run_info.scaling, self.constants(state))

    def _local_generators(self, client_state: Tensors) -> tuple[Tensor, Tensor | None]:
        """Return the clients' trained generators [k, p] and label counts [k, classes], or else replica 0's."""
        if HELD in client_state and bool(client_state[HELD].any()):
            begun = client_state[HELD].cpu()
            return client_state[OWN][client_state[HELD]], self.known[client_state[CLIENT].cpu()[begun]]
        return self.first[None, self.stays], None

    def _noise(self, block: Block, size: int) -> Tensor:
        """Draw [n, size] from the Laplace distribution: -b sign(u) log(1 - 2 |u|), u uniform on (-1/2, 1/2)."""
        u = block.uniform("laplace", size) - 0.5
        return -self.noise * u.sign() * torch.log1p(-2 * u.abs())
