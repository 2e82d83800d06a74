"""Trained parameters in `model.local_tensors` stay with their clients, as in a plain loop."""

from copy import deepcopy

import pytest
import scans
import torch
from torch import nn
from torch.utils.data import default_collate

import fedgen
from fedgen.federation import Federation

RATINGS = {site: [(item, torch.tensor((item + user) % 3 / 2)) for item in range(5)] for user, site in enumerate("abc")}


class Recommender(nn.Module):
    def __init__(self):
        super().__init__()
        self.user = nn.Parameter(torch.tensor([0.5, -0.2]))
        self.items = nn.Parameter(torch.linspace(-1, 1, 10).view(5, 2))


def compute_loss(model, batch):
    return (model.items[batch[0]] @ model.user - batch[1]).square().mean()


def fit(model, loader, context):
    for batch in loader:
        model.zero_grad()
        compute_loss(model, batch).backward()
        for parameter in model.parameters():
            parameter.data -= 0.5 * parameter.grad


def experiment(training=None, **tables):
    training = {"compute_loss": compute_loss, "evaluate": None, "batch_size": 5, "optimizer": {"lr": 0.5}} | (
        training or {}
    )
    model = {"name": Recommender, "local_tensors": ["user"]}
    return scans.experiment(RATINGS, RATINGS, RATINGS, model=model, training=training, **tables)


@pytest.mark.ci
@pytest.mark.release(unless=["fit"])
@pytest.mark.parametrize(
    "tables",
    [
        {},
        {"training": {"fit": fit}},
        {"federation": {"mode": "gossip"}, "gossip": {"topology": "ring", "mixing": "average"}},
    ],
    ids=["compute_loss", "fit", "gossip"],
)
def test_user_embeddings_are_trained_and_never_sent(tables, run_in):
    models = {site: Recommender() for site in RATINGS}
    for _ in range(3):
        for site, model in models.items():
            fit(model, [default_collate(RATINGS[site])], None)
        items = torch.stack([model.items.data for model in models.values()]).mean(0)
        for model in models.values():
            model.items.data = deepcopy(items)
    result = run_in(experiment(**tables))
    for site, model in models.items():
        torch.testing.assert_close(result.model(client=site).state_dict(), model.state_dict())
    torch.testing.assert_close(result.model().user, Recommender().user)
    assert not [warning for warning in result.warnings if "user" in warning]
    if "gossip" not in tables:
        assert result.records[0].bytes.up == result.records[0].bytes.down == 3 * 10 * 4


@pytest.mark.ci
def test_an_attacker_cannot_reach_them_through_a_buffer(run_in):
    result = run_in(experiment(federation={"buffer": 2}, byzantine={"attack": "gaussian", "clients": 1}))
    assert torch.equal(result.model().user, Recommender().user)


@pytest.mark.parametrize("tables", [{"privacy": {"epsilon": 8}}, {"training": {"method": "scaffold"}}])
def test_other_combinations_are_refused(tables):
    with pytest.raises(fedgen.SettingError, match="local_tensors"):
        Federation(experiment(**tables))
