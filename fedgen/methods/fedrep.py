"""FedRep: clients share the representation and keep their own classification heads."""

from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from typing import Annotated

from pydantic import Field
from torch import Tensor

from fedgen.contracts import Block, Traits
from fedgen.methods.personal import LocalPart
from fedgen.registry import register
from fedgen.training.engine_interface import Trained
from fedgen.training.learner import planned_steps
from fedgen.training.optimizers import MaskedOptimizer


@register("method", "fedrep")
@dataclass(frozen=True, kw_only=True)
class FedRep(LocalPart):
    """FedRep: the head (last layer) stays at each client; the layers before it are trained together.

    In a round a client first trains its head for some epochs with the other layers as they are, then the other layers,
    with the steps of [training], and its head as it is.

    Source: L. Collins et al., Exploiting shared representations for personalized federated learning, arXiv 2102.07078
    (2021), algorithm 1.
    """

    head_epochs: Annotated[int, Field(ge=1, description="local epochs of the head, before the other layers")] = 1

    display_name = "FedRep"
    traits = Traits(local_head=True)

    @property
    def step_multiplier(self) -> float:
        """The head's DP-SGD steps count too, because the shared layers learn from the head."""
        trainer = self.learner.trainer
        head = replace(trainer, epochs=self.head_epochs, steps=None)
        return 1 + head.noisy_steps / trainer.noisy_steps if trainer.noisy_steps else 1.0

    def local_steps(self, counts: Tensor, planned: Callable[[Tensor], Tensor]) -> Tensor:
        return planned(counts) + planned_steps(
            replace(self.learner.trainer, epochs=self.head_epochs, steps=None), counts
        )

    def own_names(self) -> Collection[str]:
        return self.learner.model.last_layer & self.learner.model.parameters.shapes.keys()

    def trained(self, block: Block) -> Trained:
        trainer = self.learner.trainer
        head = self.own_columns
        others = head.new_ones(self.layout.parameters.stop).index_fill(0, head, 0).nonzero().flatten()
        first = replace(
            trainer,
            epochs=self.head_epochs,
            steps=None,
            keep_optimizer=False,
            optimizer=MaskedOptimizer(inner=trainer.optimizer, columns=others),
        ).train(block)
        second = replace(trainer, optimizer=MaskedOptimizer(inner=trainer.optimizer, columns=head))
        return second.train(replace(block, start=first.rows))
