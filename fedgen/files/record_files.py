"""Reads records, whose values may be nested, from JSON Lines, JSON, CSV, Excel and Parquet files."""

import json
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import Any

from fedgen.errors import SettingError
from fedgen.files.delimited import is_blank, rows_of
from fedgen.files.json_lines import is_json_lines, json_records, with_line_feeds
from fedgen.files.packed_rows import Row
from fedgen.files.parquet import SUFFIXES, parquet_records
from fedgen.files.text import read_text
from fedgen.files.workbook import is_workbook, sheet_rows

Placed = tuple[str, dict[str, Any]]
"""(the file and line as errors name them, the record)."""

TITLE_ROWS = 20
"""The number of rows in which the header of a table is looked for."""


def read_records(path: Path, is_header: Callable[[Collection[str]], bool], legacy: bool = False) -> Iterator[Placed]:
    """Yield the records of a file. `is_header` recognises the column names of a table below its title rows.

    With `legacy`, a CSV file with escaped quotation marks loses its backslashes, as in older runs.
    """
    if path.is_dir():
        raise SettingError(f"{path} is a folder; name a JSONL, JSON, CSV or Parquet file")
    if path.suffix.lower() in SUFFIXES:
        return ((f"{path}, row {row}", record) for row, record in enumerate(parquet_records(path), 1))
    if is_workbook(path):
        return _of_table(path, sheet_rows(path, False).rows, is_header)
    content = read_text(path).content
    if not content.strip():
        return iter(())
    if is_json_lines(path) or path.name.lower().removesuffix(".gz").endswith(".json") or content.lstrip()[0] == "{":
        return _of_json(path, with_line_feeds(content))
    return _of_table(path, rows_of(content, path, verbatim=True, drops_backslashes=legacy)[0], is_header)


def _of_json(path: Path, content: str) -> Iterator[Placed]:
    """Read an array of objects, or one object per line. Either is found under either suffix."""
    text = content.lstrip()
    is_lines = text.startswith("{") and (is_json_lines(path) or text.partition("\n")[0].rstrip().endswith("}"))
    if is_lines or (is_json_lines(path) and not text.rstrip().endswith("]")):
        yield from ((f"{path}, line {line}", record) for line, record in json_records(path))
        return
    try:
        records = json.loads(content)
    except json.JSONDecodeError as error:
        raise SettingError(f"{path}, line {error.lineno}, column {error.colno}: invalid JSON ({error.msg})") from None
    if not isinstance(records, list):
        raise SettingError(f"{path}: expected a JSON array of objects, or one object per line")
    decoder, line, position = json.JSONDecoder(), 1, 0
    end = content.index("[") + 1
    for number, record in enumerate(records, 1):
        while content[end] in " \t\r\n,":
            end += 1
        line, position = line + content.count("\n", position, end), end
        end = decoder.raw_decode(content, end)[1]
        place = f"{path}, line {line}, record {number}"
        if not isinstance(record, dict):
            raise SettingError(f"{place}: expected a JSON object in braces")
        yield place, record


def _of_table(path: Path, rows: Sequence[Row], is_header: Callable[[Collection[str]], bool]) -> Iterator[Placed]:
    """Without a recognised header, columns are numbered from 0 if that is recognised; else the first row names them."""
    rows = [(line, cells) for line, cells in rows if not is_blank(cells)]
    if not rows:
        return
    candidates = [[*map(str.strip, cells)] for _, cells in rows[:TITLE_ROWS]]
    numbers = [*map(str, range(len(candidates[0])))]
    header = next((place for place, names in enumerate(candidates) if is_header(names)), -int(is_header(numbers)))
    names = candidates[header] if header >= 0 else numbers
    for line, cells in rows[header + 1 :]:
        if any(cells[len(names) :]):
            raise SettingError(
                f"{path}, line {line}, has {len(cells)} columns instead of {len(names)}; put texts that contain the "
                "separator in quotation marks"
            )
        values = [*map(_without_padding, cells), *[""] * len(names)]
        yield f"{path}, line {line}", dict(zip(names, values, strict=False))


def _without_padding(cell: str) -> str:
    """Strip a cell, unless it is indented or has several lines, as source code does."""
    return cell if cell.startswith(("  ", "\t")) or "\n" in cell else cell.strip()
