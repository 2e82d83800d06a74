"""Finds a custom attack that reads the honest updates without declaring it."""

from copy import deepcopy

import torch
from torch import Tensor

from fedgen.basics.debugging import skipped_when_debugging
from fedgen.contracts import Attack, AttackContext, Context, Rule
from fedgen.custom.bugs import raise_if_bug
from fedgen.federation.components import Components
from fedgen.machine.random_generator import own_global_generators, seed_global_generators
from fedgen.parameters import Layout
from fedgen.rows import LocalRows

HONEST_ROWS = 6
"""The number of honest updates in the trial. The attacker's row follows them."""

MAX_COLUMNS = 1 << 22
"""A model with more parameters is replaced by a small one in the trial."""


def undeclared_omniscience(components: Components, attack: Attack) -> str:
    """Say what to change in an attack that reads honest updates without `omniscient`; "" for any other attack."""
    rounds = {0, max(components.experiment.federation.rounds - 1, 0)}
    layout = components.method.layout
    if attack.omniscient or not any(_reads_honest_updates(attack, components.rule, layout, round) for round in rounds):
        return ""
    return (
        "uses honest updates, but sees only those of its own block, which weakens it; set omniscient = True in the "
        "class"
    )


@skipped_when_debugging(False)
def _reads_honest_updates(attack: Attack, rule: Rule, layout: Layout, round: int) -> bool:
    """Return whether what an attacker sends changes with the honest rows beside it. False if the trial fails."""
    layout = layout if layout.size <= MAX_COLUMNS else Layout({"weight": (8, 8)})
    byzantine = torch.arange(HONEST_ROWS + 1) == HONEST_ROWS

    def run_attack(seed: int) -> Tensor:
        """Return the attack on honest rows that depend on the seed. All other random numbers are fixed."""
        seed_global_generators(seed)
        rows = seed * torch.randn(HONEST_ROWS + 1, layout.size) + seed  # their mean and spread differ too
        seed_global_generators(0)
        rows[HONEST_ROWS] = torch.randn(layout.size)
        context = Context.of_rows(rows, f=1, layout=layout, round=round)
        weights = torch.ones(HONEST_ROWS + 1).double()
        result = deepcopy(attack).corrupt(LocalRows(rows), AttackContext(byzantine, weights, context, rule))
        sent_rows = result[0].collect()
        return sent_rows[HONEST_ROWS].nan_to_num()

    try:
        with own_global_generators():
            first = run_attack(1)
            repeated = run_attack(1)
            with_other_rows = run_attack(2)
    except Exception:  # the run reports what is wrong with the attack
        raise_if_bug()
        return False
    return torch.equal(first, repeated) and not torch.equal(first, with_other_rows)
