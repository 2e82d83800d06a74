"""Label flip: honest training on wrong labels."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

from pydantic import Field
from torch import Tensor

from fedgen.attacks.base import BaseAttack
from fedgen.attacks.flipped_pairs import Relabel, ReverseLabels
from fedgen.basics.classification import Classification
from fedgen.contracts import Block, RunInfo
from fedgen.contracts.attack import find_class
from fedgen.contracts.samples import MARK_POISONED, Change
from fedgen.contracts.targets import TargetKind, Targets
from fedgen.errors import SettingError
from fedgen.registry import register

if TYPE_CHECKING:  # `resolve_class_names` leaves only numbers
    ClassOrName = int
else:
    ClassOrName = Annotated[int, Field(ge=0)] | str


@register("attack", "label_flip")
@dataclass(frozen=True, kw_only=True)
class LabelFlip(BaseAttack):
    """Trains on flipped labels: class c becomes C - 1 - c, or one class is relabelled as another.

    y <- C - 1 - y for every sample of Byzantine clients;  with `source` and `target`: y <- target where y = source

    C is the number of classes. Labels of your own module that begin at k become k + C - 1 - y, and ignored ones stay.
    Masks are flipped pixel by pixel. Under `training.compute_loss`, the samples must be pairs (x, y).

    The success of a targeted flip is measured as `label_flip_rate`: the fraction of the
    test samples of `source` that the model predicts as `target`, if model.metrics has "accuracy".

    >>> import torch
    >>> from types import SimpleNamespace
    >>> from fedgen.contracts import Samples
    >>> from fedgen.contracts.targets import Targets
    >>> from fedgen.streams import Streams
    >>> y = torch.tensor([[0, 1, 2], [0, 1, 2]])
    >>> block = Block(torch.arange(2), torch.zeros(2, 1), Samples.of(y, y), torch.tensor([3, 3]), {}, 0, Streams(0))
    >>> run_info = SimpleNamespace(targets=Targets("classes", 3, ("a", "b", "c")))
    >>> LabelFlip(run_info=run_info).poison(block, torch.tensor([True, False])).y
    tensor([[2, 1, 0],
            [0, 1, 2]])

    Source: V. Tolpegin et al., Data poisoning attacks against federated learning systems, arXiv 2007.08432 (2020), from
    source to target; the reversed form is that of M. Fang et al., Local model poisoning attacks to Byzantine-robust
    federated learning, arXiv 1911.11815 (2020), experiments.
    """

    run_info: RunInfo
    source: Annotated[
        ClassOrName | None, Field(description="class that is relabelled, by name or position; default: all classes")
    ] = None
    target: Annotated[ClassOrName | None, Field(description="new class of `source`")] = None
    classes: Annotated[
        int | None,
        Field(ge=2, description="with training.compute_loss: number of classes; default: found in the samples"),
    ] = None
    target_types: ClassVar[tuple[TargetKind, ...]] = ("classes", "masks", "custom")
    success_metric: ClassVar[str] = "label_flip_rate"

    classification = Classification("simulation", free=("source", "target", "classes"))

    def __post_init__(self) -> None:
        resolve_class_names(self, "label_flip", ("source", "target"), self.run_info.targets)
        if (self.source is None) != (self.target is None):
            raise SettingError(
                f"byzantine.attack 'label_flip': source = {self.source} and target = {self.target}; give both, or "
                "neither to flip all classes"
            )
        if self.source is not None and self.source == self.target:
            raise SettingError(
                f"byzantine.attack 'label_flip': source and target are both {self.source}, so that no label "
                "changes; give two classes"
            )
        targets = self.run_info.targets
        classes = self.classes if targets.kind == "custom" else targets.outputs
        if self.classes not in (None, classes):
            raise SettingError(
                f"byzantine.attack 'label_flip': classes = {self.classes}, but the data have {classes}; leave it out"
            )
        for name, number in (("source", self.source), ("target", self.target)):
            if classes is not None:
                check_class("label_flip", name, number, classes)

    @property
    def named_classes(self) -> Mapping[str, int]:
        return {} if self.source is None or self.target is None else {"source": self.source, "target": self.target}

    def poison(self, block: Block, byzantine: Tensor) -> Block:
        change = MARK_POISONED if block.samples.are_numbers else Change(y=lambda y, _: self._flip_labels(y))
        return replace(block, samples=block.samples.changed(byzantine[:, None] & block.mask, change))

    def sample_transform(self, examples: Iterable[Any]) -> Callable[[Any], Any]:
        if self.source is not None and self.target is not None:
            return Relabel(self.source, self.target)
        if self.classes is not None:
            return ReverseLabels(0, self.classes - 1)
        if self.run_info.private or self.run_info.noisy_updates:
            raise SettingError(
                "byzantine.attack 'label_flip' would read the classes from the samples of honest clients, which "
                "[privacy] does not cover; set its `classes`"
            )
        return ReverseLabels.of(examples)

    @property
    def metric_prefix(self) -> str:
        return "label_flip_" if self.source is not None and self.run_info.targets.kind != "classes" else ""

    def triggered(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor] | None:
        if self.source is None:
            return None
        chosen = (y == self.source).reshape(len(y), -1).any(1)
        return x[chosen], self._flip_labels(y[chosen])

    def _flip_labels(self, y: Tensor) -> Tensor:
        if self.source is None or self.target is None:
            targets = self.run_info.targets
            first = 0 if targets.given is None else targets.given.first
            return (first + targets.outputs - 1 - y).where((y >= 0) & (y < targets.outputs), y)
        return y.masked_fill(y == self.source, self.target)


def resolve_class_names(attack: BaseAttack, label: str, keys: Sequence[str], targets: Targets) -> None:
    """Replace each name among these parameters of a new attack by its class's position. `label` names the attack."""
    names = () if targets.kind == "custom" else targets.names  # those of custom samples serve only the partition
    for key in keys:
        if isinstance(name := getattr(attack, key), str):
            object.__setattr__(attack, key, find_class(label, key, name, names))


def check_class(attack: str, name: str, number: int | None, classes: int) -> None:
    if number is not None and number >= classes:
        raise SettingError(
            f"byzantine.attack {attack!r}: {name} = {number}, but the data have {classes} classes, numbered from 0"
        )
