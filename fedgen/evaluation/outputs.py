"""Infers what a model's outputs are from examples of them."""

from collections.abc import Collection

from torch import Tensor

from fedgen.contracts.outputs import OutputForm, Scale, form_of, squeezed
from fedgen.contracts.targets import ORDINARY, TargetKind, Targets
from fedgen.errors import SettingError


def scale_by_values(form: OutputForm, outputs: Tensor) -> Scale | None:
    """Return the scale that the values prove. None means that they lie in [0, 1], as small logits may too."""
    values = outputs.detach().double()
    if form.targets.kind == "numbers":
        return "logits"
    axis = -1 if form.targets.kind == "tokens" else 1
    has_classes = not form.binary and form.targets.kind != "labels" and values.shape[axis] > 1
    if has_classes and bool((values.logsumexp(axis).abs() < 1e-4).all()):
        return "log_probabilities"
    if not bool(((values >= 0) & (values <= 1)).all()):
        return "logits"
    return "probabilities" if has_classes and bool(((values.sum(axis) - 1).abs() < 1e-4).all()) else None


_RESHAPES = ("Alias", "Clone", "Copy", "Gather", "IndexBackward", "IndexSelect", "Permute", "Reshape", "Select",
             "Slice", "Split", "Squeeze", "ToCopy", "Transpose", "Unbind", "Unsafe", "Unsqueeze", "View")  # fmt: skip
"""Prefixes of the autograd nodes that change no value."""


def seems_bounded(outputs: Tensor) -> bool:
    """Return whether values in [0, 1] are probabilities: their autograd graph ends in a sigmoid, or they have none."""
    return outputs.grad_fn is None or _ends_in_sigmoid(outputs)


def _ends_in_sigmoid(outputs: Tensor) -> bool:
    node = outputs.grad_fn
    while node is not None and node.name().startswith(_RESHAPES):
        node = node.next_functions[0][0]
    return node is not None and node.name().startswith(("Sigmoid", "Hardsigmoid", "Softmax"))


def find_outputs(
    outputs: Tensor,
    y: Tensor,
    kinds: Collection[TargetKind] = ORDINARY,
    scale: Scale | None = None,
    is_bounded: bool | None = None,
) -> OutputForm:
    """Interpret example outputs[b, ...] and targets y[b, ...] as the first fitting task among `kinds`.

    Without `scale`, values in [0, 1] are probabilities if they sum to 1, if their autograd graph ends in a sigmoid, or
    if they have no graph. `is_bounded` replaces the test of the graph. Raises SettingError if no task fits.

    >>> import torch
    >>> find_outputs(torch.tensor([[-1.0], [2.0]]), torch.tensor([0.0, 1.0])).describe()
    "one logit per sample, that of class '1'"
    """
    is_bounded = seems_bounded(outputs) if is_bounded is None else is_bounded
    shape, target = outputs.shape[1:], y.shape[1:]  # of one sample

    # 1. Describe the targets. A single output per target can only score two classes; 255 marks an unscored pixel.
    is_integer = bool((y == y.long()).all())
    is_binary = is_integer and bool(((y == 0) | (y == 1)).all())
    one_each = shape.numel() == target.numel()
    classes = 2 if one_each or not shape else shape[0]
    may_be_classes = is_integer and (not one_each or bool(((y <= 1) | (y == 255)).all()))
    may_be_tokens = is_integer and len(shape) == 2 and shape[:1] == target and not one_each

    # 2. Count the classes, labels, tokens or numbers under each kind, in order of preference. 0 rules a kind out.
    candidates: dict[TargetKind, int] = {
        "classes": classes if may_be_classes and target.numel() == 1 else 0,
        "labels": target.numel() if is_binary and len(squeezed(target)) <= 1 else 0,
        "tokens": shape[-1] if may_be_tokens else 0,
        "masks": classes if may_be_classes and target.numel() > 1 else 0,
        "numbers": target.numel() if one_each else 0,
    }

    # 3. Take the first kind that fits the shapes. Only then can the values tell the scale of the outputs.
    for kind, count in candidates.items():
        if not count or kind not in kinds or outputs.shape[:1] != y.shape[:1]:
            continue
        names = () if kind == "numbers" else tuple(map(str, range(count)))
        targets = Targets(kind, count, names)
        if form := form_of(targets, shape, target):
            found_scale = scale or scale_by_values(form, outputs) or ("probabilities" if is_bounded else "logits")
            return form_of(targets, shape, target, found_scale) or form
    raise SettingError(
        f"outputs {list(outputs.shape)} and targets {str(y.dtype).removeprefix('torch.')}{list(y.shape)} are not "
        f"scores and targets of {' or '.join(kinds)}"
    )
