"""Warns before the first round if the clients' state will not fit on the disk of the run folder."""

import shutil
from math import ceil
from pathlib import Path

import numpy as np

from fedgen.basics.amounts import human_bytes
from fedgen.basics.notes import Topic
from fedgen.federation import Federation
from fedgen.server.formatting import members_of
from fedgen.server.memory_plan.round_memory import kept_rows
from fedgen.server.store.file_names import CHECKPOINTS

ROUNDS_PER_AUTO_CHECKPOINT = 100
"""A cautious figure for a run whose rounds each change as much state as a checkpoint writes."""


def disk_warning(federation: Federation, folder: Path) -> str:
    """Return the warning, or "". It is no refusal, as network file systems may report wrong figures."""
    experiment = federation.experiment
    if experiment.cross_silo or federation.method_traits.own_server:
        return ""
    models_per_client = kept_rows(federation) + federation.run_info.gossip
    clients = _count_reached_clients(federation)
    model_bytes = 4 * federation.learner.model.layout.size
    needed_bytes = int(_count_copies(federation) * clients * models_per_client * model_bytes)
    if not needed_bytes:
        return ""

    try:
        disk = shutil.disk_usage(folder)
        room_bytes = disk.free + sum(path.stat().st_size for path in folder.glob(f"{CHECKPOINTS}/*"))
    except OSError:  # a forecast must not end the run
        return ""
    if needed_bytes <= room_bytes or not disk.total:  # some mounts report no size
        return ""
    return Topic.DISK_SPACE.warning(
        f"the state of about {clients:,.0f} {members_of(experiment.federation.mode)} will take "
        f"{human_bytes(needed_bytes)} or more, but the disk of {folder} reports room for {human_bytes(room_bytes)}; "
        "name a folder on a larger disk, or use fewer of them"
    )


def _count_copies(federation: Federation) -> int:
    """Return how many versions of a client's state the disk holds at once. Checkpoints share those of idle clients."""
    experiment = federation.experiment
    if not federation.run_info.gossip and experiment.cohort_size < experiment.data.clients:
        return 1
    rounds, every = experiment.federation.rounds, experiment.runtime.checkpoint_every
    checkpoints = 1 + ceil((rounds - 1) / ROUNDS_PER_AUTO_CHECKPOINT) if every == "auto" else ceil(rounds / every)
    return min(checkpoints, experiment.runtime.keep_checkpoints + 1)  # the oldest goes after the newest is written


def _count_reached_clients(federation: Federation) -> float:
    """Return the expected number of clients that train in at least one round."""
    experiment = federation.experiment
    rounds, clients, cohort = experiment.federation.rounds, experiment.data.clients, experiment.cohort_size
    if federation.run_info.gossip:
        return clients
    if ":" in experiment.federation.selection.name:  # a custom selection may always choose the same ones
        return min(cohort, cohort * rounds)

    rounds_present = np.full(clients, rounds)
    if newcomers := experiment.faults.newcomers:
        rounds_present[-len(newcomers) :] = np.maximum(0, rounds - np.array(newcomers))
    never_sampled = (1 - min(1, cohort / clients)) ** rounds_present
    return float((1 - never_sampled).sum())
