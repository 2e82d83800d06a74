"""The distributed backdoor attack (DBA), in which no client trains on the whole trigger."""

from dataclasses import dataclass
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from fedgen.attacks.backdoor import Backdoor
from fedgen.basics.classification import Classification
from fedgen.contracts import Block
from fedgen.contracts.samples import Making
from fedgen.machine.device import HOST
from fedgen.registry import register


@register("attack", "dba")
@dataclass(frozen=True, kw_only=True)
class DistributedBackdoor(Backdoor):
    """Distributed backdoor (DBA): each attacker trains on one part of the trigger, and the whole is used at test time.

    The pixels, columns or tokens of the trigger are cut into `parts` consecutive runs, and the k-th Byzantine client
    takes run k mod `parts`. There are at most as many parts as units and as Byzantine clients, so every part is used.
    The paper's local triggers are separate bars; here they are pieces of the trigger of `backdoor`.

    Source: C. Xie, K. Huang, P.-Y. Chen, B. Li, DBA: Distributed backdoor attacks against federated learning, ICLR
    2020.
    """

    parts: Annotated[int, Field(ge=1, description="number of local triggers")] = 4
    label: ClassVar[str] = "dba"

    display_name = "DBA"
    classification = Classification("simulation", free=(*Backdoor.classification.free, "parts"), amplifying=("boost",))

    def stamp_for(self, block: Block, chosen: Tensor) -> Making:
        attackers = self.run_info.byzantine
        if attackers is None or not attackers.any():
            attackers = torch.ones(self.run_info.clients, dtype=torch.bool)
        units = self.trigger.units
        parts = min(self.parts, units, int(attackers.sum()))
        triggers = [self.trigger.part(slice(units * k // parts, units * (k + 1) // parts)) for k in range(parts)]
        of_clients = ((attackers.cumsum(0)[block.clients] - 1) % parts).to(chosen.device)
        of_samples = torch.zeros(len(block.samples.pool_y), dtype=torch.int64, device=chosen.device)
        of_samples[block.samples.index[chosen]] = of_clients[:, None].expand_as(chosen)[chosen]
        lookups = {HOST: of_samples.cpu(), chosen.device: of_samples}  # `loader.dataset` reads on the host

        def stamp_parts(x: Tensor, places: Tensor) -> Tensor:
            part = lookups[x.device][places].view(-1, *[1] * (x.dim() - 1))
            result = x
            for number, trigger in enumerate(triggers):
                result = torch.where(part == number, trigger.stamp(x), result)
            return result

        return stamp_parts
