"""A pytest plugin that undoes the installation of a worker which a test has started in pytest's own process."""

import sys

import pytest

from fedgen.clients.project import adoption, files, imports, snapshot
from fedgen.files import measurements
from fedgen.files.folders import RECEIVED, RECEIVED_PATTERNS


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown():
    """Run before the fixtures end, as this restores environment variables that `monkeypatch` may have set."""
    uninstall_snapshot()


def uninstall_snapshot():
    """Forget the modules, files and measurements that a coordinator has sent to this process.

    The snapshot's finder would otherwise serve each module of an earlier test in place of a later one of its name.
    """
    measurements.GIVEN.clear()
    if not snapshot._state.id:
        return
    snapshot._state.begin("")
    snapshot._state = snapshot._Installation()
    imports.serve_modules({}, {}, None)
    sys.meta_path[:] = [finder for finder in sys.meta_path if finder not in (imports._MODULES, imports._PACKAGES)]
    adoption.forget_variables()
    files.remove_inputs()
    RECEIVED.clear()
    RECEIVED_PATTERNS.clear()
