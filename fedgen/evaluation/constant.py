"""The scores that the best constant prediction reaches on a set of targets."""

from math import exp

import torch
from torch import Tensor

from fedgen.contracts.targets import Targets
from fedgen.lazy_samples import map_chunks


def class_counts(targets: Targets, y: Tensor) -> Tensor:
    """Count the scored classes, pixels or tokens in y[s, ...], as float64[c]."""
    scored = map_chunks(lambda some: some[(some >= 0) & (some < targets.classes)], y)
    return torch.bincount(scored, minlength=targets.classes).double()


def constant_scores(targets: Targets, y: Tensor) -> dict[str, float]:
    """Return {built-in loss or metric: its best value with one prediction for all y[s, ...]}; not for numbers.

    >>> scores = constant_scores(Targets("classes", 2, ("no", "yes")), torch.tensor([0, 0, 0, 1]))
    >>> scores["accuracy"], scores["binary_f1"]
    (0.75, 0.4)
    """
    if targets.kind == "labels":
        return _of_labels(y.double())
    counts = class_counts(targets, y)
    shares = counts / counts.sum().clamp_min(1)
    most, present = float(shares.max()), max(1, int((counts > 0).sum()))
    entropy = float(torch.special.entr(shares).sum())
    if targets.kind == "tokens":
        losses = dict.fromkeys(("token_cross_entropy", "token_mean_cross_entropy"), entropy)
        return {"token_accuracy": most, **losses, "perplexity": exp(entropy)}
    is_binary = targets.classes == 2
    overlap, averaged = (float(shares[1]), 1) if is_binary else (most, present)
    return {
        "accuracy": most,
        **dict.fromkeys(("balanced_accuracy", "recall"), 1 / present),
        "precision": most / present,
        "f1": 2 * most / (1 + most) / present,
        **dict.fromkeys(("binary_f1", "dice"), 2 * overlap / (1 + overlap) / averaged),
        "iou": overlap / averaged,
        "auc": 0.5,
        **dict.fromkeys(("cross_entropy", "binary_cross_entropy"), entropy),
        "brier_score": float(1 - shares.square().sum()) / (2 if is_binary else 1),
    }


def _of_labels(y: Tensor) -> dict[str, float]:
    """Recall is left out, as predicting every label is perfect."""
    shares, sizes = y.mean(0), y.sum(1, keepdim=True)
    # The F1 per sample of predicting the k most frequent labels, for every k from 1.
    hits = y[:, shares.argsort(descending=True, stable=True)].cumsum(1)
    of_frequent = (2 * hits / (sizes + torch.arange(1, y.shape[1] + 1))).mean(0)
    return {
        "label_accuracy": float(torch.maximum(shares, 1 - shares).mean()),
        "exact_match_accuracy": int(y.unique(dim=0, return_counts=True)[1].max()) / len(y),
        "label_f1": max(float(of_frequent.max()), float((sizes == 0).double().mean())),
        "f1": float((2 * shares / (1 + shares)).mean()),
        "precision": float(shares.mean()),
        "auc": 0.5,
        "binary_cross_entropy": float((torch.special.entr(shares) + torch.special.entr(1 - shares)).mean()),
    }
