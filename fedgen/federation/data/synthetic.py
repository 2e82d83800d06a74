"""Generated samples that take the place of a share of every client's samples (`data.synthetic`)."""

from dataclasses import dataclass

import torch
from torch import Tensor

from fedgen.lazy_samples import append_samples
from fedgen.streams import Streams


@dataclass(frozen=True)
class SyntheticPool:
    """Generated samples x[k * m, ...], scaled like the real ones: m consecutive ones for each of `classes` int64[k].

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

        The generated samples fill up a client's rare classes. If class c is the fraction p_c of its real samples, it is
        generated in proportion to max(0, 1 / classes - (1 - share) p_c), its shortfall from a uniform distribution.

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
        """Return int64[n, width]: for each sample of each client, the index of its replacement in x, or -1."""
        uniforms = streams.uniform("synthetic", round, clients, 3 * width).view(-1, width, 3)
        replacement_draw, class_draw, sample_draw = uniforms.unbind(2)
        cumulative_shares = self.class_shares(class_counts, share).cumsum(1)[:, :-1].contiguous()
        per_class = len(self.x) // len(self.classes)
        class_index = torch.searchsorted(cumulative_shares, class_draw.double())
        index_in_class = (sample_draw.double() * per_class).long()
        return torch.where(replacement_draw < share, class_index * per_class + index_in_class, -1)


class SyntheticMixture:
    """The real samples of all N clients, followed by those of the pool, as `x` and `y`.

    Args:
        real_x, real_y: The s real samples and one sample of padding, on the device.
        labels: int64[s], the real samples' classes, on the host.
        pool: The generated samples.
        share: The probability with which a real sample is replaced in a round.
        class_counts: int64[N, classes], the number of real samples of each client and class.
    """

    def __init__(
        self, real_x: Tensor, real_y: Tensor, labels: Tensor, pool: SyntheticPool, share: float, class_counts: Tensor
    ) -> None:
        self.x = append_samples(real_x, pool.x)
        self.y = torch.cat([real_y, pool.y.to(real_y)])
        self._pool = pool
        self._pool_start = len(real_y)
        self._share = share
        self._class_counts = class_counts
        has_generated_class = torch.isin(labels, pool.classes)
        self._is_replaceable = torch.nn.functional.pad(has_generated_class, (0, 1))  # False for the padding

    def replace_share(self, sample_indices: Tensor, clients: Tensor, round: int, streams: Streams) -> Tensor:
        """Return the sample_indices[n, width] of these clients, of which a share now points at generated samples."""
        width = sample_indices.shape[1]
        pool_indices = self._pool.draw(self._class_counts[clients], self._share, width, streams, round, clients)
        is_replaced = (pool_indices >= 0) & self._is_replaceable[sample_indices]
        return torch.where(is_replaced, self._pool_start + pool_indices, sample_indices)
