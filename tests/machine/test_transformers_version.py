"""What fedgen says if the packages of the extra hub are too old or missing."""

import re
import sys
import warnings
from contextlib import suppress
from pathlib import Path

import pytest

from fedgen.data.hub_datasets import dataset_revision
from fedgen.data.hub_models import HubSnapshot, package
from fedgen.errors import SettingError
from fedgen.machine import transformers_version
from fedgen.machine.transformers_version import LOWEST_VERSION, warn_if_too_old
from fedgen.server.doctor.machine import _packages


def test_the_lowest_version_is_that_of_every_extra():
    project = (Path(__file__).parents[2] / "pyproject.toml").read_text()
    assert set(re.findall(r'"transformers>=([\d.]+)"', project)) == {LOWEST_VERSION}


@pytest.mark.parametrize(("version", "is_old"), [("4.57.6", True), ("5.8.0", True), ("5.9.0", False), ("5.27", False)])
def test_an_old_version_gets_one_warning_and_the_doctor_lists_it(monkeypatch, version, is_old):
    monkeypatch.setattr(transformers_version, "installed_version", lambda: version)
    monkeypatch.setitem(sys.modules, "transformers", None)
    warn_if_too_old.cache_clear()
    with warnings.catch_warnings(record=True, action="always") as caught:
        for _ in range(2):
            with suppress(SettingError):
                package("transformers")
    assert [version in str(each.message) and LOWEST_VERSION in str(each.message) for each in caught] == [True] * is_old
    (finding,) = [finding for finding in _packages() if finding.subject == "transformers"]
    assert (finding.value, finding.state) == (version, "warning" if is_old else "ok")


@pytest.mark.parametrize("fetch", [HubSnapshot.of, dataset_revision])
@pytest.mark.parametrize("missing", [("transformers", "datasets"), ("transformers", "datasets", "huggingface_hub")])
def test_a_missing_extra_is_reported_as_that(monkeypatch, fetch, missing):
    with suppress(ImportError):
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    for name in missing:
        monkeypatch.setitem(sys.modules, name, None)
    with pytest.raises(
        SettingError, match=r"^pretrained models and data sets need .*pip install '\.\[hub\]'"
    ) as caught:
        fetch("lab/absent", None)
    assert "cannot be reached" not in str(caught.value)
