"""fedgen says when it splits a user's data at random, and keeps the owners that a file names."""

import json
from unittest.mock import Mock, patch

import pytest
import torch
from torch.utils.data import TensorDataset

import fedgen
from fedgen.basics.notes import Note, Topic, topic_of
from fedgen.data.language.tokenised import Corpus
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.federation.notes.split_notes import pooled_note

SAMPLES = TensorDataset(torch.linspace(0, 1, 80).view(40, 2), torch.arange(40) % 2)
OWNERS = {"train": "aabbcc" * 5, "test": "cxac"}


@pytest.mark.parametrize(
    ("splits", "levels"),
    [("", []), ("train", [Note]), ("train test", []), ("train validation test", [])],
)
def test_a_random_test_set_is_a_note(splits, levels, tiny):
    federation = Federation(tiny(data={"dataset": dict.fromkeys(splits.split(), SAMPLES) or "digits"}))
    assert [type(note) for note in notes(federation) if topic_of(note) == Topic.RANDOM_SPLIT] == levels


def leaf(folder):
    for split, owners in OWNERS.items():
        rows = {user: [row for row, owner in enumerate(owners) if owner == user] for user in owners}
        users = {user: {"x": [[row] for row in own], "y": [row % 2 for row in own]} for user, own in rows.items()}
        (folder / split).mkdir()
        (folder / split / "all.json").write_text(json.dumps({"user_data": users}))
    return {"name": "leaf", "path": str(folder)}, [[3], [], [0, 1]]


def table(folder):
    rows = [f"{owner},{split},{row / 7},{row % 2}" for split in OWNERS for row, owner in enumerate(OWNERS[split])]
    (folder / "t.csv").write_text("\n".join(["user,part,x,y", *rows]))
    dataset = {"name": "table", "path": str(folder / "t.csv"), "label": "y", "client": "user", "test": "part"}
    return dataset, [[2], [], [0, 3]]


def texts(folder):
    for split, owners in OWNERS.items():
        rows = [f"{owner},{split} {row},{row % 2}" for row, owner in enumerate(owners)]
        (folder / f"{split}.csv").write_text("\n".join(["user,text,category", *rows]))
    files = {split: str(folder / f"{split}.csv") for split in OWNERS}
    return {"name": "text", "client": "user", **files}, [[2], [], [0, 3]]


def records(folder):
    dataset = {
        split: [{"x": torch.ones(2) * row, "y": row % 2, "client": owner} for row, owner in enumerate(owners)]
        for split, owners in OWNERS.items()
    }
    return dataset, [[2], [], [0, 3]]


@pytest.mark.ci
@pytest.mark.parametrize("write", [leaf, table, pytest.param(texts, marks=pytest.mark.ci), records])
def test_owners_keep_their_test_samples_or_a_warning_says_that_they_are_pooled(write, tmp_path):
    dataset, expected = write(tmp_path)
    pooled = fedgen.Experiment(data={"dataset": dataset, "clients": 2, "partition": "dirichlet"})
    assert "natural" in pooled_note(Federation(pooled))
    natural = fedgen.Experiment(data={"dataset": dataset})
    federation = Federation(natural)
    assert [tests.tolist() for tests in federation.client_tests] == expected
    assert Topic.RANDOM_SPLIT not in map(topic_of, notes(federation))
    assert not Federation(natural.replace(data={"client_test": 0.2})).client_split.given_tests


@pytest.mark.parametrize(("owners", "expected"), [("bbbaaaax", [1, -1, 0, -1]), ("abababab", None)])
def test_a_test_sequence_of_a_corpus_belongs_to_the_owner_of_all_its_targets(owners, expected, tmp_path):
    tokenizer = Mock(encode=lambda texts, _: [[1, 2, 3]] + [[2, 3]] * (len(texts) - 1), names=lambda _: tuple("0123"))
    for name, users in {"train.csv": "aabb", "test.csv": owners}.items():
        (tmp_path / name).write_text("\n".join(["user,text", *(f"{user},two words" for user in users)]))
    with patch(f"{Corpus.__module__}.tokenizer_of", return_value=tokenizer):
        found = Corpus(train="train.csv", test="test.csv", client="user", length=4).load(tmp_path).test_owner
    assert (None if found is None else found.tolist()) == expected


@pytest.mark.parametrize(("is_short_form", "key"), [(True, "data.test"), (False, "data.dataset")])
def test_the_advice_on_a_test_set_follows_the_form_of_the_settings(is_short_form, key):
    splits = {"train": SAMPLES}
    federation = Federation(
        fedgen.Experiment(data={"clients": 2, **(splits if is_short_form else {"dataset": splits})})
    )
    (note,) = [note for note in notes(federation) if topic_of(note) == Topic.RANDOM_SPLIT]
    assert key in note.rpartition("in that case")[2]
