"""A 7, 8 or 9 is a missing-value code only beside consecutive answers, and no class vanishes without a warning."""

import pytest

import fedgen
from fedgen.basics.notes import WarningNote
from fedgen.server.cli import main


def load(folder, values=(0, 1), labels=("no", "yes"), **keys):
    rows = [f"{row / 7:.2f},{values[row % len(values)]},{labels[row // 7 % len(labels)]}" for row in range(420)]
    (folder / "all.csv").write_text("\n".join(["load,memory,group", *rows]))
    dataset = {"name": "table", "path": str(folder / "all.csv"), "label": "group", **keys}
    data = fedgen.load_data(fedgen.Experiment(data={"dataset": dataset, "standardise": False}))
    return data, " ".join(remark for remark in data.remarks if isinstance(remark, WarningNote))


@pytest.mark.parametrize(
    ("values", "keys", "is_kept", "is_mentioned"),
    [
        ([2, 4, 8], {}, True, True),
        ([1, 2, 4, 9], {}, True, True),
        ([2, 4, 6, 8], {}, True, False),
        ([1, 2, 9], {}, False, False),
        ([2, 4, 8], {"reading": 5}, False, False),
    ],
)
def test_a_feature_keeps_a_number_beside_gaps(tmp_path, values, keys, is_kept, is_mentioned):
    data, warnings = load(tmp_path, values, **keys)
    assert (data.x[:, 1].max() == values[-1], bool(warnings)) == (is_kept, not is_kept)
    assert (f"{values[-1]} kept" in data.overview[1].becomes) == is_mentioned


@pytest.mark.parametrize("labels", [[1, 4, 7], [*range(-1, 25)], [1, 2, 3, 4, 9], [0, 1, 99], [-9, 0, 1], [1, 2, 999]])
def test_labels_stay_classes(tmp_path, labels):
    data, warnings = load(tmp_path, labels=labels)
    assert (data.classes, warnings) == (tuple(map(str, labels)), "")


def test_only_a_setting_makes_a_class_a_missing_value(tmp_path):
    data, _ = load(tmp_path, labels=[0, 1, 8], same={"group": {"8": ""}}, missing="drop")
    assert data.classes == ("0", "1")


def test_a_drafted_schema_keeps_the_classes(tmp_path):
    load(tmp_path, labels=[1, 2, 3, 4, 9])
    schema = tmp_path / "schema.toml"
    assert main(["describe", str(tmp_path / "all.csv"), "--label", "group", "--out", str(schema)]) == 0
    data, _ = load(tmp_path, labels=[1, 2, 3, 4, 9], schema=str(schema))
    assert data.classes == ("1", "2", "3", "4", "9")


def test_an_earlier_reading_leaves_such_a_class_out_with_a_warning(tmp_path):
    data, warnings = load(tmp_path, labels=[0, 1, 8], reading=6)
    assert data.classes == ("0", "1")
    assert "'group' has 8 in 140 rows" in warnings
    assert "left out" in warnings


def test_a_class_whose_rows_are_all_dropped_gets_a_warning(tmp_path):
    data, warnings = load(tmp_path, [*range(14), *[""] * 7], "abc", missing="drop")
    assert data.classes == ("a", "b")
    assert "label 'c'" in warnings


@pytest.mark.parametrize(
    ("labels", "is_warned"), [(["EU", "AS", "NA"], True), ([0, 1, "NA"], False), (["a", "b", ""], False)]
)
def test_a_word_for_a_missing_value_gets_a_warning_among_class_names(tmp_path, labels, is_warned):
    data, warnings = load(tmp_path, labels=labels, missing="mark")
    assert (len(data.classes), bool(warnings), "label 'NA'" in warnings) == (2, is_warned, is_warned)


def test_new_rows_keep_the_number_that_training_has_kept(tmp_path):
    data, _ = load(tmp_path, [-60, 2, 4, 8])
    (new,) = data.intake.read(tmp_path / "all.csv", False, tmp_path)
    assert sorted({*new.x[:, 1].tolist()}) == [-60, 2, 4, 8]
