"""Whole runs of Ditto and FedRep with partial cohorts, against plain loops."""

import numpy as np
import pytest
import torch
from small_runs import DATA, INITIAL, LR, SIZES, assert_close, cohorts_of, final_state, small_experiment, update_of
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from fedgen.server.store.checkpoint import load_newest


def assert_client_state(result, name, expected_by_client):
    found = load_newest(result.folder)[0].clients.take(torch.tensor(list(expected_by_client)))[name]
    assert_close(found, list(expected_by_client.values()))


@pytest.mark.ci
def test_ditto_pulls_each_personal_model_towards_the_received_one(run_in):
    result = run_in(small_experiment(training={"method": {"name": "ditto", "strength": 0.7}, "epochs": 2}))
    model, personal = INITIAL, {}
    for cohort in cohorts_of(result):
        trained = []
        for client in cohort:
            local, own = model, personal.get(client, model)
            for _ in range(2):
                local = local + update_of(local, client)
                own = own + update_of(own, client) - LR * 0.7 * (own - model)
            trained.append(local)
            personal[client] = own
        model = np.average(trained, 0, SIZES[cohort])
    assert_close(final_state(result)["model"], model)
    assert_client_state(result, "personal_model", personal)


@pytest.mark.ci
def test_fedrep_trains_the_clients_head_and_then_the_body(run_in):
    network = nn.Sequential(nn.Linear(4, 2), nn.Tanh(), nn.Linear(2, 3))
    body, head = slice(0, 10), slice(10, 19)

    def gradient_of(model, client):
        vector_to_parameters(torch.tensor(model), network.parameters())
        x, y = map(torch.tensor, DATA[client])
        loss = nn.functional.cross_entropy(network(x), y)
        return parameters_to_vector(torch.autograd.grad(loss, list(network.parameters()))).numpy()

    model, heads = np.random.default_rng(0).uniform(-0.5, 0.5, 19), {}
    vector_to_parameters(torch.tensor(model).float(), network.parameters())
    training = {"method": {"name": "fedrep", "head_epochs": 3}, "epochs": 2}
    result = run_in(small_experiment(model={"name": network}, training=training))
    for cohort in cohorts_of(result):
        trained = []
        for client in cohort:
            local = np.append(model[body], heads.get(client, model[head]))
            for part in [head] * 3 + [body] * 2:
                local[part] -= LR * gradient_of(local, client)[part]
            trained.append(local)
            heads[client] = local[head]
        model = np.average(trained, 0, SIZES[cohort])
    assert_close(final_state(result)["model"], model)
    assert_client_state(result, "own_part", heads)
