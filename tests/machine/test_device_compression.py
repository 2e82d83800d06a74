"""training.device with compression, client selection and a buffer: messages are encoded on the host."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from fedgen import Result

OMNISCIENT = {"attack": "alie", "clients": 4}
CASES: dict[str, dict[str, dict[str, Any]]] = {
    "server": {"training": {"compression": "power_sgd"}, "byzantine": OMNISCIENT, "federation": {"selection": "oort"}},
    "buffer": {
        "training": {"compression": "top_k", "method": "scaffold"},
        "federation": {"buffer": 2, "concurrency": 6, "rounds": 4},
    },
    "gossip": {"training": {"compression": "top_k"}, "federation": {"mode": "gossip"}, "byzantine": OMNISCIENT},
    "inboxes": {
        "training": {"compression": "random_k"},
        "federation": {"mode": "gossip"},
        "byzantine": {**OMNISCIENT, "per_neighbour": True},
    },
}


@pytest.mark.parametrize("case", CASES)
def test_the_gpu_gives_the_result_of_the_cpu(case: str, on_both: Callable[..., tuple[Result, Result]]) -> None:
    first, second = on_both(**CASES[case])
    assert [record.bytes for record in first.records] == [record.bytes for record in second.records]
