"""Counts the function calls of one thread. cProfile would also count those of threads that other tests have left."""

import sys


def count_calls(function, *arguments):
    """Return the result of the call, and the number of calls that it made."""
    calls = 0

    def count(frame, event, argument):
        nonlocal calls
        calls += event in ("call", "c_call")

    sys.setprofile(count)
    try:
        return function(*arguments), calls
    finally:
        sys.setprofile(None)
