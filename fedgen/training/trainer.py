"""Local training of a block of clients, behind one interface for methods.

`Trainer.train` draws the minibatches, describes the work as a `Task` (`task.py`), and passes it to an engine
(`fedgen/engines/`), which takes the steps and returns `Trained`.

A block has n clients, and a flat model d values. An *objective* is a loss together with the parameters that it trains:
a classifier has one, and a GAN two.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from traceback import clear_frames
from typing import cast

import torch
from torch import Tensor

from fedgen.basics.lazy import lazy_property
from fedgen.basics.sample_loading import SampleRequest
from fedgen.contracts import Block, Samples, WeightedSum
from fedgen.errors import SettingError
from fedgen.machine.device import OutOfMemory, Stack, computing_in, gpu_errors, to_without_waiting
from fedgen.models.custom_task import TaskModel
from fedgen.models.features import add_term
from fedgen.models.model import Model
from fedgen.models.objectives import LossTerm
from fedgen.old_names import with_old_members
from fedgen.parameters import Tensors
from fedgen.training.augment import Augmenter
from fedgen.training.batches import Batches, all_at_once, draw_batches
from fedgen.training.kept_buffers import as_client_state, from_client_state
from fedgen.training.loader import clients_at_once
from fedgen.training.optimizers import (
    SLOPE,
    Adjustment,
    Optimizer,
    Standstill,
)
from fedgen.training.schedules import Constant, Schedule
from fedgen.training.task import (
    ClientByClient,
    Engine,
    OptimizerStep,
    Pace,
    PrivateEngine,
    RecordingEngine,
    SummingEngine,
    Task,
    Trained,
    optimizer_steps_of,
    train_in_parts,
)
from fedgen.training.upcoming import expect_clients

OPTIMIZER_PREFIX = "optimizer."
"""The prefix of the names under which an optimiser's state is stored in the client state."""


@with_old_members
@dataclass(frozen=True)
class Trainer:
    """Local training as the experiment's [training] table specifies it.

    Attributes:
        model, engine: What is trained, and the implementation of the steps.
        optimizer, batch_size, epochs, steps, keep_optimizer, schedule, proximal, clip_norm, precision,
            micro_batch_size, drop_last: The settings of these names.
        stack: The number of clients that are trained at once. It is halved if the GPU runs out of memory.
        noisy: The DP-SGD implementation, if the samples are private.
        fit: The user's training loop, which replaces the engine and the optimiser.
        augmenter: The augmentation of the batches, if samples differ from step to step.
        paces: The learning rate and frequency of the steps of each network of a GAN, by the name of its objective.
    """

    model: Model
    engine: Engine
    optimizer: Optimizer
    batch_size: int
    epochs: int | None = None
    steps: int | None = None
    keep_optimizer: bool = False
    schedule: Schedule = field(default_factory=Constant)
    proximal: float = 0.0
    clip_norm: float | None = None
    precision: str = "float32"
    stack: Stack = field(default_factory=Stack, compare=False)
    noisy: PrivateEngine | None = None
    micro_batch_size: int | None = None
    fit: Callable[[Trainer, Block], Trained] | None = None
    augmenter: Augmenter | None = field(default=None, compare=False)
    drop_last: bool = False
    paces: Mapping[str, Pace] | None = None

    def batches(self, block: Block, epochs: int | None = None, steps: int | None = None) -> Batches:
        """Draw the minibatches of a block, by default for the experiment's local epochs or steps.

        `fedgen.training.loader` turns them into samples.
        """
        if epochs is None and steps is None:
            epochs = self.epochs
            steps = self.steps
        batches = draw_batches(block, self.batch_size, epochs, steps, self.model.smallest_batch, self.drop_last)
        return batches if self.augmenter is None else batches.with_draws(block, self.augmenter)

    @property
    def noisy_steps(self) -> int:
        """The number of DP-SGD steps that a client takes in `train`."""
        return 0 if self.noisy is None else self.noisy.steps(self.epochs, self.steps)

    def release_graphs(self) -> None:
        """Free the engine's CUDA graphs, and record no more."""
        if isinstance(self.engine, RecordingEngine):
            self.engine.release_graphs()

    def make_room(self, error: OutOfMemory) -> str:
        """Use less GPU memory from now on, and return a note. Re-raise the error if nothing is left to give up."""
        note = self.stack.halve(error)
        self.release_graphs()
        cause: BaseException | None = error
        while cause is not None:  # its frames hold the tensors of the failed attempt, in a reference cycle
            clear_frames(cause.__traceback__)
            cause = cause.__cause__ or cause.__context__
        return note

    def optimizer_of(self, round: int) -> Optimizer:
        """Return the optimiser with the learning rate that the schedule gives for this round."""
        return self.optimizer.scaled(self.schedule.factor(round))

    def train(
        self,
        block: Block,
        control: Tensor | None = None,
        objectives: Collection[str] | None = None,
        extra_loss: LossTerm | None = None,
    ) -> Trained:
        """Run the local epochs or steps of a block.

        Args:
            block: The clients. Its client state holds what the last call returned: the optimiser's state with
                `keep_optimizer`, and the buffers that training changes.
            control: [n, d], added to every gradient, as SCAFFOLD does with its control variates.
            objectives: The names of the objectives to train. Default: all of the model's.
            extra_loss: A term that is added to the loss of each sample. It gets one client's batch, without padding.
        """
        if extra_loss and (self.fit or self.model.alternates):
            raise SettingError("extra_loss needs fedgen's own training of one loss, not training.fit or a GAN")
        if self.fit is not None:
            return self.fit(self, block)
        task = self._build_task(block, control, objectives)
        if extra_loss:
            self.model.check_per_sample("extra_loss")
            with_term = [replace(each, objective=add_term(each.objective, extra_loss)) for each in task.optimizer_steps]
            task = replace(task, optimizer_steps=tuple(with_term))

        if self.noisy is None:
            if isinstance(self.engine, ClientByClient):  # the order of the samples is known, so they can be read ahead
                expect_clients(block, lambda block: [self.batches(block)], self._list_custom_requests)
            trained = self._run_engine(task)
        else:
            max_clients = min(self.stack.most, len(block.clients))
            with computing_in(self.precision, self.model.device), gpu_errors(max_clients):
                trained = self.noisy.train(task, block.counts, self.noisy_steps, max_clients)

        client_state = {}
        if self.keep_optimizer:
            for name, value in trained.optimizer_state.items():
                client_state[OPTIMIZER_PREFIX + name] = value.to(self.model.device)
        client_state |= as_client_state(trained.buffers, block.client_state)
        metrics = _name_losses(task.optimizer_steps, trained.losses)
        steps = to_without_waiting(trained.steps, trained.rows.device)
        return replace(trained, steps=steps, client_state=client_state, metrics=metrics)

    def _list_custom_requests(self, block: Block, index: int, batches: Iterable[Tensor]) -> Iterator[SampleRequest]:
        """Yield the reads that one client of the block will make, for the samples of `training.compute_loss`."""
        assert isinstance(self.model, TaskModel)
        seed = self._draw_seeds(replace(block, clients=block.clients[index : index + 1]), "module")
        return self.model.task.requests_of_calls(batches, int(seed))

    @lazy_property
    def adds(self) -> bool:
        """Whether the engine can sum updates without materialising them, and clients keep no state."""
        return isinstance(self.engine, SummingEngine) and not (self.noisy or self.keep_optimizer or self.model.kept)

    def add(self, block: Block, weights: Tensor) -> WeightedSum | None:
        """Train and return weights[n] @ updates, or None if the rows are needed."""
        if not self.adds:
            return None
        task = self._build_task(block, control=None, objectives=None)
        summed = cast(SummingEngine, self.engine).add(task, weights)
        if summed is None:
            return None
        metrics = _name_losses(task.optimizer_steps, summed.losses)
        return WeightedSum(total=summed.total, norms=summed.norms, weights=weights, metrics=metrics)

    def _build_task(self, block: Block, control: Tensor | None, objectives: Collection[str] | None) -> Task:
        optimizer_steps = optimizer_steps_of(self.model, self.optimizer_of(block.round), objectives, self.paces)
        initial_state: Tensors = {}
        for optimizer_step in optimizer_steps:
            initial_state |= optimizer_step.create_state(block.start)
        objectives_are_random = any(each.objective.normals or each.objective.uniforms for each in optimizer_steps)
        if self.noisy is None:
            needs_seeds = self.engine.needs_seeds(self.model)
            batches = self.batches(block)
        else:  # DP-SGD draws its own batches
            needs_seeds = self.noisy.repeatable
            batches = all_at_once(len(block.clients), 1)
            if self.augmenter is not None:
                batches = batches.with_draws(block, self.augmenter)
        # `seeds` are for the module's own randomness, such as dropout, and `draw_seeds` for an objective's inputs.
        return Task(
            model=self.model,
            start=block.start,
            samples=block.samples,
            batches=batches,
            optimizer_steps=optimizer_steps,
            optimizer_state=self._load_optimizer_state(block, initial_state),
            adjustment=Adjustment(self.proximal, self.clip_norm, control),
            seeds=self._draw_seeds(block, "module") if needs_seeds else None,
            buffers=self.buffers_of(block),
            draw_seeds=self._draw_seeds(block, "turns") if objectives_are_random else None,
            micro_batch_size=self.micro_batch_size,
        )

    def gradients(self, objective: str, start: Tensor, samples: Samples, draw_seeds: Tensor) -> Tensor:
        """Return the full-batch gradients [n, p] of one objective's p parameters, without training.

        Args:
            objective: The name of the objective.
            start: [n, d], the models at which the gradients are taken.
            samples: The batch of each model.
            draw_seeds: int64[n], the seeds of the objective's random inputs, such as a generator's noise.
        """
        # This optimiser takes no step, and keeps the gradient as its state.
        (optimizer_step,) = optimizer_steps_of(self.model, Standstill(), {objective})
        n, batch_size = samples.index.shape
        trained = self._run_engine(
            Task(
                model=self.model,
                start=start,
                samples=samples,
                batches=all_at_once(n, batch_size),
                optimizer_steps=(optimizer_step,),
                optimizer_state=optimizer_step.create_state(start),
                seeds=draw_seeds if self.engine.needs_seeds(self.model) else None,
                buffers={name: value.expand(n, *value.shape) for name, value in self.model.first_kept.items()},
                draw_seeds=draw_seeds,
                micro_batch_size=self.micro_batch_size,
            )
        )
        return trained.optimizer_state[optimizer_step.objective.prefix + SLOPE]

    def _run_engine(self, task: Task) -> Trained:
        """Train the task's clients, in parts if they are more than may be trained at once."""
        client_count = len(task.start)
        max_clients = min(self.stack.most, clients_at_once(task.samples, task.batches))
        with computing_in(self.precision, self.model.device), gpu_errors(min(client_count, max_clients)):
            if client_count <= max_clients:
                return self.engine.train(task)
            return train_in_parts(self.engine.train, task, max_clients)

    def _load_optimizer_state(self, block: Block, initial_state: Tensors) -> Tensors:
        """Return the optimiser's state from earlier rounds if there is one, on the devices of the initial state."""
        if not self.keep_optimizer:
            return initial_state
        stored_state = {}
        for key, value in block.client_state.items():
            if key.startswith(OPTIMIZER_PREFIX):
                name = key.removeprefix(OPTIMIZER_PREFIX)
                stored_state[name] = value.to(initial_state.get(name, value).device)
        return stored_state or initial_state

    def buffers_of(self, block: Block) -> Tensors:
        """Return each client's copy {name: [n, ...]} of the buffers that training changes; at first, replica 0's."""
        n = len(block.clients)
        initial = {name: value.expand(n, *value.shape) for name, value in self.model.first_kept.items()}
        return from_client_state(block.client_state, initial)

    @staticmethod
    def _draw_seeds(block: Block, purpose: str) -> Tensor:
        """Return one seed per client, int64[n], from the random stream of this name."""
        words = block.streams.words(purpose, block.round, block.clients, 1)[:, 0]
        return torch.from_numpy(words.astype("int64"))


def _name_losses(optimizer_steps: Sequence[OptimizerStep], losses: Tensor) -> Tensors:
    """Turn the columns of `Trained.losses` into metrics, such as train_loss or train_generator_loss."""
    names = []
    for optimizer_step in optimizer_steps:
        objective = optimizer_step.objective
        prefix = objective.prefix.replace(".", "_")
        names += [f"train_{prefix}{name}" for name in ("loss", *objective.scalars)]
    return dict(zip(names, losses.unbind(1), strict=True))
