"""Check what a message names (keys, values, the fix) without pinning its wording."""


def missing(message, *facts):
    """Return the facts that the message lacks: `assert not missing(...)` then shows them."""
    return [fact for fact in facts if fact not in message]
