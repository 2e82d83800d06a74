"""The search for garbage pauses while a table is read or torch is imported, and goes on afterwards as it was."""

import gc
import subprocess
import sys
from pathlib import Path

import pytest

from fedgen.machine.memory import creating_lasting_objects, without_garbage_collection


@pytest.mark.parametrize("searching", [True, False])
def test_garbage_collection_pauses_and_is_restored_after_an_error(searching: bool) -> None:
    (gc.enable if searching else gc.disable)()
    try:
        with pytest.raises(ValueError, match="searching: False"), without_garbage_collection():
            raise ValueError(f"searching: {gc.isenabled()}")
        assert gc.isenabled() == searching
    finally:
        gc.enable()


def test_objects_that_the_program_has_frozen_stay_frozen() -> None:
    was_frozen = gc.get_freeze_count() > 0
    gc.freeze()
    try:
        with creating_lasting_objects():
            assert not gc.isenabled()
        assert gc.get_freeze_count() > 0
    finally:
        if not was_frozen:
            gc.unfreeze()


WATCHED_START = """
import gc, sys
from fedgen.server import cli

def note_collection(phase, details):
    if "torch" in sys.modules and "fedgen.server.run.start" not in sys.modules:
        print("collected during the imports")

def check(experiment, search_path):
    is_old = any(each is vars(sys.modules["torch"]) for each in gc.get_objects(generation=2))
    print(gc.isenabled(), is_old, gc.get_freeze_count() < 1000)

gc.callbacks.append(note_collection)
cli._check = check
cli.main(["run", "experiment.toml", "--check"])
"""


@pytest.mark.release
def test_the_command_line_imports_torch_without_collections(tmp_path: Path) -> None:
    (tmp_path / "experiment.toml").write_text("federation.rounds = 1")
    output = subprocess.check_output([sys.executable, "-c", WATCHED_START], cwd=tmp_path, text=True)
    assert output == "True True True\n"
