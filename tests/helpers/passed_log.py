"""Lets a long test run continue where it stopped, by leaving out the cases that have passed before."""

import pytest
from named_tests import GROUP_SUFFIX


def line_of(item):
    return GROUP_SUFFIX.sub("", item.nodeid)


class PassedLog:
    """A pytest plug-in that appends each case to a file once it has passed, and deselects the cases in that file."""

    def __init__(self, path):
        self.path = path
        self.earlier = set(path.read_text().splitlines()) if path.exists() else set()
        self.passed_phases = 0

    def pytest_report_header(self):
        return f"{len(self.earlier)} cases have passed before, as {self.path} records"

    def pytest_collection_modifyitems(self, items):
        items[:] = [item for item in items if line_of(item) not in self.earlier]

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item):
        report = yield
        self.passed_phases = report.passed + (0 if report.when == "setup" else self.passed_phases)
        if self.passed_phases == 3:  # setup, call and teardown
            with self.path.open("a") as log:
                print(line_of(item), file=log)
        return report

    def pytest_sessionfinish(self, session, exitstatus):
        if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self.earlier:
            session.exitstatus = pytest.ExitCode.OK
