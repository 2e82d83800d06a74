"""A table becomes the same samples without a schema, with the one that is drafted of it, and at a participant."""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from data_files import load, write
from messages import missing

from fedgen.contracts.dataset import Dataset
from fedgen.data.preparation import Preparation, read_labelled
from fedgen.errors import SettingError
from fedgen.plugins.tables.cells import cells_of
from fedgen.plugins.tables.drafting.describe import describe_data
from fedgen.plugins.tables.drafting.draft import draft_schema

ROWS = 60

STAYS = [f"{1 + row * row % 23}.{row % 7}" for row in range(ROWS)]


def table(folder: Path, columns: Mapping[str, Sequence[str]], name: str = "table.csv") -> Path:
    """The cells of each column come in turns, behind a column of ages."""
    rows = [[str(20 + row * 7 % 41), *(own[row % len(own)] for own in columns.values())] for row in range(ROWS)]
    return write(folder, name, [";".join(cells) for cells in (["age", *columns], *rows)])


def with_draft(path: Path, label: str, **settings: Any) -> Dataset:
    write(path.parent, "own.toml", str(draft_schema(path, label)))
    return load(path.parent, "table", schema="own.toml", **settings)


def at_participant(server: Dataset, path: Path) -> Dataset:
    return read_labelled(Preparation.read(Preparation.of(server).record(), "it"), path, path.parent, server.schema)


@pytest.mark.parametrize(
    ("name", "cells", "label"),
    [
        ("ward", ["x", "", "b", "A", "b"], ["ill", "well"]),
        ("ward", ["x", "NA", "b", "A", "Z"], ["ill", "well"]),
        ("ward", ["x", "NA", "b", "?", ""], ["ill", "well"]),
        ("ward", ["10", "2", "1", "2", "2"], ["ill", "well"]),
        ("ward", ["10", "2", "", "2", "1"], ["ill", "well"]),
        ("ward", ["1E5", "2E3", "101", "3E1", "3E1"], ["ill", "well"]),
        ("icd9", ["250.01", "038.9", "401.9", "V58.1", "428"], ["ill", "well"]),
        ("only", ["7 kg"], STAYS),
        ("only", ["heart"], STAYS),
        ("ward", ["a", "b", "c", "a", "a"], ["ja", "nein", "nein", "Ja"]),
        ("ward", ["a", "b", "c", "a", "a"], ["Yes", "no", "no"]),
    ],
)
def test_features_and_classes_have_one_order(name: str, cells: list[str], label: list[str], tmp_path: Path) -> None:
    path = table(tmp_path, {name: cells, "outcome": label})
    alone = load(tmp_path, "table", missing="category", kind="numbers" if label is STAYS else "classes")
    declared = with_draft(path, "outcome")
    assert alone.schema is not None
    assert declared.schema is not None
    assert (declared.schema.features, declared.classes) == (alone.schema.features, alone.classes)
    assert torch.equal(declared.x, alone.x)
    assert torch.equal(declared.y, alone.y)
    assert alone.places is not None
    for server in (alone, declared):
        own = at_participant(server, path)
        assert torch.equal(own.x[alone.places.numbers].float(), alone.x)
        assert torch.equal(own.y[alone.places.numbers], alone.y)


def test_a_declared_constant_column_is_checked_and_round_trips(tmp_path: Path) -> None:
    data = with_draft(table(tmp_path, {"only": ["heart"], "stay": STAYS}), "stay")
    assert data.schema is not None
    assert {*cells_of(data.schema, data.x.numpy(), data.y.numpy())["only"].tolist()} == {"heart"}
    assert load(tmp_path, "table", schema="own.toml", keep=["only"]).x.shape[1] == 2
    assert load(tmp_path, "table", schema="own.toml", reading=2).x.shape[1] == 2
    table(tmp_path, {"only": ["heart", "lung"], "stay": STAYS})
    with pytest.raises(SettingError, match="column 'only' has 'lung'"):
        load(tmp_path, "table", schema="own.toml")


@pytest.mark.parametrize("has_schema", [False, True])
def test_sites_do_not_learn_a_missing_value_code_as_a_target(has_schema: bool, tmp_path: Path) -> None:
    path = table(tmp_path, {"stay": STAYS})
    server = with_draft(path, "stay") if has_schema else load(tmp_path, "table", kind="numbers")
    own = table(tmp_path, {"stay": [*STAYS[:29], "999"]}, "own.csv")
    with pytest.raises(SettingError, match=r"line 31 and 1 more: column 'stay' has '?999"):
        at_participant(server, own)


def test_participants_leave_out_rows_without_a_label_as_training_does(tmp_path: Path) -> None:
    path = table(tmp_path, {"outcome": ["ill", "well", "", "well", "NA"]})
    assert len(at_participant(load(tmp_path, "table", missing="drop"), path).y) == 36
    with pytest.raises(SettingError, match=r"line 4 and 23 more.*'outcome'"):
        at_participant(load(tmp_path, "table", missing="mean"), path)


@pytest.mark.parametrize("name", ["icd9", "ICD-9 code", "drg", "main_dx"])
def test_diagnosis_codes_are_categories(name: str, tmp_path: Path) -> None:
    table(tmp_path, {name: ["250.01", "038.9", "401.9"], "outcome": ["ill", "well"]})
    assert load(tmp_path, "table").x.shape[1] == 4


@pytest.mark.ci
@pytest.mark.parametrize("name", ["phone", "Telefon", "account", "phone number", "zip"])
def test_phone_numbers_and_many_postcodes_are_not_amounts(name: str, tmp_path: Path) -> None:
    rows = [f"{20 + row * 7 % 41},{41_000 + row % 1100 * 13},{'ab'[row % 2]}" for row in range(2400)]
    write(tmp_path, "table.csv", [f"age,{name},outcome", *rows])
    assert load(tmp_path, "table").x.shape[1] == 1
    assert load(tmp_path, "table", keep=[name]).x.shape[1] == 2


@pytest.mark.parametrize(
    ("cells", "said"),
    [
        (["84 kg", "70", "71"], "has '84 kg', and numbers such as '70' elsewhere"),
        (["2024-03-05", "45100", "45101"], "has '2024-03-05', and numbers such as '45100' elsewhere"),
    ],
)
def test_both_forms_of_a_column_are_named(cells: list[str], said: str, tmp_path: Path) -> None:
    table(tmp_path, {"own": cells, "sick": "ny"})
    with pytest.raises(SettingError) as error:
        load(tmp_path, "table")
    assert said in str(error.value)


def test_many_future_births_give_one_note(tmp_path: Path) -> None:
    """As spreadsheets make them of years with two digits."""
    table(tmp_path, {"born": [f"{2930 + row if row < 20 else 1930 + row}-03-01" for row in range(ROWS)], "sick": "ny"})
    (remark,) = load(tmp_path, "table").remarks
    assert not missing(remark, "'born' has 2930-03-01", "20 rows", "future")


@pytest.mark.ci
def test_births_after_all_other_days_are_named(tmp_path: Path) -> None:
    """Of somebody who came in 2015, 24 is 1924."""
    born = [f"13.03.{20 + row}" for row in range(ROWS)]
    table(tmp_path, {"born": born, "admitted": ["14.05.2012", "21.06.2015"], "sick": "ny"})
    (remark,) = load(tmp_path, "table").remarks
    assert "'born' has days after all of 'admitted'" in remark
    table(tmp_path, {"born": born[20:], "admitted": ["14.05.2012", "21.06.2015"], "sick": "ny"})
    assert not load(tmp_path, "table").remarks


def test_an_empty_column_is_described_as_one(tmp_path: Path) -> None:
    overview = describe_data(table(tmp_path, {"notes": [""], "sick": "ny"})).overview
    assert overview[1].becomes == "left out: no value"


def test_a_censored_number_in_new_rows_is_reported(tmp_path: Path) -> None:
    table(tmp_path, {"crp": STAYS, "sick": "ny"})
    own = at_participant(
        load(tmp_path, "table"), table(tmp_path, {"crp": ["<2", *STAYS[:29]], "sick": "ny"}, "own.csv")
    )
    assert own.remarks == ("column 'crp' has '<2' or the like in 2 rows, read as the number alone",)


def test_missing_yes_no_values_are_imputed_with_a_fraction(tmp_path: Path) -> None:
    table(tmp_path, {"smoker": ["ja", "nein", "nein", "", "nein"], "sick": "ny"})
    becomes = load(tmp_path, "table", missing="mean").overview[1].becomes
    assert re.fullmatch(r"1 feature, missing values are imputed with the mean, [123]\d % ja", becomes)
