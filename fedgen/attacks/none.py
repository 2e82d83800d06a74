"""No attack."""

from dataclasses import dataclass

from fedgen.attacks.base import BaseAttack
from fedgen.basics.classification import Classification
from fedgen.registry import register


@register("attack", "none")
@dataclass(frozen=True, kw_only=True)
class NoAttack(BaseAttack):
    """Byzantine clients behave like honest ones.

    Source: none; it is the baseline without an attack.
    """

    classification = Classification("free")
