"""Logs each warning of a running study once."""

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from fedgen.basics.notes import Topic, WarningNote
from fedgen.server.compare.run_warnings import BAD_OUTCOME_TOPICS, HARM_TOPICS, group_warnings, warning_groups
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
    """A short study logs its warnings when it ends, and a long one early.

    If the study `is_tuned`, those on outcomes and on f wait for its end. So does the harm if it `has_attacks`.
    """

    def __init__(
        self, total: int, is_tuned: bool = False, has_attacks: bool = False, clock: Clock = time.monotonic
    ) -> None:
        self._total = total
        self._deferred = HARM_TOPICS if has_attacks else frozenset()
        if is_tuned:
            self._deferred = BAD_OUTCOME_TOPICS | {Topic.UNDEFENDED}
        self._clock = clock
        self._received: list[tuple[str, WarningNote]] = []
        self._logged: set[str] = set()
        self._due_at: float | None = None

    def add(self, name: str, warning: WarningNote) -> None:
        if warning.topic in self._deferred:
            return
        self._received.append((name, warning))
        if self._due_at is None:
            self._due_at = self._clock() + HOLD_S

    def log_if_due(self) -> None:
        if self._due_at is None or self._clock() < self._due_at:
            return
        self._due_at = None
        for key, group in group_warnings(self._received).items():
            if key not in self._logged:
                self._logged.add(key)
                log_warning(group.describe(self._total, is_final=False))

    def finish(self, runs: Sequence[Run], chosen: Sequence[Run] | None = None) -> None:
        """Log what remains, including the warnings of runs that an earlier command has finished."""
        for key, group in warning_groups(runs, chosen).items():
            if key not in self._logged and group.first.topic != Topic.PROJECT:  # the view has shown those at once
                log_warning(group.describe(len(runs)))
