"""A generator that the server trains against discriminators that the clients train."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from typing import Annotated, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from fedgen.basics.once import Collect
from fedgen.contracts import Block, Broadcast, Derived, Inbox, Update
from fedgen.contracts.samples import Samples
from fedgen.errors import SettingError
from fedgen.fedsyn.base import (
    DISCRIMINATOR,
    EMA,
    GENERATOR,
    LABEL_DISTRIBUTION,
    NETWORK,
    Decay,
    Generative,
    trainer_with,
)
from fedgen.generative.gaussian import gaussian_buffer_names
from fedgen.generative.sampling import Generators, Jury, valid_distribution
from fedgen.machine.device import on_host
from fedgen.parameters import Layout, Tensors
from fedgen.registry import register
from fedgen.training.learner import Learner
from fedgen.training.optimizers import for_objective
from fedgen.training.trainer import Trainer

JURY = "jury"

OPTIMIZER = "optimizer."


@register("method", "servergen")
@dataclass(frozen=True, kw_only=True)
class ServerGen(Generative):
    """Clients train discriminators on their own samples; the server trains the generator against all of them.

    row of client k = (D_k, its label distribution pi_k), weight n_k; D_k is never averaged.
    `generator_steps` times:  g_k = gradient in G of the mean loss of G against D_k over labels drawn from pi_k;
    G <- optimiser(G, -aggregate of the -g_k);  ema <- d ema + (1 - d) G

    Under the mean, D_k weighs n_k pi_k(y) on samples of label y: it counts only for labels that it has seen.
    Attacks act on the discriminators; a second admission and the rule see the rows -g_k.  The generator's optimiser is
    `training.optimizer`, with its schedule.  With keep < 1 the server also stores the clients' last discriminators, and
    keeps the fraction `keep` of each label's generated samples that they score highest.

    Source: S. Augenstein et al., Generative models for effective ML on private, decentralized datasets, arXiv
    1911.06679 (2020), algorithm 2, where the server trains the generator, against one averaged discriminator; Y. Zhang
    et al., Training federated GANs with theoretical guarantees, arXiv 2102.04655 (2021), where discriminators weigh
    pi_k(y) in a mixture of their odds.  Here gradients are mixed, so that a rule can filter them.
    """

    modes: ClassVar[frozenset[str]] = frozenset({"star"})

    generator_steps: Annotated[int, Field(ge=1, description="generator steps per round")] = 5
    generator_batch: Annotated[
        int, Field(ge=1, description="samples that each discriminator scores per generator step")
    ] = 64
    generator_lr: Annotated[
        float | None, Field(gt=0, description="learning rate of the generator; default: that of training.optimizer")
    ] = None
    ema: Decay = 0.99
    keep: Annotated[
        float,
        Field(gt=0, le=1, description="fraction of each label's samples that is kept, by discriminator score; 1: all"),
    ] = 1.0

    @property
    def layout(self) -> Layout:
        return self.part(self.objective(GENERATOR).columns)

    @property
    def sent(self) -> Layout:
        """The layout of a client's row: its discriminator and its label distribution."""
        return self.with_label_distribution(self.part(self.objective(DISCRIMINATOR).columns))

    @property
    def exposes(self) -> Literal["", "rows", "networks"]:
        return "rows" if self.keep < 1 else ""

    @property
    def aggregates(self) -> int:
        return self.generator_steps

    def check_new_run(self) -> None:
        super().check_new_run()
        if self.generator_batch < (smallest := self.learner.model.smallest_batch):
            raise SettingError(
                f"training.method.generator_batch = {self.generator_batch}: the networks cannot be trained on a single "
                f"sample, as they normalise over their batch (BatchNorm); give at least {smallest}"
            )

    def initial_training_state(self, replica: int) -> Tensors:
        row = self.learner.model.initial(self.run_info.streams, replica)
        model = row[self.objective(GENERATOR).columns].clone()
        fresh = for_objective(self.learner.trainer.optimizer, GENERATOR).state(model[None])
        kept = {OPTIMIZER + name: value for name, value in fresh.items()}
        label_distribution = row.new_full((self.classes,), 1 / self.classes)
        return {"model": model, EMA: model.clone(), LABEL_DISTRIBUTION: label_distribution, **kept, **self._jury(row)}

    def training_broadcast(self, state: Tensors) -> Broadcast:
        return Broadcast(state["model"], self.sent, reduce="derive", values=True)

    def train_clients(self, trainer: Trainer, block: Block) -> Update:
        discriminators = self.objective(DISCRIMINATOR).columns
        begun = replace(block, start=self._whole(block.start, self.local_parameters(block, discriminators)))
        trained = trainer.train(begun, objectives={DISCRIMINATOR})
        own = trained.rows[:, discriminators]
        state = {**trained.client_state, **NETWORK.keeping(own)}
        return Update(
            torch.cat([own, self.label_distribution_of(block)], 1), block.counts.double(), state, trained.metrics
        )

    def apply_updates(self, state: Tensors, inbox: Inbox, round: int) -> Tensors:
        assert inbox.updates is not None
        train = partial(self._train_generator, state, inbox, round)
        changed, jury_rows = train(inbox.updates.collect) if inbox.once is None else inbox.once(train)
        if jury_rows is not None:
            changed[JURY] = state[JURY].index_copy(0, inbox.clients.to(jury_rows.device), jury_rows)
        return state | changed

    def _train_generator(
        self, state: Tensors, inbox: Inbox, round: int, collect: Collect
    ) -> tuple[Tensors, Tensor | None]:
        """Return the tensors of the state that change, and the senders' new rows of the jury if there is one."""
        assert inbox.derive is not None
        rows = collect()
        clients = inbox.clients
        if inbox.root is not None:
            rows = torch.cat([rows, inbox.root[None].to(rows)])
            clients = torch.cat([clients, torch.tensor([self.run_info.clients])])
        discriminators, sent_distributions = rows.split([self.sent.size - self.classes, self.classes], 1)
        distributions = on_host(valid_distribution(sent_distributions))
        count = len(inbox.clients)
        shares = inbox.weights / inbox.weights.sum()
        new = {**state, LABEL_DISTRIBUTION: (shares @ distributions[:count]).to(state[LABEL_DISTRIBUTION])}
        jury_rows = None
        if JURY in state:
            counts = (inbox.weights[:, None] * distributions[:count]).to(rows)
            jury_rows = torch.cat([discriminators[:count], counts], 1)
        for step in range(self.generator_steps):
            gradients = self._gradients(inbox, new, discriminators, distributions, clients, round, step)
            root = None if inbox.root is None else -gradients[count]
            update = inbox.derive(Derived(-gradients[:count], self.layout, new["model"], root)).aggregate
            new = self._step_generator(new, update, round, round * self.generator_steps + step)
        return {name: value for name, value in new.items() if value is not state.get(name)}, jury_rows

    def trained(self, state: Tensors, client_state: Tensors) -> Generators:
        jury = None
        if JURY in state:
            rows, sent = state[JURY].split([self.sent.size - self.classes, self.classes], 1)
            counts = self.known.to(sent) * (sent > 0).any(1, keepdim=True)  # reported counts cannot raise a weight
            jury = Jury(rows, self.part(self.objective(DISCRIMINATOR).columns), counts, self.keep)
        label_distribution = self.known.sum(0)
        return Generators(
            state[EMA][None], self.layout, label_distribution, jury, None, self.run_info.scaling, self.constants(state)
        )

    def _jury(self, row: Tensor) -> Tensors:
        """Create the state [clients, sent] of each client's last discriminator and reported label counts."""
        return {} if self.keep == 1 else {JURY: row.new_zeros(self.run_info.clients, self.sent.size)}

    def _whole(self, generator: Tensor, discriminators: Tensor) -> Tensor:
        """Assemble model rows [n, d] from generator[p] or [n, p], and discriminators[n, q]."""
        parts = [
            (self.objective(GENERATOR).columns, generator),
            (self.objective(DISCRIMINATOR).columns, discriminators),
        ]
        return self.rows_of(parts, len(discriminators))

    def _gradients(
        self,
        inbox: Inbox,
        state: Tensors,
        discriminators: Tensor,
        distributions: Tensor,
        clients: Tensor,
        round: int,
        step: int,
    ) -> Tensor:
        """Return the generator's gradients [n, p] against discriminators[n, q], each on its own label distribution."""
        streams, generator = self.run_info.streams, state["model"]
        if not len(clients):
            return generator.new_zeros(0, len(generator))
        uniform = streams.uniform(f"labels.{step}", round, clients, self.generator_batch).double()
        bounds = distributions.cumsum(1)
        y = torch.searchsorted(bounds, uniform * bounds[:, -1:], right=True).clamp_max(self.classes - 1)
        words = streams.words(f"generator.{step}", round, clients, 1)[:, 0]
        gradients = partial(_generator_gradients, self.run_info.input_shape, words.tolist())
        tensors = {GENERATOR: generator, DISCRIMINATOR: discriminators, "labels": y.to(discriminators.device)}
        tensors |= self.constants(state)
        result: Tensor = inbox.on_gpu(gradients, tensors) if inbox.on_gpu else gradients(self.learner, tensors)
        return result

    def _step_generator(self, state: Tensors, update: Tensor, round: int, updates: int) -> Tensors:
        trainer = self.learner.trainer
        optimizer = for_objective(trainer.optimizer_of(round), GENERATOR)
        if self.generator_lr is not None:
            optimizer = optimizer.scaled(self.generator_lr / trainer.optimizer.lr)
        optimizer_state = {name: value.clone() for name, value in state.items() if name.startswith(OPTIMIZER)}
        model = state["model"].clone()
        moments = {name.removeprefix(OPTIMIZER): value for name, value in optimizer_state.items()}
        optimizer.step(model[None], -update[None], moments)
        return {
            **state,
            **optimizer_state,
            "model": model,
            EMA: self.update_average(state[EMA], model, self.ema, updates),
        }


def _generator_gradients(shape: tuple[int, ...], seeds: list[int], learner: Learner, tensors: Tensors) -> Tensor:
    """Compute gradients [n, p] against discriminators[n, q], on labels[n, b] with noise from seeds[n]."""
    y = tensors["labels"]
    rows = tensors[GENERATOR].new_zeros(len(y), learner.model.layout.size)
    for objective in learner.model.objectives:
        rows[:, objective.columns] = tensors[objective.name]
    blank = rows.new_zeros(1, 1, *shape).expand(*y.shape, *shape)
    trainer = trainer_with(learner, {name: tensors[name] for name in gaussian_buffer_names(learner.model.skeleton)})
    return trainer.gradients(GENERATOR, start=rows, samples=Samples.of(blank, y), draw_seeds=torch.tensor(seeds))
