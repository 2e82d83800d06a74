"""Replay keeps the classes that a client lacks: its formula, its defaults, and what it leaves alone."""

from copy import deepcopy
from dataclasses import replace

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from small_runs import CLASS_COUNTS, DATA, LR, assert_close, small_experiment
from torch import nn

import fedgen
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.fedsyn import replay
from fedgen.fedsyn.replay import choose_labels, replay_loss

GAN = {"name": "gan", "networks": {"name": "mlp", "hidden": [5]}, "latent": 3, "output": "linear"}
COHORT = [0, 2, 4]
WEIGHT = 0.5


class Normalising(nn.Module):
    def __init__(self):
        super().__init__()
        self.classes = nn.Embedding(3, 3)
        self.body = nn.Sequential(nn.Linear(3, 6), nn.BatchNorm1d(6), nn.Dropout(0.2), nn.Tanh(), nn.Linear(6, 4))

    def forward(self, z, y):
        return self.body(z + self.classes(y))


class Projecting(nn.Module):
    def __init__(self):
        super().__init__()
        self.classes = nn.Embedding(3, 4)

    def forward(self, x, y):
        return (x * self.classes(y)).sum(1)


class Plain(nn.Module):
    def __init__(self):
        super().__init__()
        self.classes, self.linear = nn.Embedding(3, 3), nn.Linear(3, 4)

    def forward(self, z, y):
        return self.linear(z + self.classes(y))


class InPlace(Plain):
    def forward(self, z, y):
        z += self.classes(y)
        return self.linear(z)


class Noisy(Plain):
    def forward(self, z, y):
        return super().forward(z, y) + torch.randn(len(z), 4)


class Centring(Plain):
    def forward(self, z, y):
        x = super().forward(z, y)
        return x - x.mean(0)


def wrapped(wrap):
    generator = Plain()
    generator.linear = wrap(generator.linear)
    return generator


def with_dropout():
    return wrapped(lambda linear: nn.Sequential(nn.Dropout(0.5), linear))


def with_spectral_norm():
    return wrapped(nn.utils.parametrizations.spectral_norm)


def with_legacy_spectral_norm():
    """Its singular vectors are random until the first training pass."""
    return wrapped(nn.utils.spectral_norm)


CUSTOM = {"name": "gan", "generator": Normalising, "discriminator": Projecting, "latent": 3}


def build(weight=WEIGHT, model=GAN, **training):
    training = {"method": {"name": "fedsyn", "replay": weight}, "steps": 3, "engine": "sequential", **training}
    return Federation(small_experiment(model=model, training=training))


def block_of(federation, clients=COHORT):
    """Return a block whose clients start from the initial GAN."""
    return federation.block(torch.tensor(clients), federation.method.initial_model, {}, 2)


def train(federation, clients=COHORT):
    broadcast = federation.method.broadcast(federation.method.initial_state(0), 2)
    block = federation.block(torch.tensor(clients), broadcast.start, {}, 2)
    return federation.method.client_update(broadcast, block).rows


def loss_of(federation, block):
    return replay_loss(WEIGHT, federation.learner.trainer, block, federation.method.count_classes(block))


@given(st.lists(st.integers(0, 30), min_size=1, max_size=6))
def test_labels_follow_what_a_client_lacks_of_equal_shares(counts):
    counts = torch.tensor(counts).float()
    lacking = (counts.sum() - len(counts) * counts).clamp_min(0)
    expected = lacking / lacking.sum() if lacking.any() else torch.full_like(counts, 1 / len(counts))
    labels = choose_labels(counts[None], (torch.arange(1000)[None] + 0.5) / 1000)[0]
    assert_close(labels.bincount(minlength=len(counts)) / 1000, expected, atol=0.002)


def test_a_step_follows_the_gradient_of_the_formula():
    """The term vanishes in the first step, so the second steps with and without it differ by its gradient."""
    federation = build(steps=2)
    model, block = federation.learner.model, block_of(federation, [0])
    columns = federation.method.columns_of("generator")
    factors, labels, z, _ = loss_of(federation, block).inputs[0, 1, :7].tensor_split([1, 2, 5], 1)
    labels = labels[:, 0].long()
    assert set(labels.tolist()) <= {1, 2}  # the client has 5, 2 and 0 samples
    assert factors[0] == pytest.approx(WEIGHT / DATA[0][0].var(), rel=0.2)

    received = model.load_row(model.fresh(), block.start[0])
    local = model.load_row(model.fresh(), block.start[0] + train(build(0.0, steps=1), [0])[0, :-3])
    term = factors[0] * (local.generator(z, labels) - received.generator(z, labels)).square().mean()
    gradient = nn.utils.parameters_to_vector(torch.autograd.grad(term, [*local.generator.parameters()]))
    difference = train(federation, [0]) - train(build(0.0, steps=2), [0])
    assert gradient.abs().max() > 1e-3
    assert_close(difference[0, columns], -LR * gradient)
    assert_close(difference[0, columns.stop :], 0)


@pytest.mark.parametrize("engine", ["sequential", "vmap", "stacked", "deferred"])
@pytest.mark.parametrize(
    "length", [{"steps": 3}, {"steps": None, "epochs": 2, "batch_size": 4}], ids=["steps", "epochs"]
)
def test_every_engine_agrees_with_the_reference_in_any_block(engine, length, monkeypatch):
    monkeypatch.setattr(replay, "MOST_PAIRS", 12)  # so that the pairs repeat, within a batch or after three steps
    length = {**length, "optimizer": {"name": "sgd", "lr": 0.02}}
    expected = train(build(engine="reference", **length))
    federation = build(engine=engine, **length)
    assert_close(train(federation), expected)
    assert_close(train(federation, COHORT[1:2]), expected[1:2])
    assert not torch.allclose(train(build(0.0, engine=engine, **length)), expected, atol=1e-5)


@pytest.mark.parametrize(("scale", "shift"), [(255.0, 0.0), (0.01, -3.0)])
def test_the_loss_does_not_depend_on_the_units_of_the_data(scale, shift):
    federation = build()
    model, block = federation.learner.model, block_of(federation)
    module = model.load_row(model.fresh(), block.start[0] + 0.1)

    def in_other_units(gan):
        gan = deepcopy(gan)
        last = gan.generator.body[-2]
        last.weight.data, last.bias.data = scale * last.weight.data, scale * last.bias.data + shift
        return gan

    start = model.row_of(in_other_units(model.load_row(model.fresh(), block.start[0]))).expand(len(COHORT), -1)
    samples = replace(block.samples, pool_x=scale * block.samples.pool_x + shift)
    plain, other = loss_of(federation, block), loss_of(federation, replace(block, start=start, samples=samples))
    expected = plain.losses(module, plain.inputs[0, 0])
    assert expected.min() > 0
    torch.testing.assert_close(other.losses(in_other_units(module), other.inputs[0, 0]), expected, rtol=1e-2, atol=0)


def test_replay_disturbs_neither_running_statistics_nor_dropout():
    federation = build(model=CUSTOM)
    model, block = federation.learner.model, block_of(federation)
    loss, module = loss_of(federation, block), model.load_row(model.fresh(), block.start[0])
    before, random_state = deepcopy(module.state_dict()), torch.get_rng_state()
    assert_close(loss.losses(module, loss.inputs[0, 0]).detach(), 0)
    torch.testing.assert_close(module.state_dict(), before, rtol=0, atol=0)
    assert torch.equal(torch.get_rng_state(), random_state)
    assert all(part.training for part in module.modules())

    statistics = model.layout.statistics_slice
    with_replay, without = (train(build(weight, CUSTOM, steps=1))[:, statistics] for weight in (WEIGHT, 0.0))
    assert with_replay.abs().max() > 0
    assert torch.equal(with_replay, without)


@pytest.mark.parametrize("generator", [InPlace, with_dropout, with_spectral_norm])
def test_an_unchanged_generator_has_no_loss(generator):
    federation = build("auto", CUSTOM | {"generator": generator})
    assert federation.method.replay == replay.DEFAULT_WEIGHT
    model, block = federation.learner.model, block_of(federation)
    loss, module = loss_of(federation, block), model.load_row(model.fresh(), block.start[0])
    for _ in range(2):  # as the inputs repeat
        assert_close(loss.losses(module, loss.inputs[0, 0]).detach(), 0)
    assert train(federation).isfinite().all()


@pytest.mark.parametrize("generator", [Noisy, Centring, with_legacy_spectral_norm])
def test_a_generator_that_cannot_repeat_its_samples_replays_nothing_by_default(generator):
    assert build("auto", CUSTOM | {"generator": generator}).method.replay == 0


def test_a_client_whose_values_are_all_equal_replays_nothing():
    federation = build()
    block = block_of(federation)
    block = replace(block, samples=replace(block.samples, pool_x=torch.ones_like(block.samples.pool_x)))
    assert torch.equal(federation.method.count_classes(block), torch.tensor(CLASS_COUNTS[COHORT]).float())
    assert not loss_of(federation, block).inputs[..., 0].any()


@pytest.mark.parametrize(
    ("method", "privacy", "named"),
    [({"sync": "discriminator"}, {}, "sync"), ({}, {"epsilon": 8.0, "unit": "sample"}, r"privacy\.epsilon")],
)
def test_replay_is_refused_where_it_cannot_work(method, privacy, named):
    training = {"method": {"name": "fedsyn", "replay": 1.0, **method}}
    with pytest.raises(SettingError, match=f"replay.*{named}"):
        Federation(small_experiment(model=GAN, training=training, privacy=privacy))


@pytest.mark.ci
@pytest.mark.parametrize(
    "tables",
    [{"aggregation": {"rule": "median", "f": 1}}, {"federation": {"mode": "gossip"}, "gossip": {"topology": "ring"}}],
    ids=["median", "gossip"],
)
def test_replay_helps_clients_with_two_classes_each(tables, tmp_path):
    def measure_accuracy(weight):
        method = {"name": "fedsyn", "replay": weight, "classifiers": ["knn"], "judged": 500}
        mode = tables.get("federation", {"cohort": 1.0})
        experiment = fedgen.Experiment(
            **tables | {"federation": {"rounds": 12, "evaluate_every": 12, **mode}},
            data={"dataset": "digits", "clients": 5, "partition": {"name": "classes", "per_client": 2}},
            model={"networks": {"name": "classwise_mlp", "hidden": [32]}},
            training={"method": method, "optimizer": {"lr": 0.01}, "batch_size": 16},
            runtime={"backend": "serial"},
            tracking={"report": False},
        )
        return fedgen.run(experiment, tmp_path / str(weight)).metrics["tstr_knn_accuracy"]

    assert measure_accuracy("auto") > measure_accuracy(0) + 0.05
