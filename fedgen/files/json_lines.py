"""Reads records from JSON Lines files, optionally gzipped."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from fedgen.errors import SettingError
from fedgen.files.text import read_text


def is_json_lines(path: Path) -> bool:
    return path.name.lower().removesuffix(".gz").endswith((".jsonl", ".ndjson"))


def with_line_feeds(content: str) -> str:
    """Convert the line ends of a JSON text to LF. Its strings are not affected, as they must escape CR."""
    return re.sub("(?<!\r)\r++\n|\r", "\n", content)


def json_records(path: Path) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield (line number, object) for every line that is not blank, or raise SettingError at an invalid one."""
    lines = with_line_feeds(read_text(path).content).split("\n")  # splitlines() would also split at U+2028
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            record = json.loads(line)
        except json.JSONDecodeError as error:
            raise SettingError(
                f"{path}, line {number}, column {error.colno}: invalid JSON ({error.msg}); write one object per line"
            ) from None
        if not isinstance(record, dict):
            raise SettingError(f"{path}, line {number}: expected a JSON object in braces")
        yield number, record
