"""Balanced softmax against label skew, for gossip on links whose latency forbids a merge after every step.

In training, the logarithms of the label shares are added to the logits, so that a peer's model need not learn them.
Run `python examples/balanced_softmax.py` to compare it with plain cross-entropy, both with exact diffusion. It is
meant for hard tasks, on which peers mostly predict their own classes. On these digits, cross-entropy is better.
"""

import tempfile
from pathlib import Path

from torch import Tensor, nn
from torch.nn.functional import cross_entropy, one_hot

import fedgen


def balanced_softmax(model: nn.Module, batch: list[Tensor], smoothing: float = 0.3) -> dict[str, Tensor]:
    """The shares are those of the batch, mixed with equal ones. A smoothing of 1 gives plain cross-entropy."""
    x, y = batch
    logits = model(x)
    if model.training:
        classes = logits.shape[1]
        shares = (1 - smoothing) * one_hot(y, classes).float().mean(0) + smoothing / classes
        logits = logits + shares.log()
    return {"loss": cross_entropy(logits, y), "outputs": logits, "targets": y}


def accuracy(smoothing: float, rounds: int = 75) -> float:
    """Return the peers' mean accuracy with four steps per merge."""
    experiment = fedgen.load_experiment(Path(__file__).with_name("gossip-label-skew.toml")).replace(
        model={"metrics": ["accuracy"]},
        training={
            "compute_loss": {"name": balanced_softmax, "smoothing": smoothing},
            "steps": 4,
            "compression": "none",
        },
        federation={"rounds": rounds},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    with tempfile.TemporaryDirectory() as folder:
        return fedgen.run(experiment, f"{folder}/run").metrics["accuracy"]


if __name__ == "__main__":
    print(f"cross-entropy: {100 * accuracy(1.0):.1f} %")
    print(f"balanced softmax: {100 * accuracy(0.3):.1f} %")
