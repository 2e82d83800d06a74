"""Clustered federated learning (IFCA, arXiv 2006.04088), with the experiment's rule applied within each cluster."""

from dataclasses import dataclass, replace

import torch
from torch.nn.functional import one_hot

from fedgen.contracts import Block, Broadcast, Derived, Inbox, Tensors, Update
from fedgen.methods.sgd import LocalSgd


@dataclass(frozen=True, kw_only=True)
class Ifca(LocalSgd):
    """The server keeps k models. A client trains the one with its lowest loss, and sends the update and its choice."""

    k: int = 2
    modes = frozenset({"star"})
    personal = True

    def initial_state(self, replica: int) -> Tensors:
        models = torch.stack([self.learner.model.initial(self.run_info.streams, cluster) for cluster in range(self.k)])
        return {"model": models[0].clone(), "clusters": models}

    def broadcast(self, state: Tensors, round: int) -> Broadcast:
        reply_layout = self.layout.extended(cluster=(self.k,))
        return Broadcast(state["model"], reply_layout, {"others": state["clusters"][1:]}, reduce="derive")

    def client_update(self, broadcast: Broadcast, block: Block) -> Update:
        models = torch.cat([broadcast.start[None], broadcast.tensors["others"]])
        samples = zip(block.x, block.y, block.counts, strict=True)
        losses = torch.stack([self.learner.model.evaluate(models, x[:n], y[:n])["loss"].mean(1) for x, y, n in samples])
        cluster = losses.argmin(1)
        trained = self.learner.trainer.train(replace(block, start=models[cluster]))
        rows = torch.cat([trained.rows - models[cluster], one_hot(cluster, self.k)], 1)
        return Update(rows, block.counts.double(), {**trained.client_state, "cluster": cluster}, trained.metrics)

    def server_update(self, state: Tensors, inbox: Inbox, round: int) -> Tensors:
        assert inbox.updates is not None
        assert inbox.derive is not None
        updates, chosen = inbox.updates.collect().tensor_split([self.layout.size], 1)
        models = state["clusters"].clone()
        for cluster, model in enumerate(state["clusters"]):
            group = Derived(updates, self.layout, model, group=cluster, groups=chosen.argmax(1))
            models[cluster] += inbox.derive(group).aggregate
        return {"model": models[0].clone(), "clusters": models}

    def personalised_models(self, block: Block) -> torch.Tensor:
        return block.server_state["clusters"][block.stored("cluster", block.clients)]
