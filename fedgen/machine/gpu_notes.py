"""Collects notes on slow or non-deterministic GPU fallbacks until the run logs them."""

_PENDING: dict[str, None] = {}


def add_gpu_note(reason: str) -> None:
    """Queue a note for the user, whom a worker's warnings would not reach."""
    _PENDING[reason] = None


def take_gpu_notes() -> tuple[str, ...]:
    notes = tuple(_PENDING)
    _PENDING.clear()
    return notes
