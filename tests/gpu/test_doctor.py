"""`fedgen doctor --gpu` passes."""

import json

import pytest
from on_gpus import needs_two_gpus, python


@pytest.mark.long
@pytest.mark.parametrize("gpus", [1, pytest.param(2, marks=[needs_two_gpus, pytest.mark.slow])])
def test_every_check_passes(gpus, tmp_path):
    python(tmp_path, "-m", "fedgen.server", "doctor", "--gpu", gpus=range(gpus))
    found = json.loads((tmp_path / "fedgen-doctor.json").read_text())
    assert len(found["gpus"]) == gpus
    assert [check["error"] for check in found["workflows"]] == [""] * 3
    assert [each["same_hash"] for each in found["exchange"]] == [True] * (6 if gpus > 1 else 0)
