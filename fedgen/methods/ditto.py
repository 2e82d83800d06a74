"""Ditto: every client has a personal model, which stays near the global one."""

from dataclasses import dataclass, replace
from typing import Annotated

from pydantic import Field
from torch import Tensor

from fedgen.contracts import Block, Broadcast, Update
from fedgen.methods.personal import KeptRows
from fedgen.methods.sgd import LocalSgd
from fedgen.registry import register

PERSONAL = KeptRows("personal_model", "has_personal_model")


@register("method", "ditto")
@dataclass(frozen=True, kw_only=True)
class Ditto(LocalSgd):
    """Local SGD, beside which every client trains a personal model near the global one.

    v_i <- steps on f_i(v) + strength / 2 |v - w|^2, from v_i on; it is client state "personal_model"

    w is the global model that the client receives, or in gossip the peer's own.  v_i begins at w when the
    client first takes part.  Both models take the steps of [training]; the global one learns as without Ditto.

    Source: T. Li et al., Ditto: Fair and robust federated learning through personalization, arXiv 2012.04221 (2021),
    algorithm 1, with strength for lambda.
    """

    strength: Annotated[
        float, Field(ge=0, description="weight of the proximal term between the personal and the global model (lambda)")
    ] = 0.1

    display_name = "Ditto"

    @property
    def personal(self) -> bool:
        return True

    @property
    def step_multiplier(self) -> float:
        return 2.0

    def personalised_models(self, block: Block) -> Tensor:
        return PERSONAL.read(block, block.start)

    @property
    def kept_rows(self) -> float:
        return 1.0

    def client_update(self, broadcast: Broadcast, block: Block) -> Update:
        update = super().client_update(broadcast, block)
        personal = self.personalised_models(block)
        # The trainer pulls towards where it starts, v_i; the rest of the way to w is the same in every step.
        rest = self.strength * (personal - block.start)[:, self.layout.parameters]
        trainer = replace(self.learner.trainer, proximal=self.strength, keep_optimizer=False)
        trained = trainer.train(replace(block, start=personal), control=rest)
        return replace(update, client_state={**update.client_state, **PERSONAL.to_client_state(trained.rows)})
