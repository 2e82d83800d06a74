"""The search for garbage pauses while a table is read, and goes on afterwards as it was."""

from __future__ import annotations

import gc

import pytest

from fedgen.machine.memory import without_garbage_collection


@pytest.mark.parametrize("searching", [True, False])
def test_garbage_collection_pauses_and_is_restored_after_an_error(searching: bool) -> None:
    (gc.enable if searching else gc.disable)()
    try:
        with pytest.raises(ValueError, match="searching: False"), without_garbage_collection():
            raise ValueError(f"searching: {gc.isenabled()}")
        assert gc.isenabled() == searching
    finally:
        gc.enable()
