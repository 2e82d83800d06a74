"""A pytest plug-in that skips a test, with the reason, if it needs a package or a GPU that is missing.

It leaves the cases of `make test` alone, because they check that fedgen works without the extras.
"""

import re
from importlib.util import find_spec

import pytest
import torch

PACKAGE_OF_MARKER = {
    "notebook": "nbclient",
    "site": "sphinx",
    "track": "mlflow",
    "transformers": "transformers",
    "triton": "triton",
}
OTHER_PACKAGES = ("bitsandbytes", "byzfl", "datasets", "huggingface_hub", "pandas", "peft", "seaborn", "tokenizers")
"""What else `make extratest` installs for tests that have no marker for it."""

NEEDS_CUDA = "needs CUDA; `make gputest` installs it, and can emulate GPUs"


def reason_for(package):
    return f"needs {package}; run `make extras`, and use .venv/extras/bin/python -m pytest"


def is_missing_extra(package):
    return package in (*PACKAGE_OF_MARKER.values(), *OTHER_PACKAGES) and find_spec(package) is None


def may_need_extras(item):
    return any(map(item.get_closest_marker, ("extra", "slow", "cluster")))


@pytest.hookimpl(tryfirst=True)  # before pytest reads the marker skip
def pytest_runtest_setup(item):
    for marker in list(item.iter_markers()):
        if is_missing_extra(package := PACKAGE_OF_MARKER.get(marker.name)) and may_need_extras(item):
            item.add_marker(pytest.mark.skip(reason=reason_for(package)))
    if item.get_closest_marker("gpu") and not torch.cuda.is_available():
        item.add_marker(pytest.mark.skip(reason=NEEDS_CUDA))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Turn a failed import of an extra, also in a child process, into a skip."""
    report = yield
    if report.failed and may_need_extras(item):
        unimported = re.findall(r"No module named '(\w+)'", report.longreprtext + report.capstderr)
        if package := next(filter(is_missing_extra, unimported), None):
            report.outcome, report.longrepr = "skipped", (str(item.path), None, reason_for(package))
    return report
