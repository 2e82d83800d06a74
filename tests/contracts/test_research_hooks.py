"""An extra loss term, aggregation per group and the server's state in personalised models, with their examples."""

from dataclasses import replace

import pytest
import torch
from paths import ROOT
from torch.nn.functional import cross_entropy

from fedgen import RunFailed, SettingError, load_experiment, registry
from fedgen.federation import Federation
from fedgen.server.store.checkpoint import load_newest

CENTRES = torch.randn(10, 8, generator=torch.Generator().manual_seed(0))
MLP = {"name": "mlp", "hidden": [8]}


def term(features, outputs, y):
    return (features - CENTRES[y]).square().sum(1) + 0.1 * outputs.square().sum(1)


def one_step(federation):
    """Return a block of three clients, and their rows after one full-batch step with the term, by plain torch."""
    model = federation.learner.model
    block = federation.block(torch.arange(3), federation.method.initial_state(0)["model"], {}, 0)
    rows = []
    for start, x, y, count in zip(block.start, block.x, block.y, block.counts, strict=True):
        network = model.fresh()
        network.load_state_dict(model.state_dict(start))
        features = torch.nn.Sequential(*[*network][:-1])(x[:count])
        outputs = network[-1](features)
        assert torch.allclose(model.features(start, x[:count]), features, atol=1e-6)
        (cross_entropy(outputs, y[:count]) + term(features, outputs, y[:count]).mean()).backward()
        torch.optim.SGD(network.parameters(), 0.1).step()
        rows.append(model.row_of(network).detach())
    return block, torch.stack(rows)


@pytest.mark.parametrize("engine", registry.members("engine"))
def test_every_engine_adds_the_term(tiny, engine):
    training = {"engine": engine, "batch_size": 1000, "optimizer": {"name": "sgd", "lr": 0.1}}
    try:
        federation = Federation(tiny(model=MLP, training=training))
    except SettingError:
        assert engine == "native"
        pytest.skip("the C kernels are not available")
    block, expected = one_step(federation)
    assert torch.allclose(federation.learner.trainer.train(block, extra_loss=term).rows, expected, atol=1e-5)


@pytest.mark.ci
def test_dp_sgd_clips_the_term_with_each_sample(tiny):
    training, privacy = {"optimizer": {"name": "sgd", "lr": 0.1}}, {"epsilon": 8.0, "unit": "sample"}
    federation = Federation(tiny(model=MLP, training=training, privacy=privacy))
    block, expected = one_step(federation)
    trainer = federation.learner.trainer

    def steps(clip):
        noisy = replace(trainer.noisy, batch_size=1.0, rate=1.0, clip=clip, multiplier=0.0)
        return (replace(trainer, noisy=noisy).train(block, extra_loss=term).rows - block.start) / block.counts[:, None]

    assert torch.allclose(steps(1e6), expected - block.start, atol=1e-5)
    assert steps(0.01).norm(dim=1).max() <= 0.1 * 0.01 * 1.001


def example(name, monkeypatch, **tables):
    monkeypatch.syspath_prepend(ROOT / "examples")
    experiment = load_experiment(ROOT / "examples" / f"{name}.toml")
    return experiment.replace(runtime={"backend": "serial"}, tracking={"report": False}, **tables)


@pytest.mark.release
def test_ifca_finds_the_rotations_under_the_median(run_in, monkeypatch):
    robust = run_in(example("ifca", monkeypatch), "median")
    attacked = run_in(example("ifca", monkeypatch, aggregation={"rule": "mean"}), "mean")
    single = run_in(example("ifca", monkeypatch, training={"method": {"name": "ifca:Ifca", "k": 1}}), "single")
    accuracy = robust.metrics["client_accuracy"]
    assert accuracy > 0.85
    assert accuracy > max(attacked.metrics["client_accuracy"], single.metrics["client_accuracy"]) + 0.05
    digits = Federation(example("ifca", monkeypatch)).dataset
    upright = [robust.predict(digits.test_x, client=client).labels for client in (0, 1)]
    right = sorted(float((torch.tensor([*map(int, each)]) == digits.test_y).float().mean()) for each in upright)
    assert right[0] < 0.6 < 0.85 < right[1]


@pytest.mark.ci
def test_every_group_has_its_own_memory(run_in, monkeypatch):
    changes = {"aggregation": {"rule": {"name": "centred_clipping", "centre": "last"}}, "federation": {"rounds": 2}}
    result = run_in(example("ifca", monkeypatch, **changes))
    assert {name.partition(".")[0] for name in load_newest(result.folder)[0].rule_memory} == {"group0", "group1"}


@pytest.mark.ci
def test_groups_are_refused_with_client_level_noise(run_in, monkeypatch):
    changes = {"aggregation": {"rule": "mean"}, "byzantine": {"clients": 0, "attack": "none"}}
    with pytest.raises(RunFailed, match="groups have no client-level privacy"):
        run_in(example("ifca", monkeypatch, privacy={"epsilon": 8.0}, **changes))


@pytest.mark.release
def test_fedproto_learns_within_its_epsilon(run_in, monkeypatch):
    result = run_in(example("fedproto", monkeypatch, federation={"rounds": 3}, privacy={"noise": "repeatable"}))
    assert result.metrics["client_accuracy"] > 0.45
    assert result.privacy["epsilon"]["sample"] == pytest.approx(8, abs=0.1)
    assert "prototypes" in {release["what"] for release in result.privacy["releases"]}
    assert result.records[0].bytes.up == 5 * 10 * 32 * 4


@pytest.mark.ci
def test_fedproto_refuses_exact_prototypes_under_an_epsilon(run_in, monkeypatch):
    with pytest.raises(SettingError, match="prototypes without noise"):
        run_in(example("fedproto", monkeypatch, training={"method": {"name": "fedproto:FedProto", "noise": 0.0}}))
