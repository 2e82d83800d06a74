"""Records as a tokenizer makes them for the models of `language_models`, and what transformers does with them."""

import random

import torch
from language_models import WORDS, word_tokenizer

from fedgen import Experiment

RATE = 0.5


def texts(count, seed=0):
    lot = random.Random(seed)
    return [" ".join(lot.choices(WORDS, k=lot.randint(2, 9))) for _ in range(count)]


def tagged(count, seed=0):
    """The special tokens have no tag, and a word has one of three."""
    encoded = map(word_tokenizer(pairs=True), texts(count, seed))
    return [{**each, "labels": [-100, *(token % 3 for token in each["input_ids"][1:-1]), -100]} for each in encoded]


def padded(records, side="right", token=0, label=-100):
    """Pad all lists to one length, as a tokenizer and a collator do."""
    width = 2 + max(len(value) for record in records for value in record.values() if isinstance(value, list))

    def pad(key, value):
        if not isinstance(value, list):
            return value
        filling = [{"input_ids": token, "labels": label}.get(key, 0)] * (width - len(value))
        return [*value, *filling] if side == "right" else [*filling, *value]

    return [{key: pad(key, value) for key, value in record.items()} for record in records]


def collated(records, token=0):
    rows = padded(records, token=token)
    return {"labels" if key == "label" else key: torch.tensor([row[key] for row in rows]) for key in rows[0]}


def one_step(records, model, **tables):
    """One client takes one step of SGD on all records, which are also the test set."""
    data = {"train": records, "test": records, "clients": 1, "validation": 0.0}
    return Experiment(
        data=data | tables.get("data", {}),
        model=model if isinstance(model, dict) else {"name": model},
        training={"optimizer": {"name": "sgd", "lr": RATE}, "batch_size": 32, "steps": 1} | tables.get("training", {}),
        federation={"rounds": 1} | tables.get("federation", {}),
        runtime={"backend": "serial"},
        tracking={"report": False},
    )


def assert_step_of_transformers(result, model, batch):
    """Train the initial model, and compare its weights and its loss with the run's."""
    model.train()(**batch).loss.backward()
    torch.optim.SGD(model.parameters(), lr=RATE).step()
    trained = result.model().state_dict()
    for name, weight in model.state_dict().items():
        torch.testing.assert_close(trained[name], weight, atol=1e-4, rtol=1e-4)
    torch.testing.assert_close(result.metrics["loss"], model.eval()(**batch).loss.item(), atol=1e-3, rtol=1e-3)
