"""Moves the costly test cases that tests/tiers.json lists to a later tier.

The table has a selection of cases for each tier. A selection is nested by file, test function and case:

    "all"                     everything at this level
    {name: selection, ...}    parts of the named files or functions
    [id, ...]                 the named cases of a function
    {"except": selection}     everything else at this level

The test targets log the cost of each case, and `make tiers` rewrites the tier "ci" from that log. The tier "release"
is written by hand, since only a reader can tell which cases CI can spare. It names functions or cases,
never a whole file or "except", so that a new or renamed test stays in CI.
"""

import json
import resource
from collections import defaultdict
from time import perf_counter

import pytest
from paths import ROOT

TABLE = ROOT / "tests" / "tiers.json"

SLOW_S = 0.3
"""A case leaves `make test` if it takes more CPU time than this, with its fixtures."""

QUICK_S = 0.15
"""A case returns to `make test` if it takes less. Between the two limits it stays where it is."""

FEWEST_TIMINGS, LATEST_TIMINGS = 2, 3
"""A case moves only if it has been timed that often, and its latest timings all agree."""

FIXED_MARKERS = ("quick", "extra", "slow", "cluster", "gpu")
"""The markers that decide whether `make test` runs a case, whatever it costs."""


def name_of(item):
    return item.nodeid.partition("[")[0].partition("@")[0], item.callspec.id if hasattr(item, "callspec") else ""


def path_of(item):
    """Return the file, function and id of a case. A function without parameters has the case ""."""
    name, case = name_of(item)
    file, _, function = name.partition("::")
    return file, function, case


def contains(selection, path):
    if selection == "all":
        return True
    if isinstance(selection, list):
        return path[0] in selection
    if "except" in selection:
        return not contains(selection["except"], path)
    return path[0] in selection and contains(selection[path[0]], path[1:])


def is_movable(item, table):
    """Whether its cost decides if `make test` runs a case."""
    return not any(map(item.get_closest_marker, FIXED_MARKERS)) and not contains(table["release"], path_of(item))


def assign_tiers(items, table):
    for item in items:
        if is_movable(item, table):
            if contains(table["ci"], path_of(item)):
                item.add_marker("extra")
        elif contains(table["release"], path_of(item)) and not item.get_closest_marker("quick"):
            item.add_marker("slow")
            item.add_marker("exhaustive")


def cpu_seconds():
    """Return the CPU time of this process and of its children that have ended."""
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


class CostLog:
    """A pytest plug-in that logs the cost of each case that passes. A skipped or failed one would look too cheap."""

    def __init__(self, path):
        self.path = path
        self.has_passed = False

    def pytest_runtest_logreport(self, report):
        self.has_passed &= report.passed

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        self.has_passed = True
        began_cpu_s, began_s = cpu_seconds(), perf_counter()
        result = yield
        # A case that mostly waits, as for Ray's workers, counts with a part of its wall time.
        seconds = max(cpu_seconds() - began_cpu_s, (perf_counter() - began_s) / 4)
        if self.has_passed:
            with self.path.open("a") as log:
                print(json.dumps([*name_of(item), round(seconds, 3)]), file=log)
        return result


def read_timings(log):
    """Return {(function, case): its timings in seconds, oldest first}."""
    timings = defaultdict(list)
    for function, case, seconds in map(json.loads, log.splitlines()):
        timings[function, case].append(seconds)
    return timings


def is_too_slow(timings, was_too_slow):
    if len(timings) < FEWEST_TIMINGS:
        return was_too_slow
    latest = timings[-LATEST_TIMINGS:]
    return max(latest) >= QUICK_S if was_too_slow else min(latest) > SLOW_S


def shortest_selection(chosen):
    """Return the selection for {function: {case: whether it is chosen}}, or for the cases of one function."""

    def listing(wanted):
        if all(isinstance(value, bool) for value in chosen.values()):
            return sorted(case for case, is_chosen in chosen.items() if is_chosen == wanted)
        functions = {name: {case: value == wanted for case, value in cases.items()} for name, cases in chosen.items()}
        return {name: shortest_selection(cases) for name, cases in sorted(functions.items()) if any(cases.values())}

    listed, others = listing(True), listing(False)
    if not others:
        return "all"
    return min(listed, {"except": others}, key=lambda selection: len(json.dumps(selection)))


def without_deleted_tests(selection, functions):
    """Drop the files that are gone, and the functions that a collected file lacks. `functions` is {file: names}."""
    kept = {}
    for file, listed in selection.items():
        if file in functions and listed != "all" and "except" not in listed:
            listed = {name: cases for name, cases in listed.items() if name in functions[file]}
        if listed and (ROOT / file).exists():
            kept[file] = listed
    return kept


def updated_table(table, items, timings):
    """Return the table with the cases moved by their timings. Files without collected cases keep their entries."""
    functions, too_slow = defaultdict(set), defaultdict(lambda: defaultdict(dict))
    for item in items:
        file, function, case = path = path_of(item)
        functions[file].add(function)
        if is_movable(item, table):
            too_slow[file][function][case] = is_too_slow(timings.get(name_of(item), []), contains(table["ci"], path))
    in_ci = {file: listed for file, listed in table["ci"].items() if file not in functions}
    for file, chosen in too_slow.items():
        if any(any(cases.values()) for cases in chosen.values()):
            in_ci[file] = shortest_selection(chosen)
    return {
        "ci": without_deleted_tests(in_ci, functions),
        "release": without_deleted_tests(table["release"], functions),
    }


def as_text(selection, levels=3):
    """Return JSON with one line for each tier, file and function."""
    if levels == 0 or not isinstance(selection, dict):
        return json.dumps(selection)
    if "except" in selection:
        return f'{{"except": {as_text(selection["except"], levels)}}}'
    indent = " " * (3 - levels)
    lines = [f"{indent}{json.dumps(name)}: {as_text(part, levels - 1)}" for name, part in sorted(selection.items())]
    return "{\n" + ",\n".join(lines) + "}"


def update_table(items, log):
    """Rewrite the table from a cost log, for cases that `assign_tiers` has not marked yet, and say what has moved."""
    if not log.exists():
        raise pytest.UsageError(f"{log} does not exist; run make test and make extratest, twice each")
    before = json.loads(TABLE.read_text())
    after = updated_table(before, items, read_timings(log.read_text()))
    TABLE.write_text(as_text(after) + "\n")
    paths = [path_of(item) for item in items if is_movable(item, before)]
    moves = [contains(after["ci"], path) - contains(before["ci"], path) for path in paths]
    return f"{moves.count(1)} cases left make test, and {moves.count(-1)} returned to it"
