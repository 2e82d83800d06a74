"""Tables as people have them: five that are made up, of 300 to 10,000 rows, Adult, and two from Python packages."""

import csv
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from benchmarks.tables import adult
from fedgen.parameters import Array

Cells = dict[str, Array]
Random = np.random.Generator


@dataclass(frozen=True)
class Sample:
    """Rows to learn from, other real ones to test with, and the column that is predicted."""

    real: Cells
    test: Cells
    label: str

    @property
    def rows(self) -> int:
        return len(self.real[self.label])


def days(first: str, after: Array) -> Array:
    found: Array = (np.datetime64(first) + after.astype(np.int64)).astype(np.str_)
    return found


def answers(random: Random, odds: Array) -> Array:
    """yes with these chances on the scale of logits."""
    return np.where(random.random(len(odds)) < 1 / (1 + np.exp(-odds)), "yes", "no")


def study(random: Random, rows: int) -> Cells:
    """Patients of a small study."""
    age = random.normal(58, 13, rows).clip(18, 92).round().astype(int)
    dose = random.choice([0, 10, 20, 40], rows, p=[0.3, 0.3, 0.25, 0.15])
    weight = (random.normal(76, 14, rows) - 0.1 * (age - 58)).clip(40, 160).round(1)
    marker = np.exp(random.normal(1.5, 0.5, rows) - 0.02 * dose + 0.01 * (age - 58)).round(2)
    better = answers(random, 0.06 * dose - 1.2 - 0.03 * (age - 58))
    sex = random.choice(["f", "m"], rows)
    return {"age": age, "sex": sex, "dose": dose, "weight": weight, "marker": marker, "better": better}


def people(random: Random, rows: int) -> Cells:
    """Draw people whose visits and illness depend on their age."""
    age = random.integers(18, 90, rows)
    ill = np.where(random.random(rows) < age / 100, "yes", "no")
    return {"age": age, "visits": random.poisson(age / 20), "land": np.full(rows, "CH"), "ill": ill}


def stays(random: Random, rows: int) -> Cells:
    """Stays in a hospital, with two dates in order and rare medications."""
    age = random.normal(62, 17, rows).clip(18, 99).round().astype(int)
    pressure = (115 + 0.35 * age + random.normal(0, 15, rows)).round().astype(int)
    ward = random.choice(["heart", "kidney", "lung", "surgery"], rows, p=[0.35, 0.15, 0.2, 0.3])
    drugs = ["aspirin", "none", "insulin", "statin", "heparin", "warfarin", "digoxin", "lithium"]
    drug = random.choice(drugs, rows, p=[0.35, 0.25, 0.15, 0.12, 0.08, 0.03, 0.015, 0.005])
    length = 1 + random.gamma(1.3, 2.2 + 0.045 * age + 3 * (ward == "surgery"))
    stay = length.round().astype(int).clip(1, 90)
    begin = random.integers(0, 366, rows)
    back = answers(random, 0.03 * (age - 70) + 0.08 * (stay - 7) + 0.8 * (drug == "insulin") - 0.5)
    dates = {"admission": days("2024-01-01", begin), "discharge": days("2024-01-01", begin + stay)}
    return {"age": age, "pressure": pressure, "ward": ward, "drug": drug, **dates, "stay": stay, "back": back}


def orders(random: Random, rows: int) -> Cells:
    """Orders of a shop, with skewed amounts and a total that is their product."""
    shares = np.array([50, 14, 12, 8, 6, 4, 3, 1.6, 1, 0.4]) / 100
    country = random.choice(["DE", "AT", "CH", "FR", "IT", "NL", "BE", "PL", "SE", "PT"], rows, p=shares)
    channel = random.choice(["web", "app", "phone"], rows, p=[0.6, 0.33, 0.07])
    quantity = 1 + random.geometric(0.55, rows).clip(1, 30) * (random.random(rows) < 0.5)
    price = np.exp(random.normal(3.2, 0.9, rows)).clip(1, 2000).round(2)
    total = (quantity * price).round(2)
    earlier = random.poisson(1.5 + 2.0 * (channel == "app"), rows)
    begin = (365 * random.beta(2.5, 1.5, rows)).astype(int)
    wait = 1 + random.poisson(1.5 + 3 * np.isin(country, ["PT", "SE", "PL"]) + (country == "CH"))
    returned = answers(random, 0.25 * (wait - 3) + 0.45 * np.log(total / 40) - 0.15 * earlier - 1.2)
    return {
        "ordered": days("2025-01-01", begin),
        "delivered": days("2025-01-01", begin + wait),
        "country": country,
        "channel": channel,
        "quantity": quantity,
        "price": price,
        "total": total,
        "weight": (0.2 + 0.3 * quantity * np.exp(random.normal(0, 0.5, rows))).round(1),
        "earlier": earlier,
        "returned": returned,
    }


def homes(random: Random, rows: int) -> Cells:
    """Households, of which much depends on the income, with a net one below the gross one."""
    age = (18 + 70 * random.beta(2, 2.2, rows)).astype(int)
    school = np.digitize(random.normal(0, 1, rows) - 0.012 * (age - 50), [-0.9, 0.2, 1.1])
    people = 1 + random.binomial(5, np.where(age < 60, 0.32, 0.12))
    level = 7.7 + 0.28 * school + 0.25 * np.log(people) - 0.00035 * (age - 48) ** 2
    gross = np.exp(level + random.normal(0, 0.45, rows)).round(-1).astype(int)
    taken = 0.12 + 0.05 * np.log(gross / 2000).clip(0) + 0.08 * random.random(rows)
    rooms = (1 + random.poisson(0.6 + 0.5 * people + 0.0001 * gross)).clip(1, 12)
    region = random.choice(["north", "south", "east", "west", "city"], rows, p=[0.2, 0.25, 0.15, 0.2, 0.2])
    saved = np.exp(random.normal(7.5, 1.4, rows) + 0.0002 * gross).clip(0, 3e6)
    return {
        "age": age,
        "school": np.array(["basic", "trade", "college", "university"])[school],
        "persons": people,
        "gross": gross,
        "net": (gross * (1 - taken)).round(-1).astype(int),
        "rooms": rooms,
        "rent": (180 + 130 * rooms * np.exp(random.normal(0, 0.25, rows)) + 0.05 * gross).round().astype(int),
        "region": region,
        "cars": random.poisson((0.35 + 0.00016 * gross) * np.where(region == "city", 0.4, 1)),
        "power": (600 + 650 * people + 220 * rooms * random.gamma(4, 0.25, rows)).round().astype(int),
        "savings": np.where(random.random(rows) < 0.25, 0, saved).round(-2).astype(int),
        "owner": answers(random, 0.04 * (age - 50) + 0.0005 * (gross - 3500) + 0.9 * (region != "city") - 0.7),
    }


MADE_UP: Mapping[str, tuple[Callable[[Random, int], Cells], int, str]] = {
    "study": (study, 300, "better"),
    "people": (people, 600, "ill"),
    "stays": (stays, 3_000, "back"),
    "orders": (orders, 6_000, "returned"),
    "homes": (homes, 10_000, "owner"),
}
"""Name -> (what makes it, its rows, the label)."""

PUBLIC = {"adult": "income", "tumours": "benign", "affairs": "affair"}
"""Names of tables that others have published -> the label; all but a fifth of the rows are learned from."""


def sample_of(name: str, seed: int, folder: Path) -> Sample:
    """seed: of a made-up table, or of the rows that are for testing.  folder: has affairs.csv."""
    random = np.random.default_rng(seed)
    if name in MADE_UP:
        make, rows, label = MADE_UP[name]
        return Sample(make(random, rows), make(random, 3_000), label)
    table = {"adult": _adult, "tumours": _tumours, "affairs": lambda: _affairs(folder)}[name]()
    order = random.permutation(len(table[PUBLIC[name]]))
    tested = len(order) // 5
    parts = [{column: cells[part] for column, cells in table.items()} for part in (order[tested:], order[:tested])]
    return Sample(parts[0], parts[1], PUBLIC[name])


def _adult() -> Cells:
    names, rows = adult()
    return {name: numbers(cells) for name, cells in zip(names, rows.T, strict=True)}


def _tumours() -> Cells:
    """569 tumours by 30 measurements of their cells, from scikit-learn."""
    from sklearn.datasets import load_breast_cancer

    data = load_breast_cancer()
    columns = {str(name).replace(" ", "_"): data.data[:, place] for place, name in enumerate(data.feature_names)}
    return {**columns, "benign": np.where(data.target == 1, "yes", "no")}


def _affairs(folder: Path) -> Cells:
    """6,366 answers to a survey of marriages, from statsmodels."""
    with (folder / "affairs.csv").open(newline="") as file:
        names, *rows = csv.reader(file)
    table = {name: numbers(np.array(cells)) for name, cells in zip(names, zip(*rows, strict=True), strict=True)}
    times = table.pop("affairs")
    return {**table, "affair": np.where(times > 0, "yes", "no")}


def numbers(cells: Array) -> Array:
    """Of texts, where all are numbers."""
    try:
        found = cells.astype(np.float64)
    except ValueError:
        return cells
    return found if (found % 1).any() else found.astype(np.int64)
