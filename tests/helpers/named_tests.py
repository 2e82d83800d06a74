"""Runs the tests that the command line names, whatever their tier, and says which other cases pytest leaves out."""

import os
import re
from collections import Counter, defaultdict
from pathlib import Path
from unittest.mock import patch

import pytest

GROUP_SUFFIX = re.compile(r"@[^\]]*$")
"""What `--dist loadgroup` appends to the id of a case, in reports and in the cache of `--lf`."""


def has_own_marker_expression(config):
    """Whether the command line has replaced the `-m` of pyproject.toml."""
    expression = config.option.markexpr
    return expression not in config.getini("addopts") or expression in config.invocation_params.args


class SkippedCase(pytest.Item):
    """Stands for a named test of a file that skips itself on import."""

    def runtest(self):
        raise AssertionError("a SkippedCase has the marker skip")

    def reportinfo(self):
        return self.path, 0, self.name


class NamedTests:
    """A pytest plug-in that exempts named tests from the default `-m`, and counts the cases that this leaves out.

    A test is named by its file, its id, its whole name in `-k`, or a failure under `--lf`.
    `commands_of(items)` returns {item: the command that runs it} for the cases that the default `-m` excludes.
    """

    def __init__(self, config, commands_of):
        self.commands_of = commands_of
        self.left_out = {}
        self.first_skipped = {}  # path -> class of collector
        config.args[:] = [GROUP_SUFFIX.sub("", argument) if "::" in argument else argument for argument in config.args]
        self.tests_by_path = defaultdict(list)  # "" stands for the whole file
        for argument in config.args:
            path, _, test = argument.partition("::")
            self.tests_by_path[Path(os.path.abspath(config.invocation_params.dir / path))].append(test)
        self.keywords = set(re.findall(r"\w+", config.option.keyword))
        failed = config.cache.get("cache/lastfailed", {}) if config.getoption("lf", False) else {}
        self.failed = {GROUP_SUFFIX.sub("", case) for case in failed}

    def is_named(self, item):
        test = item.nodeid.partition("::")[2]
        names = self.tests_by_path.get(item.path, ())
        is_argument = any(name in ("", test) or test.startswith((f"{name}[", f"{name}::")) for name in names)
        return is_argument or item.name.partition("[")[0] in self.keywords or item.nodeid in self.failed

    def pytest_sessionstart(self, session):
        """Show why tests are skipped, unless the whole suite runs."""
        reporter = session.config.pluginmanager.get_plugin("terminalreporter")
        has_paths = session.config.args_source == pytest.Config.ArgsSource.ARGS
        if reporter and (has_paths or self.keywords or self.failed) and "s" not in reporter.reportchars:
            reporter.reportchars += "s"

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self, collector):
        """Skip the named tests of a file that skips itself. pytest would find no test, and end with an error."""
        report = yield
        if report.skipped and isinstance(collector, pytest.Module) and collector.path in self.tests_by_path:
            reason = report.longrepr[2].removeprefix("Skipped: ")
            report.outcome, report.longrepr, report.result = "passed", None, []
            # A file has two collectors, for doctests and for tests. Only the first may see the import fail.
            if self.first_skipped.setdefault(collector.path, type(collector)) is type(collector):
                for test in self.tests_by_path[collector.path]:
                    report.result.append(SkippedCase.from_parent(collector, name=test or "all_tests"))
                    report.result[-1].add_marker(pytest.mark.skip(reason=reason))
        return report

    @pytest.hookimpl(wrapper=True, trylast=True)
    def pytest_collection_modifyitems(self, config, items):
        if has_own_marker_expression(config):
            return (yield)
        commands = {item: command for item, command in self.commands_of(items).items() if not self.is_named(item)}
        with patch.object(config.option, "markexpr", ""):
            result = yield  # applies -k, so that only the matching cases count
        left_out = [item for item in items if item in commands]
        config.hook.pytest_deselected(items=left_out)
        items[:] = [item for item in items if item not in commands]
        self.left_out = dict(Counter(commands[item] for item in left_out))
        if hasattr(config, "workeroutput"):
            config.workeroutput["left_out"] = self.left_out
        return result

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node):
        """Take the counts from a worker of xdist. All workers collect the same cases."""
        self.left_out = getattr(node, "workeroutput", {}).get("left_out", self.left_out)

    def pytest_terminal_summary(self, terminalreporter):
        for command, count in sorted(self.left_out.items()):
            terminalreporter.write_line(f"Left {count} {'case' if count == 1 else 'cases'} to `{command}`.")
        if self.left_out:
            terminalreporter.write_line("To run them now, name their files or tests, or add -m ''.")
