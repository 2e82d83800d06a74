"""Reads CSV and other delimited text files, inferring the separator."""

import csv
import io
import re
from array import array
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice, pairwise
from operator import itemgetter
from pathlib import Path
from typing import Any

from fedgen.basics.notes import prefixed, quoting_cells
from fedgen.errors import ErrorCollector, SettingError
from fedgen.files.packed_rows import PackedRows, Row, widths_of
from fedgen.files.progress import EVERY, report_reading
from fedgen.files.toml_json import strip_code_fence

SEPARATORS = (",", "\t", ";", "|")
"""The candidate separators. The earlier one wins a tie."""

NONE = "\x1f"
"""A placeholder for the separator of a file with one column."""

ROWS_FOR_SEPARATOR = 200
"""The number of rows from which the separator is inferred."""

LINE = re.compile(r"[^\s=_-]|^[-=_]$")
"""Matches a cell that is neither blank nor a horizontal rule."""

CHARACTERS_FOR_SEPARATOR = 1 << 22
"""The maximum number of characters from which the separator is inferred."""

MOST_CHARACTERS = 1 << 24
"""The maximum length of a cell."""

CHARACTERS_TOGETHER = 1 << 16
"""The number of characters that are split into lines at a time."""

MOST_KNOWN = 1 << 20
"""The maximum number of interned cell values."""

SEPARATOR_LINE = re.compile(r'\s*"?sep=(.)"?[^\S\r\n]*(?=[\r\n]|$)', re.IGNORECASE)
"""The line that declares the separator to Excel."""

LIBSVM_LINES = 200
"""The number of lines by which the format of LIBSVM is recognised."""

LIBSVM_NUMBER = r"[-+]?(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][-+]?\d+)?"
LIBSVM_LABEL = re.compile(LIBSVM_NUMBER)
LIBSVM_PAIR = re.compile(rf"\d{{1,18}}:{LIBSVM_NUMBER}")
CLOCK_TIME = re.compile(r"([01]?\d|2[0-4]):[0-5]\d")
DURATION = re.compile(r"\d\d?:[0-5]\d(\.\d+)?")


def rows_of(
    content: str,
    path: Path,
    literal: bool = False,
    blank_rows: bool = False,
    spare: bool | None = None,
    text_column: str | None = None,
    verbatim: bool = False,
    drops_backslashes: bool = False,
) -> tuple[Sequence[Row], str]:
    """Parse a text into its non-blank rows and its separator.

    Args:
        literal: Treat the quotation marks of a tab-separated file as text.
        blank_rows: Keep blank rows, except trailing ones and spacer lines after every row.
        spare: Whether the text has such spacer lines; None to infer it.
        text_column: The only wanted column, whose texts may contain blanks and commas.
        verbatim: Keep all backslashes and leading blanks of a file with standard quoting.
        drops_backslashes: As in older readings, treat all backslashes as escapes if one precedes a quotation mark.
    """
    lines = strip_code_fence(content)
    # Line numbers refer to the file, so the lines that were stripped above the table are added back at the end.
    skipped = content.count("\n", 0, content.find(lines)) if lines != content else 0

    # A first line such as "sep=;" declares the separator, as it does for Excel. Otherwise it is inferred.
    separator_line = SEPARATOR_LINE.match(lines)
    if separator_line:
        separator = separator_line[1]
    elif text_column is None:
        separator = _separator(lines)
    else:
        separator = NONE if _is_alone(text_column, lines) else _separator(lines, words='"' in lines)

    csv.field_size_limit(MOST_CHARACTERS)
    try:
        if verbatim and separator != " " and _has_standard_quotes(lines, separator):
            rows: Sequence[Row] = _pack_rows(csv.reader(_lines(lines), delimiter=separator), path.name, blank_rows)
        else:
            escapes = '\\"' in lines and (drops_backslashes or _has_escaped_quotes(lines, separator))
            text = _protect_backslashes(lines, separator) if escapes and not drops_backslashes else lines
            rows = _read(text, separator, literal, path.name, blank_rows, escapes)
    except csv.Error as error:
        raise SettingError(
            f"{path} cannot be read as a table ({error}); a cell has at most {MOST_CHARACTERS:,} characters: look for "
            "a quotation mark that is not closed"
        ) from error

    if separator_line:  # it is the first row that is not blank, and no part of the table
        declaration = next(place for place, row in enumerate(rows) if not is_blank(row[1]))
        rows = rows[declaration + 1 :]
    if blank_rows:
        rows = _without_spare_lines(rows, "\r\r\n" in lines, spare)
    if skipped:
        rows = [(line + skipped, cells) for line, cells in rows]
    return rows, separator


def _is_alone(column: str, content: str) -> bool:
    """Return whether the first non-blank line consists of that column name only."""
    first = re.search(r"\S[^\r\n]*", content)
    return (
        first is not None and first[0].strip('" \t').casefold() == column.strip().casefold() and not column.isdecimal()
    )


def _separator(content: str, words: bool = True) -> str:
    """Infer the separator that gives the most consistent, then the widest rows. `words` also allows blanks."""
    if len(content) > CHARACTERS_FOR_SEPARATOR:
        content = content[:CHARACTERS_FOR_SEPARATOR].rpartition("\n")[0] or content
    best = (0.0, 0)
    likeliest = SEPARATORS[0]
    for separator in SEPARATORS:
        if separator not in content:
            continue
        rows = islice(csv.reader(_lines(content), delimiter=separator), ROWS_FOR_SEPARATOR)
        try:
            widths = Counter(len(cells) for cells in rows if any(map(str.strip, cells)))
        except csv.Error:
            continue
        width, count = max(widths.items(), key=lambda item: (item[0] > 1, item[1]), default=(0, 0))
        score = (count / max(widths.total(), 1) if width > 1 else 0.0, width)
        if score > best:
            best, likeliest = score, separator
    if words and best[1] < 2 and " " in content:  # as R and older collections of data separate columns
        rows = islice(csv.reader(_lines(content), delimiter=" ", skipinitialspace=True), ROWS_FOR_SEPARATOR)
        widths = Counter(len([cell for cell in cells if cell]) for cells in rows if any(cells))
        width, count = widths.most_common(1)[0] if widths else (0, 0)
        if width > 2 and count >= 0.9 * widths.total():
            return " "
    return likeliest


def _read(content: str, separator: str, literal: bool, name: str, blank_rows: bool, escapes: bool) -> Sequence[Row]:
    """Parse the rows. Quotation marks of a tab-separated file are text, unless all of them enclose cells."""
    form: dict[str, Any] = {"delimiter": separator, "skipinitialspace": separator == " " or f'{separator} "' in content}
    if escapes:
        form |= {"escapechar": "\\"}
    if separator == "\t" and '"' in content:
        try:
            if not literal:
                return _pack_rows(csv.reader(_lines(content), strict=True, **form), name, blank_rows)
        except csv.Error:
            pass
        form["quoting"] = csv.QUOTE_NONE
    return _pack_rows(csv.reader(_lines(content), **form), name, blank_rows)


def _has_standard_quotes(content: str, separator: str) -> bool:
    """Return whether every quotation mark encloses a cell or is doubled inside one, as in RFC 4180."""
    other = rf"[^{re.escape(separator)}\r\n]"
    return '"' not in re.sub(rf'(?<!{other})"[^"]*(?:""[^"]*)*"(?!{other})', "", content)


def _has_escaped_quotes(content: str, separator: str) -> bool:
    """Return whether a backslash escapes a quotation mark inside quoted cells, as R, Spark and MySQL write them."""
    if _has_standard_quotes(content.replace(f'{separator} "', f'{separator}"'), separator):
        return False
    other = rf"[^{re.escape(separator)}\r\n]"
    quoted = re.finditer(rf'(?<!{other}) *+"(?:[^"\\]++|\\.|"")*+"(?!{other})', content, re.DOTALL)
    never_quotes = not re.search(r'(?<!\\)"', content) and f"\\{separator}" in content
    return never_quotes or any('\\"' in cell[0] for cell in quoted)


def _protect_backslashes(content: str, separator: str) -> str:
    """Double the backslashes that escape nothing. Where there are such, the writer has escaped only quotation marks."""
    special = f'"\\\r\n{separator}'
    if {*re.findall(r"\\(.)", content, re.DOTALL)} <= {*special, "N"}:  # MySQL's NULL
        return re.sub(r"\\(.)", lambda found: found[0] if found[1] in special else f"\\{found[0]}", content, flags=re.S)
    return re.sub(r'\\(?!")', r"\\\\", content)


def _pack_rows(reader: Any, name: str, blank_rows: bool) -> PackedRows:
    """Pack a reader's rows with their line numbers, interning equal cells to save memory."""
    known: dict[str, str] = {}
    every: list[str] = []
    lines = array("q")
    bounds = array("q", [0])
    line = 1
    for row, cells in enumerate(reader):
        if row and row % EVERY == 0:
            report_reading(name, f"{row:,} rows")
        # "--" is a mark, and "---" a line
        if any(map(LINE.search, cells)) or (blank_rows and max(map(len, map(str.strip, cells)), default=0) < 3):
            every += map(known.setdefault, cells, cells, strict=True) if len(known) < MOST_KNOWN else cells
            lines.append(line)
            bounds.append(len(every))
        line = reader.line_num + 1
    return PackedRows(every, lines, bounds[:-1], bounds[1:])


def is_blank(cells: Sequence[str]) -> bool:
    return not any(map(str.strip, cells))


def has_spare_lines(text: str) -> bool:
    """Return whether an empty spacer line follows every line of a table."""
    lines = text.rstrip().split("\n")
    apart = len(lines) > 2 and all(not (first.strip() and second.strip()) for first, second in pairwise(lines))
    return apart or "\r\r\n" in text


def _without_spare_lines(rows: Sequence[Row], doubled: bool, spare: bool | None) -> list[Row]:
    """Drop the empty lines and rows of separators at the end, and spacer lines, which `spare` or line ends reveal."""
    empty = [is_blank(cells) and len(cells) < 2 and cells != [""] for _, cells in rows]  # [""] was written as ""
    while empty and is_blank(last := rows[len(empty) - 1][1]) and last != [""]:
        empty.pop()
    if spare is not None:
        doubled = spare
    elif any(len(cells) > 1 for _, cells in rows):
        doubled = doubled or all(first or second for first, second in pairwise(empty))
    return [row for row, blank in zip(rows, empty, strict=False) if not (blank and doubled)]


def _lines(content: str) -> Iterator[str]:
    """Yield the lines with their line ends, in chunks, to avoid a copy of a long text."""
    first = 0
    while first < len(content):
        end = content.find("\n", first + CHARACTERS_TOGETHER) + 1 or len(content)
        yield from io.StringIO(content[first:end], newline="")
        first = end


FORMULA = ("=", "+", "-", "@", "\t", "\r")
"""The prefixes that make a spreadsheet evaluate a cell."""


def as_csv(head: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Format a header and rows as CSV, escaping with an apostrophe any text that looks like a formula.

    >>> print(as_csv(["name", "x"], [["=1+1", -2.5], ["- a, b", 3]]), end="")
    name,x
    '=1+1,-2.5
    "'- a, b",3
    """
    return csv_lines([head, *rows])


def csv_lines(rows: Iterable[Sequence[object]]) -> str:
    return quoted_lines(map(escape_formula, row) for row in rows)


def quoted_lines(rows: Iterable[Iterable[object]], separator: str = ",") -> str:
    """Return CSV lines that end with a line feed, in which cells with either kind of line break are quoted."""
    text = io.StringIO()
    csv.writer(text, delimiter=separator, lineterminator="\n").writerows(rows)
    return text.getvalue()


def escape_formula(cell: object) -> object:
    """Escape a cell that a spreadsheet would evaluate as a formula."""
    if isinstance(cell, str) and len(cell) > 1 and cell.startswith(FORMULA) and not _is_number(cell):
        return f"'{cell}"
    return cell


def _is_number(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return True


TOTALS = {before + total for before in ("", "grand ", "sub") for total in ("total", "totals", "totale")}
TOTALS |= {"sum", "sums", "summe", "summen", "gesamt", "gesamtsumme", "somme", "suma", "average", "mean"}
TOTALS |= {"durchschnitt", "mittelwert", "moyenne", "media", "count", "anzahl"}
"""The labels of summary rows below a table, in lower case and without a colon."""

NUMERIC = re.compile(r"[-+\u2212]?[0-9.,'\u2019\u00a0 ]*[0-9][.,]*([eE][-+]?[0-9]+)? ?%?")

ROWS_FOR_UNITS = 50
"""The number of rows from which it is inferred whether a column is numeric."""


@dataclass(frozen=True)
class TableRows:
    """The rows of a table with its column names ("" if unnamed), remarks on what was left out, and {name: unit}."""

    names: list[str]
    rows: Sequence[Row]
    remarks: tuple[str, ...] = ()
    units: Mapping[str, str] = field(default_factory=dict)


IS_SAMPLE = "; where it is one, set every_row = true"
"""The remedy for a row that was wrongly left out."""


def extract_table(
    all_rows: Sequence[Row],
    header: bool,
    path: Path,
    errors: ErrorCollector,
    blank_rows: bool = False,
    every_row: bool = False,
) -> TableRows:
    """Extract the table from a file's rows, dropping titles, footers, repeated headers and a row of units.

    Rows of the wrong width are left out and reported to `errors`. `blank_rows` keeps blank and single-cell rows within
    the table, and `every_row` keeps all rows below the header.
    """
    # 1. Set the blank rows aside. A row is (line number, cells), and its first cell usually shows that it is not blank.
    blank = [row for row in all_rows if not (row[1] and row[1][0].strip()) and is_blank(row[1])]
    rows: Sequence[Row] = [row for row in all_rows if not is_blank(row[1])] if blank else all_rows
    if not rows:
        raise SettingError(f"{path} has no rows; expected one per sample")

    # 2. Cut off titles and footers. The blank rows between them are kept, and merged back in by `_in_order`.
    width = _width(rows)
    above, below = _ends(rows, width, header, blank_rows)
    below = len(rows) if every_row else below
    remarks = [*_left_out(rows[:above], "above"), *_left_out(rows[below:], "below")]
    last_title_line = rows[above - 1][0] if above else 0
    begin = rows[above][0] if header else last_title_line
    end = rows[below - 1][0] if below < len(rows) else all_rows[-1][0]
    blank = [(line, [""] * width) for line, _ in blank if begin < line <= end]
    rows = rows[above:below]
    if header and len(rows) == 1 and not blank:
        raise SettingError(f"{path} has no rows below its header; expected one per sample")

    # 3. Leave out the rows of the wrong width. Reading cannot go on if that takes the header or all samples.
    if header and len(rows[0][1]) == width - 1:  # R gives the column of row names no name
        rows = [(rows[0][0], ["", *rows[0][1]]), *rows[1:]]
    header_line = rows[0][0] if header else None
    rows = _even(rows, width, path, errors)
    has_no_samples = len(rows) + len(blank) < 1 + header
    if has_no_samples or not rows or (header and rows[0][0] != header_line):
        raise errors.error
    if not header:
        return TableRows(
            [*map(str, range(width))],
            _in_order(rows, blank),
            tuple(prefixed(f"{path.name}: ", remark) for remark in remarks),
        )

    # 4. Drop repetitions of the header, as in concatenated files. With digits in it, an equal row may be a sample.
    header_cells = rows[0][1]
    rows = rows[1:]
    repeated = [
        line for line, cells in rows if cells == header_cells and not any(re.search("[0-9]", cell) for cell in cells)
    ]
    if repeated and not every_row:
        rows = [(line, cells) for line, cells in rows if cells != header_cells]
        remarks.append(f"line {repeated[0]} has the names of the columns again, and is not a sample{IS_SAMPLE}")

    # 5. A row of units may follow the header. Mere punctuation in it, such as a dash, is no unit.
    names = [*map(str.strip, header_cells)]
    units = _units(rows) if rows and not every_row else {}
    if units:
        remarks.append(f"line {rows[0][0]} has units ({', '.join(units.values())}), and is not a sample{IS_SAMPLE}")
        rows = rows[1:]
    named = {names[place]: unit for place, unit in units.items() if re.search(r"\w|%", unit)}
    return TableRows(
        names, _in_order(rows, blank), tuple(prefixed(f"{path.name}: ", remark) for remark in remarks), named
    )


def _ends(rows: Sequence[Row], width: int, header: bool, blank_rows: bool) -> tuple[int, int]:
    """Return the start and the exclusive end of the table's rows."""

    def is_sample(place: int, others: Sequence[Row]) -> bool:
        return blank_rows and _is_gap(rows[place][1], others)

    above = 0
    below = len(rows)
    while above < len(rows) - 1 and _is_above(rows[above][1], rows[above + 1][1], width, header):
        if not header and is_sample(above, rows[above + 1 :]):
            break
        above += 1
    while below > above + 2 and _is_below(rows[below - 1][1], rows[above : below - 1]):
        if is_sample(below - 1, rows[above + header : below - 1]):
            break
        below -= 1
    return above, below


def _is_gap(cells: Sequence[str], others: Sequence[Row]) -> bool:
    """Return whether a row with a single cell is an incomplete sample rather than a remark, judging by its column."""
    filled = [place for place, cell in enumerate(cells) if cell.strip()]
    if len(filled) != 1:
        return False
    text = cells[filled[0]].strip()
    column = [row[filled[0]].strip() for _, row in others if len(row) > filled[0]]
    numeric = all(NUMERIC.fullmatch(cell) for cell in column if cell)
    longest = max((len(cell.split()) for cell in column), default=0)
    return bool(NUMERIC.fullmatch(text)) if numeric else len(text.split()) <= longest


def _in_order(rows: Sequence[Row], blank: list[Row]) -> Sequence[Row]:
    return sorted([*rows, *blank], key=itemgetter(0)) if blank else rows


def _width(rows: Sequence[Row]) -> int:
    """Return the most common row width, without trailing columns that are empty in every row."""
    width = Counter(widths_of(rows)).most_common(1)[0][0]
    while width > 1 and not any(len(cells) >= width and cells[width - 1].strip() for _, cells in rows):
        width -= 1
    return width


def _is_above(cells: Sequence[str], after: Sequence[str], width: int, header: bool) -> bool:
    """Return whether a row is a title, a comment or a header of column groups."""
    filled = sum(bool(cell.strip()) for cell in cells)
    if any("\n" in cell for cell in cells) or width == 1:
        return False
    if filled <= width // 2 and (header or filled == 1 or len(cells) < width):
        return True
    names = len(after) >= width and all(cell.strip() and not re.search("[0-9]", cell) for cell in after[:width])
    return header and names and (cells[0].lstrip().startswith("# ") or "" in map(str.strip, cells[1:width]))


def _is_below(cells: Sequence[str], rows: Sequence[Row]) -> bool:
    """Return whether a row is a footnote or has totals. Its first cell must differ from all above it."""
    texts = [cell.strip() for cell in cells if cell.strip()]
    if not cells[0].strip() or any("\n" in cell for cell in cells) or any(row[0] == cells[0] for _, row in rows):
        return False
    total = len(texts) > 1 and texts[0].rstrip(": ").lower() in TOTALS and all(map(NUMERIC.fullmatch, texts[1:]))
    return total or (len(texts) == 1 and len(rows[0][1]) > 1)


def _left_out(rows: Sequence[Row], side: str) -> list[str]:
    if not rows:
        return []
    lines = f"line {rows[0][0]}" if len(rows) == 1 else f"lines {rows[0][0]} to {rows[-1][0]}"
    first = next(cell.strip() for cell in rows[0][1] if cell.strip())
    remedy = IS_SAMPLE if side == "below" else ""
    text = f"{lines} {side} the table ({first[:30]!r}{', ...' if len(rows) > 1 else ''}) left out{remedy}"
    return [quoting_cells(text, unquoted=f"{lines} {side} the table left out{remedy}")]


def _even(rows: Sequence[Row], width: int, path: Path, errors: ErrorCollector) -> Sequence[Row]:
    """Return the rows of the right width, after dropping trailing empty cells, and report the others."""
    if {*widths_of(rows)} == {width}:
        return rows
    even = []
    for line, cells in rows:
        while len(cells) > width and not cells[-1].strip():
            cells = cells[:-1]
        if len(cells) == width:
            even.append((line, cells))
        else:
            errors.lines.append(
                f"{path}, line {line}, has {len(cells)} columns, and {width} are expected as in most lines; correct "
                "it, and look for a quotation mark that is not closed"
            )
    return even


def _units(rows: Sequence[Row]) -> dict[int, str]:
    """Return {column: unit} if the first row has words above numeric columns, or {} if it is a sample."""
    first = [cell.strip() for cell in rows[0][1]]
    others = [[*map(str.strip, cells)] for _, cells in rows[1 : ROWS_FOR_UNITS + 1]]
    if len(others) < 2:
        return {}
    below = [{cells[place] for cells in others} - {""} for place in range(len(first))]
    numeric = [bool(cells) and all(map(NUMERIC.fullmatch, cells)) for cells in below]
    units = {place: cell for place, cell in enumerate(first) if numeric[place] and cell}
    if not units or any(map(NUMERIC.fullmatch, units.values())):
        return {}
    texts = [place for place, cell in enumerate(first) if cell and not numeric[place]]
    if texts and (len({*units.values()}) < 2 or any(first[place] in below[place] for place in texts)):
        return {}
    return units if not texts or all(re.search(r"[^\W\d_]|%", unit) for unit in units.values()) else {}


def refuse_libsvm(text: str, path: Path) -> None:
    if is_libsvm(text):
        raise SettingError(
            f"{path} has the format of LIBSVM (label index:value ...), and is no table; read it with scikit-learn's "
            "load_svmlight_file, and pass the dense arrays as data, or save them as CSV"
        )


def is_libsvm(text: str) -> bool:
    """Return whether every line is a label with pairs index:value, which are neither times nor ratios.

    >>> is_libsvm("+1 3:1 7:0.5\\n-1 2:1"), is_libsvm("1 9:30 12:45\\n0 8:15 17:00"), is_libsvm("1 4:3\\n0 16:9")
    (True, False, False)
    """
    lines = (line[0].partition("#")[0].strip() for line in re.finditer(r"[^\r\n]+", text))
    rows = []
    for line in islice(filter(None, lines), LIBSVM_LINES):
        labels, *pairs = line.split()
        if pairs and re.fullmatch(r"qid:\d+", pairs[0]):
            del pairs[0]
        if not (all(map(LIBSVM_LABEL.fullmatch, labels.split(","))) and all(map(LIBSVM_PAIR.fullmatch, pairs))):
            return False
        rows.append(pairs)
    indices = {tuple(int(pair.partition(":")[0]) for pair in pairs) for pairs in rows}
    if any(first >= second for each in indices for first, second in pairwise(each)):
        return False
    widths = {len(each) for each in indices}
    widest, cells = max(widths, default=0), [pair for pairs in rows for pair in pairs]
    if widest < 2 or all(map(CLOCK_TIME.fullmatch, cells)):
        return False
    if indices in ({tuple(range(widest))}, {tuple(range(1, widest + 1))}):  # every line has all features
        return True
    # Two columns of ratios may ascend by chance.
    return widths != {2} and not all(map(DURATION.fullmatch, cells))
