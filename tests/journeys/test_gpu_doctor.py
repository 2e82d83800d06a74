"""`fedgen doctor --gpu` passes, on an emulated GPU if there is no real one."""

import json

import pytest
from on_gpus import python

pytestmark = [pytest.mark.ci, pytest.mark.needs("gpu")]


def test_every_check_passes(tmp_path):
    python(tmp_path, "-m", "fedgen.server", "doctor", "--gpu")
    found = json.loads((tmp_path / "fedgen-doctor.json").read_text())
    assert len(found["gpus"]) == 1
    assert [check["error"] for check in found["workflows"]] == [""] * 3
    assert found["exchange"] == []
