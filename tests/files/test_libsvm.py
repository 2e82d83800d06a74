"""A file of LIBSVM is refused by that name, and times and ratios stay ordinary cells."""

import pytest

from fedgen import Experiment, run
from fedgen.basics.new_data import reading_new_data
from fedgen.errors import SettingError
from fedgen.files.table import read_table

DENSE = "0 1:5.1 2:3.5 3:1.4\n1 1:4.9 2:3.0 3:1.3\n"


def write(folder, text):
    (folder / "rows.txt").write_text(text)
    return folder / "rows.txt"


@pytest.mark.parametrize("header", [True, False])
@pytest.mark.parametrize(
    "text",
    [
        DENSE,
        "0 1:10.5 2:35 3:14\n1 1:22 2:41.2 3:59\n",
        "-1 3:1 11:1 14:1 \r\n+1 5:1 7:1 14:1 \r\n",
        "# made by scikit-learn\n1 0:2e-3 4:-.5\n0\n0 2:7\n",
        "3 qid:1 1:1 2:0.2 # first\n2 qid:1 1:0 2:0.4 # second\n",
        "1,3\t1:12\t2:7\n2\t1:3\t2:9\n",
    ],
)
def test_libsvm_is_refused_by_its_name(text, header, tmp_path):
    with pytest.raises(SettingError, match=r"LIBSVM.*load_svmlight_file"):
        read_table(write(tmp_path, text), header)


@pytest.mark.parametrize(
    "text",
    [
        "1 08:15 12:30 17:45\n0 9:00 13:05 18:10\n",
        "1 08:30 12:30 25:10\n0 09:00 13:00 26:15\n",
        "1 9:30.5 10:12.2 11:01.9\n0 8:10.1 9:59.0 42:00.4\n",
        "1 1:2\n0 1:10\n",
        "1 4:3 16:9\n0 3:2 21:9\n",
        "1 3:1 2:1 5:2\n0 1:1 4:1 7:2\n",
        "1,1:2,2:3,3:1\n0,1:5,2:1,3:4\n",
    ],
)
def test_times_and_ratios_are_cells(text, tmp_path):
    assert len(read_table(write(tmp_path, text), header=False).places) == 2


def test_a_stored_run_reads_its_file_as_before(tmp_path):
    with reading_new_data(False):
        assert read_table(write(tmp_path, DENSE), header=False).columns["1"] == ["1:5.1", "1:4.9"]


def test_a_stored_run_predicts_its_file_as_before(tmp_path):
    path = write(tmp_path, "".join(f"{row % 2} 1:{row % 2} 2:{row % 5} 3:0.5\n" for row in range(60)))
    data = {"dataset": {"name": "table", "path": str(path), "header": False, "label": "0"}, "clients": 2}
    with reading_new_data(False):
        experiment = Experiment(data=data, federation={"rounds": 1}, tracking={"report": False})
        result = run(experiment, tmp_path / "run")
    assert len(result.predict(path)) == 60
