"""Local exact diffusion: gossip's counterpart of SCAFFOLD, which sends nothing but the model."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from fedgen.contracts import Block, Broadcast, Update
from fedgen.contracts.method import Traits
from fedgen.methods.sgd import LocalSgd
from fedgen.registry import register

DRIFT, TRAINED, STEPS, NEXT_ROUND = (f"exact_diffusion.{name}" for name in ("drift", "trained", "steps", "next_round"))
"""Client state: the correction [n, p], and of the last training its result [n, p], steps [n] and round + 1 [n]."""


@register("method", "exact_diffusion")
@dataclass(frozen=True, kw_only=True)
class ExactDiffusion(LocalSgd):
    """Exact diffusion, for gossip: each peer corrects its gradients by how far the merges have moved it back.

    w <- w - lr (g_i(w) + c_i) in each of K steps;  after the merge, c_i <- decay c_i + gain (w_trained - w) / (K lr)

    c_i starts at 0 and estimates by how much the mean gradient differs from the peer's own. It stays 0 during the
    first `warmup` rounds, and is kept over an absence. Messages are those of plain gossip.

    decay = gain = 1 without warmup is the exact form. It relies on the c_i summing to zero. Lost messages, variance
    correction, robust rules and attackers break that, and only a decay forgets the error. A run therefore chooses the
    parameters that are not given (fedgen/federation/diffusion.py).

    Source: S. A. Alghunaim, Local exact-diffusion for decentralized optimization and learning, arXiv 2302.00620 (2023),
    with beta = gain / K. The decay and the warmup are fedgen's own.
    """

    decay: Annotated[
        float | None,
        Field(ge=0, le=1, description="factor of the correction per round; default: by rule, graph and faults"),
    ] = None
    gain: Annotated[
        float | None,
        Field(gt=0, le=1, description="fraction of a merge that enters the correction; default: as for decay"),
    ] = None
    warmup: Annotated[
        int | None, Field(ge=0, description="first rounds whose merges are left out; default: as for decay")
    ] = None
    modes: ClassVar[frozenset[str]] = frozenset({"gossip"})
    traits: ClassVar[Traits] = Traits(suggested={"optimizer": {"name": "sgd"}})  # also for pretrained models

    display_name = "exact diffusion"

    @property
    def kept_rows(self) -> float:
        return 2.0

    def client_update(self, broadcast: Broadcast, block: Block) -> Update:
        drift = self._drift(block)
        trained = self.learner.trainer.train(block, control=drift)
        state = {
            **trained.client_state,
            DRIFT: drift,
            TRAINED: trained.rows[:, self.layout.parameters].clone(),
            STEPS: trained.steps.to(drift.dtype),
            NEXT_ROUND: torch.full_like(trained.steps, block.round + 1, dtype=torch.int64),
        }
        return Update(trained.rows.sub_(block.start), block.counts.double(), state, trained.metrics, trained.extras)

    def _drift(self, block: Block) -> Tensor:
        """Return the corrections [n, p] after the last merge."""
        merged = block.start[:, self.layout.parameters]
        drift = block.stored(DRIFT, merged)
        if DRIFT not in block.client_state or block.round <= (self.warmup or 0):
            return drift
        lr = self.learner.trainer.optimizer_of(block.round - 1).lr
        if lr == 0:  # nothing is known of the gradients
            return drift
        state = block.client_state
        moved_back = (state[TRAINED] - merged) / (lr * state[STEPS].clamp_min(1))[:, None]
        decay = 1.0 if self.decay is None else self.decay
        updated = decay * drift + (self.gain or 1.0) * moved_back
        # A peer that was absent has taken a neighbour's model, which says nothing about its gradients.
        return torch.where(state[NEXT_ROUND][:, None] == block.round, updated, drift)
