"""The faults that were corrected without a setting, and the warnings about stored runs that began with one.

A run records the names of all corrections when it begins. It therefore began with each fault that it does not name.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from fedgen.basics.notes import WarningNote
from fedgen.files.keys import get
from fedgen.server.store.stored_run import StoredRun

CORRECTED = "corrections"
"""In environment.json: the names of the corrections that the code had when the run began."""


@dataclass(frozen=True)
class Correction:
    """A corrected fault that changed results.

    Attributes:
        name: What runs record. It never changes.
        fault: What was wrong, as a clause in the past tense.
        affects: Whether the fault could occur in a stored run, whose files may lack any later key.
        release: The first version with the correction, if that version did not yet record the names.
    """

    name: str
    fault: str
    affects: Callable[[StoredRun], object]
    release: tuple[int, int] | None = None

    def is_missing_in(self, run: StoredRun) -> bool:
        """Return whether the run began before the correction."""
        if self.release is not None:
            version = re.findall(r"\d+", str(run.environment.get("fedgen")))
            return tuple(map(int, version)) < self.release
        return self.name not in run.environment.get(CORRECTED, ())


def _has_personalised_attack(run: StoredRun) -> bool:
    is_personalised = get(run.config, "training.method.name") in ("ditto", "fedbn", "fedrep")
    return is_personalised and bool(get(run.config, "byzantine.clients"))


CORRECTIONS: tuple[Correction, ...] = (
    Correction(
        "local_statistics",
        "clients were scored without their model.local_tensors, and early stopping and the best round followed the "
        "global model, where they now follow the clients' models",
        lambda run: get(run.config, "model.local_tensors"),
        release=(0, 4),
    ),
    Correction(
        "personalised_attack_rates",
        "an attack's success was measured on the global model instead of the personalised ones",
        _has_personalised_attack,
        release=(0, 4),
    ),
)
"""All corrections, oldest first."""


def correction_names() -> list[str]:
    """Return what a new run records as `CORRECTED`."""
    return [correction.name for correction in CORRECTIONS]


def faults_of(folder: Path) -> list[str]:
    """Describe the faults with which the run in a folder began."""
    run = StoredRun(folder)
    return [each.fault for each in CORRECTIONS if each.is_missing_in(run) and each.affects(run)]


def warnings_for_run(folder: Path) -> list[WarningNote]:
    """Return a warning for each fault with which a run began."""
    return [
        WarningNote(
            f"this run began with a fault that is now corrected: {fault}. Only further rounds have the correction, so "
            "repeat the run in a new folder"
        )
        for fault in faults_of(folder)
    ]
