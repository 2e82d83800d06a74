"""Rows that tell of others, such as totals, are no samples, whether a word says so or not."""

import re
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np
import pytest
from data_files import load, write
from table_runs import exported, trained_on

from fedgen.files.table import read_table
from fedgen.plugins.tables.inference.totals import without_totals
from fedgen.server.exports.standalone import load as load_alone

TOTALS = {
    "in the first cell": "Total,,{total}",
    "in another cell": ",Summe,{total}",
    "without a word": ",,{total}",
    "sums and means": ",,{total}\n,{mean_age:.2f},{mean:.2f}",
    "means alone": ",{mean_age:.2f},{mean:.2f}",
    "the extremes": "Min,,1\nMax,,29",
}


@pytest.mark.parametrize("case", TOTALS)
def test_totals_are_not_samples(case: str, tmp_path: Path) -> None:
    random = np.random.default_rng(0)
    stays = random.integers(1, 30, 40)
    ages = random.integers(20, 90, 40)
    rows = [f"{bed},{age},{stay}" for bed, (age, stay) in enumerate(zip(ages, stays, strict=True), 1)]
    below = TOTALS[case].format(total=stays.sum(), mean=stays.mean(), mean_age=ages.mean())
    write(tmp_path, "table.csv", "\n".join(["bed,age,stay", *rows, below]) + "\n")
    data = load(tmp_path, "table", label="stay", kind="numbers", missing="mean")
    assert len(data.y) + len(data.test_y) == 40
    assert any(re.search("not (a sample|samples)|left out", remark) for remark in data.remarks)


def test_every_row_is_a_sample_where_the_user_says_so(tmp_path: Path) -> None:
    rows = [f"ward {row},{row % 5},{row % 7}" for row in range(1, 41)]
    write(tmp_path, "table.csv", ["ward,beds,stays", "closed,0,0", *rows, "Total,80,119", "Mean,2,3"])
    settings = {"label": "stays", "kind": "numbers", "ignore": ["ward"]}
    data = load(tmp_path, "table", **settings)
    assert len(data.y) + len(data.test_y) == 41
    assert any("set every_row = true" in remark for remark in data.remarks)
    data = load(tmp_path, "table", **settings, every_row=True)
    assert len(data.y) + len(data.test_y) == 43
    assert data.intake is not None
    (new,) = data.intake.read(tmp_path / "table.csv", False, tmp_path)
    assert len(new.x) == 43


def test_totals_of_groups_are_not_samples(tmp_path: Path) -> None:
    """As spreadsheets write them below each group; a kind of cholesterol is none."""
    groups = {"heart": [3, 9, 4, 1], "lung": [7, 2, 2, 8]}
    lines = [
        line
        for ward, stays in groups.items()
        for line in (*(f"{ward},{stay},{row}" for row, stay in enumerate(stays)), f"{ward} Ergebnis,{sum(stays)},6")
    ]
    write(tmp_path, "table.csv", ["ward,stay,bed", *lines, "Gesamtergebnis,36,12"])
    data = load(tmp_path, "table", label="stay", kind="numbers")
    assert len(data.y) + len(data.test_y) == 8
    rows = [f"{('cholesterol', 'total cholesterol')[row % 2]},{row},{'ab'[row % 7 % 2]}" for row in range(40)]
    write(tmp_path, "table.csv", ["test,value,label", *rows])
    data = load(tmp_path, "table")
    assert len(data.y) + len(data.test_y) == 40


Subtotal = Callable[[str, "np.typing.NDArray[np.int64]"], Sequence[object]]

SUBTOTALS: dict[str, Subtotal] = {
    "an empty cell for the group": lambda ward, rows: ("", "", *rows.sum(0)),
    "the group": lambda ward, rows: (ward, "", *rows.sum(0)),
    "a line for the group": lambda ward, rows: ("-", "-", *rows.sum(0)),
    "one sum alone": lambda ward, rows: ("", "", "", rows[:, 1].sum()),
    "the number of beds": lambda ward, rows: (ward, len(rows), *rows.sum(0)),
    "means beside sums": lambda ward, rows: (ward, "", f"{rows[:, 0].mean():.1f}", rows[:, 1].sum()),
    "a word beside the group": lambda ward, rows: (ward, "Total", *rows.sum(0)),
    "a word in its place": lambda ward, rows: ("Zwischensumme", len(rows), *rows.sum(0)),
    "means with a word": lambda ward, rows: (f"{ward} Mittelwert", "", *rows.mean(0).round(2)),
}


@pytest.mark.parametrize("below", ["", "{ward},{beds},{age},{stay}", "Total,{beds},{age},{stay}"])
@pytest.mark.parametrize("case", SUBTOTALS)
def test_sums_below_each_group_are_not_samples(case: str, below: str, tmp_path: Path) -> None:
    """Also below a group of one row; and the total of all groups, with a word or without."""
    random = np.random.default_rng(1)
    samples, lines = [], []
    for ward, beds in {"heart": 6, "lung": 4, "eye": 1, "day": 9}.items():
        rows = random.integers([20, 1], [90, 30], (beds, 2))
        own = [f"{ward},{bed},{age},{stay}" for bed, (age, stay) in enumerate(rows.tolist(), 1)]
        samples += own
        lines += [*own, ",".join(map(str, SUBTOTALS[case](ward, rows)))]
    age, stay = (sum(int(line.split(",")[place]) for line in samples) for place in (2, 3))
    lines += [below.format(ward="", beds="", age=age, stay=stay)] if below else []
    table = without_totals(read_table(write(tmp_path, "table.csv", ["ward,bed,age,stay", *lines])))
    assert [",".join(row) for row in zip(*table.columns.values(), strict=True)] == samples
    assert "set every_row = true" in table.remarks[-1]


def test_sums_of_rounded_numbers_are_sums(tmp_path: Path) -> None:
    """As in statistics whose parts "may not add up"; with a decimal comma, thousands and a unit."""
    people = np.random.default_rng(0).uniform(1000, 900_000, 26)
    lines = [f"{place};{each / 1000:.1f} Tsd.".replace(".", ",", 1) for place, each in enumerate(people)]
    total = f"{people.sum() / 1000:,.1f}".translate(str.maketrans(",.", ".,"))
    path = write(tmp_path, "table.csv", ["canton;people", *lines, f";{total} Tsd."])
    assert len(without_totals(read_table(path)).places) == 26


@pytest.mark.ci
def test_few_small_numbers_are_not_sums(tmp_path: Path) -> None:
    for seed in range(60):
        random = np.random.default_rng(seed)
        rows = random.integers(0, random.choice([2, 4, 10, 100]), (random.integers(8, 40), random.integers(2, 4)))
        lines = [",".join("" if random.random() < 0.1 else str(cell) for cell in row) for row in rows]
        table = read_table(write(tmp_path, "table.csv", ["a,b,c"[: 2 * rows.shape[1] - 1], *lines]))
        assert without_totals(table) is table


@pytest.mark.ci
def test_every_row_of_a_file_keeps_its_place_in_predictions(tmp_path: Path) -> None:
    """Rows with totals have no prediction; those in memory are samples, whatever they add up to."""
    rows = [f"{row},{row * row % 17},{'pq'[row % 3 > 0]}" for row in range(1, 41)]
    trained = trained_on(write(tmp_path, "table.csv", ["a,b,label", *rows]))
    new = ["10,2", "12,3", "15,1", "37,6"]
    found = trained.predict(write(tmp_path, "new.csv", ["a,b", *new]))
    assert [bool(label) for label in found.labels] == [True, True, True, False]
    assert found.beside["row"] == range(1, 5)
    assert len(found.remarks) == 1, "nothing is missing"
    cells = [dict(zip("ab", line.split(","), strict=True)) for line in new]
    assert all(trained.predict(cells).labels)
    folder = exported(trained)
    assert len(load_alone(folder).predict(cells)) == 4


@pytest.mark.ci
@pytest.mark.parametrize("case", ["an empty cell for the group", "the group", "one sum alone", "the number of beds"])
@pytest.mark.parametrize(
    ("beds", "without"),
    [
        ((1500, 30, 40, 20), ()),
        ((1200, 1300, 1100), ()),
        ((30, 40, 50, 20), (1,)),
        ((30, 40, 50, 20, 9), (0, 3)),
        ((30, 40, 50, 20), (3,)),
    ],
)
def test_groups_may_be_long_or_have_no_sums(
    beds: tuple[int, ...], without: tuple[int, ...], case: str, tmp_path: Path
) -> None:
    random = np.random.default_rng(2)
    samples, lines = [], []
    for place, count in enumerate(beds):
        rows = random.integers([20, 1], [90, 30], (count, 2))
        own = [f"ward {place},{bed},{age},{stay}" for bed, (age, stay) in enumerate(rows.tolist(), 1)]
        samples += own
        lines += own if place in without else [*own, ",".join(map(str, SUBTOTALS[case](f"ward {place}", rows)))]
    table = without_totals(read_table(write(tmp_path, "table.csv", ["ward,bed,age,stay", *lines])))
    assert [",".join(row) for row in zip(*table.columns.values(), strict=True)] == samples


def kept(folder: Path, lines: Sequence[str]) -> list[str]:
    """The lines of samples; the first one has names."""
    table = without_totals(read_table(write(folder, "table.csv", lines)))
    return [",".join(row) for row in zip(*table.columns.values(), strict=True)]


@pytest.mark.parametrize("without", [(), (2,), (0, 4), (0, 1, 3, 4)])
@pytest.mark.parametrize(
    "case", ["below", "above", "a word", "no group", "all groups", "debts", "small groups", "numbered lines"]
)
def test_sums_need_no_empty_cell(case: str, without: tuple[int, ...], tmp_path: Path) -> None:
    """Whatever texts stand beside them, and however few groups have some."""
    random = np.random.default_rng(3)
    lines, samples, every = [], [], []
    for place, count in enumerate((2, 30, 25, 3, 1) if case == "small groups" else (12, 30, 15, 9, 20)):
        if case == "small groups" and len(without) == 4:
            count += 2
        rows = random.integers([20, -900 if case == "debts" else 100, 1], [90, 999, 15], (count, 3))
        ward = random.choice(["heart", "lung"]) if case == "no group" else f"ward {place}"
        wards = random.choice(["heart", "lung"], count) if case == "no group" else [ward] * count
        own = [
            f"{name},{a},{b},{c},{random.choice(['ill', 'well'])}" for name, (a, b, c) in zip(wards, rows, strict=True)
        ]
        sums = "{},{},{},{},ill".format(f"{ward} together" if case == "a word" else ward, *rows.sum(0))
        every += rows.tolist()
        samples += own
        lines += own if place in without else [sums, *own] if case == "above" else [*own, sums]
    lines += ["all,{},{},{},ill".format(*np.sum(every, 0))] if case == "all groups" else []
    head = "ward,age,cost,stay,sick"
    if case == "numbered lines":
        numbered = [f"{number},{line}" for number, line in enumerate(lines, 1)]
        assert [line.partition(",")[2] for line in kept(tmp_path, [f"line,{head}", *numbered])] == samples
    else:
        assert kept(tmp_path, [head, *lines]) == samples


@pytest.mark.parametrize("is_first", [False, True])
@pytest.mark.parametrize("form", ["{:.0f},{:.2f},{:.0f}", ",{1:.0f},{2:.0f}", "all,{1:.2f},{2:.0f}"])
@pytest.mark.parametrize("share", [1, 0.97, 1.04])
def test_totals_may_be_rounded_out_of_date_or_come_first(
    share: float, form: str, is_first: bool, tmp_path: Path
) -> None:
    rows = np.random.default_rng(4).uniform([20, 10, 1], [90, 900, 14], (100, 3))
    samples = [f"{age:.0f},{cost:.2f},{stay:.0f}" for age, cost, stay in rows]
    total = form.format(*share * np.array([line.split(",") for line in samples], float).sum(0))
    assert kept(tmp_path, ["age,cost,stay", *([total, *samples] if is_first else [*samples, total])]) == samples


@pytest.mark.release
def test_visits_of_patients_and_large_amounts_are_not_sums(tmp_path: Path) -> None:
    for seed in range(90):
        random = np.random.default_rng(seed)
        patients = np.repeat(np.arange(60), random.integers(1, 6, 60))[: random.choice([15, 40, 200])]
        shape = (len(patients), random.integers(1, 4))
        numbers = (random.poisson(0.7, shape), random.lognormal(2, 1.5, shape).round(), random.integers(1, 9, shape))
        rows = zip(patients, numbers[seed % 3], strict=True)
        samples = [f"P{own},{2 * row[0]},{','.join(map(str, row))}" for own, row in rows]
        assert kept(tmp_path, ["patient,twice,a,b,c"[: 13 + 2 * shape[1]], *samples]) == samples
