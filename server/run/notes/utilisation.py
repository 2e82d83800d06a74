"""Tells the user how well a run uses its workers: notes, and usage.json."""

from contextlib import suppress
from dataclasses import asdict
from math import ceil
from pathlib import Path

from fedgen.basics.sample_loading import ReadingReport
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.files.atomic import Unwritable, write_json
from fedgen.files.shared.outages import Unavailable
from fedgen.rows import SLICE
from fedgen.server.formatting import format_count, members_of
from fedgen.server.run.backend import blocks_a_round, clients_a_round
from fedgen.server.store import file_names, run_folder
from fedgen.settings.combinations import Stage
from fedgen.settings.conflicts import find_conflicts
from fedgen.settings.experiment import with_values
from fedgen.tracking.usage import ClusterUsage

OBSERVED_S, DISPATCH_SHARE = 10.0, 0.25
"""The collective transport is suggested once the rounds have taken that long, and dispatching this share of it."""

WAITING_SHARE, WAITED_S, TRAINED_S = 1 / 3, 1.0, 30.0
"""Waiting for samples is reported above this share and so many seconds, after so much training or at the end."""


class ReadingNotes:
    """Returns each note on the reading of samples once."""

    def __init__(self) -> None:
        self._noted = set[str]()
        self._has_noted_waiting = False

    def after(self, total: ReadingReport, is_last: bool) -> list[str]:
        notes = [note for note in total.notes if note not in self._noted]
        self._noted.update(notes)
        is_due = (is_last or total.training_s > TRAINED_S) and not self._has_noted_waiting
        if is_due and total.waited_s > max(WAITED_S, WAITING_SHARE * total.training_s):
            self._has_noted_waiting = True
            advice = "raise runtime.loader_workers, which helps if there are spare CPU cores or the storage is slow"
            if total.notes:  # they name what keeps readers from working, which more readers would not change
                advice = "see the note on runtime.loader_workers"
            notes.append(
                f"{100 * total.waited_s / total.training_s:.0f} % of the training time was spent waiting for samples, "
                f"with {format_count(total.readers, 'reader')} for each worker; {advice}"
            )
        return notes


def idle_note(federation: Federation, workers: int) -> str:
    """Return a note if a round has fewer blocks than there are workers, else ""."""
    experiment, blocks, clients = federation.experiment, blocks_a_round(federation), clients_a_round(federation)
    if blocks >= workers or federation.method_traits.own_server or not experiment.federation.rounds:
        return ""
    if experiment.federation.buffer:  # every stale client is a block
        blocks = min(experiment.concurrency, workers)
        if blocks == workers:
            return ""
        remedy = "raise federation.concurrency"
    elif blocks < clients:
        block = max(1, clients // workers)
        more = format_count(ceil(clients / block), "block")
        remedy = f"set training.block = {block} for {more}, which may change the last bits of the result"
    else:
        remedy = "raise data.clients" if clients == experiment.data.clients else "raise federation.cohort"
    members = format_count(clients, members_of(experiment.federation.mode)[:-1])
    idle = f"{workers - blocks} of {workers} workers {'has' if workers - blocks == 1 else 'have'} no block to train"
    return (
        f"{idle}, as a round has {members} in {format_count(blocks, 'block')}; {remedy}, or set runtime.workers = "
        f"{blocks}"
    )


def stripe_note(federation: Federation, workers: int) -> str:
    """Return a note if the collective transport leaves the rule on a large model to few workers, else ""."""
    experiment, size = federation.experiment, federation.method.layout.size
    slices = ceil(size / federation.slice_width)
    transposes = experiment.runtime.is_collective and not (federation.rule.linear or federation.run_info.gossip)
    if not transposes or 2 * slices > workers or size < workers * SLICE:
        return ""
    return (
        f"only {slices} of {workers} workers receive and aggregate the updates, one for each slice of the model; set "
        f"aggregation.slice = {64 * ceil(size / workers / 64)} to use all, which may change the last bits of the result"
    )


def transport_note(federation: Federation, dispatch_s: float, rounds_s: float) -> str:
    """Return a note if the coordinator has spent much of the rounds on Ray's calls and could avoid them, else ""."""
    if dispatch_s < DISPATCH_SHARE * rounds_s:
        return ""
    if find_conflicts(with_values(federation.experiment, runtime={"transport": "collective"}), None, Stage.RUN):
        return ""
    return (
        f"the coordinator spends {100 * min(1.0, dispatch_s / rounds_s):.0f} % of each round dispatching work to the "
        'workers; if they have the same hardware, runtime.transport = "collective" needs one call per round and gives '
        "the same result"
    )


def write_usage(folder: Path, usage: ClusterUsage) -> None:
    """Add the usage of this process to that of the run's earlier ones. The run does not depend on the file."""
    with suppress(Unwritable, Unavailable):
        with suppress(SettingError, ValueError):
            usage = ClusterUsage.from_json(run_folder.read_object(folder / file_names.USAGE)) + usage
        write_json(folder / file_names.USAGE, asdict(usage))
