"""How tables are judged: by the scores of SDMetrics, by small groups, and by what a classifier learns from them."""

import re
from typing import Any

import numpy as np
import pytest

import fedgen
from fedgen.errors import SettingError
from fedgen.plugins.tables.synthetic.exhibits import exhibits_of
from fedgen.plugins.tables.synthetic.lost_relations import lost_relations
from fedgen.plugins.tables.synthetic.similarity import likeness, transfer_score

Table = dict[str, Any]


def tables(seed: int, shift: float) -> tuple[Table, Table]:
    """A real table, and one that is a little off."""
    random = np.random.default_rng(seed)
    made = []
    for move in (0.0, shift):
        size = random.integers(0, 3, 400)
        age = np.round(40 + 12 * random.normal(size=400) + 5 * size + 10 * move)
        income = np.round(age * 900 + 4000 * random.normal(size=400), 2)
        sick = np.where(random.random(400) < 0.2 + 0.2 * size + move / 4, "yes", "no")
        made.append({"age": age, "income": income, "size": np.array(["s", "m", "l"])[size], "sick": sick})
    return made[0], made[1]


OF_SDMETRICS = {
    (0, 0.3): (0.9478281604389058, 0.9325, 0.9631563208778118),
    (1, 1.0): (0.8105546431456416, 0.76, 0.8611092862912832),
    (2, 0.0): (0.9783005438750767, 0.96, 0.9966010877501534),
}
"""(seed, shift) -> score, column shapes and column pair trends of `QualityReport` of SDMetrics 0.32.0."""


@pytest.mark.parametrize(("seed", "shift"), OF_SDMETRICS)
def test_quality_is_that_of_sdmetrics(seed: int, shift: float) -> None:
    real, synthetic = tables(seed, shift)
    found = fedgen.evaluate_samples(synthetic, real)
    assert [found[name] for name in ("quality", "column_shapes", "pair_trends")] == pytest.approx(
        OF_SDMETRICS[seed, shift], rel=1e-12
    )


def with_gaps(seed: int, shift: float) -> Table:
    """Numbers, days and names, of which some are missing."""
    random = np.random.default_rng(seed)
    age = np.round(40 + 12 * random.normal(size=400) + 10 * shift)
    gap = random.random(400) < 0.2 + 0.2 * shift
    income = np.where(gap, np.nan, np.round(age * 900 + 4000 * random.normal(size=400), 2))
    day = np.datetime64("2024-01-01") + (age * 4 + random.integers(0, 60, 400)).astype(int)
    seen = np.where(random.random(400) < 0.15, "", day.astype(str))
    job = random.choice(["a", "b", ""], 400, p=[0.5, 0.3, 0.2])
    sick = np.where(random.random(400) < 0.2 + 0.4 * (job == "a") + shift / 5, "yes", "no")
    return {"age": age, "income": income, "seen": seen, "job": job, "sick": sick}


def test_quality_is_that_of_sdmetrics_with_dates_and_missing_values() -> None:
    """SDMetrics 0.32.0 with `seen` as datetime, and gaps as pandas reads them."""
    found = fedgen.evaluate_samples(with_gaps(1, 0.5), with_gaps(0, 0))
    assert [found[name] for name in ("quality", "column_shapes", "pair_trends")] == pytest.approx(
        [0.9170013511964916, 0.8568306580904492, 0.977172044302534], rel=1e-12
    )


@pytest.mark.parametrize("missing", [None, float("nan")])
def test_missing_objects_are_missing_cells(missing: object) -> None:
    """As pandas reads them from a file."""
    real, synthetic = with_gaps(0, 0), with_gaps(1, 0.5)
    objects = [
        {
            name: np.array([missing if cell == "" else cell for cell in own.tolist()], object)
            for name, own in each.items()
        }
        for each in (real, synthetic)
    ]
    assert fedgen.evaluate_samples(objects[1], objects[0]) == fedgen.evaluate_samples(synthetic, real)


def test_a_table_has_perfect_similarity_to_itself() -> None:
    real, _ = tables(0, 0)
    found = fedgen.evaluate_samples(real, real, label="size")
    assert all(value == 1 for value in found.values() if not np.isnan(value))


def test_the_worst_columns_and_pairs_are_named() -> None:
    real, synthetic = tables(0, 0)
    independent = {**real, "sick": np.random.default_rng(1).permutation(real["sick"])}
    found = likeness(real, {**independent, "age": synthetic["age"] + 9})
    assert min(found.columns, key=found.columns.__getitem__) == "age"
    assert "age" in found.worst_pairs[0]
    assert likeness(real, independent).worst_pairs[0] == ("size", "sick")


def test_small_groups_are_scored_by_their_labels() -> None:
    real, _ = tables(0, 0)
    place = np.array(["city"] * 390 + ["isle"] * 10)
    real = {**real, "place": place, "sick": np.where(place == "isle", "yes", real["sick"])}
    swapped = {**real, "sick": np.where(place == "isle", "no", real["sick"])}
    assert likeness(real, real, "sick").groups == {("place", "isle"): 1.0}
    assert likeness(real, swapped, "sick").groups == {("place", "isle"): 0.0}
    assert likeness(real, {**real, "place": np.array(["city"] * 400)}, "sick").groups == {("place", "isle"): 0.0}


@pytest.mark.release
def test_what_is_learned_from_a_table_is_tested_on_real_rows() -> None:
    real, _ = tables(0, 0)
    test, _ = tables(1, 0)
    shuffled = {**real, "income": np.random.default_rng(0).permutation(real["income"])}
    same = fedgen.evaluate_samples(real, real, test, label="income")
    worse = fedgen.evaluate_samples(shuffled, real, test, label="income")
    assert same["tstr_auc"] == same["trtr_auc"] > 0.7
    assert worse["tstr_auc"] < 0.1
    of_classes = fedgen.evaluate_samples(real, real, test, label="size")
    assert 0.55 < of_classes["tstr_auc"] == of_classes["trtr_auc"] < 0.9
    assert (
        fedgen.evaluate_samples({**real, "sick": np.array(["no"] * 400)}, real, test, label="sick")["tstr_auc"] == 0.5
    )


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (
            lambda table: {name: table[name] for name in ("age", "size", "sick")},
            "synthetic table has no column 'income'",
        ),
        (lambda table: {**table, "wage": table["age"]}, "real table has no column 'wage'"),
        (lambda table: {**table, "age": table["size"]}, "column 'age' has numbers in the real table"),
        (lambda table: {name: cells[:0] for name, cells in table.items()}, "without rows"),
        (lambda table: {**table, "age": table["age"][:5]}, "as many cells"),
        (lambda table: 5, "must be a table"),
    ],
)
def test_tables_that_do_not_fit_are_refused(change: Any, words: str) -> None:
    real, synthetic = tables(0, 0)
    with pytest.raises(SettingError, match=words):
        fedgen.evaluate_samples(change(synthetic), real)


def test_relations_that_were_lost_are_named() -> None:
    """Of numbers, of names, and of days; weak ones and those that are kept are none."""
    real, _ = tables(0, 0)
    start = np.datetime64("2024-01-01")
    real["seen"] = (start + real["age"].astype(int)).astype(str)
    real["land"] = np.where(real["size"] == "s", "DE", "CH")
    random = np.random.default_rng(1)
    other = {**real, "seen": random.permutation(real["seen"]), "land": random.permutation(real["land"])}
    assert not lost_relations(real, real)
    lost = lost_relations(real, other)
    assert {each.columns for each in lost} >= {("age", "seen"), ("income", "seen"), ("size", "land")}
    assert all({"seen", "land"} & {*each.columns} for each in lost)
    assert re.fullmatch(r"(age and seen|size and land): 1\.00 in your rows, -?\.\d\d in these", str(lost[0]))


def test_few_rows_cannot_show_the_loss_of_a_weak_relation() -> None:
    def words(rows: int) -> str:
        real = {name: cells[:rows] for name, cells in tables(0, 0)[0].items()}
        return next(exhibits_of(real, real, "sick", "", (), True)).text

    assert "weaker than 0.50 could not be tested" in words(36)
    assert "could not be tested" not in words(400)


def test_a_synthetic_column_without_a_value_is_scored():
    dose = np.arange(100.0)
    real = {"dose": dose, "lab": np.where(dose == 3, 7.0, np.nan), "ill": np.where(dose < 50, "no", "yes")}
    assert transfer_score({**real, "lab": np.full(100, np.nan)}, real, "ill") == 1.0
