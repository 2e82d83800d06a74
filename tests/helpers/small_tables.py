"""Some hundred small tables as people save them, each with settings that ask something else of its columns."""

import csv
import json
import random
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from io import StringIO
from pathlib import Path
from typing import Any

Random = random.Random
Cells = Callable[[Random, int], str]


def _written(number: float, mark: str, group: str) -> str:
    text = f"{number:,.2f}".replace(",", "_").replace(".", mark)
    return text.replace("_", group)


COLUMNS: Mapping[str, Cells] = {
    "age": lambda r, row: str(r.randint(18, 90)),
    "weight": lambda r, row: f"{r.uniform(40, 120):.1f}",
    "price": lambda r, row: _written(r.lognormvariate(6, 1), ",", "."),
    "cost": lambda r, row: _written(r.lognormvariate(6, 1), ".", ","),
    "code": lambda r, row: f"P{row:04}",
    "number": lambda r, row: str(row + 1),
    "ward": lambda r, row: r.choice(["heart", "Heart ", "lung", "kidney"]),
    "grade": lambda r, row: str(r.randint(1, 3)),
    "smoker": lambda r, row: r.choice(["yes", "no"]),
    "raucht": lambda r, row: r.choice(["ja", "nein", "Nein"]),
    "seen": lambda r, row: f"2024-{r.randint(1, 12):02}-{r.randint(1, 28):02}",
    "gesehen": lambda r, row: f"{r.randint(1, 28):02}.{r.randint(1, 12):02}.2023",
    "at": lambda r, row: f"{r.randint(0, 23):02}:{r.randint(0, 59):02}",
    "stay": lambda r, row: f"{r.randint(0, 80)}:{r.randint(0, 59):02}",
    "same": lambda r, row: "1",
    "note": lambda r, row: r.choice(["=1+1", "a, b", 'say "no"', "Köln", "x"]),
    "share": lambda r, row: f"{r.randint(0, 100)} %",
}
LABELS: Mapping[str, Cells] = {
    "target": lambda r, row: r.choice(["ill", "well"]),
    "class": lambda r, row: str(r.randint(0, 2)),
    "value": lambda r, row: f"{r.gauss(10, 3):.2f}",
}
GAPS = ("", "NA", "?", "n/a", "-", "unknown")


@dataclass(frozen=True)
class SmallTable:
    """name: of the case.  files: {name: text}.  settings: of `data.dataset`."""

    name: str
    files: Mapping[str, str]
    settings: dict[str, Any] = field(default_factory=dict)

    def write(self, folder: Path) -> None:
        for name, text in self.files.items():
            (folder / name).write_text(text, "utf-8")


def small_tables() -> Iterator[SmallTable]:
    for number in range(320):
        yield _table(number)


def _table(number: int) -> SmallTable:
    r = Random(number)
    label = r.choice(["target", "target", "class", "value"])
    names = r.sample([*COLUMNS], r.randint(1, 7))
    owner = r.random() < 0.3
    parts = r.random() < 0.2
    rows = r.randint(6, 40)
    columns = {name: [COLUMNS[name](r, row) for row in range(rows)] for name in names}
    if owner:
        columns["client"] = [r.choice("abc") for _ in range(rows)]
    if parts:
        columns["part"] = [r.choice(["train", "train", "test"]) for _ in range(rows)]
    columns[label] = [LABELS[label](r, row) for row in range(rows)]
    if r.random() < 0.25:
        for _ in range(r.randint(1, 4)):
            columns[r.choice(names)][r.randrange(rows)] = r.choice(GAPS)
    if r.random() < 0.15:
        columns[r.choice([*columns])][r.randrange(rows)] = r.choice(["twelve", "1,5", "31.02.2024", "  "])
    settings = _settings(r, label, names, parts)
    separator = r.choice([",", ",", ";", "\t"])
    files = {"rows.csv": _text(columns, separator, settings.get("header", True))}
    if r.random() < 0.1:
        settings["test"] = "test.csv"
        files["test.csv"] = _text({name: cells[: rows // 2] for name, cells in columns.items()}, separator, True)
    if r.random() < 0.35:
        files["schema.toml"] = _schema(r, columns, label)
        if r.random() < 0.9:  # else the experiment may say something else of the columns
            settings = {key: value for key, value in settings.items() if key in ("test", "decimal", "kind")}
        settings["schema"] = "schema.toml"
    return SmallTable(f"{number}", files, {"path": "rows.csv", **settings})


def _settings(r: Random, label: str, names: list[str], parts: bool) -> dict[str, Any]:
    settings: dict[str, Any] = {}
    if r.random() < 0.7:
        settings["label"] = label if r.random() < 0.95 else "lable"
    if label == "value" or r.random() < 0.03:
        settings["kind"] = "numbers"
    if r.random() < 0.5:
        settings["missing"] = r.choice(["drop", "category", "mean", "median"])
    if parts:
        settings["test"] = "part"
    elif r.random() < 0.4:
        settings["test"] = r.choice([0.1, 0.25, 0.5])
    for key in ("categorical", "ignore", "keep"):
        if r.random() < 0.15:
            settings[key] = (r.choice([*names, "absent"]) if r.random() < 0.2 else r.choice(names),)
    if r.random() < 0.1:
        settings["decimal"] = r.choice([".", ","])
    if r.random() < 0.05:
        settings["header"] = False
    if r.random() < 0.08:
        settings["reading"] = 1
    return settings


def _text(columns: Mapping[str, list[str]], separator: str, header: bool) -> str:
    written = StringIO(newline="")
    lines = csv.writer(written, delimiter=separator, lineterminator="\n")
    if header:
        lines.writerow(columns)
    lines.writerows(zip(*columns.values(), strict=True))
    return written.getvalue()


def _schema(r: Random, columns: Mapping[str, list[str]], label: str) -> str:
    """As people write them: most are right, some forget a column or a category."""
    lines = [f'label = "{label}"'] if r.random() < 0.9 else []
    lines += ['client = "client"'] if "client" in columns else []
    lines += ['test = "part"'] if "part" in columns else []
    missing = r.choice(["refuse", "refuse", "drop", "drop", "mean", "mark"])
    lines.append("[columns]")
    for name, cells in columns.items():
        if name in ("client", "part") or r.random() < 0.03:
            continue
        keys = _declared(r, name, cells)
        own = "category" if "categories" in keys and missing in ("mean", "mark") and r.random() < 0.95 else missing
        keys += "" if name == label else f', missing = "{own}"'
        lines.append(f'"{name}" = {{ {keys} }}')
    return "\n".join(lines) + "\n"


def _declared(r: Random, name: str, cells: list[str]) -> str:
    if name in ("age", "grade", "number"):
        return f'type = "whole number", range = [{r.choice([0, 0, 0, 20])}, 90]'
    if name == "share":
        return 'type = "number", range = [0, 100], unit = "%"'
    if name in ("weight", "price", "cost", "value"):
        return f'type = "number", range = [-100, {r.choice([20000, 20000, 20000, 100])}]'
    if name in ("seen", "gesehen"):
        return 'type = "date", range = ["2020-01-01", "2025-01-01"]'
    if name in ("at", "stay"):
        return f'type = "{"time" if name == "at" else "time span"}"'
    if name in ("smoker", "raucht") and r.random() < 0.7:
        return 'type = "yes/no"'
    known = sorted({cell.strip() for cell in cells} - {*GAPS})
    if r.random() < 0.08 and len(known) > 2:
        known.pop()
    return f'type = "category", categories = {json.dumps(known, ensure_ascii=False)}'
