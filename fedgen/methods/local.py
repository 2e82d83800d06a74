"""The baseline without federation: every client trains alone."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import ClassVar

from torch import Tensor

from fedgen.contracts import Block, Broadcast, Inbox, Traits, Update
from fedgen.methods.personal import KeptRows
from fedgen.methods.sgd import LocalSgd
from fedgen.parameters import Layout, Tensors
from fedgen.registry import register

OWN = KeptRows("own_model", "has_own_model")

DONE = "done"
"""The one column of a reply, which only marks a client as having trained. It counts as no traffic."""


@register("method", "local")
@dataclass(frozen=True, kw_only=True)
class Local(LocalSgd):
    """The local-only baseline: every client trains its own model on its own samples, and nothing is sent.

    All clients start from the same initial model. Test and validation metrics are means over their models, and there is
    no global one. By default every client trains in every round.

    Source: none; it is the usual baseline.
    """

    modes: ClassVar[frozenset[str]] = frozenset({"star"})
    traits: ClassVar[Traits] = Traits(local=True, implied=lambda _: {"federation": {"cohort": 1.0}})

    display_name = "local training"

    @property
    def personal(self) -> bool:
        return True

    @property
    def kept_rows(self) -> float:
        return 1.0

    def notes(self) -> Sequence[str]:
        return [
            "no weights are sent, so there is no global model: test and validation metrics are means over the "
            "clients' models, including any that federation.cohort has not sampled yet"
        ]

    def personalised_models(self, block: Block) -> Tensor:
        return OWN.read(block, block.start)

    def broadcast(self, state: Tensors, round: int) -> Broadcast:
        return Broadcast(state["model"], Layout({DONE: (1,)}), values=True, shared=0, local=frozenset({DONE}))

    def client_update(self, broadcast: Broadcast, block: Block) -> Update:
        trained = self.learner.trainer.train(replace(block, start=self.personalised_models(block)))
        state = {**trained.client_state, **OWN.to_client_state(trained.rows)}
        # 0, or NaN for a model that has diverged, which admission then rejects like any such update.
        done = 0 * trained.rows.sum(1, keepdim=True)
        return Update(done, block.counts.double(), state, trained.metrics, trained.extras)

    def server_update(self, state: Tensors, inbox: Inbox, round: int) -> Tensors:
        return state
