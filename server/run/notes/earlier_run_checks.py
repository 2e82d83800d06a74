"""Checks that the generator and the weights that a run takes from earlier runs fit its data, and leak none of them."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import NamedTuple
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import Tensor

from fedgen.contracts.dataset import Dataset
from fedgen.data.dataset import sample_hashes
from fedgen.data.embedded.embeddings import EncodedInputReader
from fedgen.data.language.texts import Embedded
from fedgen.data.preparation import has_unit_norm
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.data.reading import read_dataset
from fedgen.federation.model.start_scaling import Rescaling
from fedgen.files.keys import get
from fedgen.lazy_samples import chunks, reads_on_demand
from fedgen.parameters import Array
from fedgen.server.run.notes.baseline import better_generator, describe_gaussian_defeat
from fedgen.server.run.notes.earlier_run import EarlierData, EarlierRun, opening_other_runs
from fedgen.server.store.own_sources import GENERATOR, WEIGHTS

RANGE_OVERLAP = 0.6
"""The intersection over union below which two ranges of values differ; that of 0 .. 1 and -1 .. 1 is 0.5."""

RANGE_NUMBERS = 1 << 20
"""The number of values from which a range is estimated."""


class Problem(NamedTuple):
    """A message about an earlier run. If it `refuses`, no new run begins."""

    message: str
    refuses: bool = False


class _SampleIds(NamedTuple):
    """A number for each sample, which equal samples share. The two sets are those of the new run."""

    trained_earlier: Array
    training_set: Array
    test_set: Array


_PROBLEMS: WeakKeyDictionary[Federation, list[Problem]] = WeakKeyDictionary()


def problems_with_earlier_runs(federation: Federation) -> list[Problem]:
    """Check `data.synthetic.generator` and `model.weights`, once per federation."""
    if federation not in _PROBLEMS:
        experiment = federation.experiment
        named = {GENERATOR: experiment.data.synthetic.generator, WEIGHTS: experiment.model.weights}
        with opening_other_runs():
            runs = [(key, name, EarlierRun.of(key, name)) for key, name in named.items() if name is not None]
            _PROBLEMS[federation] = [
                Problem(f"{key} = {name!r}: {problem.message}", problem.refuses)
                for key, name, earlier in runs
                if earlier is not None
                for problem in _Comparison(federation, key, earlier).problems()
            ]
    return _PROBLEMS[federation]


@dataclass(frozen=True)
class _Comparison:
    """The earlier run that the setting `key` names, beside the federation of the new run."""

    federation: Federation
    key: str
    earlier: EarlierRun

    def problems(self) -> Iterator[Problem]:
        is_generator = self.key == GENERATOR
        yield from self._missing_classes() if is_generator else self._other_classes()
        if is_generator:
            yield from self._weak_generator()
        try:
            data = self.earlier.data(self.federation)
        except SettingError as error:
            data = None
            yield _unchecked("its run", error)
        if data is None or data.raw is not None:
            yield from self._generated_range(data) if is_generator else self._input_range(data)
        if not is_generator:
            yield from self._other_norm()
        if data is not None:
            yield from self._leaks("its run", self.earlier, data, refuses=is_generator)
        yield from self._indirect_leaks(self.earlier, {self.earlier.folder.resolve()})

    def _weak_generator(self) -> Iterator[Problem]:
        if defeat := describe_gaussian_defeat(self.earlier.metrics):
            remedy = better_generator(self.earlier.tables, self.federation.dataset.input_shape)
            yield Problem(f"{defeat}, so its samples may lower the accuracy; {remedy}")

    # Classes. An unconditional generator has already refused to draw samples of given classes.

    def _missing_classes(self) -> Iterator[Problem]:
        pool, names = self.federation.synthetic, self.federation.dataset.classes
        assert pool is not None
        if missing := [name for label, name in enumerate(names) if label not in pool.classes]:
            yield Problem(
                f"it generates no samples of {len(missing)} of the {len(names)} classes ({_listed(missing)}), so only "
                "the real ones are used; classes are matched by their exact names"
            )

    def _other_classes(self) -> Iterator[Problem]:
        """A last layer for another number of classes is not loaded, but one of the same size is."""
        earlier_names = get(self.earlier.preparation, "targets.names") or self.earlier.record.get("classes") or ()
        names = self.federation.dataset.classes
        if len(earlier_names) == len(names) and self.federation.dataset.kind != "tokens":
            changed = [(old, new) for old, new in zip(earlier_names, names, strict=True) if old != new]
            if changed:
                old, new = zip(*changed, strict=True)
                yield Problem(
                    f"its last layer is loaded by position, so the outputs that it learned for {_listed(old)} now "
                    f"stand for {_listed(new)}; if they are the same classes, give them the same names"
                )

    # Ranges of values.

    def _generated_range(self, data: EarlierData | None) -> Iterator[Problem]:
        pool, dataset = self.federation.synthetic, self.federation.dataset
        assert pool is not None
        generated = _range_of(data.dataset.x, data.dataset) if data else _range_of(pool.x, dataset)
        yield from _other_range("it generates values", generated, _range_of(dataset.x, dataset), "convert the data")

    def _input_range(self, data: EarlierData | None) -> Iterator[Problem]:
        dataset, preparation = self.federation.dataset, self.earlier.preparation
        remedy = "use its units and its data.standardise"
        # Weights that carry their scaling, or that are rewritten for this run's, fit the data's own units.
        rescaling = Rescaling.of(self.federation.experiment, dataset, self.federation.method_traits.gradients)
        is_converted = get(preparation, "model_scaling.inputs") or dataset.model_scaling.inputs or rescaling.inputs
        if data is not None and data.dataset.x.is_floating_point() and dataset.x.is_floating_point():
            earlier, now = (_range_of(each.x, each if is_converted else None) for each in (data.dataset, dataset))
            yield from _other_range("it learned from inputs", earlier, now, remedy)
        elif preparation and not is_converted and (preparation["scaling"] is None) != (dataset.scaling is None):
            yield Problem(f"only one of the two runs standardises its inputs; {remedy}")

    def _other_norm(self) -> Iterator[Problem]:
        is_normalised = has_unit_norm(wrapper.model_dump() for wrapper in self.federation.experiment.training.wrappers)
        if is_normalised != has_unit_norm(get(self.earlier.tables, "training.wrappers", ())):
            yield Problem("only one of the two runs normalises its inputs to unit length, as GGEUR's `normalise` does")

    # Held-out samples that an earlier run trained on.

    def _leaks(self, who: str, earlier: EarlierRun, data: EarlierData, refuses: bool) -> Iterator[Problem]:
        federation = self.federation
        if data.dataset.input_shape != federation.dataset.input_shape:
            if data.dataset.name == federation.dataset.name:
                yield _unchecked(who, "its samples have another shape")
            return
        ids = self._sample_ids(data)
        # A sample with a duplicate among those that this run trains on would be known without the earlier run too.
        trained_now = ids.training_set[torch.cat(federation.shards).numpy()]
        if leaked := _count(ids.test_set, among=ids.trained_earlier, but_not=ids.training_set):
            # Tables with few distinct values share rows by chance. Rows then also repeat within this run's own data.
            own, counts = np.unique(np.concatenate([ids.training_set, ids.test_set]), return_counts=True)
            repeated = own[counts > 1]
            size_ratio = max(1, len(ids.trained_earlier) / len(ids.training_set))
            by_chance = int(np.isin(ids.test_set, repeated).sum()) * size_ratio
            yield Problem(
                f"{who} trained on {leaked:,} of this run's {len(ids.test_set):,} test samples, so the test metrics "
                "are too optimistic; train it on data without them, with the same test set as here (data.dataset.test)",
                refuses and _count(ids.test_set, among=ids.trained_earlier, but_not=repeated) > by_chance,
            )
        remedy = "set the same"
        if earlier.split_seed != federation.experiment.split_seed:
            remedy = f"set data.split_seed = {earlier.split_seed}, and the same"
        for what, indices, keys in (
            ("validation", federation.validation_indices, "data.validation"),
            ("local test", torch.cat(federation.client_split.held_out_locally), "partition and data.client_test"),
        ):
            if leaked := _count(ids.training_set[indices.numpy()], among=ids.trained_earlier, but_not=trained_now):
                yield Problem(
                    f"{who} trained on {leaked:,} of this run's {len(indices):,} {what} samples, so the {what} "
                    f"metrics are too optimistic; to keep its split, {remedy} {keys}"
                )

    def _indirect_leaks(self, earlier: EarlierRun, visited: set[Path]) -> Iterator[Problem]:
        """Follow the generator and the weights that an earlier run took from still earlier ones."""
        for key, name in earlier.sources():
            who = f"the run behind its {key} ({name!r})"
            try:
                source = EarlierRun.of(key, name)
                if source is None or source.folder.resolve() in visited:
                    continue
                visited.add(source.folder.resolve())
                yield from self._leaks(who, source, source.data(self.federation), refuses=False)
                yield from self._indirect_leaks(source, visited)
            except SettingError as error:
                yield _unchecked(who, error)

    def _sample_ids(self, data: EarlierData) -> _SampleIds:
        """Identify samples by their positions if both runs have the same data, and otherwise by their hashes."""
        dataset, earlier_indices = self.federation.dataset, data.trained.numpy()
        if data.raw is None:
            count = len(dataset.y)
            return _SampleIds(earlier_indices, np.arange(count), count + np.arange(len(dataset.test_y)))
        sets = [data.raw.x, self._raw.x, self._raw.test_x]
        if _is_rescaled(data.raw) or _is_rescaled(self._raw):
            sets = [*map(_directions, sets)]
        by_fingerprint = all(map(reads_on_demand, sets))
        earlier_set, training_set, test_set = (sample_hashes(x, by_fingerprint=by_fingerprint) for x in sets)
        return _SampleIds(earlier_set[earlier_indices], training_set, test_set)

    @cached_property
    def _raw(self) -> Dataset:
        """The new run's samples before standardising and feature skew, which differ between runs."""
        return read_dataset(self.federation.experiment)


def _count(samples: Array, among: Array, but_not: Array) -> int:
    return int((np.isin(samples, among) & ~np.isin(samples, but_not)).sum())


def _is_rescaled(dataset: Dataset) -> bool:
    """Return whether the samples are embeddings times a factor that depends on the training set."""
    has_factor = dataset.scaling is not None and not dataset.scaling.mean.any()
    return has_factor or isinstance(dataset.intake, Embedded | EncodedInputReader)


def _directions(x: Tensor) -> Tensor:
    """Return the first 64 values of each sample at unit norm, rounded so that most survive a change of the factor."""
    parts = (torch.nn.functional.normalize(part.flatten(1).float())[:, :64] for part in chunks(x))
    return torch.cat([part.bfloat16().float() for part in parts])


def _range_of(x: Tensor, units: Dataset | None = None) -> tuple[float, float]:
    """Return the 1st and the 99th percentile of the values, in the units of a data set's files if one is given."""
    some = x[torch.arange(0, len(x), max(1, x.numel() // RANGE_NUMBERS))]
    if units is not None and units.scaling is not None:
        some = units.scaling.restored(some)
    low, high = np.quantile(some.numpy(), [0.01, 0.99])
    return float(low), float(high)


def _other_range(what: str, earlier: tuple[float, float], now: tuple[float, float], remedy: str) -> Iterator[Problem]:
    union = max(earlier[1], now[1]) - min(earlier[0], now[0])
    intersection = min(earlier[1], now[1]) - max(earlier[0], now[0])
    if union > 0 and intersection / union < RANGE_OVERLAP:
        before, here = (f"{round(start, 6):.3g} to {round(end, 6):.3g}" for start, end in (earlier, now))
        yield Problem(f"{what} in the range {before}, and this run's lie in {here}; {remedy}")


def _unchecked(who: str, reason: object) -> Problem:
    return Problem(f"whether {who} trained on this run's test or validation samples could not be checked: {reason}")


def _listed(names: Sequence[str]) -> str:
    return ", ".join(map(repr, names[:5])) + (", ..." if len(names) > 5 else "")
