"""Text to embeddings: the data set text with an encoder of the user's."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from fedgen.data.language.embedded_text import EmbeddedSentences
from fedgen.errors import SettingError

OWN = """
class Lengths:
    def encode(self, texts):
        import numpy as np
        return np.array([[len(text), text.count("a"), 1.0] for text in texts])

class Wrong:
    def encode(self, texts):
        import numpy as np
        return np.zeros(3)
"""


def write_csv(folder: Path, name: str, lines: list[str]) -> None:
    (folder / name).write_text("text,category\n" + "\n".join(lines) + "\n")


def test_text_files_are_encoded_once(
    tmp_path: Path, user_module: Callable[[str, str], Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    user_module("own_text", OWN)
    write_csv(tmp_path, "train.csv", ["banana,fruit", '"a, quoted",other', "kiwi,fruit"])
    write_csv(tmp_path, "test.csv", ["fig,fruit"])
    source = EmbeddedSentences(train="train.csv", test="test.csv", encoder="own_text:Lengths", norm=None)
    dataset = source.load(tmp_path)
    assert dataset.x.tolist() == [[6, 3, 1], [9, 1, 1], [4, 0, 1]]
    assert dataset.classes == ("fruit", "other")
    assert dataset.y.tolist() == [0, 1, 0]
    monkeypatch.setattr("fedgen.data.language.embedded_text._encode_splits", lambda *_: pytest.fail("encoded again"))
    assert source.load(tmp_path).sha256 == dataset.sha256


def test_an_error_about_a_test_label_names_the_test_file(tmp_path: Path) -> None:
    (tmp_path / "banking77").mkdir()
    write_csv(tmp_path, "banking77/test.csv", ["my card is lost,lost_card"])
    write_csv(tmp_path, "fruit.csv", ["banana,fruit", "stone,other", "kiwi,fruit"])
    with pytest.raises(SettingError, match=r"fruit\.csv.*banking77/test\.csv.*'lost_card'"):
        EmbeddedSentences(train="fruit.csv", test="banking77/test.csv").load(tmp_path)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"train": "none.csv"}, r"data\.dataset\.train = 'none\.csv' does not exist; looked for .*runtime\.data_dir"),
        ({"label": "intent"}, r"train\.csv has no column 'intent'; did you mean 'text'\?"),
        ({"encoder": "own_text:Wrong"}, r"'own_text:Wrong' gives \(3,\).*expected one row of numbers a text"),
        ({"encoder": "minilms"}, "text_encoder 'minilms' is not known: .*minilm"),
    ],
    ids=["file", "column", "shape", "name"],
)
def test_text_that_cannot_be_read_is_explained(
    changes: dict[str, Any], message: str, tmp_path: Path, user_module: Callable[[str, str], Path]
) -> None:
    user_module("own_text", OWN)
    for name in ("train.csv", "test.csv"):
        write_csv(tmp_path, name, ["banana,fruit"])
    with pytest.raises(SettingError, match=message):
        EmbeddedSentences(**{"train": "train.csv", "test": "test.csv", "encoder": "own_text:Lengths", **changes}).load(
            tmp_path
        )
