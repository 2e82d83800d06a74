"""MiniLM comes from its publisher on the hub, and gives the numbers that it always gave."""

import tomllib
from pathlib import Path

import numpy as np
import pytest
import torch
from messages import missing
from paths import ROOT

from fedgen import Experiment, run
from fedgen.data.language.embedded_text import EmbeddedSentences
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.files.table import read_columns
from fedgen.models.builtin import minilm
from fedgen.models.builtin.text_encoder import MiniLmEncoder

transformers = pytest.importorskip("transformers", reason='pip install ".[text]" runs this test')

pytestmark = pytest.mark.needs("hub")

PIECES = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "a", "b", "##a", "##b", "ab", ".", *map(str, range(10))]
WIDTH = 12


@pytest.fixture
def small(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A small BERT with random weights takes the place of MiniLM."""
    torch.manual_seed(0)
    sizes = {"hidden_size": WIDTH, "intermediate_size": 24, "num_hidden_layers": 2, "num_attention_heads": 3}
    config = transformers.BertConfig(vocab_size=len(PIECES), initializer_range=0.5, **sizes)
    transformers.BertModel(config).save_pretrained(tmp_path / "small")
    transformers.BertTokenizer({piece: n for n, piece in enumerate(PIECES)}).save_pretrained(tmp_path / "small")
    monkeypatch.setattr(minilm, "minilm_folder", lambda: str(tmp_path / "small"))
    return tmp_path / "small"


@pytest.fixture
def published() -> None:
    try:
        minilm.minilm_folder()
    except SettingError as error:
        if "cannot be reached" not in str(error):
            raise
        pytest.skip(f"it needs a connection: {error}")


def write_csv(path: Path, lines: list[str]) -> None:
    path.write_text("text,category\n" + "\n".join(lines) + "\n")


def test_no_extra_installs_a_model() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    assert {*extras["text"]} <= {*extras["hub"]}


@pytest.mark.ci
def test_embeddings_are_the_mean_pooled_states_of_transformers(small: Path) -> None:
    """Long texts are truncated, and a text cannot spell a special token."""
    texts = ["Abba.", "b", "a b A x. " + 9 * "ab ", "", "[SEP] a\ufffd"]
    rows = [[2, 9, 8, 7, 10, 3], [2, 6, 3], [2, 5, 6, 5, 1, 10, 9, 9, 9, 3], [2, 3], [2, 1, 1, 1, 1, 3]]
    bert = transformers.AutoModel.from_pretrained(small).eval()
    for row, found in zip(rows, MiniLmEncoder(tokens=10, batch=3, layers=(2, 1)).encode(texts), strict=True):
        states = bert(torch.tensor([row]), output_hidden_states=True).hidden_states
        expected = [torch.nn.functional.normalize(states[layer][0].mean(0), dim=0) for layer in (2, 1)]
        torch.testing.assert_close(found, torch.cat(expected))


@pytest.mark.ci
def test_texts_are_encoded_once_and_truncated_ones_are_counted(small: Path, tmp_path: Path) -> None:
    write_csv(tmp_path / "train.csv", ["a b a b a b,x", "a,y", "b,x"])
    write_csv(tmp_path / "test.csv", ["a b,x"])
    for _ in range(2):
        dataset = EmbeddedSentences(train="train.csv", test="test.csv", parameters={"tokens": 6}).load(tmp_path)
        assert dataset.input_shape == (WIDTH,)
        assert not missing(dataset.remarks[0], "train.csv", "1 of 3", "4 words")
    assert len(list((tmp_path / "encoded").iterdir())) == 1


@pytest.mark.ci
def test_minilm_is_trained_under_the_names_of_stored_runs(small: Path, tmp_path: Path) -> None:
    write_csv(tmp_path / "texts.csv", [f"{5 * ('a ', 'b ')[each % 2]},{'ab'[each % 2]}" for each in range(20)])
    experiment = Experiment(
        data={
            "dataset": {"name": "tokenised", "train": "texts.csv", "test": "texts.csv", "length": 8},
            "clients": 2,
            "partition": {"name": "few", "per_class": 3},
        },
        model={"name": "minilm"},
        training={"optimizer": {"name": "adam", "lr": 0.01}},
        federation={"rounds": 5, "cohort": 1.0},
        runtime={"backend": "serial", "data_dir": str(tmp_path)},
        tracking={"report": False},
    )
    result = run(experiment, tmp_path / "run")
    assert result.history["loss"][-1] < 0.9 * result.history["loss"][0]
    names = [*Federation(experiment).learner.model.layout.shapes]
    assert names[0] == "encoder.embeddings.word_embeddings.weight"
    assert names[-3:] == ["encoder.encoder.layer.1.output.LayerNorm.bias", "head.weight", "head.bias"]


@pytest.mark.ci
@pytest.mark.usefixtures("published")
def test_minilm_gives_the_expected_sentence_similarities() -> None:
    food, bread, baby = MiniLmEncoder().encode(
        ["A man is eating food.", "A man is eating a piece of bread.", "The girl is carrying a baby."]
    )
    assert float(food @ bread) == pytest.approx(0.7553, abs=1e-3)
    assert float(food @ baby) == pytest.approx(-0.1050, abs=1e-3)


@pytest.mark.ci
@pytest.mark.usefixtures("published")
@pytest.mark.needs(data=["banking77/minilm.npz", "banking77/train.csv"])
def test_minilm_gives_the_embeddings_that_banking77_comes_with(data_dir: Path) -> None:
    [texts] = read_columns(data_dir / "banking77" / "train.csv", ["text"])
    with np.load(data_dir / "banking77" / "minilm.npz") as file:
        expected = torch.from_numpy(file["x_train"][::200].astype(np.float32))
    assert (MiniLmEncoder().encode(texts[::200]) * expected).sum(1).min() > 0.9999
