"""Logs each warning of a running study once."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from textwrap import shorten

from fedgen.basics.notes import Topic, WarningNote
from fedgen.server.compare.run_warnings import group_warnings, warning_groups
from fedgen.server.compare.runs import Run
from fedgen.server.screen.view_base import Clock
from fedgen.server.screen.warning_log import log_warning

IsExpected = Callable[[Mapping[str, object], WarningNote], bool]
"""Says whether a study provokes a warning on purpose in the run with these settings."""

HOLD_S = 30.0
"""The time for which a warning waits for the other runs that it concerns."""


def without_expected(run: Run, is_expected: IsExpected) -> Run:
    return replace(run, warnings=tuple(each for each in run.warnings if not is_expected(run.config, each)))


class LiveWarnings:
    """A short study logs its warnings when it ends. A long one logs them early, and names further runs at its end."""

    def __init__(self, total: int, clock: Clock = time.monotonic) -> None:
        self._total = total
        self._clock = clock
        self._received: list[tuple[str, WarningNote]] = []
        self._logged_runs: dict[str, int] = {}
        self._due_at: float | None = None

    def add(self, name: str, warning: WarningNote) -> None:
        self._received.append((name, warning))
        if self._due_at is None:
            self._due_at = self._clock() + HOLD_S

    def log_if_due(self) -> None:
        if self._due_at is None or self._clock() < self._due_at:
            return
        self._due_at = None
        for key, group in group_warnings(self._received).items():
            if key not in self._logged_runs:
                self._logged_runs[key] = len(group.by_run)
                log_warning(WarningNote(f"so far {group.describe(self._total)}"))

    def finish(self, runs: Sequence[Run]) -> None:
        """Log what remains, including the warnings of runs that an earlier command has finished."""
        for key, group in warning_groups(runs).items():
            if group.first.topic == Topic.PROJECT:  # the view has shown it at once
                continue
            if key not in self._logged_runs:
                log_warning(group.describe(len(runs)))
            elif len(group.by_run) > self._logged_runs[key]:
                beginning = shorten(group.first, 50, placeholder=" ...")
                log_warning(WarningNote(f'"{beginning}" above concerns {group.describe_runs(len(runs))}'))
