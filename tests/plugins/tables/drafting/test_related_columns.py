"""Columns that belong together: what `fedgen describe` says of them, what schemas may, and what synthetic rows keep."""

import csv
import tomllib
from collections.abc import Callable
from datetime import date, timedelta
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from data_files import load

import fedgen
from fedgen.errors import SettingError
from fedgen.plugins.tables.drafting.draft import draft_schema
from fedgen.plugins.tables.synthetic.similarity import days
from fedgen.settings.experiment import Experiment
from fedgen.tracking.result import Result

Cells = dict[str, Any]


def stays(rows: int = 800, seed: int = 1) -> Cells:
    """Of patients who pay: sums, a product, a fixed number, hundreds, dates in order, one of which may be missing, and
    hours."""
    draw = np.random.default_rng(seed)
    begin = draw.integers(0, 900, rows)
    length = draw.poisson(4, rows)
    price = draw.integers(80, 400, rows) + 0.99
    extra = (draw.gamma(2, 40, rows)).round(2)
    total = (length * price + extra).round(2)
    born = draw.integers(1930, 2004, rows)
    hours = draw.gamma(1.5, 30, rows) + 0.5
    day = [date(2021, 1, 1) + timedelta(int(each)) for each in begin]
    left = [one + timedelta(int(each)) for one, each in zip(day, length, strict=True)]
    moved = draw.random(rows) < 0.3
    return {
        "born": born,
        "age": 2024 - born,
        "income": draw.integers(10, 90, rows) * 100,
        "admitted": [*map(str, day)],
        "discharged": [*map(str, left)],
        "moved": [str(one) if each else "" for one, each in zip(left, moved, strict=True)],
        "days": length,
        "price": price,
        "extra": extra,
        "total": total,
        "gross": (total * 1.19).round(2),
        "asleep": [f"{int(each)}:{int(each * 60) % 60:02}" for each in hours],
        "ill": np.where(draw.random(rows) < (2024 - born) / 100, "yes", "no"),
    }


def save(path: Path, cells: Cells) -> Path:
    with path.open("w", newline="", encoding="utf-8") as file:
        lines = csv.writer(file)
        lines.writerow([*cells])
        lines.writerows(zip(*cells.values(), strict=True))
    return path


def experiment(path: Path, epsilon: Any = "none", **keys: Any) -> Experiment:
    return Experiment(
        data={"dataset": {"name": "table", "path": str(path), "label": "ill", **keys}, "clients": 4},
        training={"method": {"name": "marginals", "epsilon": epsilon}},
        runtime={"backend": "serial"},
        tracking={"report": False},
        privacy={"noise": "repeatable"},
    )


@pytest.mark.ci
def test_a_draft_has_what_holds_in_all_rows(tmp_path: Path) -> None:
    found = tomllib.loads(str(draft_schema(save(tmp_path / "stays.csv", stays()), "ill")))
    columns = found["columns"]
    formulas = {name: own["from"] for name, own in columns.items() if "from" in own}
    assert formulas == {
        "age": "2024 - born",
        "days": "discharged - admitted",
        "total": "days * price + extra",
        "gross": "total * 1.19",
    }
    assert columns["income"]["step"] == 100
    assert columns["price"] == {"type": "number", "range": [0.99, 500], "decimals": 2, "step": 1}
    assert columns["asleep"]["type"] == "time span"
    assert found["rules"] == ["admitted <= discharged", "moved = discharged"]


@pytest.mark.ci
def test_few_frequent_numbers_get_a_step(tmp_path: Path) -> None:
    """No row has a dose between them, and none is alone with the largest one."""
    random = np.random.default_rng(0)
    doses = random.choice([0, 10, 20, 40], 300)
    cells = {
        "dose": doses,
        "hours": random.choice([0, 0.5, 2], 300),
        "age": random.integers(18, 90, 300),
        "ill": random.integers(0, 2, 300),
    }
    columns = tomllib.loads(str(draft_schema(save(tmp_path / "doses.csv", cells), "ill")))["columns"]
    assert columns["dose"] == {"type": "whole number", "range": [0, 40], "step": 10}
    assert (columns["hours"]["range"], columns["hours"]["step"]) == ([0, 2], 0.5)
    assert "step" not in columns["age"]


@pytest.mark.release
def test_an_age_before_or_after_the_birthday_is_near_the_year_of_birth(
    tmp_path: Path, run_in: Callable[..., Result]
) -> None:
    """2023.5 - born gives it up to rounding, but would be rounded to even numbers alone."""
    random = np.random.default_rng(0)
    born = random.integers(1940, 2004, 600)
    cells = {"born": born, "age": 2024 - born - random.integers(0, 2, 600), "ill": random.integers(0, 2, 600)}
    cells["weight"] = random.integers(50, 100, 600)
    table = rows_of(run_in(experiment(save(tmp_path / "ages.csv", cells))))
    assert {*(table["born"] + table["age"]).tolist()} == {2023, 2024}
    assert all(0.4 < (table[name] % 2).mean() < 0.6 for name in ("born", "age"))


def kept(table: Cells) -> None:
    """What holds in rows of `stays`."""
    assert (table["age"] == 2024 - table["born"]).all()
    assert (table["income"] % 100 == 0).all()
    length = days(table["discharged"]) - days(table["admitted"])
    assert (length >= 0).all()
    assert (length == table["days"]).all()
    assert np.allclose(table["price"] % 1, 0.99)
    assert np.abs(table["total"] - table["days"] * table["price"] - table["extra"]).max() < 0.02
    assert np.abs(table["gross"] - 1.19 * table["total"]).max() < 0.02
    moved = days(table["moved"]) - days(table["admitted"])
    assert not (moved < 0).any()
    assert 0.2 < np.isfinite(moved).mean() < 0.4


def rows_of(result: Result, count: int = 1000) -> Cells:
    exported = fedgen.load_generator(fedgen.export(result.folder, result.folder / "own"))
    return dict(exported.table(exported.sample(count)))


@pytest.mark.release
def test_generated_rows_keep_the_relation_without_a_schema(tmp_path: Path, run_in: Callable[..., Result]) -> None:
    table = rows_of(run_in(experiment(save(tmp_path / "stays.csv", stays()), missing="mark")))
    kept(table)
    assert 2 < np.median(days(table["discharged"]) - days(table["admitted"])) < 6
    asleep = [int(cell.split(":")[0]) for cell in table["asleep"]]
    assert 100 < max(asleep) < 400
    assert 35 < np.mean(asleep) < 55


@pytest.mark.release
def test_generated_rows_keep_the_relation_with_noise_and_the_drafted_schema(
    tmp_path: Path, run_in: Callable[..., Result]
) -> None:
    path = save(tmp_path / "stays.csv", stays())
    schema = tmp_path / "own.toml"
    schema.write_text(str(draft_schema(path, "ill")), "utf-8")
    table = rows_of(run_in(experiment(path, 3.0, schema=str(schema))))
    kept(table)
    assert 1 < np.median(days(table["discharged"]) - days(table["admitted"])) < 8


@pytest.mark.release
@pytest.mark.parametrize("epsilon", ["none", 3.0])
def test_times_keep_their_quarters_of_an_hour(epsilon: Any, tmp_path: Path, run_in: Callable[..., Result]) -> None:
    draw = np.random.default_rng(0)
    begin = np.datetime64("2024-01-01T08:00") + 1440 * draw.integers(0, 300, 900) + 30 * draw.integers(0, 20, 900)
    cells = {
        "begin": np.char.replace(begin.astype(str), "T", " "),
        "end": np.char.replace((begin + 30 * draw.integers(1, 5, 900)).astype(str), "T", " "),
        "slot": [f"{each // 4:02}:{each % 4 * 15:02}" for each in draw.integers(28, 76, 900)],
        "worked": [f"{each // 12}:{each % 12 * 5:02}" for each in draw.integers(100, 600, 900)],
        "came": [f"{each // 60:02}:{each % 60:02}" for each in draw.integers(400, 1100, 900)],
        "ill": draw.choice(["yes", "no"], 900),
    }
    path = save(tmp_path / "shifts.csv", cells)
    (tmp_path / "own.toml").write_text(str(draft_schema(path, "ill")), "utf-8")
    keys = {} if epsilon == "none" else {"schema": str(tmp_path / "own.toml")}
    table = rows_of(run_in(experiment(path, epsilon, **keys)))
    minutes = {name: [int(cell.split(":")[1]) for cell in table[name]] for name in cells if name != "ill"}
    steps = {name: int(np.gcd.reduce([60, *of_rows])) for name, of_rows in minutes.items()}
    assert steps == {"begin": 30, "end": 30, "slot": 15, "worked": 5, "came": 1}
    (tmp_path / "own.toml").write_text((tmp_path / "own.toml").read_text("utf-8").replace("step = 15", "step = 60"))
    with pytest.raises(SettingError, match=r"'slot'.*'\d\d:\d\d'.*60 minutes.*00:00"):
        load(tmp_path, "table", path="shifts.csv", schema="own.toml")


def test_a_formula_whose_cells_are_rounded_names_their_digits(tmp_path: Path) -> None:
    save(tmp_path / "rows.csv", {"net": [226.22, 10.5] * 10, "gross": [269.2, 12.49] * 10, "ill": ROWS["ill"]})
    lines = 'net = { type = "number" }\ngross = { from = "net * 1.19" }\nill = { type = "yes/no" }'
    (tmp_path / "own.toml").write_text(f"[columns]\n{lines}", "utf-8")
    with pytest.raises(SettingError, match=r"rounded.*decimals = 2"):
        load(tmp_path, "table", path="rows.csv", schema="own.toml", label="ill")
    (tmp_path / "own.toml").write_text(f"[columns]\n{lines}".replace('1.19"', '1.19", decimals = 2'), "utf-8")
    assert load(tmp_path, "table", path="rows.csv", schema="own.toml", label="ill").schema is not None


SCHEMA = """
[columns]
begin = { type = "date", range = ["2020-01-01", "2030-12-31"] }
end = { type = "date", range = ["2020-01-01", "2030-12-31"], near = "begin" }
nights = { from = "end - begin" }
price = { type = "number", range = [0, 500], decimals = 2, step = 0.5 }
total = { from = "nights * price * 1.19", decimals = 2 }
kind = { type = "category", categories = ["a", "b"] }
ill = { type = "yes/no" }
"""

ROWS = {
    "begin": ["2024-05-01", "2024-05-03"] * 10,
    "end": ["2024-05-04", "2024-05-03"] * 10,
    "nights": [3, 0] * 10,
    "price": [10.5, 20] * 10,
    "total": [37.49, 0] * 10,
    "kind": ["a", "b"] * 10,
    "ill": ["yes", "yes", "no", "no"] * 5,
}


@pytest.mark.parametrize(
    ("change", "said"),
    [
        (('"end - begin"', '"end - start"'), "column 'nights': from = 'end - start': 'start' is not a column with"),
        (('"end - begin"', '"end - kind"'), "'kind' is not a column with numbers"),
        (('"end - begin"', '"total + 1"'), "'total' depends on itself|'nights' depends on itself"),
        (('"end - begin"', '"end * begin"'), "has invalid date arithmetic"),
        (('"end - begin"', '"end -"'), "column 'nights': the formula 'end -' has 'its end' in an"),
        (('near = "begin"', 'near = "end"'), "near = 'end' leads back to 'end'"),
        (('near = "begin"', 'near = "kind"'), "'kind' is not a column with numbers of its own"),
        (('"nights * price * 1.19"', '"nights * price"'), "has 37.49, and .* computes 31.5 by .*, as in 10 of 20 rows"),
        (("step = 0.5", "step = 20"), "has '10.5', and .* declares steps of 20 from 0 on"),
        (('near = "begin"', "step = 15"), "column 'end': step is for numbers and, in minutes, for times"),
        (("step = 0.5", "step = 0"), "step: expected greater than 0"),
    ],
)
def test_errors_in_formulas_are_named(change: tuple[str, str], said: str, tmp_path: Path) -> None:
    assert change[0] in SCHEMA
    save(tmp_path / "rows.csv", ROWS)
    (tmp_path / "own.toml").write_text(SCHEMA, "utf-8")
    assert load(tmp_path, "table", path="rows.csv", schema="own.toml", label="ill").schema is not None
    (tmp_path / "own.toml").write_text(SCHEMA.replace(*change), "utf-8")
    with pytest.raises(SettingError, match=said):
        load(tmp_path, "table", path="rows.csv", schema="own.toml", label="ill")


@pytest.mark.ci
def test_a_model_trains_on_related_columns_and_predicts(tmp_path: Path, run_in: Callable[..., Result]) -> None:
    path = save(tmp_path / "rows.csv", ROWS)
    (tmp_path / "own.toml").write_text(SCHEMA, "utf-8")
    dataset = {"name": "table", "path": str(path), "schema": str(tmp_path / "own.toml"), "label": "ill"}
    tables = {"federation": {"rounds": 1}, "tracking": {"report": False}}
    result = run_in(Experiment(data={"dataset": dataset, "clients": 2}, model={"name": "logistic"}, **tables))
    assert len(result.predict(path).labels) == len(ROWS["ill"])


@pytest.mark.parametrize("minutes", [7, 20, 50])
def test_an_integer_may_follow_from_a_time(minutes: int, tmp_path: Path) -> None:
    times = [15 + minutes * row for row in range(40)]
    rows = [f"{time // 60}:{time % 60:02},{20 + row},{'ab'[row % 7 % 2]}" for row, time in enumerate(times)]
    (tmp_path / "table.csv").write_text("\n".join(["stay,age,label", *rows]) + "\n")
    (tmp_path / "schema.toml").write_text(str(draft_schema(tmp_path / "table.csv")))
    assert len(load(tmp_path, "table", schema="schema.toml").y) == 32
