"""Recognises the splits of a data set by the names of its files and folders."""

import os
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

SPLITS = {
    "train": "train(ing|val)?",
    "test": "test(ing)?",
    "val": "val(id|idation)?|dev|eval(uation)?|h[eo]ld[-_ ]?out",
}
"""The usual names of each split, which may have a prefix and a suffix, as in `seg_train` and `val2017`."""

LETTER = r"[^\W\d_\u0e00-\u0eff\u3000-\ud7ff]"
"""A letter that continues a word. Those of East Asian scripts, which need no spaces, do not."""

WORD_BOUNDARY = rf"(?:(?<!{LETTER})|(?!{LETTER})|(?-i:(?<=[a-z])(?=[A-Z])))"
"""A position that is not within a word. Digits, underscores and the capital of camel case end one."""


def split_of(name: str) -> str:
    """Return the key of `SPLITS` that a name stands for, or ""."""
    form = r"(.*[-_ ])?({})[-_ ]?(set|split|data|images?|imgs?|\d+)?"
    return next((split for split, names in SPLITS.items() if re.fullmatch(form.format(names), name, re.I)), "")


def without_split(name: str, split: str) -> Iterator[str]:
    """Yield a name without the word of a split, once for each place at which that word stands.

    >>> [[*without_split(name, "test")] for name in ("site_test_1", "north/test", "testNorth", "contest")]
    [['site_1'], ['north'], ['North'], []]
    """
    for word in re.finditer(rf"{WORD_BOUNDARY}({SPLITS[split]})(set|split|data)?{WORD_BOUNDARY}", name, re.I):
        before, after = name[: word.start()], name[word.end() :]
        yield before + after.lstrip("-_ ./") if before and after else (before + after).strip("-_ ./")


def comparable(name: str) -> tuple[str, ...]:
    """Return a name's words and numbers, without their case and separators."""
    return tuple(re.findall(r"[^\W\d_]+|\d+", name.casefold()))


@dataclass(frozen=True)
class NamedSplits:
    """The roles that the names of some files give them. Files that differ only by a split's word are one client's.

    Attributes:
        clients: The client of each file, without that word if the client has several files.
        test: The test files. A client's validation files take the place of missing ones.
        unused: The other validation files.
        unmatched: The files that are named like test files of the others, but belong to no single training file.
    """

    clients: dict[Path, str]
    test: list[Path]
    unused: list[Path]
    unmatched: list[Path]

    @property
    def training(self) -> list[Path]:
        others = {*self.test, *self.unused, *self.unmatched}
        return [file for file in self.clients if file not in others]

    @classmethod
    def of(cls, files: Sequence[Path]) -> NamedSplits:
        """Assign the roles. The folders below the common one are part of a name, as in north/test.csv.

        >>> splits = NamedSplits.of([Path("train_north.csv"), Path("north_val.csv"), Path("west.csv")])
        >>> [*splits.clients.values()], [file.name for file in splits.test]
        (['north', 'north', 'west'], ['north_val.csv'])
        """
        names = names_within_folder(files)

        # Any file may be a training file. It is listed under its name, both with and without the word for training.
        training_files: defaultdict[tuple[str, ...], dict[Path, str]] = defaultdict(dict)
        for file, name in names.items():
            for client in (name, *without_split(name, "train")):
                training_files[comparable(client)][file] = client

        # A file is held out if its name without the word for test or validation matches exactly one training file.
        clients = {file: next(without_split(name, "train"), "") or name for file, name in names.items()}
        has_only_splits = all(any("" in without_split(name, split) for split in SPLITS) for name in names.values())
        held_out: dict[str, dict[Path, Path]] = {"test": {}, "val": {}}  # split -> its file -> the training file
        for file, name in names.items():
            readings = [(split, rest) for split in held_out for rest in without_split(name, split)]
            for split, rest in readings:
                partners = training_files[comparable(rest)]
                # A plain train.csv and test.csv are no client among others.
                if len(partners) == 1 and (rest or has_only_splits):
                    ((partner, client),) = partners.items()
                    held_out[split][file] = partner
                    clients[file] = clients[partner] = client
                    break

        # A validation file serves for testing, unless its training file has a test file too.
        tested = {*held_out["test"].values()}
        unused = [file for file, partner in held_out["val"].items() if partner in tested]
        test = [*held_out["test"], *(file for file in held_out["val"] if file not in unused)]
        return cls(clients, test, unused, _find_unmatched(names, held_out))


def _find_unmatched(names: dict[Path, str], held_out: dict[str, dict[Path, Path]]) -> list[Path]:
    """Return the files that are named like held-out ones but have no training file, given the pairs of each split."""
    paired = {file for pairs in held_out.values() for pair in pairs.items() for file in pair}
    training_named = {file for file, name in names.items() if _mentions_split(name, "train")}

    # A word such as "dev" may just be part of a client's name. It marks a split only if other files are paired by
    # that split, or, for the test split, if some file is named as a training file.
    suspect_splits = [split for split, pairs in held_out.items() if pairs or (split == "test" and training_named)]
    candidates = [file for file in names if file not in paired and file not in training_named]
    return [file for file in candidates if any(_mentions_split(names[file], split) for split in suspect_splits)]


def _mentions_split(name: str, split: str) -> bool:
    """Return whether a name contains the word of a split."""
    return bool([*without_split(name, split)])


def names_within_folder(files: Sequence[Path]) -> dict[Path, str]:
    """Return the path of each file below the folder that holds them all, without its suffixes."""
    paths = {file: Path(os.path.abspath(str(file).removesuffix(".gz"))) for file in files}
    home = os.path.commonpath([path.parent for path in paths.values()])
    return {file: path.relative_to(home).with_suffix("").as_posix() for file, path in paths.items()}
