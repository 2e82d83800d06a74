"""Runs to which something happens, such as kill -9, for tests that compare them with runs that nothing happened to."""

import json
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import forked

from fedgen.server.store.checkpoint import RunState, load_newest
from fedgen.server.store.logs import read_lines
from fedgen.tracking.observer import Observer
from fedgen.tracking.record import RoundRecord

ENDLESS = 100_000
"""The rounds that are planned for a run that will be killed."""


def wait_for_rounds(folder: Path, rounds: int, running: Callable[[], bool]) -> None:
    while len(read_lines(folder / "metrics.jsonl")) < rounds:
        assert running(), "the run ended early"
        time.sleep(0.01)


class Acting(Observer):
    """Does something after a number of rounds."""

    def __init__(self, act: Callable[[], None], rounds: int = 2) -> None:
        self.act = act
        self.rounds = rounds

    def round(self, record: RoundRecord) -> None:
        if record.round + 1 == self.rounds:
            self.act()


@contextmanager
def marked_after(marker: Path, folder: Path, rounds: int) -> Iterator[None]:
    """Makes the file `marker` as soon as the run that is played in here has that many rounds."""
    finished = threading.Event()

    def mark() -> None:
        wait_for_rounds(folder, rounds, lambda: not finished.is_set())
        marker.touch()

    thread = threading.Thread(target=mark)
    thread.start()
    try:
        yield
    finally:
        finished.set()
        thread.join()


def killed_run(tables: Mapping[str, Mapping[str, Any]], folder: Path, after: int, more: int, before: str = "") -> int:
    """A run of its own process, ended by kill -9 after some rounds. before: Python that the process starts with.

    Returns the rounds that it is planned for from then on: `more` than it has played.
    """
    endless = {**tables, "federation": {**tables["federation"], "rounds": ENDLESS}}
    endless["runtime"] = {"checkpoint_every": 10, **tables.get("runtime", {})}
    code = f"{before}\nfedgen.run(fedgen.Experiment(**json.loads({json.dumps(endless)!r})), {str(folder)!r})"
    with forked.killed_at_exit(code, Path.cwd()) as is_running:
        wait_for_rounds(folder, after, is_running)
    rounds = len(read_lines(folder / "metrics.jsonl")) + more
    resolved = folder / "resolved.toml"  # nobody waits for 100,000 rounds
    resolved.write_text(resolved.read_text().replace(f"rounds = {ENDLESS}", f"rounds = {rounds}"))
    return rounds


def rewind_to_half(folder: Path, rounds: int) -> RunState:
    """Leave the folder as a run does that is killed before its last checkpoint. Return the state that remains."""
    (folder / "result.json").unlink()
    (folder / "clients.csv").unlink(missing_ok=True)
    max((folder / "checkpoints").glob("round-*.safetensors")).unlink()
    run_state, *_ = load_newest(folder)
    assert run_state.round == rounds // 2
    return run_state
