"""Moves the costly test cases that tests/tiers.json lists to a later tier.

The test targets log the time of each case. `make tiers` runs this file, which lists the cases of that log that are too
slow for `make test`. It never moves a case out of CI.
"""

import json
import re
import resource
import sys
from pathlib import Path
from time import perf_counter

import pytest
from paths import ROOT

TABLE = ROOT / "tests" / "tiers.json"
"""{tier: {test function: the ids of its cases}}. A function without parameters has the case ""."""

MARKERS = {"ci": ("extra",), "release": ("slow", "exhaustive")}

QUICK_S = 0.1
"""The most CPU time that a case of `make test` takes with its fixtures, unless it has the marker `quick`."""


def name_of(item):
    return item.nodeid.partition("[")[0].partition("@")[0], item.callspec.id if hasattr(item, "callspec") else ""


def assign_tiers(items, table):
    for item in items:
        function, case = name_of(item)
        for tier, markers in MARKERS.items():
            if case in table[tier].get(function, ()) and not item.get_closest_marker("quick"):
                for marker in markers:
                    item.add_marker(marker)


def cpu_seconds():
    """Return the CPU time of this process and of its children that have ended."""
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


class CostLog:
    """A pytest plug-in that logs the cost of each case of `make test`."""

    def __init__(self, path):
        self.path = path

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        began_cpu_s, began_s = cpu_seconds(), perf_counter()
        result = yield
        # A case that mostly waits, as for Ray's workers, counts with a part of its wall time.
        seconds = max(cpu_seconds() - began_cpu_s, (perf_counter() - began_s) / 4)
        if not any(map(item.get_closest_marker, ("quick", "extra", "slow", "cluster", "gpu"))):
            with self.path.open("a") as log:
                print(json.dumps([*name_of(item), round(seconds, 3)]), file=log)
        return result


def add_slow_cases(log, table):
    """List the logged cases that took over `QUICK_S` the last time, and drop the functions that no longer exist."""
    costs = {(function, case): seconds for function, case, seconds in map(json.loads, log.splitlines())}
    for (function, case), seconds in costs.items():
        if seconds > QUICK_S:
            table["ci"][function] = sorted({*table["ci"].get(function, ()), case})
    return {tier: {name: cases for name, cases in listed.items() if exists(name)} for tier, listed in table.items()}


def exists(function):
    path, name = ROOT / function.partition("::")[0], re.split(r"::|\.", function)[-1]
    return path.exists() and (name == path.stem or re.search(rf"\b{name}\b", path.read_text()))


def write_table(table):
    """Write one line for each function."""
    sections = []
    for tier, listed in table.items():
        lines = ",\n".join(f"{json.dumps(name)}: {json.dumps(cases)}" for name, cases in sorted(listed.items()))
        sections.append(f'"{tier}": {{\n{lines}\n}}')
    TABLE.write_text("{\n" + ",\n".join(sections) + "\n}\n")


if __name__ == "__main__":
    write_table(add_slow_cases(Path(sys.argv[1]).read_text(), json.loads(TABLE.read_text())))
