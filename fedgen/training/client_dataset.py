"""`loader.dataset` of `training.fit`: one client's samples as a torch data set."""

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from fedgen.basics.used_settings import mark_used
from fedgen.contracts import Block, Samples
from fedgen.custom.device_transfer import to_device
from fedgen.lazy_samples import LazySamples, is_ragged, is_random, on_device, read_ahead, reads_on_demand
from fedgen.machine.device import HOST
from fedgen.models.model import Model

if TYPE_CHECKING:
    from fedgen.training.augment import Augmenter


class ClientDataset(torch.utils.data.Dataset[Any]):
    """The samples of one client, which are augmented again each time they are read.

    Reading uses only the host, so that a `DataLoader` can pin the samples or fork workers. A slice or several indices
    give a list of samples.
    """

    def __init__(self, block: Block, augmenter: Augmenter | None, model: Model) -> None:
        places = block.samples.index[0, : int(block.counts[0])]
        if block.samples.change is not None:  # a worker of a `DataLoader` cannot report that it has read them
            mark_used("byzantine.attack")
        self._samples, self._places = _on_host(block.samples, places)
        self._augmenter = augmenter and replace(augmenter, scaling=to_device(augmenter.scaling, HOST))
        self._sample_of = model.sample_maker

    def __len__(self) -> int:
        return len(self._places)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return [self[number] for number in range(len(self))[index]]
        places = self._places[index.cpu() if isinstance(index, Tensor) else index]
        if places.dim() > 1:
            raise IndexError(f"loader.dataset takes an index, a slice or a sequence of indices, not {index!r}")
        return [*map(self._read, places)] if places.dim() else self._read(places)

    def _read(self, place: Tensor) -> Any:
        places, pool = place[None], self._samples.pool_x
        # `fit` has seeded torch's generator, so the data set's own transforms are new each time and repeatable.
        read = next(read_ahead(pool, [(places, torch.randint(2**47, (1,)).numpy())])) if is_random(pool) else None
        x, y = self._samples.take(places, read)
        if self._augmenter is not None and self._augmenter.parts:
            x = self._augmenter.draws(torch.rand(1, self._augmenter.width).numpy(), HOST).augmented(x)
        return self._sample_of(x[0], y[0])


def _on_host(samples: Samples, places: Tensor) -> tuple[Samples, Tensor]:
    """Return samples that can be read without the device, and the new places of the client's."""
    pool = samples.pool_x
    if places.device == HOST:
        return samples, places
    if isinstance(pool, LazySamples) and reads_on_demand(pool):
        scalings, extra = to_device((pool.rows.scalings, pool.rows.extra), HOST)
        rows = replace(pool.rows, scalings=scalings, extra=extra, device=HOST)
        return replace(samples, pool_x=LazySamples(rows), pool_y=samples.pool_y.cpu()), places.cpu()
    if is_ragged(pool) and samples.change is None:
        return replace(samples, pool_x=on_device(pool, HOST), pool_y=on_device(samples.pool_y, HOST)), places.cpu()
    x, y = to_device(samples.take(places), HOST)
    numbers = torch.arange(len(y))
    return Samples(x, y, numbers[None]), numbers
