"""Poisons custom samples when they are read. The number ~n, which is negative, stands for sample n after the attack."""

from collections.abc import Callable, Sequence
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

from fedgen.contracts.dataset import SampleStore
from fedgen.data.torch_sets.custom_samples import have_same_contents
from fedgen.machine.random_generator import own_global_generators, seed_global_generators


def has_poisoned(numbers: Sequence[int]) -> bool:
    return any(number < 0 for number in numbers)


def unmarked(numbers: Sequence[int]) -> list[int]:
    """Return the numbers of the original samples.

    >>> unmarked([3, ~0, ~5])
    [3, 0, 5]
    """
    return [max(number, ~number) for number in numbers]


@dataclass
class SamplePoisoning:
    """The attack's `sample_transform`. The federation fills it in, as the attack is built after the model.

    The transform gets a copy of a sample, and the same random numbers whenever that sample is read.
    """

    transform: Callable[[Any], Any] | None = None
    seed: int = 0

    def read(self, store: SampleStore, numbers: Sequence[int], seed: int) -> list[Any]:
        """Read samples, and poison those with negative numbers."""
        samples = zip(numbers, store.read(unmarked(numbers), seed), strict=True)
        return [self._poison(sample, ~number) if number < 0 else sample for number, sample in samples]

    def changes(self, store: SampleStore, number: int) -> bool:
        """Return whether the attack changes this sample."""
        (sample,) = store.read([number], seed=0)
        return not have_same_contents(deepcopy(sample), self._poison(sample, number))

    def _poison(self, sample: Any, number: int) -> Any:
        assert self.transform is not None
        with own_global_generators():
            seed_global_generators(self.seed ^ number)
            return self.transform(deepcopy(sample))
