"""`fedgen doctor --gpu` checks the exchange between two GPUs. tests/journeys runs it on one."""

import json

import pytest
from on_gpus import needs_two_gpus, python


@pytest.mark.release
@needs_two_gpus
def test_every_check_passes_on_two_gpus(tmp_path):
    python(tmp_path, "-m", "fedgen.server", "doctor", "--gpu", gpus=range(2))
    found = json.loads((tmp_path / "fedgen-doctor.json").read_text())
    assert len(found["gpus"]) == 2
    assert [check["error"] for check in found["workflows"]] == [""] * 3
    assert [each["same_hash"] for each in found["exchange"]] == [True] * 6
