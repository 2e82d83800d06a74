"""FedDyn: dynamic regularisation that aligns the clients' optima with the global one."""

from dataclasses import dataclass, replace
from typing import Annotated, ClassVar

import torch
from pydantic import Field

from fedgen.contracts import Block, Broadcast, Inbox, Traits, Update
from fedgen.methods.sgd import LocalSgd
from fedgen.parameters import Tensors
from fedgen.registry import register
from fedgen.training.server_optimizers import apply_server_optimizer

SLOPE = "slope"


@register("method", "feddyn")
@dataclass(frozen=True, kw_only=True)
class FedDyn(LocalSgd):
    """Local SGD with a dynamic regulariser, whose fixed point is the optimum of all clients.

    client: w_i <- steps on f_i(w) - g_i w + alpha / 2 |w - start|^2;  row = w_i - start;  g_i <- g_i - alpha * row
    server: h <- h - alpha * sum of p_i over S * aggregate;  model <- model + aggregate - h / alpha

    S: clients admitted, p_i: the weight of client i over that of all clients (run_info.weights).  g_i is client state
    "slope", h state "slope"; both begin at 0.

    Under a robust rule, clients also send g_i, and h <- h + sum of p_i over S * (aggregate of g_i - h). A sum of
    updates would accumulate the rule's error, which an attacker controls, without bound.

    Source: D. A. E. Acar et al., Federated learning based on dynamic regularization, arXiv 2111.04263 (2021), algorithm
    1.  There all clients weigh the same; here the experiment's weights and rule apply.
    """

    alpha: Annotated[
        float,
        Field(gt=0, description="weight of the dynamic regulariser; larger keeps clients closer to the global model"),
    ] = 0.1
    modes: ClassVar[frozenset[str]] = frozenset({"star"})
    traits: ClassVar[Traits] = Traits(remembers_all_clients=True)

    display_name = "FedDyn"

    def initial_state(self, replica: int) -> Tensors:
        state = super().initial_state(replica)
        return {**state, SLOPE: torch.zeros_like(state["model"][self.layout.parameters])}

    def broadcast(self, state: Tensors, round: int) -> Broadcast:
        appended = {SLOPE: state[SLOPE].shape[-1:]} if self.run_info.robust else {}
        return Broadcast(state["model"], self.layout.extended(**appended))

    @property
    def kept_rows(self) -> float:
        return 1.0

    def client_update(self, broadcast: Broadcast, block: Block) -> Update:
        own = block.stored(SLOPE, block.start[:, self.layout.parameters])
        trained = replace(self.learner.trainer, proximal=self.alpha).train(block, control=-own)
        moved = trained.rows.sub_(block.start)
        state = {**trained.client_state, SLOPE: own - self.alpha * moved[:, self.layout.parameters]}
        rows = torch.cat([moved, state[SLOPE]], 1) if self.run_info.robust else moved
        return Update(rows, block.counts.double(), state, trained.metrics)

    def server_update(self, state: Tensors, inbox: Inbox, round: int) -> Tensors:
        parameters = self.layout.parameters
        share = inbox.share(self.run_info.weights)
        update, sent_slope = inbox.aggregate.tensor_split([self.layout.size], dim=-1)
        if self.run_info.robust:
            slope = torch.lerp(state[SLOPE], sent_slope, share)
        else:
            slope = state[SLOPE] - self.alpha * share * update[..., parameters]
        after = apply_server_optimizer(self.learner.server_optimizer, state, update, self.layout)
        moved, measured = after["model"].tensor_split([parameters.stop], dim=-1)
        return {**after, "model": torch.cat([moved - slope / self.alpha, measured], dim=-1), SLOPE: slope}
