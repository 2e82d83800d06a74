"""Formats counts, byte sizes and lists for messages."""

from collections.abc import Iterable, Sequence


def human_bytes(size_bytes: float) -> str:
    """Format a size in decimal units, such as ``1.2 MB``."""
    size = float(size_bytes)
    unit = "B"
    for larger in ("kB", "MB", "GB", "TB", "PB"):
        if abs(size) < 999.5:
            break
        size = size / 1000
        unit = larger
    if unit == "B" or abs(size) >= 99.95:
        return f"{size:,.0f} {unit}" if abs(size) < 1e6 else f"{size:.2g} {unit}"
    return f"{size:.1f} {unit}"


def human_count(count: float) -> str:
    """Format a count as ``12,345``, or above a million as ``1.2 M``."""
    if abs(count) < 1e6:
        return f"{count:,.0f}"
    return f"{count / 1e6:,.1f} M" if abs(count) < 1e12 else f"{count:.2g}"


def format_count(count: int, one: str, many: str = "") -> str:
    """Format a count with its noun, such as ``1 round`` or ``2 rounds``."""
    return f"{human_count(count)} {one if count == 1 else many or one + 's'}"


def parse_float(text: str) -> float | None:
    try:
        return float(text)
    except ValueError:
        return None


def abridge(items: Sequence[str], most: int = 10) -> str:
    """Join the items with commas. Of more than `most`, only the first ones and the last two are shown.

    >>> abridge([*"abc"], 4), abridge([*"abcdef"], 4)
    ('a, b, c', 'a, b, ..., e, f')
    """
    return ", ".join(items if len(items) <= most else [*items[: most - 2], "...", *items[-2:]])


def quote_names(names: Iterable[object], most: int = 10) -> str:
    """Quote and abridge names for a message."""
    return abridge([repr(str(name)[:60]) for name in names], most)


def note_unused(source: str, what: str, names: Iterable[object], remedy: str = "") -> tuple[str, ...]:
    """Return one note that names the parts of an input that are not used, or no note if there are none.

    >>> note_unused("a.npz", "arrays", ["x_val", "y_val"])
    ("a.npz: unused arrays: 'x_val', 'y_val'",)
    """
    quoted = [repr(name[:60]) for name in dict.fromkeys(map(str, names))]
    more = f" and {len(quoted) - 12:,} more" if len(quoted) > 12 else ""
    return (f"{source}: unused {what}: {', '.join(quoted[:12])}{more}{remedy and f'; {remedy}'}",) if quoted else ()
