"""Backdoors whose updates are projected: onto a ball (PGD), and onto rarely updated coordinates (Neurotoxin)."""

from dataclasses import dataclass
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from fedgen.aggregation.running_statistics import without_statistics
from fedgen.attacks.backdoor import Backdoor
from fedgen.attacks.base import Replace, ToUpdates
from fedgen.attacks.omniscient import Along
from fedgen.basics.classification import Classification
from fedgen.basics.idle import NoEffect
from fedgen.contracts import AttackContext, Columns, Rows
from fedgen.parameters import Tensors
from fedgen.registry import register


@register("attack", "pgd_backdoor")
@dataclass(frozen=True, kw_only=True)
class ProjectedBackdoor(Backdoor):
    """A backdoor whose update is projected onto a ball around the global model (PGD), to pass norm clipping.

    g_i <- boost * g_i * min(1, radius / |boost * g_i|) for Byzantine i

    The default radius is the median norm of the round's honest updates. The papers project during local training;
    here the finished update is projected, which is the same for one local step.

    Source: Z. Sun et al., Can you really backdoor federated learning? arXiv 1911.07963 (2019), norm-bounded attack; H.
    Wang et al., Attack of the tails: Yes, you really can backdoor federated learning, arXiv 2007.05084 (2020), PGD with
    and without model replacement.
    """

    radius: Annotated[
        float | None, Field(gt=0, description="largest L2 norm of an update; default: the honest median")
    ] = None
    omniscient: ClassVar[bool] = True
    label: ClassVar[str] = "pgd_backdoor"

    display_name = "PGD backdoor"
    classification = Classification("omniscient", free=(*Backdoor.classification.free, "boost", "radius"))

    def corrupt(self, updates: Rows, attack_context: AttackContext) -> tuple[Rows, Tensor, Tensors]:
        honest = ~attack_context.byzantine
        changes = without_statistics(updates.map(ToUpdates(attack_context.start)), attack_context.context.layout)
        allowed = self.allowed_columns(changes, attack_context)
        norms = (changes if allowed is None else changes.map(Masked(attack_context.byzantine, allowed))).norms()
        radius = self.radius or self.default_radius(norms[honest])
        factors = torch.where(self.boost * norms > radius, radius / norms, self.boost)
        replacement = Projected(attack_context.start, factors, allowed)
        return updates.map(Replace.of(attack_context, replacement)), attack_context.weights, attack_context.memory

    def default_radius(self, honest_norms: Tensor) -> float:
        return float(honest_norms.quantile(0.5)) if len(honest_norms) else torch.inf

    def allowed_columns(self, updates: Rows, attack_context: AttackContext) -> Tensor | None:
        """Return bool[d], the coordinates that the attackers may change, or None for all."""
        return None


@register("attack", "neurotoxin")
@dataclass(frozen=True, kw_only=True)
class Neurotoxin(ProjectedBackdoor):
    """Neurotoxin: a durable backdoor that avoids the coordinates which honest clients change most.

    g_ij <- 0 for the fraction `avoided` of coordinates j with the largest |mean of the honest g_j|

    As in the authors' code for images, the attackers do not limit their norm. With `radius` or `median_radius`, they do
    so like `pgd_backdoor`.

    The paper takes these coordinates from the previous round's aggregate, and its code from a gradient on clean data.
    Both project in every local step. Here they come from the round's honest mean, and the finished update is
    projected.

    Source: Z. Zhang et al., Neurotoxin: Durable backdoors in federated learning, arXiv 2206.10341 (2022), algorithm 1.
    """

    ignored_settings: ClassVar[tuple[NoEffect, ...]] = (
        *ProjectedBackdoor.ignored_settings,
        NoEffect(("median_radius",), ", as {radius}", when=lambda values: values["radius"]),
    )
    radius: Annotated[float | None, Field(gt=0, description="largest L2 norm of an update; default: no limit")] = None
    median_radius: Annotated[
        bool,
        Field(description="limit the norm of an update to the honest median"),
    ] = False
    avoided: Annotated[float, Field(gt=0, lt=1, description="fraction of the coordinates that are left alone")] = 0.05
    label: ClassVar[str] = "neurotoxin"

    display_name = "Neurotoxin"
    classification = Classification(
        "omniscient", free=(*Backdoor.classification.free, "boost", "radius", "median_radius", "avoided")
    )

    def default_radius(self, honest_norms: Tensor) -> float:
        return super().default_radius(honest_norms) if self.median_radius else torch.inf

    def allowed_columns(self, updates: Rows, attack_context: AttackContext) -> Tensor | None:
        honest, layout = ~attack_context.byzantine, attack_context.context.layout
        if not honest.any():
            return None
        sizes = updates.map(Along(honest, 1.0, 0.0)).collect()[0].abs()
        count = round(self.avoided * (layout.size - layout.of_statistics.size))
        return torch.ones_like(sizes, dtype=torch.bool).index_fill(0, sizes.topk(count).indices, False)


@dataclass(frozen=True)
class Masked:
    """Maps chunk[n, c] to the chunk whose Byzantine rows are zero outside allowed[d]."""

    byzantine: Tensor
    allowed: Tensor

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        return chunk * (self.allowed[columns].to(chunk.device) | ~self.byzantine[:, None].to(chunk.device))


@dataclass(frozen=True)
class Projected:
    """Maps chunk[n, c] to the rows whose updates are multiplied by factors[n] and are zero outside allowed[d]."""

    start: Tensor | None
    factors: Tensor
    allowed: Tensor | None

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        updates = ToUpdates(self.start)(chunk, columns) * self.factors[:, None].to(chunk)
        if self.allowed is not None:
            updates = updates * self.allowed[columns].to(chunk.device)
        return updates if self.start is None else updates + self.start[:, columns].to(chunk.device)
