"""Warnings about files whose names suggest another role than they have been given. None of them changes the reading."""

from collections.abc import Iterator, Sequence
from pathlib import Path

from fedgen.basics.amounts import quote_names
from fedgen.basics.notes import Topic
from fedgen.files.split_names import NamedSplits, names_within_folder, without_split


def _has_word(name: str, *splits: str) -> bool:
    return any(True for split in splits for _ in without_split(name, split))


def warn_of_held_out_names(key: str, paths: Sequence[Path]) -> Iterator[str]:
    """Warn of the clients among these paths that are named like a test or validation set, unless all of them are."""
    names = names_within_folder(paths)
    suspects = [path for path, name in names.items() if _has_word(name, "test", "val") and not _has_word(name, "train")]
    if 0 < len(suspects) < len(paths):
        yield Topic.SPLIT.warning(
            f"{key}: clients train on {quote_files(suspects, paths)}, named like held-out data; name a test set in "
            "data.dataset.test and leave a validation set out, or confirm the clients in a table, "
            f'{key.rpartition(".")[2]} = {{ north = "...", south = "..." }}'
        )


def warn_of_untested_clients(untested: Sequence[Path], test_files: Sequence[Path]) -> Iterator[str]:
    """Warn if the clients with the training files `untested` lack the test files that others have."""
    if untested and test_files:
        yield Topic.SPLIT.warning(
            f"the test set is only {quote_files(test_files, untested)}, as there is no test file for "
            f"{quote_files(untested, test_files)}; add these test files, or set data.dataset.test to a common "
            "file or to a fraction such as 0.2"
        )


def warn_of_unmatched_tests(key: str, pattern: str, matched: Sequence[Path], beside: Sequence[Path]) -> Iterator[str]:
    """Warn of the test files among those `beside` the ones that a pattern has `matched`.

    The test file of another training file that the pattern leaves out is left out on purpose.
    """
    files = [*matched, *beside]
    splits, names = NamedSplits.of(files), names_within_folder(files)
    clients = {splits.clients[path] for path in matched}
    of_clients = {path for path in splits.test if splits.clients[path] in clients}
    unpaired = [path for path in (*splits.unmatched, *splits.training) if not _has_word(names[path], "train")]
    without_partner = {path for path in unpaired if _has_word(names[path], "test")}
    if without_partner.intersection(matched):  # the word is a part of the clients' names, as in blood_test_north
        without_partner.clear()
    if left_out := [path for path in beside if path in of_clients or path in without_partner]:
        yield Topic.SPLIT.warning(
            f"{key} = {pattern!r} leaves out {quote_files(left_out, files)}, named like test files; name them in "
            "data.dataset.test, which may be a pattern, or set it to a fraction such as 0.2"
        )


def quote_files(files: Sequence[Path], others: Sequence[Path] = ()) -> str:
    """Quote files by their paths below the folder that also holds the others."""
    names = names_within_folder([*files, *others])
    return quote_names(Path(names[file]).with_name(file.name).as_posix() for file in files)
