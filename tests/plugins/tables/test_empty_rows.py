"""New samples keep their rows, also where one has nothing in it: it gets a prediction, or an error that names it."""

import json
from collections.abc import Callable, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn

from fedgen.data.preparation import Preparation, read_labelled
from fedgen.errors import SettingError
from fedgen.files.table import table_blocks
from fedgen.plugins.tables.table_source import OwnTable
from fedgen.server.exports.export_model import export_model
from fedgen.server.exports.standalone import load
from fedgen.server.run.result import Result
from fedgen.server.run.start import run
from fedgen.settings.experiment import Experiment

Tiny = Callable[..., Experiment]

ROWS = [f"{20 + each % 40};{60 + each % 9};{'yn'[each % 2]}" for each in range(40)]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("runs")


def trained(tiny: Tiny, folder: Path, missing: str) -> Result:
    (folder / "table.csv").write_text("\n".join(["age;weight;sick", *ROWS]))
    dataset = {"name": "table", "path": str(folder / "table.csv"), "missing": missing}
    return run(tiny(data={"dataset": dataset, "clients": 2}, federation={"cohort": 2}), folder / missing)


@pytest.fixture(scope="module")
def filling(tiny: Tiny, folder: Path) -> Result:
    """A model that fills gaps with the mean."""
    return trained(tiny, folder, "mean")


@pytest.fixture(scope="module")
def strict(tiny: Tiny, folder: Path) -> Result:
    return trained(tiny, folder, "refuse")


class Bag(nn.Module):
    """The mean of two numbers that each token has."""

    def __init__(self) -> None:
        super().__init__()
        self.numbers = nn.EmbeddingBag(300, 2)

    def forward(self, x: Tensor) -> Tensor:
        found: Tensor = self.numbers(x)
        return found


@pytest.fixture(scope="module")
def tokens(tiny: Tiny, folder: Path) -> Result:
    lines = [f"a good day {each},praise\na bad week {each},blame" for each in range(9)]
    (folder / "texts.csv").write_text("\n".join(["text,category", *lines]))
    byte_pairs = {"tokenizer": "byte_pairs", "parameters": {"files": [f"{folder}/texts.csv:text"], "pairs": 9}}
    files = {"train": str(folder / "texts.csv"), "test": str(folder / "texts.csv")}
    dataset = {"name": "tokenised", **files, **byte_pairs, "length": 12}
    data = {"dataset": dataset, "clients": 2}
    return run(tiny(data=data, model={"name": f"{__name__}:Bag"}, federation={"cohort": 2}), folder / "tokens")


@pytest.mark.ci
@pytest.mark.parametrize(
    ("lines", "rows"),
    [
        (["50;70", ";", "44;71"], ["50;70", "", "44;71"]),
        (["50;70", "", "44;71"], ["50;70", "", "44;71"]),
        ([";", "", "44;71"], ["", "", "44;71"]),
        (["50;70", ";", "", '"";""', " ; ", ""], ["50;70"]),
        (["50;70", "44;71", "45;"], ["50;70", "44;71", "45;"]),
        (["", "50;70", "", "44;71", "", "45;72", ""], ["50;70", "44;71", "45;72"]),
    ],
    ids=["separators", "an empty line", "at the start", "at the end", "a single cell", "behind every row"],
)
def test_every_row_of_a_table_has_its_prediction(
    lines: Sequence[str], rows: Sequence[str], filling: Result, tmp_path: Path
) -> None:
    (tmp_path / "new.csv").write_text("\n".join(["age;weight", *lines]))
    found = filling.predict(tmp_path / "new.csv")
    cells = [dict(zip(["age", "weight"], f"{row};".split(";"), strict=False)) for row in rows]
    expected = filling.predict([{"age": "", "weight": "", **each} for each in cells])
    np.testing.assert_array_equal(found.probabilities, expected.probabilities)


@pytest.mark.ci
def test_a_row_that_cannot_be_predicted_is_named_or_skipped(strict: Result, tmp_path: Path) -> None:
    (tmp_path / "new.csv").write_text("age;weight\n50;70\n;\n44;71\n\n45;70\n")
    with pytest.raises(SettingError, match=r"new\.csv, line 3 and 1 more.*'age'"):
        strict.predict(tmp_path / "new.csv")
    assert [bool(label) for label in strict.predict(tmp_path / "new.csv", skip=True).labels] == [1, 0, 1, 0, 1]


@pytest.mark.ci
def test_a_wrong_number_leaves_the_others_as_they_are(filling: Result, tmp_path: Path) -> None:
    """Also beside decimal commas and units, and where a row has nothing but marks."""
    (tmp_path / "right.csv").write_text("age;weight\n50;70,5\n44;71,5\n")
    expected = filling.predict(tmp_path / "right.csv").probabilities
    for wrong in ("44;old", "44;3 €", "--;--"):
        (tmp_path / "new.csv").write_text(f"age;weight\n50;70,5\n{wrong}\n44;71,5\n")
        with pytest.raises(SettingError, match=r"line 3: column '\w+' has '(old|3 €|--)'; expected a number"):
            filling.predict(tmp_path / "new.csv")
        found = filling.predict(tmp_path / "new.csv", skip=True)
        np.testing.assert_array_equal(found.probabilities[[0, 2]], expected)
        assert not found.labels[1]


@pytest.mark.ci
def test_parquet_keeps_rows_without_cells(filling: Result, tmp_path: Path) -> None:
    arrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    parquet.write_table(arrow.table({"age": [50, None, 44], "weight": [70, None, 71]}), tmp_path / "new.parquet")
    assert all(filling.predict(tmp_path / "new.parquet").labels)


@pytest.mark.ci
@given(
    st.lists(st.sampled_from(["1;2", "3;", ";", '"";""', ""]), min_size=3, max_size=60),
    st.integers(20, 60),
    st.integers(0, 40),
)
@settings(max_examples=100)
def test_long_files_keep_blank_rows_as_short_ones_do(lines: list[str], size: int, cleared: int) -> None:
    lines = ["5;6", "7;8", *lines, "9;1"]
    with TemporaryDirectory() as folder:
        path = Path(folder) / "table.csv"
        path.write_text("\n".join(["a;b", *lines, *[";"] * cleared, "", ""]))
        found = [place for each in table_blocks(path, size=size, blank_rows=True) for _, place in each.places]
    assert found == [*range(2, len(lines) + 2)]


def test_a_training_file_has_no_empty_samples(folder: Path, tmp_path: Path) -> None:
    (tmp_path / "table.csv").write_text("\n".join(["age;weight;sick", *ROWS]))
    preparation = Preparation.of(OwnTable(path="table.csv", missing="mean").load(tmp_path).single())
    (tmp_path / "own.csv").write_text("age;weight;sick\n50;70;y\n;;\n\n44;71;n\n")
    assert len(read_labelled(preparation, tmp_path / "own.csv", tmp_path).x) == 2


@pytest.mark.ci
@pytest.mark.parametrize(
    ("name", "content", "line"),
    [
        ("new.txt", "a good day\n\na bad\u2028week\n\n", 2),
        ("new.csv", "id,text\n7,a good day\n8,\n9,a bad week\n", 3),
        ("one.csv", "text\na good day\n\na bad week\n\n", 3),
        ("new.tsv", "id\ttext\n7\ta good day\n\t\n9\ta bad week\n", 3),
    ],
)
def test_a_text_without_words_is_named_or_skipped(
    name: str, content: str, line: int, tokens: Result, tmp_path: Path
) -> None:
    (tmp_path / name).write_text(content)
    with pytest.raises(SettingError, match=rf"line {line}: the text is empty; fill it, or skip such rows"):
        tokens.predict(tmp_path / name)
    assert [bool(label) for label in tokens.predict(tmp_path / name, skip=True).labels] == [True, False, True]


@pytest.mark.release
def test_samples_in_memory_keep_their_places_too(tokens: Result, strict: Result, tmp_path: Path) -> None:
    with pytest.raises(SettingError, match="data, line 2: the text is empty"):
        tokens.predict(["a good day", " "])
    found = tokens.predict(["a good day", "", None, "a bad week"], skip=True)
    assert [bool(label) for label in found.labels] == [True, False, False, True]
    exported = load(export_model(tokens.folder, tmp_path / "exported"))
    with pytest.raises(ValueError, match="text 2 is empty"):
        exported.predict(["a good day", ""])
    assert len(strict.predict([{"age": 50, "weight": 70}, {"age": None}], skip=True)) == 2


@pytest.mark.ci
def test_invalid_numbers_are_named_or_skipped(tiny: Tiny, tmp_path: Path) -> None:
    generator = np.random.default_rng(0)
    x = generator.normal(size=(40, 3)).astype(np.float32)
    np.savez(tmp_path / "data.npz", x_train=x, y_train=x[:, 0] > 0, x_test=x, y_test=x[:, 0] > 0)
    dataset = {"name": "features", "path": str(tmp_path / "data.npz")}
    result = run(tiny(data={"dataset": dataset, "clients": 2}, federation={"cohort": 2}), tmp_path / "run")
    x[1, 2] = np.nan
    np.savez(tmp_path / "new.npz", x=x[:3])
    for data in (tmp_path / "new.npz", x[:3]):
        with pytest.raises(SettingError, match=r"sample 2.*NaN.*skip"):
            result.predict(data)
        found = result.predict(data, skip=True)
        assert [bool(label) for label in found.labels] == [True, False, True]
        assert "1 of 3 samples have no prediction" in json.dumps(found.remarks)
    with pytest.raises(ValueError, match="sample 2 has NaN or infinite values"):
        load(export_model(result.folder, tmp_path / "exported")).predict(x[:3])
