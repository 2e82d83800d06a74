"""A pytest plug-in for the marker `needs`, which skips a test with the reason if this machine lacks something.

`-k needs_NAME` selects the tests that need NAME.
"""

import os
import re
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch

PACKAGE_OF_EXTRA = {
    "docs": "sphinx",
    "hub": "transformers",
    "notebook": "nbclient",
    "track": "mlflow",
    "triton": "triton",
}
OTHER_PACKAGES = ("bitsandbytes", "byzfl", "datasets", "huggingface_hub", "pandas", "peft", "seaborn", "tokenizers")
"""What else `make extras` installs."""

SERVICES = {"cluster", "container", "package_index", "prometheus", "ray", "slurm", "superlink"}
"""Their fixtures start them, or skip the test if a program or a privilege is missing. tests/README.md lists them."""

NAMES = {"data", "gpu", *PACKAGE_OF_EXTRA, *SERVICES}

NEEDS_CUDA = "needs CUDA; `make gputest` installs it, and can emulate GPUs"


def needs_of(item: pytest.Item) -> set[str]:
    return {name for marker in item.iter_markers("needs") for name in (*marker.args, *marker.kwargs)}


def reason_for(package: str) -> str:
    return f"needs {package}; run `make extras`, and use .venv/extras/bin/python -m pytest"


def is_missing_extra(package: str | None) -> bool:
    return package in (*PACKAGE_OF_EXTRA.values(), *OTHER_PACKAGES) and find_spec(package) is None


def pytest_itemcollected(item: pytest.Item) -> None:
    names = needs_of(item)
    if unknown := names - NAMES:
        raise pytest.UsageError(f"{item.nodeid} needs {sorted(unknown)}, but the known needs are {sorted(NAMES)}")
    item.extra_keyword_matches.update(f"needs_{name}" for name in names)


def reason_to_skip(item: pytest.Item) -> str | None:
    names = needs_of(item)
    if package := next(filter(is_missing_extra, map(PACKAGE_OF_EXTRA.get, sorted(names))), None):
        return reason_for(package)
    if "gpu" in names and not torch.cuda.is_available():
        return NEEDS_CUDA
    folder = os.environ.get("FEDGEN_DATA_DIR")
    if "data" in names and not folder:
        return "FEDGEN_DATA_DIR is not set; give make DATA=DIR to run this test"
    for file in (file for marker in item.iter_markers("needs") for file in marker.kwargs.get("data", ())):
        if not Path(folder, file).exists():
            return f"FEDGEN_DATA_DIR={folder} does not hold {file}"
    return None


@pytest.hookimpl(tryfirst=True)  # before pytest reads the marker skip
def pytest_runtest_setup(item: pytest.Item) -> None:
    if reason := reason_to_skip(item):
        item.add_marker(pytest.mark.skip(reason=reason))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item):
    """Turn a failed import of an extra, also in a child process, into a skip.

    A quick test still fails, as `make test` must pass without the extras.
    """
    report = yield
    if report.failed and any(map(item.get_closest_marker, ("ci", "release"))):
        unimported = re.findall(r"No module named '(\w+)'", report.longreprtext + report.capstderr)
        if package := next(filter(is_missing_extra, unimported), None):
            report.outcome, report.longrepr = "skipped", (str(item.path), None, reason_for(package))
    return report
