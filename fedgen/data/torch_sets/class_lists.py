"""The class names that data sets declare. Like torchvision's ImageFolder, each numbers the classes that it has."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from torch.utils.data import ConcatDataset, Subset

from fedgen.basics.arrays import Array
from fedgen.basics.reading_rules import ReadingRules
from fedgen.data.class_labels import warn_of_unrelated_classes
from fedgen.data.targets import VOID, Names
from fedgen.data.torch_sets.records import TARGETS
from fedgen.data.torch_sets.splits import Splits
from fedgen.errors import SettingError
from fedgen.files.categories import letters, note_similar_classes

REMEDY = 'give all data sets the same `classes` and labels, or set data.dataset.join_classes = "number"'


def class_names(data: object, reading: int) -> Sequence[str]:
    """Return the class names that a torchvision or Hugging Face data set declares."""
    if ReadingRules(reading).finds_classes_in_subsets and (parts := parts_of(data)):
        first, *others = (class_names(part, reading) for part in parts)
        return first if all(other == first for other in others) else []
    return [*map(str, _declared(data))]


@dataclass(frozen=True)
class ClassLists:
    """The different lists of class names among the data sets of `splits`. A data set without one has the list ()."""

    name: str
    splits: Splits
    lists: tuple[Names, ...]

    @classmethod
    def of(cls, name: str, splits: Splits) -> ClassLists:
        sets = (*splits.train.sets, *splits.validation.sets, *splits.test.sets)
        return cls(name, splits, tuple(dict.fromkeys(names for each in sets for names in _lists_in(each))))

    @property
    def longest(self) -> Names:
        return max(self.lists, key=len)

    @property
    def agree(self) -> bool:
        """Whether every number stands for one class, apart from its spelling."""
        longest = [*map(letters, self.longest)]
        return all([*map(letters, names)] == longest[: len(names)] for names in self.lists)

    def check_agree(self, why: str) -> None:
        """Raise SettingError unless the lists `agree`. `why` says what prevents joining them by name."""
        if not self.agree:
            raise SettingError(f"{self._difference()}, and {why}; {REMEDY}")

    def _difference(self) -> str:
        first = self.longest
        other = next(names for names in self.lists if names != first[: len(names)])
        return f"data.dataset {self.name!r} has data sets with different classes, {_list(first)} and {_list(other)}"

    def join(self, parts: Sequence[Array]) -> tuple[Names, list[Array], tuple[str, ...]]:
        """Return common class names, the targets of each pool of `Splits` as indices into them, and remarks."""
        # No label needs a new number if each list is a prefix of the longest one, perhaps in another spelling.
        longest = self.longest
        if all(names == longest[: len(names)] for names in self.lists):
            return longest, [*parts], ()
        if self.agree:
            return longest, [*parts], (f"{self._difference()}; they are taken for two spellings of the same classes",)
        if parts[0].dtype.kind not in "iu":  # the labels are names themselves
            return (), [*parts], ()
        if parts[0][0].size > 1:
            self.check_agree("masks and tokens are not renumbered")

        # `places` says which list each label refers to. A label beyond its list shows that the labels are no indices
        # into these lists. `VOID` is exempt, as it marks what is not scored.
        places = [self._places(self.splits.pool(number), len(y)).reshape(y.shape) for number, y in enumerate(parts)]
        sizes = np.array([len(names) or np.inf for names in self.lists])
        if any(((y >= sizes[own]) & (y != VOID)).any() for y, own in zip(parts, places, strict=True)):
            return (), [*parts], (f"{self._difference()}, but their labels exceed these lists, and stay as they are",)
        if () in self.lists:
            self.check_agree("another one declares none")

        # `table` concatenates the new numbers of all lists: the label y of list k becomes table[starts[k] + y].
        names = self._union()
        numbers = {name: number for number, name in enumerate(names)}
        table = np.array([numbers[name] for own in self.lists for name in own])
        starts = np.cumsum([0, *map(len, self.lists)])
        joined = [y.astype(np.int64) for y in parts]
        for y, own in zip(joined, places, strict=True):
            is_class = (y >= 0) & (y < sizes[own])
            y[is_class] = table[(starts[own] + y)[is_class]]

        remark = f"{self._difference()}; they are joined by name, and numbered from 0 as {_list(names)}"
        return names, joined, (remark, *note_similar_classes(names), *warn_of_unrelated_classes(self.lists))

    def _union(self) -> Names:
        """Return a list that has all names, or else all names in alphabetical order, as ImageFolder has them."""
        every = {name for names in self.lists for name in names}
        if complete := next((names for names in self.lists if len(names) == len(every)), None):
            return complete
        are_unrelated = len(every) == sum(map(len, self.lists)) and len({*map(len, self.lists)}) == 1
        of_training = {names for each in self.splits.train.sets for names in _lists_in(each)}
        # The clients' `ClassLabel`s get a warning instead. No client would learn those of a held-out set.
        are_of_clients = len(of_training) == len(self.lists) and all(map(_has_features, self.splits.train.sets))
        if are_unrelated and not are_of_clients:
            self.check_agree("they may be other names for the same classes")
        return tuple(sorted(every))

    def _places(self, data: Any, count: int) -> Array:
        """Return int64[count], the index in `lists` of each sample's list."""
        parts = [self._places(part, len(part)) for part in parts_of(data)]
        if not parts:
            return np.full(count, self.lists.index(next(_lists_in(data))))
        return parts[0][np.asarray(data.indices, np.int64)] if isinstance(data, Subset) else np.concatenate(parts)


def parts_of(data: object) -> Sequence[Any]:
    """Return the data sets within a Subset or ConcatDataset that declares no classes itself."""
    if not isinstance(data, Subset | ConcatDataset) or hasattr(data, "classes"):
        return []
    return [data.dataset] if isinstance(data, Subset) else data.datasets


def _has_features(data: object) -> bool:
    parts = parts_of(data)
    return all(map(_has_features, parts)) if parts else isinstance(getattr(data, "features", None), Mapping)


def _declared(data: object) -> Sequence[object]:
    features = getattr(data, "features", None)
    columns = [features[key] for key in TARGETS if key in features] if isinstance(features, Mapping) else []
    names = getattr(columns[0], "names", None) if columns else getattr(data, "classes", None)
    return names if isinstance(names, list | tuple) else []


def _lists_in(data: object) -> Iterator[Names]:
    """Yield the list of each underlying data set. A list of numbers says which labels occur, and names none."""
    for part in (parts := parts_of(data)):
        yield from _lists_in(part)
    if not parts:
        names = _declared(data)
        yield tuple(map(str, names)) if all(isinstance(name, str) for name in names) else ()


def _list(names: Names) -> str:
    return f"[{', '.join(map(repr, names[:10]))}{', ...' if names[10:] else ''}]"
