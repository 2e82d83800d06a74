"""Hashes an object with all samples of its data sets, of which its fingerprint covers only a few."""

from collections.abc import Iterator
from hashlib import sha256
from typing import Any

import numpy as np
from torch import Tensor

from fedgen.custom.analysis.data_generators import RandomStates
from fedgen.custom.analysis.fingerprint import Hasher
from fedgen.custom.bugs import suppress_unless_bug
from fedgen.data.torch_sets.splits import all_samples, is_indexed

CHUNK_BYTES = 64 << 20
"""How much of a large array is copied at a time."""


class AllSamplesHasher(Hasher):
    """Hashes all rows of arrays and all samples of data sets. A data set that several objects share is read once."""

    def __init__(self) -> None:
        super().__init__(in_data=True)
        self._is_stable = True

    def hex_digest(self, value: object) -> str:
        return self.digest(value).hex()

    def _cut_to_budget(self, array: Tensor | np.ndarray[Any, Any]) -> Tensor | np.ndarray[Any, Any]:
        return array

    def _array_parts(self, value: Tensor | np.ndarray[Any, Any]) -> Iterator[object]:
        is_large = isinstance(value, np.ndarray) and value.ndim > 0 and value.nbytes > CHUNK_BYTES
        if not is_large:
            yield from super()._array_parts(value)
            return
        rows = max(1, CHUNK_BYTES * len(value) // value.nbytes)  # it may be a file that is larger than the memory
        for start in range(0, len(value), rows):
            yield from super()._array_parts(value[start : start + rows])

    def _data_set_parts(self, data: Any) -> Iterator[object]:
        combined = sha256()
        generators = RandomStates(data)  # random transforms must give the same samples in every process
        with suppress_unless_bug(), generators.borrow():  # the run explains a sample that cannot be read
            generators.seed(0)
            samples = data if is_indexed(data) else all_samples(type(data).__name__, data)
            for index in range(len(samples)):
                combined.update(AllSamplesHasher().digest(samples[index]))  # a hasher keeps all that it has read
        yield from (type(data), combined.digest())
