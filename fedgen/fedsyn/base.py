"""The base of the methods that train a generator: label distributions, moving average and evaluation."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from fedgen.basics.idle import NoEffect
from fedgen.basics.lazy import lazy_property
from fedgen.basics.verdict import Verdict
from fedgen.contracts import Block, Broadcast, Inbox, Method, ReportContext, RunInfo, Update
from fedgen.contracts.method import CLIENT, EvalData, Evaluator, Traits
from fedgen.contracts.targets import TargetKind
from fedgen.exhibits import ReportItem, Text
from fedgen.fedsyn.exhibits import (
    SECTION,
    baseline_table,
    class_table,
    copying_items,
    describe_exchange,
    membership_items,
    sample_grid,
)
from fedgen.fedsyn.gaussian_setup import PHASE, GaussianSetup
from fedgen.generative.gan import is_image
from fedgen.generative.gaussian import gaussian_buffer_names
from fedgen.generative.sampling import Generators, join_generators
from fedgen.judging.classifiers import LARGEST_SIDE
from fedgen.judging.faults import CopyCheck, describe_copying, relative_spread, samples_to_search
from fedgen.judging.judge import LOWER_IS_BETTER, SampleEvaluator, meaningful_metrics
from fedgen.methods.personal import KeptRows
from fedgen.models.objectives import TrainingObjective
from fedgen.parameters import Layout, Tensors
from fedgen.settings.choice import Choice, PartKind
from fedgen.training.learner import Learner
from fedgen.training.trainer import Trainer

DISCRIMINATOR, GENERATOR = "discriminator", "generator"
"""Names of a Gan's turns."""

EMA, LABEL_DISTRIBUTION = "ema", "label_law"
"""State keys of the generator's moving average and of the label distribution sent in the last round."""

OWN, HELD = "own_network", "holds_network"

NETWORK = KeptRows(OWN, HELD)
"""The client state of the local network [n, p], with a flag bool[n] for clients that have trained it."""

WARM = 10
"""The warm-up of the generator's moving average, in updates."""

Decay = Annotated[
    float,
    Field(
        ge=0, lt=1, description="decay of the exponential moving average of the generator, from which samples are drawn"
    ),
]


@dataclass(frozen=True, kw_only=True)
class Generative(Method):
    """Base class of methods that train a GAN. Class statistics from a setup exchange are state, named like buffers."""

    run_info: RunInfo
    learner: Learner
    classifiers: Annotated[
        tuple[str, ...],
        Field(
            strict=False,
            description="classifiers trained on synthetic samples and tested on real ones: knn, logistic, cnn",
        ),
    ] = ("knn", "logistic")
    judged: Annotated[
        int | None,
        Field(
            ge=1,
            description="number of synthetic samples that are evaluated; default: as many as real training samples",
        ),
    ] = None
    judged_size: Annotated[
        int,
        Field(
            ge=0, description="height and width to which larger images shrink for the CNNs that evaluate them; 0: none"
        ),
    ] = LARGEST_SIDE
    encoder: Annotated[
        Annotated[Choice, PartKind("encoder")] | None,
        Field(
            description="encoder for the Fréchet distance, precision and recall: a module, or a pretrained one such as "
            "facebook/dinov2-small; default: a small classifier trained on the real data"
        ),
    ] = None
    ignored_settings = (
        NoEffect(
            ("model.loss", "model.label_smoothing", "model.class_weights"),
            " with {part}: model.objective defines its losses",
        ),
    )
    target_types: ClassVar[tuple[TargetKind, ...]] = ("classes",)
    traits: ClassVar[Traits] = Traits(
        alternating=True,
        running_mean=EMA,
        suggested={"optimizer": {"name": "adam", "beta1": 0.5, "beta2": 0.9}, "keep_optimizer": True, "steps": 10},
    )

    @property
    def classes(self) -> int:
        return self.run_info.targets.outputs

    @property
    def known(self) -> Tensor:
        """The label counts int64[clients, classes], or ones if they are private or unknown."""
        if self.run_info.class_counts is None or self.run_info.private or self.run_info.noisy_updates:
            return torch.ones(self.run_info.clients, self.classes, dtype=torch.int64)
        return self.run_info.class_counts

    @lazy_property
    def common(self) -> frozenset[str]:
        return frozenset(gaussian_buffer_names(self.learner.model.skeleton))

    @property
    def setup_rounds(self) -> int:
        return int(bool(self.common))

    @property
    def setup(self) -> GaussianSetup:
        return GaussianSetup(self.learner.model.skeleton, self.run_info)

    def constants(self, tensors: Tensors) -> Tensors:
        return {name: tensors[name] for name in sorted(self.common)}

    def check_new_run(self) -> None:
        x = torch.rand(2, *self.run_info.input_shape, generator=torch.Generator().manual_seed(0))
        if (embed := self.judge.embedding(x)) is not None:
            embed(x)  # a missing or unsuitable encoder fails now, rather than after training

    def notes(self) -> Sequence[str]:
        return self.setup.notes() if self.setup_rounds else ()

    def initial_state(self, replica: int) -> Tensors:
        constants = {name: self.learner.model.constant(name) for name in sorted(self.common)}
        return self.initial_training_state(replica) | constants

    def broadcast(self, state: Tensors, round: int) -> Broadcast:
        if round < 0 and self.setup_rounds:
            return self.setup.exchange.broadcast(state["model"])
        return replace(self.training_broadcast(state), tensors=self.constants(state), static_tensors=self.common)

    def client_update(self, broadcast: Broadcast, block: Block) -> Update:
        if broadcast.phase == PHASE:
            return self.setup.upload(block)
        return self.train_clients(trainer_with(self.learner, self.constants(broadcast.tensors)), block)

    def server_update(self, state: Tensors, inbox: Inbox, round: int) -> Tensors:
        if round < 0 and self.setup_rounds:
            return state | {name: value.to(state[name].device) for name, value in self.setup.pool(inbox).items()}
        return self.apply_updates(state, inbox, round)

    @abstractmethod
    def initial_training_state(self, replica: int) -> Tensors:
        """Create the initial state without the class statistics."""

    @abstractmethod
    def training_broadcast(self, state: Tensors) -> Broadcast:
        """Build the broadcast of a training round, without the class statistics."""

    @abstractmethod
    def train_clients(self, trainer: Trainer, block: Block) -> Update:
        """Train a block, with a trainer whose model has the class statistics."""

    @abstractmethod
    def apply_updates(self, state: Tensors, inbox: Inbox, round: int) -> Tensors:
        """Compute the state after a training round."""

    def objective(self, turn: str) -> TrainingObjective:
        return next(objective for objective in self.learner.model.objectives if objective.name == turn)

    def part(self, columns: slice) -> Layout:
        """Return the layout of some columns of the model's row."""
        whole = self.learner.model.layout
        inside = range(whole.size)[columns]
        shapes = {name: shape for name, (part, shape) in whole.columns.items() if part.start in inside}
        running = {variance: mean for variance, mean in whole.running.items() if variance in shapes}
        return Layout(shapes, statistics=whole.statistics, running=running)

    def with_label_distribution(self, layout: Layout) -> Layout:
        """Append a client's label distribution to the layout, as a statistic."""
        shapes = {**layout.shapes, LABEL_DISTRIBUTION: (self.classes,)}
        return replace(layout, shapes=shapes, statistics=layout.statistics | {LABEL_DISTRIBUTION})

    def label_distribution_of(self, block: Block) -> Tensor:
        """Return each client's label frequencies [n, classes]; uniform if they are private or unknown."""
        if self.run_info.private or self.run_info.class_counts is None:
            return torch.full((len(block.counts), self.classes), 1 / self.classes, device=block.start.device)
        counts = torch.zeros(len(block.counts), self.classes, device=block.start.device)
        counts.scatter_add_(1, block.y, block.mask.float())
        return counts / counts.sum(1, keepdim=True).clamp_min(1)

    @lazy_property
    def first(self) -> Tensor:
        """The initial model [d] of replica 0."""
        return self.learner.model.initial(self.run_info.streams, 0)

    def local_parameters(self, block: Block, columns: slice) -> Tensor:
        """Return each client's local network [n, p], which starts as replica 0's."""
        return NETWORK.of(block, self.first[columns].to(block.start).expand(len(block.clients), -1))

    def rows_of(self, parts: Sequence[tuple[slice, Tensor]], rows: int) -> Tensor:
        """Assemble model rows [rows, d] from parts [p] or [rows, p], with initial values for missing statistics."""
        layout = self.learner.model.layout
        whole = parts[0][1].new_empty(rows, layout.size)
        if layout.statistics:
            whole[:, layout.statistics_slice] = self.first[layout.statistics_slice]
        for columns, part in parts:
            whole[:, columns] = part
        return whole

    def update_average(self, mean: Tensor, generator: Tensor, decay: float, updates: int) -> Tensor:
        """Return d mean + (1 - d) generator, with d = min(decay, (1 + updates) / (WARM + updates))."""
        return torch.lerp(generator, mean, min(decay, (1 + updates) / (WARM + updates)))

    def evaluate(self, state: Tensors, x: Tensor, y: Tensor) -> Tensors:
        """Return no metrics; `evaluator` evaluates a generator by its samples."""
        return {}

    @lazy_property
    def judge(self) -> SampleEvaluator:
        encoder = None if self.encoder is None else Choice.model_validate(self.encoder)
        scaling = self.run_info.scaling
        return SampleEvaluator(
            classifiers=self.classifiers,
            samples=self.judged,
            encoder=encoder,
            scaling=scaling,
            largest_side=self.judged_size,
        )

    def state_evaluator(self) -> Evaluator:
        needed = frozenset({OWN, HELD}) if self.scattered else frozenset()
        lower_is_better = meaningful_metrics(self.judge.lower_is_better, self.classes)
        first_only = frozenset(LOWER_IS_BETTER) - {"finite"}
        return Evaluator(self._assess, lower_is_better, needed, self.trained, self._copying_notes, first_only)

    def _draw(self, generators: Generators, count: int) -> tuple[Tensor, Tensor]:
        """Draw the samples [count, ...] and labels [count] that are evaluated."""
        seed = self.run_info.streams.seed_for("judged")
        labels = generators.labels(count, seed)
        return generators.draw(self.learner.model, labels, seed), labels

    def _copying_notes(self, state: Tensors, eval_data: EvalData) -> list[str]:
        count = samples_to_search(self.run_info.input_shape)
        samples, _ = self._draw(self.trained(state, eval_data.client_state), count)
        check = CopyCheck.of(samples, eval_data.real_x, eval_data.x)
        verdict = check if isinstance(check, Verdict) else check.verdict
        return [] if verdict.holds else [describe_copying(verdict)]

    def _assess(self, state: Tensors, eval_data: EvalData) -> dict[str, float]:
        samples, labels = self._draw(
            self.trained(state, eval_data.client_state), self.judge.wanted(len(eval_data.real_y))
        )
        if eval_data.first:
            reference = self.judge.reference(eval_data.real_x, eval_data.real_y, self.classes)
            metrics = self.judge.against(reference, eval_data.x, eval_data.y, samples, labels).metrics
            if (spread := relative_spread(samples, labels, eval_data.real_x, eval_data.real_y)) is not None:
                metrics["spread"] = spread
            return metrics | self.judge.baselines(
                eval_data.real_x, eval_data.real_y, eval_data.x, eval_data.y, self.classes
            )
        return self.judge.tstr(samples, labels, eval_data.x, eval_data.y, self.classes).metrics

    @property
    def scattered(self) -> bool:
        """Whether generators stay with the clients."""
        return False

    def exhibits(self, state: Tensors, context: ReportContext) -> Sequence[ReportItem]:
        """Return an image grid after every evaluation, and the slower tables only after the last."""
        dataset = context.dataset
        shown = context.honest if context.members == "clients" else context.honest[:64]
        client_state = {**context.block(shown).client_state, CLIENT: shown} if self.scattered else {}
        if context.members == "clients":
            generators = self.trained(state, client_state)
        else:
            parts = []
            for peer in shown.tolist():
                peer_state = {name: value if name in context.common else value[peer] for name, value in state.items()}
                parts.append(
                    self.trained(peer_state, {name: value[peer : peer + 1] for name, value in client_state.items()})
                )
            generators = join_generators(parts)
        words = describe_exchange(len(generators.rows), self.training_broadcast(state), context)
        exhibits: list[ReportItem] = [Text("generated-words", "Generated samples", words, section=SECTION)]
        if context.round < 0 or context.last:  # the class statistics do not change after the setup exchange
            exhibits += membership_items(generators, context)
        seed = self.run_info.streams.seed_for("judged")
        if is_image(dataset.input_shape):
            exhibits.append(sample_grid(generators, self.learner.model, seed, dataset))
        if context.last:
            if len(dataset.classes) > 1 and self.classifiers:
                samples, labels = self._draw(generators, self.judge.wanted(context.samples))
                exhibits.append(baseline_table(self.classifiers, context))
                exhibits.append(class_table(self.judge, samples, labels, dataset))
            if not self.run_info.cross_silo:  # the server of a cross-silo run has no training samples
                exhibits += copying_items(self._draw(generators, samples_to_search(dataset.input_shape))[0], dataset)
        return exhibits

    @abstractmethod
    def trained(self, state: Tensors, client_state: Tensors) -> Generators:
        """Return the generators of a state without leading dimensions."""


def trainer_with(learner: Learner, constants: Tensors) -> Trainer:
    return replace(learner.trainer, model=learner.model.with_buffers(constants)) if constants else learner.trainer
