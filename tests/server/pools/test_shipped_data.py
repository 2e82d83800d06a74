"""Data sets that the coordinator sends to workers."""

import pickle
from collections.abc import Callable
from typing import Any

import pytest
import torch

from fedgen import Experiment
from fedgen.clients.worker import Worker, WorkerSetup
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.server.pools import worker_records as setup


def setup_with_data(experiment: Experiment, local: bool) -> WorkerSetup:
    return setup.with_shipped_data(setup.setup_of(experiment, (), local), Federation(experiment), local)


@pytest.mark.ci
def test_a_worker_trains_on_what_it_is_sent(
    tiny: Callable[..., Experiment], federation: Federation, fingerprint: Callable[[Any], str]
) -> None:
    sent: WorkerSetup = pickle.loads(pickle.dumps(setup_with_data(tiny(runtime={"data": "ship"}), local=False)))
    worker = Worker()
    startup = worker.start(sent)
    assert not startup.failure
    clients = torch.arange(3)
    start = federation.method.initial_state(0)["model"]
    here, there = (each.block(clients, start, {}, 0).samples for each in (federation, worker.federation))
    assert fingerprint(there) == fingerprint(here)
    assert sent.data is not None
    assert len(sent.data.x) == len(sent.data.dataset.x) + 1


def test_large_data_and_data_of_one_machine_are_not_sent(
    tiny: Callable[..., Experiment], monkeypatch: pytest.MonkeyPatch
) -> None:
    experiment = tiny(runtime={"data": "ship"})
    assert setup_with_data(experiment, local=True).data is None
    assert setup_with_data(tiny(), local=False).data is None
    monkeypatch.setattr(setup, "SHIPPED_BYTES_MOST", 1000)
    with pytest.raises(SettingError, match=r"runtime.data = 'ship'.*'digits'.*data directory"):
        setup_with_data(experiment, local=False)
