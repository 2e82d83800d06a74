"""FedProto (arXiv 2105.00243): clients keep their models, and share only the mean features of each class."""

from dataclasses import dataclass, replace

import torch
from torch.nn.functional import normalize, one_hot

from fedgen import SettingError
from fedgen.contracts import Block, Broadcast, Inbox, PrivacyCost, Tensors, Update
from fedgen.machine.exact_noise import add_noise
from fedgen.methods.sgd import LocalSgd
from fedgen.parameters import Layout


@dataclass(frozen=True, kw_only=True)
class FedProto(LocalSgd):
    """Pulls unit features towards their class prototype. `noise` is the multiplier of private prototypes."""

    width: int = 32
    weight: float = 1.0
    noise: float = 0.0
    modes = frozenset({"star"})
    personal = True

    def initial_state(self, replica: int) -> Tensors:
        return {**super().initial_state(replica), "prototypes": torch.zeros(self.run_info.targets.classes, self.width)}

    def broadcast(self, state: Tensors, round: int) -> Broadcast:
        reply_layout = Layout({"sums": tuple(state["prototypes"].shape)})
        return Broadcast(state["model"], reply_layout, {"prototypes": state["prototypes"]}, values=True, shared=0)

    def personalised_models(self, block: Block) -> torch.Tensor:
        return block.start + block.stored("change", block.start)

    def client_update(self, broadcast: Broadcast, block: Block) -> Update:
        def distance(features: torch.Tensor, outputs: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
            return self.weight * (normalize(features, dim=1) - broadcast.tensors["prototypes"][y]).square().sum(1)

        trained = self.learner.trainer.train(replace(block, start=self.personalised_models(block)), extra_loss=distance)
        features = torch.stack(
            [self.learner.model.features(row, x) for row, x in zip(trained.rows, block.x, strict=True)]
        )
        labels = one_hot(block.y, self.run_info.targets.classes) * block.mask[..., None]
        sums = add_noise(labels.float().mT @ normalize(features, dim=2), self.noise)  # one sample adds at most 1
        state = {**trained.client_state, "change": trained.rows - block.start}
        return Update(sums.flatten(1).float(), torch.ones(len(sums), dtype=torch.float64), state, trained.metrics)

    def server_update(self, state: Tensors, inbox: Inbox, round: int) -> Tensors:
        return {**state, "prototypes": normalize(inbox.aggregate.view(-1, self.width), dim=1)}

    def planned(self, round: int) -> tuple[PrivacyCost, ...]:
        if self.run_info.private and not self.noise:
            raise SettingError("prototypes without noise would bypass privacy.epsilon; set training.method.noise")
        return (PrivacyCost("prototypes", self.noise),) if self.noise else ()

    def spent(self, broadcast: Broadcast, inbox: Inbox) -> tuple[PrivacyCost, ...]:
        return self.planned(0)
