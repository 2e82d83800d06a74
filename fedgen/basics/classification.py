"""A component's declaration of when sites accept it, and when a run with it has an epsilon."""

from dataclasses import dataclass
from typing import Literal

Category = Literal["free", "robust", "simulation", "replacing", "omniscient"]


@dataclass(frozen=True)
class Classification:
    """The class attribute `classification` of a built-in component. A subclass has to declare its own.

    Sites refuse a parameter that is not listed, and a run with it has no epsilon.

    Attributes:
        category: What the component does to the protections of a run (fedgen/settings/allowlist.py).
            "free": nothing.
            "robust": it compares individual updates, which secure aggregation hides.
            "simulation": it is only for simulations.
            "replacing": an attack that discards the attackers' updates, and with them their shares of the noise.
            "omniscient": an attack that reads honest updates, and can amplify them before noise covers them.
        free: The parameters on which no protection depends.
        amplifying: The factors on the attackers' updates. Below 1, they reduce the attackers' shares of the noise.
    """

    category: Category
    free: tuple[str, ...] = ()
    amplifying: tuple[str, ...] = ()
