"""Trial runs, whose progress and warnings would only clutter the doctor's findings."""

from collections.abc import Callable
from typing import Any

from fedgen.server.screen.warning_log import sending_warnings_to
from fedgen.tracking.observer import discard_note


def quietly[Outcome](start: Callable[..., Outcome], *arguments: Any, **options: Any) -> Outcome:
    """Call `run`, `resume` or `sweep` without showing anything."""
    with sending_warnings_to(discard_note):
        return start(*arguments, **options, progress=False)
