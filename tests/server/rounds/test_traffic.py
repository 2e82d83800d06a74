"""Bytes and messages of a run are those of the network that it describes."""

from collections.abc import Callable
from typing import Any

import pytest
from safetensors.torch import load_file

from fedgen.server.run.start import Result
from fedgen.settings.experiment import Experiment

NORMED = """
from torch import nn

class Normed(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Flatten(), nn.Linear(64, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 10))
"""


@pytest.mark.ci
@pytest.mark.parametrize(
    ("method", "stays"),
    [("sgd", ()), ("ditto", ()), ("fedrep", ("4.",)), ("fedbn", ("2.",)), ("scaffold", ())],
)
def test_parameters_kept_on_the_client_do_not_count_as_traffic(
    method: str,
    stays: tuple[str, ...],
    tiny: Callable[..., Experiment],
    run_in: Callable[..., Result],
    user_module: Callable[[str, str], Any],
) -> None:
    user_module("test_traffic_normed", NORMED)
    result = run_in(tiny(model={"name": "test_traffic_normed:Normed"}, training={"method": method}))
    saved = load_file(result.folder / "model.safetensors")
    floats = {name: value.numel() for name, value in saved.items() if value.is_floating_point()}
    shared = sum(count for name, count in floats.items() if not name.startswith(stays or ("none",)))
    controls = sum(count for name, count in floats.items() if "running" not in name) if method == "scaffold" else 0
    for record in result.records:
        assert record.bytes.up == 4 * 4 * (shared + controls)
        assert record.bytes.down == 4 * 4 * (shared + controls)


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("clock", ["rounds", "events"])
@pytest.mark.parametrize("loss", [0.0, 0.4])
def test_lost_messages_count_as_upload_traffic(
    clock: str, loss: float, tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    """Twelve peers on a ring: each message goes to both neighbours."""
    federation = {"mode": "gossip", "rounds": 40 if clock == "events" else 5}
    faults = {"loss": loss} if loss else {}
    result = run_in(tiny(federation=federation, gossip={"topology": "ring", "clock": clock}, faults=faults))
    model = sum(4 * value.numel() for value in load_file(result.folder / "model.safetensors").values())
    up = sum(record.bytes.up for record in result.records)
    down = sum(record.bytes.down for record in result.records)
    trainings = sum(record.clients.admitted for record in result.records)
    assert up == 2 * trainings * model
    share = down / up
    assert share == 1 if not loss and clock == "rounds" else 0.4 < share < 1.01 - loss / 2
