"""A pytest plug-in that gives each case of a test the tier that the test's markers state (tests/README.md).

The tiers of a test are decided when its cases are made, so they do not depend on what else is collected.
"""

import pytest
from covering import covering_set
from hypothesis import is_hypothesis_test
from needs import needs_of

COMMANDS = {"quick": "make test", "ci": "make test TIER=ci", "release": "make releasetest"}


def tier_of(item: pytest.Item) -> str:
    """Return the latest tier among the markers of a case, its function and its file."""
    return next(filter(item.get_closest_marker, ("release", "ci")), "quick")


def later_commands(items: list[pytest.Item]) -> dict[pytest.Item, str]:
    """Return the command that runs each case which `make test` leaves out."""
    return {
        item: "make gputest" if tier == "ci" and "gpu" in needs_of(item) else COMMANDS[tier]
        for item in items
        if (tier := tier_of(item)) != "quick"
    }


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem():
    cases = yield
    if isinstance(cases, list) and cases:
        limit_markers_to_named_cases(cases)
        if cases[0].get_closest_marker("covering_set"):
            # A GPU's cases run in a session of their own, and only some machines have them.
            keep_covering_set([case for case in cases if "gpu" in needs_of(case)])
            keep_covering_set([case for case in cases if "gpu" not in needs_of(case)])
        if is_hypothesis_test(cases[0].obj):  # Hypothesis itself adds this marker too late for -m
            for case in cases:
                case.add_marker("hypothesis")
    return cases


def limit_markers_to_named_cases(cases: list[pytest.Function]) -> None:
    """Remove a marker `ci` or `release` from the cases that its list `only` or `unless` spares."""
    for marker in [marker for marker in cases[0].own_markers if marker.name in COMMANDS and marker.kwargs]:
        ((word, named),) = marker.kwargs.items()
        unknown = set(named) - {case.callspec.id for case in cases}
        if unknown or word not in ("only", "unless"):
            raise pytest.Collector.CollectError(f"{cases[0].originalname} has no case {word}={sorted(unknown)}")
        for case in cases:
            if (case.callspec.id in named) != (word == "only"):
                case.own_markers.remove(marker)


def keep_covering_set(cases: list[pytest.Function]) -> None:
    """Move cases to the release test, as long as each value of each parameter still occurs in CI.

    If a test has quick cases beside costly ones, all the quick ones stay.
    """
    in_ci = {tuple(case.callspec._idlist): case for case in cases if tier_of(case) != "release"}
    quick = [values for values, case in in_ci.items() if tier_of(case) == "quick"]
    kept = covering_set(in_ci, required=quick if len(quick) < len(in_ci) else [])
    for values in in_ci.keys() - kept:
        in_ci[values].add_marker("release")
