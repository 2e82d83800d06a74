"""What a model's outputs mean, and their conversion to the logits that built-in losses and metrics take."""

from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor

from fedgen.contracts.targets import IGNORED, Targets

Scale = Literal["logits", "log_probabilities", "probabilities"]

COMPUTE_LOSS_ADVICE = "set training.compute_loss to a function (model, batch) -> loss"
OTHER_SHAPES = "for several shapes, set training.compute_loss, with data.collate or training.evaluate"
"""The remedy for samples and outputs that fedgen cannot interpret."""


def own_loss_recipe(collator: str) -> str:
    """Say how a model of transformers trains on its own loss, with this collator."""
    return (
        "pass the model as an object and a tokenizer's records with labels as data, and set training.compute_loss to "
        f"`lambda model, batch: model(**batch).loss` and data.collate to transformers' {collator}"
    )


TINY = 1e-30
"""The smallest probability whose logarithm is taken, so that its gradient stays finite."""


@dataclass(frozen=True)
class OutputForm:
    """The meaning of a model's outputs.

    Attributes:
        targets: The task.
        scale: Whether the outputs are logits, probabilities or their logarithms.
        binary: Whether there is one output per target value, which scores the value 1, rather than one per class.
    """

    targets: Targets
    scale: Scale = "logits"
    binary: bool = False

    @property
    def is_plain(self) -> bool:
        """Whether `logits` changes nothing. Log-probabilities of classes are valid logits."""
        return self.targets.kind == "numbers" or (
            self.targets.kind != "masks" and not self.binary and self.scale != "probabilities"
        )

    def logits(self, outputs: Tensor) -> Tensor:
        """Convert outputs to logits with the classes last: [b, c], [b, t, c] of tokens, or [b, pixels, c] of masks.

        >>> form = OutputForm(Targets("classes", 2, ("no", "yes")), "probabilities", binary=True)
        >>> form.logits(torch.tensor([0.75])).softmax(-1)
        tensor([[0.2500, 0.7500]])
        """
        kind = self.targets.kind
        if self.is_plain:
            return outputs
        outputs = outputs.to(torch.promote_types(outputs.dtype, torch.float32))
        if not self.binary and kind != "labels":
            logits = _log(outputs) if self.scale == "probabilities" else outputs
            return logits.flatten(2).mT if kind == "masks" else logits
        odds = outputs.reshape(len(outputs), -1)
        if self.scale != "logits":
            probabilities = odds if self.scale == "probabilities" else odds.exp()
            odds = _log(probabilities) - _log(1 - probabilities)
        if kind == "labels":
            return odds
        pairs = torch.stack([torch.zeros_like(odds), odds], dim=-1)
        return pairs if kind == "masks" else pairs[:, 0]

    def flat_targets(self, y: Tensor) -> Tensor:
        """Convert targets to the form that matches `logits`. Pixels that belong to no class become IGNORED."""
        kind = self.targets.kind
        if kind == "masks":
            y = y.reshape(len(y), -1).long()
            return y.where((y >= 0) & (y < self.targets.classes), IGNORED)
        if kind == "labels":
            return y.reshape(len(y), -1).float()
        return y.reshape(len(y)).long() if kind == "classes" else y

    def describe(self) -> str:
        """Say what the outputs are.

        >>> OutputForm(Targets("masks", 3, ("0", "1", "2"))).describe()
        'one logit per pixel and class'
        """
        kind, names = self.targets.kind, self.targets.names
        score = {"logits": "logit", "log_probabilities": "log-probability", "probabilities": "probability"}[self.scale]
        if kind == "labels":
            return f"one {score} per label"
        if self.binary:
            return f"one {score} per {'pixel' if kind == 'masks' else 'sample'}, that of class {names[-1]!r}"
        return f"one {score} per {'pixel and ' if kind == 'masks' else ''}class"


def _log(probabilities: Tensor) -> Tensor:
    return probabilities.clamp_min(TINY).log()


def form_of(targets: Targets, outputs: torch.Size, y: torch.Size, scale: Scale = "logits") -> OutputForm | None:
    """Interpret the shape of one sample's outputs, given that of its target; None if they do not fit."""
    kind, classes = targets.kind, targets.classes
    if kind in ("numbers", "tokens"):
        return OutputForm(targets, scale)
    if kind == "labels":
        is_plain = len(outputs) == len(y) == 1 and scale == "logits"
        return OutputForm(targets, scale, not is_plain) if outputs.numel() == y.numel() else None
    if len(outputs) > 0 and outputs[0] >= classes and squeezed(outputs[1:]) == squeezed(y):
        return OutputForm(targets, scale) if (len(outputs) > 1) == (kind == "masks") else None
    return OutputForm(targets, scale, binary=True) if classes == 2 and squeezed(outputs) == squeezed(y) else None


def squeezed(shape: torch.Size) -> list[int]:
    """Return the sizes other than 1."""
    return [size for size in shape if size != 1]


def expected_outputs(targets: Targets, y: torch.Size) -> str:
    """Describe the shapes that `form_of` accepts, given that of one sample's target."""
    if targets.kind == "labels":
        return f"one output per label, [b, {targets.classes}]"
    pixels = "".join(f", {size}" for size in squeezed(y))
    single = f", or a single one, [b, 1{pixels}]" if targets.classes == 2 else ""
    return f"one output per class{' and pixel' if pixels else ''}, [b, {targets.classes}{pixels}]{single}"
