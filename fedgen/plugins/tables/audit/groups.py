"""The members and non-members that an audit compares."""

from dataclasses import dataclass

import torch
from torch import Tensor

from fedgen.basics.duplicates import fingerprints
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.machine.lazy_imports import special

MIN_NON_MEMBERS = 40
"""The minimum number of non-members for an audit."""

SIGNIFICANCE = 1e-3
"""The p-value below which the class shares of members and non-members count as different."""


@dataclass(frozen=True)
class People:
    """Samples x[n, ...] in the units of the data, with their labels y[n]."""

    x: Tensor
    y: Tensor

    def __len__(self) -> int:
        return len(self.y)

    def at(self, rows: Tensor) -> People:
        return People(self.x[rows], self.y[rows])


@dataclass(frozen=True)
class Groups:
    """The training samples (`members`), and non-members that the attacker knows or is tested on (`others`)."""

    members: People
    known: People
    others: People

    @property
    def duplicates(self) -> float:
        """The fraction of `others` whose inputs equal those of a member."""
        return float(torch.isin(fingerprints(self.others.x), fingerprints(self.members.x)).double().mean())

    @classmethod
    def of(cls, federation: Federation, seed: int = 0) -> Groups:
        """Split the samples that no client trained on into two halves. Raises SettingError if they are too few."""
        dataset = federation.dataset
        trained_on = torch.zeros(len(dataset.y), dtype=torch.bool)
        trained_on[torch.cat([*federation.shards]).unique()] = True
        x = torch.cat([dataset.test_x, dataset.x[~trained_on]])
        y = torch.cat([dataset.test_y, dataset.y[~trained_on]])
        generator = torch.Generator().manual_seed(seed)
        order = torch.randperm(len(y), generator=generator)
        if dataset.kind == "classes":
            order = order[match_class_shares(y, dataset.y[trained_on], generator)[order]]
        if len(order) < MIN_NON_MEMBERS:
            matched = " in the class shares of the training samples" if len(order) < len(y) else ""
            raise SettingError(
                f"an audit needs at least {MIN_NON_MEMBERS} samples that were not trained on, and this run held out "
                f"only {len(order)}{matched}; set data.validation = 0.2, or run with a larger test set"
            )
        restored = dataset.scaling.restored if dataset.scaling else torch.clone
        non_members = People(restored(x), y)
        half = len(order) // 2
        members = People(restored(dataset.x[trained_on]), dataset.y[trained_on])
        return cls(members, non_members.at(order[:half]), non_members.at(order[half:]))


def match_class_shares(y: Tensor, members_y: Tensor, generator: torch.Generator) -> Tensor:
    """Return a random mask of the labels y[n] that gives them the class shares of members_y[m].

    Otherwise an attack that only recognises a class would seem to recognise members. All labels are kept unless a
    chi-squared test finds that the shares differ.
    """
    classes, labels = torch.cat([members_y, y]).unique(return_inverse=True)
    counts = torch.stack([each.bincount(minlength=len(classes)) for each in labels.split([len(members_y), len(y)])])
    expected = counts.sum(1, keepdim=True) * counts.sum(0).double() / counts.sum()
    p_value = special.chdtrc(len(classes) - 1, float(((counts - expected).square() / expected).sum()))
    kept = torch.ones(len(y), dtype=torch.bool)
    if p_value < SIGNIFICANCE:
        members, available = counts.double()
        scale = min((available / members)[(available > 0) & (members > 0)].tolist(), default=0.0)
        for label, count in zip(classes, (scale * members).round().long(), strict=True):
            of_class = (y == label).nonzero()[:, 0]
            kept[of_class[torch.randperm(len(of_class), generator=generator)[count:]]] = False
    return kept
