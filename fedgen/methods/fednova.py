"""FedNova: normalises updates by the number of local steps."""

from dataclasses import dataclass, replace
from typing import ClassVar

import torch
from torch import Tensor

from fedgen.contracts import Block, Broadcast, Inbox, Traits, Update
from fedgen.methods.sgd import LocalSgd
from fedgen.parameters import Tensors
from fedgen.registry import register
from fedgen.training.optimizers import Optimizer
from fedgen.training.server_optimizers import apply_server_optimizer

LENGTH = "length"


@register("method", "fednova")
@dataclass(frozen=True, kw_only=True)
class FedNova(LocalSgd):
    """FedNova: normalised averaging, for clients that take different numbers of local steps.

    row of client i = [(w_i - w) / |a_i| | |a_i|];  model <- server_optimizer(model, |a| * aggregate), |a| that of |a_i|

    |a_i| is the distance that its K_i steps cover with a constant gradient of 1, in units of the learning rate: K_i for
    plain SGD, more with momentum, less with a proximal term or weight decay.  It is sent as a statistic, by which no
    rule decides.  With equal |a_i| this is local SGD.

    Source: J. Wang et al., Tackling the objective inconsistency problem in heterogeneous federated optimization, arXiv
    2007.07481 (2020), section 5, with the mean of |a_i| for tau_eff.
    """

    modes: ClassVar[frozenset[str]] = frozenset({"star"})
    traits: ClassVar[Traits] = Traits(suggested={"optimizer": {"name": "sgd"}})  # also for pretrained models

    display_name = "FedNova"

    def broadcast(self, state: Tensors, round: int) -> Broadcast:
        layout = self.layout.extended(**{LENGTH: (1,)})
        return Broadcast(state["model"], replace(layout, statistics=self.layout.statistics | {LENGTH}))

    def client_update(self, broadcast: Broadcast, block: Block) -> Update:
        trainer = self.learner.trainer
        trained = trainer.train(block)
        moved = trained.rows.sub_(block.start)
        lengths = lengths_of(trainer.optimizer_of(block.round), trainer.proximal, trained.steps)[:, None].to(moved)
        moved[:, self.layout.parameters] /= lengths
        return Update(torch.cat([moved, lengths], 1), block.counts.double(), trained.client_state, trained.metrics)

    def server_update(self, state: Tensors, inbox: Inbox, round: int) -> Tensors:
        update, length = inbox.aggregate.tensor_split([self.layout.size], dim=-1)
        moved, measured = update.tensor_split([self.layout.parameters.stop], dim=-1)
        whole = torch.cat([moved * length, measured], dim=-1)
        return apply_server_optimizer(self.learner.server_optimizer, state, whole, self.layout)


def lengths_of(optimizer: Optimizer, proximal: float, steps: Tensor) -> Tensor:
    """Return the distance float64[n] covered in steps[n] with a gradient of 1, in units of the learning rate."""
    if optimizer.lr == 0:
        return steps.double().cpu()
    place = torch.zeros(1, 1, dtype=torch.float64)
    state = optimizer.state(place)
    ways = [0.0]
    for _ in range(int(steps.max())):
        optimizer.step(place, 1 + proximal * place, state)
        ways.append(-float(place) / optimizer.lr)
    return torch.tensor(ways, dtype=torch.float64)[steps.cpu()]
