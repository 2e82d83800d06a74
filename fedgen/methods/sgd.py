"""Local SGD: federated averaging (FedAvg) with a server, and gossip learning on a graph."""

from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from fedgen.contracts import Block, Broadcast, Inbox, Method, RunInfo, Update, WeightedSum
from fedgen.parameters import Layout, Tensors
from fedgen.registry import register
from fedgen.training.learner import Learner
from fedgen.training.server_optimizers import apply_server_optimizer, initial_server_state


@register("method", "sgd")
@dataclass(frozen=True, kw_only=True)
class LocalSgd(Method):
    """Local SGD (FedAvg): clients train the model on their own samples and send the update.

    Client k trains the model w to w_k, and sends w_k - w with the weight n_k, its number of samples. The server's
    optimiser then takes a step along the aggregate.

    Source: H. B. McMahan et al., Communication-efficient learning of deep networks from decentralized data,
    arXiv 1602.05629 (2017), algorithm 1; with a server optimiser, S. Reddi et al., Adaptive federated optimization,
    arXiv 2003.00295 (2021), algorithm 1; with `training.proximal`, T. Li et al., FedProx, arXiv 1812.06127 (2020).
    """

    run_info: RunInfo
    learner: Learner
    modes: ClassVar[frozenset[str]] = frozenset({"star", "gossip"})

    display_name = "FedAvg"

    supports_client_sum: ClassVar[bool] = True
    """Whether the engine may add the updates while it trains. Subclasses send other updates, and do not inherit it."""

    def __init_subclass__(cls, **keywords: Any) -> None:
        super().__init_subclass__(**keywords)
        cls.supports_client_sum = vars(cls).get("supports_client_sum", False)

    @property
    def layout(self) -> Layout:
        return self.learner.model.layout

    def initial_state(self, replica: int) -> Tensors:
        model = self.learner.model.initial(self.run_info.streams, replica)
        return initial_server_state(self.learner.server_optimizer, model, self.layout)

    def broadcast(self, state: Tensors, round: int) -> Broadcast:
        return Broadcast(start=state["model"], reply_layout=self.layout)

    def client_update(self, broadcast: Broadcast, block: Block) -> Update:
        trained = self.learner.trainer.train(block)
        return Update(
            rows=trained.rows.sub_(block.start),
            weights=block.counts.double(),
            client_state=trained.client_state,
            metrics=trained.metrics,
            extras=trained.extras,
        )

    def client_sum(self, broadcast: Broadcast, block: Block, equal: bool) -> WeightedSum | None:
        if not self.supports_client_sum:
            return None
        weights = torch.ones_like(block.counts) if equal else block.counts
        return self.learner.trainer.add(block, weights.double())

    def server_update(self, state: Tensors, inbox: Inbox, round: int) -> Tensors:
        return apply_server_optimizer(self.learner.server_optimizer, state, inbox.aggregate, self.layout)

    def evaluate(self, state: Tensors, x: Tensor, y: Tensor) -> Tensors:
        return self.learner.model.evaluate(state["model"], x, y)
