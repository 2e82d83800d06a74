"""Prepares a data attack on the samples of `training.compute_loss`, and finds the held-out ones that it changes."""

import torch
from torch import Tensor

from fedgen.contracts import Attack
from fedgen.contracts.dataset import Dataset, SampleStore
from fedgen.custom.tracebacks import format_exception
from fedgen.data.torch_sets.poisoned_samples import SamplePoisoning
from fedgen.errors import SettingError

EXAMPLES = 2_048
"""The most training samples from which an attack may learn their form."""


def prepare_poisoning(poisoning: SamplePoisoning, attack: Attack, dataset: Dataset) -> None:
    """Fill in the attack's transform, if it has one, and try it on a training sample. Raises SettingError."""
    store = dataset.samples
    if store is None:
        return
    order = torch.randperm(len(dataset.x), generator=torch.Generator().manual_seed(0))
    examples = (store.read([number], seed=0)[0] for number in dataset.x[order[:EXAMPLES]].tolist())
    poisoning.transform = attack.sample_transform(examples)
    if poisoning.transform is not None:
        _find_changed(poisoning, store, dataset.x[:1], "a training sample")


def poison_held_out(poisoning: SamplePoisoning, store: SampleStore, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
    """Return the marked numbers and the targets of those samples x[s] that the attack changes."""
    what = "a held-out sample, which it is spared if it has the attribute is_backdoor = False"
    is_changed = _find_changed(poisoning, store, x, what)
    return ~x[is_changed], y[is_changed]  # the bitwise complement of a number marks it as poisoned


def _find_changed(poisoning: SamplePoisoning, store: SampleStore, numbers: Tensor, what: str) -> Tensor:
    try:
        return torch.tensor([poisoning.changes(store, number) for number in numbers.tolist()])
    except SettingError:
        raise
    except Exception as error:
        raise SettingError(f"byzantine.attack failed on {what} ({format_exception(error)})") from error
