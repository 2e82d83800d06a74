"""Decides whether Ray is started again. Its start has fixed time limits, which a busy machine often exceeds."""

import re

ATTEMPTS = 3

TIMEOUT = re.compile(r"timed? ?out|failed to (start|connect)", re.IGNORECASE)


def retry_note(error: Exception, attempt: int) -> str:
    """Announce the next attempt after this one, counted from 1. Return "" if there is none."""
    if attempt >= ATTEMPTS or not TIMEOUT.search(f"{type(error).__name__}: {error}"):
        return ""
    return f"Ray did not start in time, as happens on a busy machine; trying again ({attempt + 1} of {ATTEMPTS})"
