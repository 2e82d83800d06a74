"""The "other" of merged categories takes new values, but no other spelling or coding of the column."""

import json
import runpy
import shutil
from functools import partial

import pytest

import fedgen
from fedgen.files.table import table_blocks
from fedgen.plugins.tables import table_intake
from fedgen.plugins.tables.table_source import OwnTable
from fedgen.plugins.tables.unknown_categories import near_spellings

HABITS = ["curent", "pipe", "cigar", "pipe", "snuff"] + ["current", "never", "former", "E11", "never"] * 19


def write(path, habits):
    rows = [f"{habit},{20 + row % 50},{'yes' if row % 3 else 'no'}" for row, habit in enumerate(habits)]
    path.write_text("\n".join(["smoker,age,ill", *rows]))
    return path


def train(table, out, **model):
    experiment = fedgen.Experiment(
        data={"dataset": {"name": "table", "path": str(table)}, "clients": 2, "partition": "iid"},
        model={"name": "logistic", **model},
        federation={"rounds": 1},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    return fedgen.run(experiment, out, progress=False)


def rows(habits):
    return [{"smoker": habit, "age": 40} for habit in habits]


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    home = tmp_path_factory.mktemp("habits")
    fedgen.export(train(write(home / "train.csv", HABITS), home / "run").folder, home / "export")
    return home


@pytest.fixture(params=["run", "export", "loader"])
def predict(request, home):
    if request.param == "loader":
        return runpy.run_path(str(home / "export" / "model.py"))["ExportedModel"](home / "export").predict
    return partial(fedgen.predict, home / request.param)


@pytest.mark.ci
@pytest.mark.parametrize("cell", ["Current", "currnet", "NEVER", "formerr"])
def test_a_near_spelling_is_refused(predict, cell):
    with pytest.raises(ValueError, match=f"'{cell}'.*did you mean"):
        predict(rows(["never", cell]))


@pytest.mark.parametrize("cell", ["E12", "e11", "vape"])
def test_another_new_value_gets_an_answer_and_a_warning(predict, cell):
    with pytest.warns(UserWarning, match="'smoker': 1 of 2 cells"):
        assert len(predict(rows(["never", cell]))) == 2


@pytest.mark.parametrize(
    ("unknown", "known", "is_refused"), [(9, 0, False), (10, 0, True), (14, 86, False), (15, 85, True)]
)
def test_unknown_values_need_ten_rows_and_ten_points(predict, unknown, known, is_refused):
    outcome = (
        pytest.raises(ValueError, match=r"'smoker'.*'N'.* 5%")
        if is_refused
        else pytest.warns(UserWarning, match="smoker")
    )
    with outcome:
        predict(rows(["N"] * unknown + ["never"] * known))


def test_the_remedy_is_to_write_other(predict):
    assert len(predict(rows(["other"] * 20))) == 20


def test_a_run_accepts_its_own_categories_without_a_warning(home):
    assert len(fedgen.predict(home / "run", home / "train.csv")) == 100
    assert len(fedgen.predict(home / "run", rows(["pipe", "curent"] * 10))) == 20


def test_skip_leaves_out_the_refused_rows(home):
    for habits in (["never", "Never"], ["never", *["N"] * 10]):
        labels = fedgen.predict(home / "run", rows(habits), skip=True).labels
        assert [*map(bool, labels)] == [habit == "never" for habit in habits]


def test_the_blocks_of_a_file_are_counted_together(home, tmp_path, monkeypatch):
    monkeypatch.setattr(table_intake, "table_blocks", partial(table_blocks, size=200))
    with pytest.warns(UserWarning, match="'smoker'"):
        assert len(fedgen.predict(home / "run", write(tmp_path / "a.csv", ["vape"] * 20 + ["never"] * 200))) == 220
    with pytest.raises(fedgen.SettingError, match="50 of 200 rows"):
        fedgen.predict(home / "run", write(tmp_path / "b.csv", ["N", "never", "never", "never"] * 50))


def test_a_run_without_the_record_reads_its_table_again(home, tmp_path):
    run = shutil.copytree(home / "run", tmp_path / "run")
    (run / "merged_categories.json").unlink()
    preparation = json.loads((run / "preparation.json").read_text())
    del preparation["intake"]["columns"][0]["rare_share"]
    (run / "preparation.json").write_text(json.dumps(preparation))
    assert len(fedgen.predict(run, home / "train.csv")) == 100
    with pytest.raises(fedgen.SettingError, match="'Never'"):
        fedgen.predict(run, rows(["Never"]))


@pytest.mark.parametrize("coding", [str.upper, lambda habit: habit[0]])
def test_start_weights_do_not_swallow_another_coding(home, tmp_path, coding):
    with pytest.raises(fedgen.SettingError, match=r"model\.weights.*'smoker'"):
        train(write(tmp_path / "a.csv", map(coding, HABITS)), tmp_path / "run", weights=str(home / "export"))


def test_a_misspelling_in_test_rows_alone_gets_a_warning(home, tmp_path):
    test = write(tmp_path / "test.csv", ["formr", *HABITS[5:]])
    remarks = OwnTable(path=str(home / "train.csv"), test=str(test)).load(tmp_path).remarks
    assert any("'formr' in test rows alone" in remark for remark in remarks)


def test_a_short_word_is_mistyped_only_by_swapped_or_doubled_letters():
    near = near_spellings(["mael", "hiigh", "car", "cards", "SOF"], ["male", "high", "card", "SFO"])
    assert near == {"mael": "male", "hiigh": "high"}


def test_other_words_are_no_near_spellings():
    pairs = {"Australia": "Austria", "Iraq": "Iran", "hypotension": "hypertension", "type III": "type II", "C#": "C"}
    assert near_spellings(pairs, pairs.values()) == {}
    assert near_spellings(["Zuerich", "new-york"], ["Z\u00fcrich", "New York"]).keys() == {"Zuerich", "new-york"}
