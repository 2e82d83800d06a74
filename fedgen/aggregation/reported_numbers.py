"""The numbers that a rule reports beside its aggregate: their names, and their means over honest and Byzantine rows."""

import re
from collections.abc import Mapping
from typing import Any

import numpy as np
from torch import Tensor

from fedgen.aggregation.admission import COSINE, DISTANCE
from fedgen.aggregation.filtering import EXCLUDED
from fedgen.contracts import Diagnostics
from fedgen.errors import FedgenError
from fedgen.machine.device import on_host

GROUPS = ("honest", "byzantine")
"""The prefixes of a vector's two means."""

OF_EVERY_RULE = frozenset(
    {*GROUPS, DISTANCE, COSINE, EXCLUDED, "exclusion_precision", "exclusion_recall", "false_exclusion_rate"}
)
"""The names under which a round logs how well any rule has done."""

OF_THE_LOG = frozenset({"self", "event", "round", "clients", "names", "coefficients"})
"""The other fields of the event that has a rule's numbers, and the other parameters of the method that logs it."""

OF_STUDIES = frozenset(
    {"upload_MB", "memory_MB", "membership_auc"}
    | {"seed", "state", "reason", "chosen", "folder", "auto_rule", "method_name", "rounds_run", "caveats"}
)
"""The metrics that a study measures, and the other columns of runs.csv. These have only the means of a vector."""

NAME = re.compile(r"(?!mixed_)\w+")
"""Wrappers give the prefix "mixed_" to the values of rows that they have mixed from several updates."""


def diagnostics_of(rule: str, reported: Mapping[Any, Tensor], rows: int) -> Diagnostics:
    """Sort what a function has reported into numbers and vectors. Raises FedgenError for a wrong name or shape.

    >>> import torch
    >>> diagnostics_of("rule", {"threshold": torch.tensor(0.5), "trust": torch.ones(2)}, rows=2).by_row
    {'trust': tensor([1., 1.], dtype=torch.float64)}
    """
    diagnostics, taken = Diagnostics(), {*OF_EVERY_RULE, *OF_THE_LOG}
    for name, value in reported.items():
        if not (isinstance(name, str) and NAME.fullmatch(name)):
            raise FedgenError(
                f"{rule} reports {name!r}; a name consists of letters, digits and _, and does not begin with mixed_"
            )
        if value.shape not in ((), (rows,)) or value.is_complex():
            raise FedgenError(
                f"{rule} must report {name!r} as one real number, or as [{rows}] with one for each update; it returned "
                f"{list(value.shape)} of {value.dtype}"
            )
        logged_as = [name, *(f"{group}_{name}" for group in GROUPS if value.ndim)]
        if name in OF_STUDIES and not value.ndim:
            raise name_collision(rule, name, name)
        if collision := next((each for each in logged_as if each in taken), None):
            raise name_collision(rule, name, collision)
        taken.update(logged_as)
        (diagnostics.by_row if value.ndim else diagnostics.scalars)[name] = value.double()
    return diagnostics


def name_collision(rule: str, name: str, metric: str) -> FedgenError:
    cause = "that name" if name == metric else f"the name of its mean, {metric!r},"
    return FedgenError(f"{rule} reports {name!r}, but {cause} is taken by a metric or a field of the log; rename it")


def group_means(by_row: Mapping[str, Tensor], byzantine: Tensor) -> dict[str, float]:
    """Average each vector [n] over the honest and the Byzantine rows bool[n], without the rows where it is NaN.

    >>> import torch
    >>> group_means({"trust": torch.tensor([0.5, torch.nan, 0.25])}, torch.tensor([False, False, True]))
    {'honest_trust': 0.5, 'byzantine_trust': 0.25}
    """
    means = {}
    is_byzantine = byzantine.numpy()
    for name, vector in by_row.items():
        if name != EXCLUDED and vector.shape == byzantine.shape:
            values = on_host(vector).double().numpy()
            for group, is_member in zip(GROUPS, (~is_byzantine, is_byzantine), strict=True):
                if (members := values[is_member & ~np.isnan(values)]).size:
                    means[f"{group}_{name}"] = float(members.sum() / members.size)
    return means
