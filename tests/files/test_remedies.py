"""Files that cannot be used as they are get a message whose remedy works."""

import numpy as np
import pytest

import fedgen
from fedgen import Experiment, SettingError
from fedgen.files.table import read_columns
from fedgen.server.cli import main


@pytest.mark.parametrize(
    ("row", "remedy"), [("so so\ta\ta\tb", "delete the surplus cells"), ("so so\ta", "add the missing")]
)
def test_uneven_rows_are_told_to_be_evened(row, remedy, tmp_path):
    (path := tmp_path / "notes.tsv").write_text("\n".join(["text\tvote\tcategory", *["fine\ta\tb"] * 3, row]))
    with pytest.raises(SettingError, match=f"line 5.*{remedy}"):
        read_columns(path, ["text", "category"])


@pytest.mark.parametrize("name", ["table", "text"])
def test_several_label_columns_are_told_where_they_can_be_predicted(name):
    with pytest.raises(SettingError, match=r"(?<!\.)data\.dataset\.label: .*TensorDataset.*features"):
        Experiment(data={"dataset": {"name": name, "label": ["next", "later"]}})


def test_several_targets_in_an_archive_need_the_array_targets(tiny, run_in, tmp_path):
    x = np.random.default_rng(0).normal(size=(60, 3))
    data = {"dataset": {"name": "features", "path": str(tmp_path / "loads.npz")}, "clients": 4}
    np.savez(tmp_path / "loads.npz", x_train=x, y_train=x[:, :2])
    with pytest.raises(SettingError, match='the array targets = "numbers"'):
        fedgen.load_data(Experiment(data=data))
    np.savez(tmp_path / "loads.npz", x_train=x, y_train=x[:, :2], targets="numbers")
    result = run_in(tiny(data=data, model={"loss": "mean_squared_error", "metrics": ["r_squared"]}))
    assert result.predict(x).values.shape == (60, 2)


def test_excels_limit_is_checked_before_the_generator_is_opened(tmp_path, capsys):
    pytest.importorskip("openpyxl")
    assert main(["sample", str(tmp_path / "none"), "--n", "1048576", "--out", str(tmp_path / "rows.xlsx")]) == 2
    assert "1,048,576 rows" in capsys.readouterr().err
