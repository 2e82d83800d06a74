"""training.device with compression, client selection and a buffer; built-in compressors compute on the device."""

from collections.abc import Callable
from typing import Any

import pretended
import pytest
import torch
from torch import Tensor
from tracer import Tracer

from fedgen import Result, registry
from fedgen.machine.device import HOST
from fedgen.network.compression.base import Coding, Compressor
from fedgen.network.compression.channel import Channel
from fedgen.network.compression.sparse import TopK
from fedgen.parameters import Layout
from fedgen.streams import Streams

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


@pytest.mark.ci
@pytest.mark.release(only=["pretended-server", "pretended-gossip", "pretended-inboxes"])
@pytest.mark.parametrize("case", CASES)
def test_the_gpu_gives_the_result_of_the_cpu(case: str, on_both: Callable[..., tuple[Result, Result]]) -> None:
    first, second = on_both(**CASES[case])
    assert [record.bytes for record in first.records] == [record.bytes for record in second.records]


class ForTheHost(TopK):
    def encode(self, update: Tensor, coding: Coding) -> bytes:
        assert update.device == coding.device == HOST
        return super().encode(update, coding)


COPIED = {"top_k": 0.08, "random_k": 0.7, "sign": 0.51, "qsgd": 1.51, "power_sgd": 0.2, "subclass": 2.01}
"""The most bytes between host and GPU for one message, in models. QSGD's uniform numbers come from the host."""


@pytest.mark.parametrize("name", COPIED)
def test_only_messages_leave_the_gpu(name: str) -> None:
    compressor: Compressor = ForTheHost() if name == "subclass" else registry.build("compression", name, {})
    layout = Layout({"weight": (100, 100), "bias": (7,)})
    channel = Channel(compressor, layout, layout, Streams(0), feedback=True)
    rows = torch.randn(1, layout.size, generator=torch.Generator().manual_seed(0)).round(decimals=1)  # with ties
    expected = channel.send(rows, torch.tensor([3]), 0)
    with Tracer() as tracer:
        on_gpu = rows.to(pretended.GPU)
        with tracer.counting() as counts:
            received = channel.send(on_gpu, torch.tensor([3]), 0)
        assert received.rows.device == pretended.GPU
        torch.testing.assert_close(received.rows.cpu(), expected.rows)
    assert received.sizes == expected.sizes
    assert counts.models(layout.size) <= COPIED[name]
