"""`training.evaluate`: evaluation by a plain PyTorch test loop of the user's."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from math import ceil, nan
from typing import Any

import torch
from torch import Tensor, nn

from fedgen.basics.sample_loading import current_readers
from fedgen.errors import FedgenError
from fedgen.lazy_samples import LazySamples
from fedgen.machine.fast_layers import fast_layers
from fedgen.machine.random_generator import own_global_generators, seed_global_generators
from fedgen.models.custom_task import TaskModel
from fedgen.models.model import Model

KEY = "training.evaluate"


@dataclass(frozen=True)
class EvaluateContext:
    """The third argument of a `training.evaluate` function.

    Attributes:
        split: "test" or "validation".
        round: The round after which the model is evaluated, from 0; None for the initial and the saved model.
        client: The number of the client whose own samples these are; None for a common set.
        device: The device of the model and the batches.
    """

    split: str
    round: int | None
    client: int | None
    device: torch.device


class HeldOutDataset(torch.utils.data.Dataset[Any]):
    """The samples of a held-out set, on the host. A slice or several indices give a list of samples."""

    def __init__(self, model: Model, x: Tensor, y: Tensor) -> None:
        self._x = x if isinstance(x, LazySamples) else x.cpu()
        self._y = y if isinstance(y, LazySamples) else y.cpu()
        self._positions = torch.arange(len(y))
        self._make_sample = model.sample_maker
        self.was_read = False

    def __len__(self) -> int:
        return len(self._y)

    def __getitem__(self, index: Any) -> Any:
        positions = self._positions[index.cpu() if isinstance(index, Tensor) else index]
        if positions.dim():
            return [self[position] for position in positions.tolist()]
        self.was_read = True
        position = int(positions)
        x = self._x[position : position + 1][0]
        return self._make_sample(x.cpu().clone(), self._y[position].cpu().clone())


class HeldOutLoader:
    """Iterates over a held-out set like a `DataLoader` without shuffling. Its batches are on the device."""

    def __init__(self, model: Model, x: Tensor, y: Tensor, batch_size: int) -> None:
        self.batch_size = batch_size
        self._model = model
        self._x = x
        self._y = y
        self._was_iterated = False

    @property
    def was_read(self) -> bool:
        """Whether a batch, or a sample of `dataset`, has been requested in this process."""
        return self._was_iterated or ("dataset" in vars(self) and self.dataset.was_read)

    @cached_property
    def dataset(self) -> HeldOutDataset:
        """The samples, on the host."""
        return HeldOutDataset(self._model, self._x, self._y)

    def __len__(self) -> int:
        return ceil(len(self._y) / self.batch_size)

    def __iter__(self) -> Iterator[Any]:
        self._was_iterated = True
        model = self._model
        if isinstance(model, TaskModel) and model.task.samples is not None:
            batches = self._x.cpu().split(self.batch_size)
            current_readers().expect(model.task.requests_of_batches(batches, torch.default_generator.clone_state()))
        for first in range(0, len(self._y), self.batch_size):
            batch = slice(first, first + self.batch_size)
            yield model.batch_of(self._x[batch].clone(), self._y[batch].clone())


@dataclass
class EvaluateFunction:
    """Calls function(module, loader, context) in evaluation mode, without gradients, and always with one seed."""

    function: Callable[[nn.Module, HeldOutLoader, EvaluateContext], object]
    model: Model
    batch_size: int
    has_read_loader: bool = False

    def __call__(self, module: nn.Module, x: Tensor, y: Tensor, context: EvaluateContext) -> dict[str, float]:
        loader = HeldOutLoader(self.model, x, y, self.batch_size)
        with own_global_generators(), torch.no_grad(), fast_layers(module):
            seed_global_generators(self.model.seed)
            returned = self.function(self.model.for_custom_code(module.eval()), loader, context)
        self.has_read_loader |= loader.was_read
        return _as_numbers(returned)


def _as_numbers(returned: object) -> dict[str, float]:
    """Convert the function's result, in which None means undefined. Raises FedgenError."""
    expected = f'{KEY} must return a dictionary of single numbers, such as {{"f1": f1}}'
    if not isinstance(returned, Mapping):
        raise FedgenError(f"{expected}; it returned a {type(returned).__name__}")
    numbers = {}
    for name, value in returned.items():
        try:
            numbers[str(name)] = nan if value is None else float(value.item() if hasattr(value, "item") else value)
        except TypeError, ValueError, RuntimeError:
            raise FedgenError(f"{expected}; {name!r} is {repr(value)[:60]}") from None
    return numbers
