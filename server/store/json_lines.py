"""Reads a run's logs of JSON lines, without holding more of them than the caller keeps."""

import json
import shlex
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from fedgen.basics.json_types import Table
from fedgen.errors import SettingError
from fedgen.files.shared.outages import reading
from fedgen.server.store.file_names import RESOLVED

Line = Table
"""A line of a log, parsed."""

LINES_AT_ONCE = 1000
"""Parsing many lines with one call is three times as fast, and they then share their keys."""

BYTES_AT_ONCE = 2**18


def whole_lines(path: Path, notices: list[str] | None = None) -> Iterator[tuple[int, bytes]]:
    """Yield (number, text) of each line that is not empty; none if the log does not exist.

    A last line that a crash has cut short is left out and added to `notices`.
    """
    number = position = 0
    while lines := _read_lines_from(path, position):
        size = sum(map(len, lines))
        position += size
        for text in lines:
            number += 1
            if not text.endswith(b"\n"):
                if notices is not None:
                    notices.append(f"The last line of {path.name} is cut short and left out.")
                return
            if text != b"\n":
                yield number, text
        lines.clear()  # before the next ones need memory
        if size < BYTES_AT_ONCE:  # the end, for which the file need not be opened again
            return


def _read_lines_from(path: Path, position: int) -> list[bytes]:
    """Read the next lines with a call that can be repeated after an outage."""

    def read() -> list[bytes]:
        with path.open("rb") as file:
            file.seek(position)
            return file.readlines(BYTES_AT_ONCE)

    try:
        return reading(path, read)
    except FileNotFoundError, NotADirectoryError:
        return []
    except OSError as error:
        raise SettingError(f"{path} cannot be read ({error.strerror}); {remedy(path.parent)}") from error


def parse_lines(path: Path, lines: Iterable[tuple[int, bytes]]) -> Iterator[Line]:
    """Parse some of the `whole_lines` of a log. Raises SettingError with the number of a damaged one."""
    left = iter(lines)
    while batch := list(islice(left, LINES_AT_ONCE)):
        records = []
        with suppress(ValueError, RecursionError):  # the damaged line is found below
            records = json.loads(b"[%b]" % b",".join(text for _, text in batch))
        if len(records) != len(batch) or not all(isinstance(record, dict) for record in records):
            records = [parse_line(path, number, text) for number, text in batch]
        yield from records


def parse_line(path: Path, number: int, text: bytes) -> Line:
    try:
        record = json.loads(text.removesuffix(b"\n"))
        if not isinstance(record, dict):
            raise ValueError("it should hold one JSON object")
    except (ValueError, RecursionError) as error:
        raise SettingError(f"{path}, line {number}, is damaged ({error}); {remedy(path.parent)}") from error
    return record


def remedy(folder: Path) -> str:
    """Advice for a file of a run that cannot be read."""
    again = shlex.join(["fedgen", "run", str(folder / RESOLVED)])
    return f"restore the file from a copy, or start the run again: `{again}`"
