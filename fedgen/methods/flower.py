"""An unchanged Flower `ClientApp` as the clients of an experiment."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from importlib import import_module
from typing import Annotated, Any

import torch
from pydantic import Field
from torch import Tensor

from fedgen import registry
from fedgen.contracts import Block, Broadcast, Update
from fedgen.errors import FedgenError, SettingError
from fedgen.machine.generator import own_global_generators, seed_global_generators
from fedgen.methods.sgd import LocalSgd
from fedgen.registry import register
from fedgen.training.fit import loss_metric, module_at, tensors_of
from fedgen.training.state_tree import read_tree, write_trees

Config = dict[str, bool | int | float | str]


@register("method", "flower")
@dataclass(frozen=True, kw_only=True)
class FlowerClients(LocalSgd):
    """A Flower ClientApp loads each client's data and trains; fedgen attacks, aggregates and evaluates.

    The app gets the messages of Flower's FedAvg, with the state dict of `model.name`, and the `node_config` of Flower's
    simulation. Its `num-examples` is the weight of the update, and its `Context.state` is kept between rounds.
    """

    app: Annotated[str, Field(description="the ClientApp, as 'module:attribute'")] = "client_app:app"
    run_config: Annotated[Config, Field(description="`Context.run_config`")] = field(default_factory=dict)
    config: Annotated[Config, Field(description="entries of each message's config, beside `server-round`")] = field(
        default_factory=dict
    )

    def __post_init__(self) -> None:
        if not self._messages.is_app(registry.imported("training.method.app", self.app)):
            raise SettingError(f"training.method.app {self.app!r} is not a flwr.clientapp.ClientApp")

    @property
    def _messages(self) -> Any:
        """The module that imports flwr, which takes a second."""
        return import_module("fedgen.flower_messages")

    def local_steps(self, counts: Tensor, planned: Callable[[Tensor], Tensor]) -> Tensor:
        """The app's data and loop are unknown, so all clients take equally long."""
        return torch.ones_like(counts, dtype=torch.float64)

    def client_update(self, broadcast: Broadcast, block: Block) -> Update:
        model, app = self.learner.model, registry.imported("training.method.app", self.app)
        rows, replies, states = [], [], []
        for row, client in enumerate(block.clients.tolist()):
            module = module_at(model, block.start[row])
            node_config = {"partition-id": client, "num-partitions": self.facts.clients}
            config = {**self.config, "server-round": block.round + 1}
            state = read_tree(block.client_state, row)
            with model.guard_frozen(f"the Flower app {self.app!r}", module), own_global_generators():
                seed_global_generators(block.streams.seed_for("fit", client, block.round))
                reply = self._messages.train(app, module.state_dict(), config, node_config, self.run_config, state)
                try:
                    module.load_state_dict(reply.tensors)
                except RuntimeError as error:
                    why = " ".join(str(error).split())
                    raise FedgenError(f"the arrays of {self.app!r} do not fit model.name ({why})") from None
            rows.append(model.layout.flatten(tensors_of(module)))
            replies.append(reply)
            states.append(reply.state)
        return Update(
            torch.stack(rows).sub_(block.start),
            torch.tensor([reply.examples for reply in replies], dtype=torch.float64),
            write_trees(states, block.client_state, model.device),
            loss_metric([reply.loss for reply in replies], model.device),
        )
