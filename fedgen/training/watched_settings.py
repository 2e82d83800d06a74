"""The learner of a run with custom code, which records the settings of [training] that the code uses."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, fields
from typing import ClassVar

from torch import Tensor

from fedgen.basics.used_settings import ANY_EPOCHS, OPTIMIZER, MarksReads, mark_used
from fedgen.contracts import Block
from fedgen.models.objectives import FurtherLoss, LossTerm
from fedgen.training.batches import Batches
from fedgen.training.engine_interface import Task, Trained
from fedgen.training.learner import Learner
from fedgen.training.trainer import Trainer

OF_BATCHES = ("batch_size", "drop_last", "epochs", "steps", "augmenter")
OF_STEPS = ("optimizer", "schedule", "keep_optimizer", "proximal", "clip_norm", "micro_batch_size", "precision")

WATCHED_KEYS = {name: f"training.{name}" for name in (*OF_BATCHES, *OF_STEPS, "fit")} | {"augmenter": "data.augment"}
"""Field of `Trainer` -> its setting."""


@dataclass(frozen=True)
class WatchedTrainer(MarksReads, Trainer):
    """A trainer that marks the settings which it applies. `configured` has their values before any `replace`."""

    read_settings: ClassVar[Mapping[str, tuple[str, ...]]] = {
        **{name: (key,) for name, key in WATCHED_KEYS.items()},
        "epochs": ("training.epochs", ANY_EPOCHS),
        "optimizer_of": OPTIMIZER,
    }

    configured: Mapping[str, object] = field(default_factory=dict, compare=False, repr=False)

    def batches(self, block: Block, epochs: int | None = None, steps: int | None = None) -> Batches:
        self._mark(*(OF_BATCHES if epochs is None and steps is None else ("batch_size", "drop_last", "augmenter")))
        if epochs is None and steps is None and (self.epochs or 1) > 1:
            mark_used(ANY_EPOCHS)
        return super().batches(block, epochs, steps)

    def train(
        self,
        block: Block,
        control: Tensor | None = None,
        objectives: Collection[str] | None = None,
        extra_loss: LossTerm | None = None,
        further_loss: FurtherLoss | None = None,
    ) -> Trained:
        self._mark("fit", "precision")
        return super().train(block, control, objectives, extra_loss, further_loss)

    def _build_task(self, block: Block, control: Tensor | None, objectives: Collection[str] | None) -> Task:
        self._mark(*OF_BATCHES, *OF_STEPS)
        mark_used(ANY_EPOCHS)
        return super()._build_task(block, control, objectives)

    def _mark(self, *names: str) -> None:
        mark_used(*(WATCHED_KEYS[name] for name in names if getattr(self, name) is self.configured[name]))


@dataclass(frozen=True)
class WatchedLearner(MarksReads, Learner):
    read_settings: ClassVar[Mapping[str, tuple[str, ...]]] = {"server_optimizer": ("federation.server_optimizer",)}


def watch_learner(learner: Learner) -> Learner:
    """Return an equal learner that marks the settings which are used."""
    values = {each.name: getattr(learner.trainer, each.name) for each in fields(Trainer)}
    trainer = WatchedTrainer(**values, configured=values)
    return WatchedLearner(learner.model, trainer, learner.server_optimizer, learner.device)
