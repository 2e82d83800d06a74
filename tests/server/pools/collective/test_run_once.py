"""With the collective transport, work that needs all updates runs on one rank, and need not be deterministic."""

import os

import pytest
import torch
from data_path_cases import GAN, GOSSIP, MODEL, experiment, method, rule
from forked_group import forking

from fedgen import Observer, RunFailed, run
from fedgen.fedsyn import servergen

RANKS, CLIENTS = 3, 12
CALLS = []


def jitter():
    CALLS.append(True)
    return 1e-6 * (os.getpid() % 1000)


def unseeded_rule(updates, f):
    return updates.mean(0) + jitter()


def unseeded_attack(honest):
    return jitter() - honest.mean(0)


def unseeded_server(model, replies, context):
    bias = [*replies[0].model.parameters()][-1]
    with torch.no_grad():
        [*model.parameters()][-1].copy_(bias + jitter())
    context.state["calls"] = len(CALLS)


def failing_server(model, replies, context):
    raise ValueError(f"{len([*replies[0].model.parameters()])} tensors")


FUNCTIONS = {
    "rule": {"aggregation": {"rule": unseeded_rule, "f": 1}},
    "attack": {"byzantine": {"attack": unseeded_attack, "clients": 2}},
    "server": {"training": {"server": unseeded_server}},
}


def run_on_ranks(changes, folder, monkeypatch):
    """Return each rank's calls of `jitter`, and the bytes that it has sent and received in the only round."""
    groups, seen = forking(monkeypatch.setattr), []

    class Reading(Observer):
        def round(self, record):
            moved = [usage.bytes for usage in groups[0]._totals.totals().workers.values()]
            seen.extend([groups[0].call(count_calls), moved])

    chosen = experiment([*changes, {"federation": {"rounds": 1}}], transport="collective", workers=RANKS)
    assert run(chosen, folder, observers=[Reading()]).state == "completed"
    return seen


def count_calls(rank):
    return rank.link.gather("calls", len(CALLS))


@pytest.mark.ci
@pytest.mark.release(unless=["rule"])
@pytest.mark.parametrize("kind", FUNCTIONS)
def test_a_function_runs_on_one_rank_and_the_others_only_send_their_stripe(kind, tmp_path, monkeypatch):
    calls, moved = run_on_ranks([FUNCTIONS[kind], {"aggregation": {"slice": 1024}}], tmp_path, monkeypatch)
    assert calls[0] - 1 == calls[1] == calls[2]  # the coordinator may have tried it before the fork
    assert max(moved[1:]) < (3 + 3 * CLIENTS / RANKS) * MODEL < moved[0]


def against_the_model(honest, model):
    return sum(weight.sum() for weight in model.parameters()) - honest.mean(0)


@pytest.mark.release
def test_an_attack_in_gossip_reads_the_models_of_other_ranks(tmp_path, monkeypatch):
    forking(monkeypatch.setattr)
    attacked = {"byzantine": {"attack": against_the_model, "clients": 1}, "data": {"clients": 6}}
    changes = [GOSSIP, attacked, {"federation": {"rounds": 2}}]
    alone = run(experiment(changes, backend="serial"), tmp_path / "alone")
    assert run(experiment(changes, transport="collective", workers=2), tmp_path / "ranks").sha256 == alone.sha256


@pytest.mark.ci
def test_an_error_of_the_function_ends_the_run_with_its_message(tmp_path, monkeypatch):
    with pytest.raises(RunFailed, match=r"training\.server failed.*4 tensors"):
        run_on_ranks([{"training": {"server": failing_server}, "data": {"clients": 3}}], tmp_path, monkeypatch)


@pytest.mark.release
@pytest.mark.usefixtures("brief_features")
def test_the_generator_of_servergen_is_trained_on_one_rank(tmp_path, monkeypatch):
    def varying(*arguments, plain=servergen._compute_generator_gradients):
        return plain(*arguments) + jitter()

    monkeypatch.setattr(servergen, "_compute_generator_gradients", varying)
    CALLS.clear()
    changes = [GAN, method("servergen", generator_steps=2, judged=50, classifiers=["knn"]), rule("centred_clipping")]
    assert run_on_ranks(changes, tmp_path, monkeypatch)[0] == [2, 0, 0]
