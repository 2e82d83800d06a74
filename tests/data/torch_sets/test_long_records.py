"""One long text does not multiply the memory of the others, and changes neither batches nor hashes."""

import pickle
import traceback

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from language_models import CHAT, TEXTS, save_language_models, write_jsonl
from torch.nn.functional import cross_entropy

from fedgen import Experiment, lazy_samples, load_data, run
from fedgen.basics.ragged_rows import RaggedRows
from fedgen.lazy_samples import is_ragged, stored_bytes

ROWS = st.lists(st.lists(st.integers(-100, 50), max_size=5), min_size=1, max_size=6)


@given(ROWS, st.booleans(), st.lists(st.integers(0, 5), max_size=8))
def test_ragged_rows_equal_padded_ones(rows, has_pairs, numbers):
    channels, padding = ([rows, rows[::-1]], [7, 0]) if has_pairs else ([rows], [7])
    padded = [
        [[*row, *[token] * (6 - len(row))] for row in each] for each, token in zip(channels, padding, strict=True)
    ]
    expected = torch.tensor(padded).transpose(0, 1).squeeze(1)
    chosen = torch.tensor(numbers, dtype=torch.int64) % len(rows)
    ragged = pickle.loads(pickle.dumps(RaggedRows.of(channels, padding, 6)))
    assert ragged.shape == expected.shape
    assert torch.equal(ragged.index_select(0, chosen), expected[chosen])
    assert torch.equal(ragged.mapped(torch.neg).index_select(0, chosen), -expected[chosen])


COUNT, LONGEST = 800, 48
LENGTHS = [LONGEST if number == 70 else 1 + number % 3 for number in range(COUNT)]


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    pytest.importorskip("peft", reason='pip install ".[hub]" runs this test')
    folder = save_language_models(tmp_path_factory.mktemp("models"))
    texts = [" ".join(f"w{(number + place) % 12}" for place in range(length)) for number, length in enumerate(LENGTHS)]
    turns = [[{"role": "user", "content": text}, {"role": "assistant", "content": text[:2]}] for text in texts]
    write_jsonl(folder / "train.jsonl", [{"messages": messages} for messages in turns])
    rows = [f"{text},w1,{'xy'[number % 2]}" for number, text in enumerate(texts)]
    (folder / "texts.csv").write_text("\n".join(["text,second,category", *rows]))
    return folder


def records(label):
    tokens = [[9 + (number + place) % 12 for place in range(1 + length)] for number, length in enumerate(LENGTHS)]
    samples = [{"input_ids": ids, **({"labels": label(ids)} if label else {})} for ids in tokens]
    return {"train": samples, "test": samples[:400]} if label else {"train": samples}


def fit(model, loader, context):
    optimizer = context.optimizer(model)
    for x, y in loader:
        optimizer.zero_grad()
        cross_entropy(model(x).flatten(0, 1), y.flatten()).backward()
        optimizer.step()


def evaluate(model, loader, context):
    return {"tokens": sum(int((y >= 0).sum()) for _, y in loader), "first": int(loader.dataset[0][1][0])}


def compute_loss(model, batch):
    return cross_entropy(model(input_ids=batch[0]).logits.flatten(0, 1), batch[1].flatten())


CONVERSATIONS = {"dataset": CHAT | {"test": 0.5, "max_new_tokens": 2}}
SENTENCES = TEXTS | {"test": 0.5, "length": 60}
CASES = {
    "causal": ("llama", records(None), {}),
    "classes": ("sentiment", records(lambda ids: ids[0] % 2), {}),
    "tags": ("sentiment", records(lambda ids: [token % 3 for token in ids]), {}),
    "answers": ("t5", records(lambda ids: ids[:2]), {}),
    "loops": ("llama", records(list), {"training": {"fit": fit, "evaluate": evaluate}}),
    "private": ("llama", records(None), {"privacy": {"unit": "sample", "epsilon": 8.0, "noise": "repeatable"}}),
    "local_tests": ("llama", records(None) | {"client_test": 0.1}, {"training": {"method": "ditto"}}),
    "chat": ("llama", CONVERSATIONS, {}),
    "chat_answers": ("t5", CONVERSATIONS, {}),
    "chat_own_loss": ("llama", CONVERSATIONS, {"training": {"compute_loss": compute_loss}}),
    "tokenised": ("sentiment", {"dataset": SENTENCES}, {}),
    "pairs": ("sentiment", {"dataset": SENTENCES | {"text_pair": "second"}}, {}),
}


@pytest.mark.release(unless=["causal", "private", "chat_answers"])
@pytest.mark.needs("hub")
@pytest.mark.parametrize("case", CASES)
def test_unpadded_tokens_train_alike_and_are_never_padded_all_at_once(case, models, tmp_path, monkeypatch):
    name, data, tables = CASES[case]
    experiment = Experiment(
        data=data | {"clients": 4, "partition": "iid", "validation": 0.1},
        model={"name": str(models / name)},
        training={"steps": 2, "batch_size": 4} | tables.get("training", {}),
        privacy=tables.get("privacy", {}),
        federation={"rounds": 1},
        runtime={"backend": "serial", "data_dir": str(models)},
    )
    padded_data, padded = load_data(experiment), run(experiment, tmp_path / "padded")

    # The limits are scaled down to these data.
    monkeypatch.setattr(lazy_samples, "PADDED_BYTES", 0)
    monkeypatch.setattr(lazy_samples, "MOST_PADDING", 2)
    monkeypatch.setattr(lazy_samples.chunk_slices, "__defaults__", (64 * LONGEST,))
    monkeypatch.setattr("fedgen.clients.evaluate.DECODED_TOKENS", 64 * LONGEST)
    monkeypatch.setattr("fedgen.server.run.trained.scoring.INPUT_NUMBERS", 64 * LONGEST)
    index_select, large_reads = RaggedRows.index_select, []

    def select_few(self, dim, numbers):
        if len(numbers) > COUNT // 3:
            large_reads.append(traceback.extract_stack(limit=10))
        return index_select(self, dim, numbers)

    monkeypatch.setattr(RaggedRows, "index_select", select_few)
    dataset, result = load_data(experiment), run(experiment, tmp_path / "ragged")
    assert not large_reads, "".join(large_reads[0].format())
    assert is_ragged(dataset.x)
    assert 2 * stored_bytes([dataset.x, dataset.y]) < stored_bytes([padded_data.x, padded_data.y])
    assert (dataset.sha256, result.sha256) == (padded_data.sha256, padded.sha256)
    assert result.metrics == pytest.approx(padded.metrics)
    assert result.warnings == padded.warnings
