"""Reads a torch Dataset when a batch needs it, so that it may be larger than memory and its random transforms act.

Every sample is read once before the run, for its target. Validation and test samples get the same random draw in every
evaluation. Without random transforms, up to 1 GiB of vectors, bytes or small samples stays in memory.
"""

import os
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, replace
from threading import RLock
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.arrays import Array
from fedgen.contracts.outputs import OTHER_SHAPES
from fedgen.custom.analysis.data_generators import RandomStates
from fedgen.custom.tracebacks import format_exception
from fedgen.data.torch_sets.records import array_of, note_unused_columns, split_record
from fedgen.data.torch_sets.scan import fingerprint, is_worth_keeping, scan, store
from fedgen.data.torch_sets.single_opening import HOLDERS
from fedgen.data.torch_sets.tensor_sets import copy_tensors
from fedgen.data.vision.image_decoding import as_displayed, channels_first, pixels_of
from fedgen.errors import FedgenError, SettingError
from fedgen.files.progress import count_sample, counting_failure
from fedgen.lazy_samples import ByteForm, SampleReader
from fedgen.machine.device import without_autocast

PROBED = 16
"""The number of samples that show how a data set behaves."""

Pairs = list[tuple[Array, Array]]

_READING = RLock()
"""Held while a user's data set is read, which need not be thread-safe."""


@dataclass(frozen=True)
class Behaviour:
    """The first sample and target of a data set, and what a few samples reveal about its randomness.

    It `is_random` if reading draws random numbers or varies, and `is_repeatable` if equal seeds give equal samples.
    `tokens_as_read` has the flattened pairs (x, y) under two seeds, if the inputs are tokens.
    """

    sample: Array
    target: Array
    is_random: bool
    is_repeatable: bool
    has_random_targets: bool
    tokens_as_read: tuple[Pairs, Pairs]


class DatasetReader(SampleReader):
    """Reads the samples of an object with `__len__` and `__getitem__`. The scan sets `targets` and `owners`.

    Each process builds its own object with `make`, so that none shares an open file. `part` is 0 for the training set
    and 1 for the test set, whose samples get other seeds. `find_byte_form` is asked about the first uint8 sample.
    """

    def __init__(
        self,
        name: str,
        data: Any,
        make: Callable[[], Any],
        part: int,
        find_byte_form: Callable[[Tensor], ByteForm] | None = None,
    ) -> None:
        self._find_byte_form = find_byte_form
        self.byte_form: ByteForm = "pixels"
        self.name, self._make, self._first_seed = name, make, (part << 40) + 1
        self._opened: tuple[int, Any, RandomStates] | None = os.getpid(), data, RandomStates(data)
        self.targets: list[Array] | Array = []
        self.owners: list[object] = []
        self.remarks: tuple[str, ...] = ()
        HOLDERS.add(self)

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_opened": None, "_find_byte_form": None, "owners": []}

    def release_inherited(self) -> None:
        if self._opened is not None and self._opened[0] != os.getpid():
            self._opened = None

    def _open(self) -> tuple[Any, RandomStates]:
        if self._opened is None or self._opened[0] != os.getpid():
            data = self._make()
            self._opened = os.getpid(), data, RandomStates(data)
            HOLDERS.add(self)
        return self._opened[1:]

    @property
    def user_objects(self) -> tuple[object, ...]:
        return self._open()[:1]

    def probe(self) -> Behaviour:
        """Read a few samples three times: twice with one seed, and once with another."""
        data, generators = self._open()
        numbers = np.unique(np.linspace(0, len(data) - 1, PROBED).astype(int)).tolist()
        samples, targets, tokens = [], [], []
        with generators.borrow():
            for seed in (1, 1, 2):
                generators.seed(seed)
                before = generators.state()
                records = [self._record(data, number) for number in numbers]
                samples.append([fingerprint(x) for x, _, _ in records])
                targets.append([y.tobytes() if y.dtype.kind != "O" else repr(y) for _, y, _ in records])
                tokens.append([(x.flatten(), y.flatten()) for x, y, _ in records if x.dtype == np.int64])
            draws = generators.state() != before
        is_repeatable = samples[0] == samples[1]
        are_fixed = targets[0] == targets[1] == targets[2]
        first_sample, first_target, _ = records[0]
        return Behaviour(
            sample=first_sample,
            target=first_target,
            is_random=draws or not is_repeatable,
            is_repeatable=is_repeatable,
            has_random_targets=not are_fixed,
            tokens_as_read=(tokens[1], tokens[2]),
        )

    def scan_all(self, behaviour: Behaviour, scales_bytes: bool = True) -> Tensor | SampleReader:
        """Check every sample once. Return them all if they never vary and fit in memory, or else this reader.

        `scales_bytes` is passed to `copy_tensors`.
        """
        data, generators = self._open()
        if is_worth_keeping(len(data), behaviour.sample) and (tensors := copy_tensors(data, scales_bytes)) is not None:
            samples = np.ascontiguousarray(self._converted(tensors[0]))
            if samples.dtype.kind != "f" or np.isfinite(samples).all():  # else the scan names the sample
                self.targets, self.owners = tensors[1], [None] * len(samples)
                return torch.from_numpy(samples)

        targets: list[Array] = []
        self.targets, self.owners = targets, []

        def read(number: int) -> Array:
            x, y, owner = self._record(data, number)
            if x.dtype.kind == "f" and not np.isfinite(x).all():
                raise SettingError(
                    f"data.dataset {self.name!r}: sample {number} holds NaN or infinite values; remove or fill them"
                )
            targets.append(y.copy())
            self.owners.append(owner)
            return x

        with generators.borrow():
            generators.seed(self._first_seed)
            before = generators.state()
            found = scan(self.name, len(data), read, self._mismatch, keep=not behaviour.is_random)
            self.is_random = behaviour.is_random or generators.state() != before
        if found.kept is not None:
            if not self.is_random:
                return found.kept
            # The probe has missed a rare transform.
            return self.scan_all(replace(behaviour, is_random=True, is_repeatable=True, has_random_targets=False))
        self.shape, self.dtype, self.fingerprints = found.shape, found.dtype, found.fingerprints
        self.is_repeatable = behaviour.is_repeatable
        if not behaviour.is_repeatable:  # the hash of the data must be the same in every process
            self.fingerprints = np.arange(len(data), dtype=np.uint64) + np.uint64(self._first_seed)
        return self

    def read(self, numbers: Array, seeds: Array | None) -> Array:
        samples = np.empty((len(numbers), *self.shape), self.dtype)
        seeds = numbers + self._first_seed if seeds is None else seeds
        with _READING, without_autocast(), counting_failure():
            data, generators = self._open()
            with generators.borrow() if self.is_random else nullcontext():
                for place, (number, seed) in enumerate(zip(numbers.tolist(), seeds.tolist(), strict=True)):
                    if self.is_random:
                        generators.seed(seed)
                    store(samples, place, self._read_again(data, number))
                    count_sample()
        return samples

    def read_raw(self, number: int) -> object:
        """Return a sample's input as the data set gives it, with the random draws that `read` makes for evaluation."""
        data, generators = self._open()
        with generators.borrow():
            generators.seed(number + self._first_seed)
            return split_record(self.name, data[number])[0]

    def _read_again(self, data: Any, number: int) -> Array:
        """Read a sample again. Raises FedgenError if that fails, or if it does not match the first reading."""
        sample = f"data.dataset {self.name!r}: sample {number}"
        try:
            x, y, _ = self._record(data, number)
        except Exception as error:
            raise FedgenError(f"{sample} cannot be read ({format_exception(error)})") from error
        if not np.array_equal(y, self.targets[number]) or x.shape[1:] != self.shape[1:]:
            raise FedgenError(
                f"{sample} has another target or shape than when it was first read; keep them fixed, or set "
                "data.dataset.read_once = true, which reads every sample only once"
            )
        return x

    def _record(self, data: Any, number: int) -> tuple[Array, Array, object]:
        """Return (sample, target, owner). Images have their channels first."""
        from PIL.Image import Image

        x, y, owner = split_record(self.name, record := data[number])
        if number == 0:
            self.remarks = note_unused_columns(self.name, record)
        if isinstance(x, Image):
            array = pixels_of(as_displayed(x))
            return array[None] if array.ndim == 2 else array.transpose(2, 0, 1), y, owner
        return self._converted(array_of(self.name, x)[None])[0, ...], y, owner

    def _converted(self, samples: Array) -> Array:
        """Give samples[s, ...] of bytes their channels first, and other numbers their final dtype."""
        if samples.dtype == np.uint8 and samples.ndim > 2:
            if self._find_byte_form is not None:
                self.byte_form, self._find_byte_form = self._find_byte_form(torch.tensor(samples[:1])), None
            return channels_first(samples, self.name) if self.byte_form == "pixels" else samples
        with np.errstate(over="ignore"):
            return samples.astype(np.float32 if samples.dtype.kind in "bf" else np.int64, copy=False)

    def _mismatch(self, number: int, sample: Array, first: Array) -> str:
        return (
            f"data.dataset {self.name!r}: samples must have one shape; number 0 has {list(first.shape)}, number "
            f"{number} {list(sample.shape)}; {OTHER_SHAPES}"
        )
