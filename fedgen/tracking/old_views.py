"""Adapts the deprecated argument `view` of `run` and `resume` to an observer."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import ExitStack
from typing import Any

from fedgen.tracking.observer import Observer, Plan
from fedgen.tracking.record import RoundRecord
from fedgen.tracking.result import Result


def with_observers(view: Any, observers: Iterable[Observer]) -> list[Observer]:
    """Return the observers with a deprecated `view` appended as one."""
    return [*observers, view if isinstance(view, Observer) else Viewed(view)]


class Viewed(Observer):
    """Forwards observer calls to an old-style view, which may lack some methods and may be a context manager."""

    def __init__(self, view: Any) -> None:
        self.view = view
        self.entered = ExitStack()

    def start(self, plan: Plan) -> None:
        if hasattr(self.view, "__enter__"):
            self.entered.enter_context(self.view)
        earlier = [record.to_json() for record in plan.earlier]
        self._notify("start", plan.title, str(plan.folder), plan.rounds, plan.first_round, earlier, plan.earlier_s)

    def doing(self, what: str) -> None:
        self._notify("doing", what)

    def round(self, record: RoundRecord) -> None:
        self._notify("round", record.to_json())

    def note(self, message: str) -> None:
        self._notify("note", message)

    def end(self, result: Result) -> None:
        self._notify("end", result.to_json(), "" if result.report is None else str(result.report))
        self.entered.close()

    def _notify(self, name: str, *arguments: object) -> None:
        if hasattr(self.view, name):
            getattr(self.view, name)(*arguments)
