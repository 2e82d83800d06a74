"""Parses times of day and durations into hours."""

import re
from collections.abc import Collection

import numpy as np

from fedgen.basics.arrays import Array

HOURS = "hours since midnight"

DAY = 24

TIME = re.compile(
    r"([0-9]{1,2}):([0-9]{2})(?::([0-9]{2}(?:[.,][0-9]+)?))?(?: ?([AaPp])\.?[Mm]\.?)?"
    r"(?: ?(?:Z|UTC|Uhr|([-+])([0-9]{2}):?([0-9]{2})))?"
)

LENGTH = re.compile(r"(-?)(?:([0-9]+) days?,? )?([0-9]+):([0-5][0-9])(?::([0-5][0-9](?:[.,][0-9]+)?))?")
"""Durations as spreadsheets, Python and pandas write them."""


def times_of(cells: Collection[str]) -> dict[str, float]:
    """Return {cell: hours since midnight} if all cells are times of day, or else {}."""
    return {cell: round(hours_at(cell), 6) for cell in cells} if all(map(TIME.fullmatch, cells)) else {}


def lengths_of(cells: Collection[str]) -> dict[str, float]:
    """Return {cell: hours} for the cells that are durations or times of day.

    >>> lengths_of(["36:15", "1 day, 2:30:00", "9 o'clock"])
    {'36:15': 36.25, '1 day, 2:30:00': 26.5}
    """
    lengths = {}
    for cell in cells:
        if ":" in cell and (parts := LENGTH.fullmatch(cell)) is not None:
            sign, days, hours, minutes, seconds = parts.groups()
            length = 24 * int(days or 0) + int(hours) + int(minutes) / 60
            length += float((seconds or "0").replace(",", ".")) / 3600
            lengths[cell] = round(-length if sign else length, 6)
    return lengths


def hours_of(cells: Array) -> Array | None:
    """Convert durations to float64 hours, with NaN for "", or return None if any text is something else.

    >>> hours_of(np.array(["9:30", ""])), hours_of(np.array(["9:30", "old"]))
    (array([9.5, nan]), None)
    """
    distinct, places = np.unique(cells, return_inverse=True)
    lengths = {"": np.nan, **lengths_of(distinct.tolist())}
    if len(lengths) == 1 or any(cell not in lengths for cell in distinct.tolist()):
        return None
    return np.array([lengths[cell] for cell in distinct.tolist()])[places.reshape(cells.shape)]


def has_seconds(hours: Array) -> bool:
    """Return whether hours[s] are more precise than minutes."""
    minutes = hours * 60
    return bool((np.abs(minutes - minutes.round()) > 5e-3).any())


def clock(hours: Array, seconds: bool, digits: int = 2) -> Array:
    """Format hours[s] as H:MM or H:MM:SS, with at least `digits` digits for the hour.

    >>> clock(np.array([7.5, 36.25]), False).tolist(), clock(np.array([-0.0125]), True, 1).tolist()
    (['07:30', '36:15'], ['-0:00:45'])
    """
    lengths = (np.abs(hours) * (3600 if seconds else 60)).round().astype(np.int64)
    texts = []
    for length, is_negative in zip(lengths.tolist(), (hours < 0).tolist(), strict=True):
        minutes, rest = divmod(length, 60) if seconds else (length, 0)
        text = f"{minutes // 60:0{digits}}:{minutes % 60:02}{f':{rest:02}' if seconds else ''}"
        texts.append(f"-{text}" if is_negative and length else text)
    return np.array(texts, np.str_)


def are_ratios(cells: Collection[str]) -> bool:
    """Whether cells that look like times are titres or other ratios.

    >>> are_ratios(["1:20", "1:80"]), are_ratios(["1:10", "1:20", "1:40"]), are_ratios(["1:20", "2:40"])
    (True, True, False)
    """
    if not cells or not all(re.fullmatch("[0-9]+:[0-9]+", cell) for cell in cells):
        return False
    ratios = [cell.split(":") for cell in cells]
    ones = all(first == "1" for first, _ in ratios)
    return any(int(second) > 59 for _, second in ratios) or (ones and len(cells) > 2)


def hours_at(text: str) -> float:
    """Return a time's hours since midnight, in UTC if it has a zone."""
    time = TIME.fullmatch(text)
    assert time is not None
    hour, minute, second, am_pm, sign, zone, zone_minutes = time.groups()
    hours = int(hour) % 12 + 12 * (am_pm in "Pp") if am_pm else int(hour)
    utc_offset = (int(zone) + int(zone_minutes) / 60) * (1 if sign == "+" else -1) if sign else 0.0
    return float(hours + int(minute) / 60 + float((second or "0").replace(",", ".")) / 3600 - utc_offset)
