"""Generated samples that take the place of a share of every client's samples (`data.synthetic`)."""

from dataclasses import dataclass

import torch
from torch import Tensor

from fedgen.streams import Streams


@dataclass(frozen=True)
class SyntheticPool:
    """Samples x[k * m, ...] in training units: m consecutive ones for each of the data's `classes` int64[k].

    All clients hold the same generator and seed, so one pool serves them all. `size_bytes` is the generator's download.
    """

    x: Tensor
    classes: Tensor
    size_bytes: int

    @property
    def y(self) -> Tensor:
        return self.classes.repeat_interleave(len(self.x) // len(self.classes))

    def class_shares(self, class_counts: Tensor, share: float) -> Tensor:
        """Return the class distribution [n, k] of the generated samples of clients with class_counts[n, classes].

        q_c is proportional to max(0, 1 / classes - (1 - share) p_c), which a class lacks of a uniform mixture.

        >>> pool = SyntheticPool(torch.zeros(4), torch.arange(4), 0)
        >>> pool.class_shares(torch.tensor([[6, 2, 0, 0]]), 0.5).round(decimals=3).tolist()
        [[0.0, 0.2, 0.4, 0.4]]
        """
        real = (1 - share) * class_counts.double() / class_counts.sum(1, keepdim=True).clamp_min(1)
        lacking = (1 / class_counts.shape[1] - real)[:, self.classes].clamp_min(1e-9)
        return lacking / lacking.sum(1, keepdim=True)

    def draw(
        self, class_counts: Tensor, share: float, width: int, streams: Streams, round: int, clients: Tensor
    ) -> Tensor:
        """Return int64[n, width]: the pool's sample that replaces each place of a client in this round, or -1."""
        uniforms = streams.uniform("synthetic", round, clients, 3 * width).view(-1, width, 3)
        replacement_draw, class_draw, sample_draw = uniforms.unbind(2)
        cumulative_shares = self.class_shares(class_counts, share).cumsum(1)[:, :-1].contiguous()
        per_class = len(self.x) // len(self.classes)
        class_index = torch.searchsorted(cumulative_shares, class_draw.double())
        index_in_class = (sample_draw.double() * per_class).long()
        return torch.where(replacement_draw < share, class_index * per_class + index_in_class, -1)
