"""What clients keep, against a plain dictionary; memory that is used again."""

import tempfile
from pathlib import Path
from unittest.mock import patch

import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from fedgen.parameters import Tensors
from fedgen.server.store.per_client import client_store
from fedgen.server.store.per_client.client_store import ClientStore
from fedgen.server.store.tensor_file import digest

COHORT = st.lists(st.integers(0, 8), min_size=1, max_size=6, unique=True)


MEMORY = st.sampled_from(["own", "shared", "returned", "part"])


@given(cohorts=st.lists(st.tuples(COHORT, MEMORY, st.booleans()), max_size=12))
def test_the_store_is_a_dictionary_of_clients(cohorts: list[tuple[list[int], str, bool]]) -> None:
    """Whatever a method does with memory: two names in one tensor, what it was given, a part of something larger.

    And whenever the state is moved to files.
    """
    with tempfile.TemporaryDirectory() as home, patch.object(client_store, "IN_MEMORY_BYTES", 0):
        _compare(ClientStore(Path(home)), cohorts)


def _compare(store: ClientStore, cohorts: list[tuple[list[int], str, bool]]) -> None:
    reference: dict[str, dict[int, Tensor]] = {"a": {}, "b": {}}
    for number, (cohort, kind, settled) in enumerate(cohorts):
        clients = torch.tensor(cohort)
        taken = store.take(clients)
        values = torch.randn(len(cohort), 3, generator=torch.Generator().manual_seed(number))
        state = {
            "own": {"a": values, "b": values + 1},
            "shared": {"a": values, "b": values},
            "returned": {"a": taken.get("b", values), "b": taken.get("b", values)},
            "part": {"a": torch.cat([values, values])[: len(cohort)], "b": values.expand(1, -1, -1)[0]},
        }[kind]
        wanted = {name: value.clone() for name, value in state.items()}
        before = {name: value.clone() for name, value in taken.items()}
        store.commit(clients, state)
        assert all(torch.equal(taken[name], value) for name, value in before.items())
        for name, value in wanted.items():
            reference[name] |= dict(zip(cohort, value, strict=True))
        if settled:
            store.settle()
    everyone = torch.arange(9)
    for name, value in store.take(everyone).items():
        for client in range(9):
            assert torch.equal(value[client], reference[name].get(client, torch.zeros(3)))
    kept = digest(store.pieces())
    again = ClientStore.restore(store.tensors(), store._home)
    assert all(torch.equal(value, again.take(everyone)[name]) for name, value in store.take(everyone).items())
    assert digest(again.pieces()) == kept


@given(rounds=st.lists(st.tuples(COHORT, st.booleans()), max_size=12))
@settings(max_examples=100)
def test_files_hold_what_the_newest_checkpoints_need(rounds: list[tuple[list[int], bool]]) -> None:
    """The two newest ones can always be restored, to the hash of the same state in memory; older rows are replaced."""
    kept: list[tuple[Tensors, str]] = []
    in_memory = ClientStore()
    with tempfile.TemporaryDirectory() as home, patch.object(client_store, "IN_MEMORY_BYTES", 0):
        store = ClientStore(Path(home))
        for number, (cohort, due) in enumerate(rounds):
            state = {"a": torch.full((len(cohort), 2), float(number))}
            for each in (store, in_memory):
                each.commit(torch.tensor(cohort), state)
            store.settle()
            if due:
                kept = [*kept, (store.tensors(), digest(in_memory.tensors()))][-2:]
                store.keep({"a#places": {place for packed, _ in kept for place in packed["a#places"].tolist()}})
            for packed, sha256 in kept:
                assert digest(ClientStore.restore(packed, Path(home)).pieces()) == sha256
        size = sum(path.stat().st_size for path in Path(home).iterdir())
        assert size <= 4 * 9 * 8, "nine clients: their rows now, before, of two checkpoints"
