"""Keeps studies and comparisons from replacing files that fedgen did not write, such as a manuscript in paper.tex."""

import re
from pathlib import Path

from fedgen.errors import SettingError
from fedgen.files.shared.outages import exists, is_file, read_bytes
from fedgen.server.compare.table_formats import FORMATS
from fedgen.server.store.file_names import FIGURES, STUDY

PAGE = "compare.html"
PAPER_TABLE = "paper.tex"
EVERY_RUN = "runs.csv"
COMPARISON_FILES = (PAGE, PAPER_TABLE, EVERY_RUN, *(f"table{suffix}" for suffix in FORMATS))

FIGURE_FILE = re.compile(r".+-(curves|map)-\d+(-.*)?\.(svg|pdf)")
"""Matches the names of the figure files that fedgen writes."""

OWN_CONTENTS = {
    ".csv": rb".*\bruns,remark\b",
    ".html": rb"(?s).*<footer>Written by fedgen",
    ".md": rb"(\|.*\n)+\s+Metrics of the ",
    ".tex": rb"(?s)\\begin\{tabular\}.*Metrics of the .*\\end\{tabular\}\s*\Z",
    ".txt": rb".*\bruns\b.*\n(.+\n)+\n?Metrics of the ",
}
"""How the single files of `fedgen compare --out` begin. A document that quotes such a table does not match."""


def check_folder(folder: Path, *further_names: str) -> None:
    """Raise SettingError if a comparison in this folder, or files of `further_names`, would replace the user's."""
    if _is_own_folder(folder):
        return
    paths = [folder / name for name in (*COMPARISON_FILES, *further_names)]
    foreign = [path for path in paths if not _is_replaceable(path)]
    foreign += sorted(path for path in (folder / FIGURES).glob("*") if FIGURE_FILE.fullmatch(path.name))
    if foreign:
        names = ", ".join(str(path.relative_to(folder)) for path in foreign)
        raise SettingError(f"{folder} holds {names}, which fedgen did not write and would replace; name another folder")


def check_file(path: Path) -> None:
    """Raise SettingError if a table or page at this path would replace a file of the user's."""
    is_part_of_comparison = path.name in COMPARISON_FILES and _is_own_folder(path.parent)
    if not is_part_of_comparison and not _is_replaceable(path):
        raise SettingError(f"--out {path}: this file exists, and is no comparison by fedgen; name another file")


def _is_own_folder(folder: Path) -> bool:
    return exists(folder / STUDY) or exists(folder / PAGE)


def _is_replaceable(path: Path) -> bool:
    contents = read_bytes(path) if is_file(path) else b""
    pattern = OWN_CONTENTS.get(path.suffix)
    return not contents or bool(pattern and re.match(pattern, contents))
