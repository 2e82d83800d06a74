"""Files that cannot be used as they are get a message whose remedy works."""

import pytest

from fedgen import SettingError
from fedgen.files.table import read_columns


@pytest.mark.parametrize(
    ("row", "remedy"), [("so so\ta\ta\tb", "delete the surplus cells"), ("so so\ta", "add the missing")]
)
def test_uneven_rows_are_told_to_be_evened(row, remedy, tmp_path):
    (path := tmp_path / "notes.tsv").write_text("\n".join(["text\tvote\tcategory", *["fine\ta\tb"] * 3, row]))
    with pytest.raises(SettingError, match=f"line 5.*{remedy}"):
        read_columns(path, ["text", "category"])
