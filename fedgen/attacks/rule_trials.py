"""Lets an attack function try what the rule would make of its updates, and learn whom the rule has excluded."""

from dataclasses import dataclass
from math import inf

import torch
from torch import Tensor

from fedgen.aggregation.admission import AsSent, Decision, Limits, decide
from fedgen.aggregation.filtering import excluded_rows
from fedgen.attacks.base import Distort
from fedgen.contracts import AttackContext, Columns
from fedgen.machine.device import on_host
from fedgen.parameters import Tensors
from fedgen.rows import SLICE, LocalRows

LAST_EXCLUDED = "last_excluded"
"""In the attack's memory: int64[j], the attackers that were excluded when they last took part."""


@dataclass(frozen=True)
class FixedRows:
    """Returns the matching columns of rows[k, d]."""

    rows: Tensor

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        return self.rows[:, columns].to(chunk.device)


@dataclass(frozen=True)
class RuleTrials:
    """Applies admission and the rule to a round's updates[n, d], with other rows for the attackers.

    The rule gets the memory and the random streams of the round, and nothing that it returns is kept.
    """

    updates: Tensor
    attack_context: AttackContext

    def aggregate(self, sent: Tensor) -> Tensor:
        """Return the aggregate [d] if the attackers send sent[k, d] or [1, d]; zeros if the round is then skipped."""
        decision = self._decide(sent)
        if not decision.quorum.met:
            return torch.zeros_like(self.attack_context.context.reference)
        return decision.aggregation.aggregate

    def excluded_before(self) -> Tensor:
        """Return bool[k], the attackers of this round that were excluded when they last took part."""
        return torch.isin(self._attackers, self._last_excluded)

    def memory_after(self, sent: Tensor) -> Tensors:
        """Return the entry of the attack's memory once the attackers have sent these rows. Rejected means excluded."""
        decision = self._decide(sent)
        kept = decision.context.clients
        if decision.quorum.met and (excluded := excluded_rows(decision.aggregation, len(kept))) is not None:
            kept = kept[torch.from_numpy(~excluded)]
        absent = self._last_excluded[~torch.isin(self._last_excluded, self._attackers)]
        return {LAST_EXCLUDED: torch.cat([absent, self._attackers[~torch.isin(self._attackers, kept)]]).unique()}

    @property
    def _attackers(self) -> Tensor:
        return self.attack_context.context.clients[self.attack_context.byzantine]

    @property
    def _last_excluded(self) -> Tensor:
        return on_host(self.attack_context.memory.get(LAST_EXCLUDED, torch.empty(0, dtype=torch.int64)))

    def _decide(self, sent: Tensor) -> Decision:
        known = self.attack_context
        rows = LocalRows(self.updates, known.slice_width or SLICE).map(Distort.of(known, FixedRows(sent)))
        as_sent = rows.map(AsSent(known.context.layout.dtype))
        return decide(known.rule, as_sent, known.weights, known.context, Limits(known.norm_limit, inf))
