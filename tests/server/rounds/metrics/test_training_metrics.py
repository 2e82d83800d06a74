"""Checks which training losses are logged as a divergence when a robust run reports their median."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from fedgen.federation import Federation
from fedgen.server.rounds.metrics.training_metrics import average_training_metrics


@pytest.mark.parametrize("loss", [torch.nan, torch.inf])
@pytest.mark.parametrize(("trusted", "logged"), [(True, [("not_finite", [1])]), (False, [])])
def test_one_diverged_client_is_logged_only_if_its_report_is_trusted(tiny, loss, trusted, logged):
    experiment = tiny(aggregation={"rule": "median"}, federation={"stop": {"on": "train_loss"}})
    session = Mock(federation=Federation(experiment))
    losses = torch.tensor([0.5, loss, 0.5])
    report = SimpleNamespace(clients=torch.arange(3), weights=torch.ones(3), metrics={"train_loss": losses})

    metrics = average_training_metrics(session, [report], weighted=True, trusted=trusted)

    assert metrics == {"train_loss": 0.5}
    assert [(call.args[0], call.kwargs["clients"]) for call in session.journal.event.call_args_list] == logged
