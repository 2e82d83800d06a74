"""`model.generator` and `model.discriminator`: the user's unchanged modules, and the generator that comes back."""

from functools import partial
from weakref import WeakSet

import pytest
import torch
from messages import missing
from plain_fedavg import notes_of
from plain_methods import CLASSES, SignalCritic, SignalGenerator, batches, completed, dcgan, experiment_of
from torch import nn
from torch.nn.utils.parametrizations import spectral_norm

import fedgen
from fedgen.custom import objects
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.generative.gan import BodyDiscriminator, BodyGenerator
from fedgen.generative.output_range import output_range
from fedgen.judging import judge
from fedgen.judging.cache import ResultCache
from fedgen.judging.classifiers import NetworkClassifier
from fedgen.migrations.apply_history import complete
from fedgen.server.run.trained import generator_module
from fedgen.server.samples.standalone import load


@pytest.fixture(autouse=True)
def quick_judge(monkeypatch):
    monkeypatch.setattr(NetworkClassifier, "_train", lambda *arguments: None)
    monkeypatch.setattr(judge, "_KNOWN", ResultCache(4))


def gan(generator=SignalGenerator, discriminator=SignalCritic, shape=(2, 8), method=(), samples=None, **tables):
    clients, test = samples or batches(shape)
    networks = {"generator": generator, "discriminator": discriminator}
    model = {"name": "gan", "latent": 6, **{key: each for key, each in networks.items() if each is not None}}
    training = {"method": {"name": "fedsyn", "classifiers": [], **dict(method)}, "steps": 3, "batch_size": 6}
    tables |= {"model": model | tables.get("model", {}), "training": training | tables.get("training", {})}
    return experiment_of(clients, test, **tables)


class Function(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        return self.function(x)


@pytest.mark.parametrize(
    ("last", "expected"),
    [
        (nn.Sigmoid(), "unit"),
        (Function(lambda x: (x.tanh() + 1) / 2), "unit"),
        (Function(lambda x: x.sigmoid().mean(1)), "unit"),
        (nn.Tanh(), "symmetric"),
        (nn.Identity(), "linear"),
        (nn.ReLU(), "linear"),
        (nn.Sequential(nn.Sigmoid(), spectral_norm(nn.Linear(4, 1, bias=False))), "linear"),
        (nn.Sequential(nn.utils.spectral_norm(nn.Linear(4, 1)), nn.Sigmoid()), "unit"),
    ],
)
def test_the_last_activation_is_found(last, expected):
    assert output_range(nn.Sequential(nn.Linear(2, 4), last), lambda module: module(torch.zeros(3, 2))) == expected


class LinearWithActivation(nn.Linear):
    def __init__(self, activation):
        super().__init__(2, 1)
        self.activation = activation

    def forward(self, x):
        return self.activation(super().forward(x))


class WithOwnWeights(nn.Module):
    def __init__(self, activation, bias):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(2, 8), nn.Tanh())
        self.weight = nn.Parameter(torch.full((8,), 0.01))
        self.bias = nn.Parameter(torch.tensor(bias))
        self.activation = activation

    def forward(self, x):
        return self.activation(self.body(x) @ self.weight + self.bias)


@pytest.mark.parametrize(
    "network", [LinearWithActivation, partial(WithOwnWeights, bias=0.6), partial(WithOwnWeights, bias=-1.0)]
)
@pytest.mark.parametrize(
    ("activation", "expected"), [(torch.sigmoid, "unit"), (torch.tanh, "symmetric"), (torch.clone, "linear")]
)
def test_the_last_activation_is_found_after_weights_that_are_no_layer_of_torch(network, activation, expected):
    torch.manual_seed(0)
    assert output_range(network(activation), lambda module: module(torch.ones(3, 2))) == expected


class StartsAtZero(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.layer, self.zeros, self.function = nn.Linear(2, 4), nn.Parameter(torch.zeros(4)), function

    def forward(self, x):
        return self.function(self.layer(x), self.zeros)


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (lambda features, zeros: torch.sigmoid(features @ zeros), "unit"),
        (lambda features, zeros: torch.tanh(features * zeros), "symmetric"),
        (lambda features, zeros: 0.5 + features * zeros, "linear"),
        (lambda features, zeros: torch.linspace(0.1, 0.9, 4) + features * zeros, "linear"),
        (lambda features, zeros: torch.linspace(-0.9, 0.9, 4) + features * zeros, "linear"),
    ],
    ids=["sigmoid", "tanh", "constant", "mean image", "signed mean image"],
)
def test_the_last_activation_is_found_after_weights_that_start_at_zero(function, expected):
    assert output_range(StartsAtZero(function), lambda module: module(torch.ones(8, 2))) == expected


@pytest.mark.parametrize("patches", [2, 4, 16])
def test_the_mean_of_the_probabilities_of_patches_is_a_probability(patches):
    network = nn.Sequential(nn.Conv1d(1, 1, 1), Function(lambda x: x.sigmoid().mean((1, 2))))
    assert output_range(network, lambda module: module(torch.zeros(3, 1, patches))) == "unit"


class WithOneHot(nn.Linear):
    def forward(self, x, labels):
        return super().forward(torch.cat([x, labels], 1))


class WithOptions(nn.Linear):
    def forward(self, x, return_features=False):
        assert return_features is False
        return super().forward(x).squeeze()


@pytest.mark.ci
def test_flat_networks_with_one_hot_labels_come_back_in_the_units_of_the_data(tmp_path):
    generator = {"name": WithOneHot, "in_features": 6 + CLASSES, "out_features": 16}
    result = completed(gan(generator, partial(WithOneHot, 16 + CLASSES, 1), data={"standardise": True}), tmp_path)
    sampler = fedgen.load_generator(result).sampler
    z, y = torch.randn(6, 6, generator=torch.Generator().manual_seed(5)), torch.arange(6) % CLASSES
    returned = result.model()(z, torch.eye(CLASSES)[y])
    assert sampler.conditional
    torch.testing.assert_close(returned.view(6, 2, 8), sampler.draw_values(y, 5).float())


@pytest.mark.ci
@pytest.mark.parametrize(
    "form", [lambda x: x, lambda x: (x,), lambda x: {"signal": x}], ids=["bare", "tuple", "record"]
)
def test_samples_need_no_labels(form):
    clients, test = batches((16,))
    data = {"train": {name: [*map(form, x)] for name, (x, _) in zip("ab", clients, strict=True)}}
    data["test"] = [*map(form, test[0])]
    federation = Federation(gan(nn.Linear(6, 16), WithOptions(16, 1), data=data))
    assert federation.counts.tolist() == [18, 12]
    assert torch.equal(federation.dataset.test_x, test[0])
    assert notes(federation) == []


def test_labels_are_not_dropped_because_the_first_client_has_none():
    (first, second), test = batches((2, 8))
    with pytest.raises(fedgen.SettingError, match="expected samples"):
        Federation(gan(samples=([first[:1], second], test)))


@pytest.mark.ci
def test_another_process_is_told_how_to_load_the_generator(tmp_path, monkeypatch):
    folder = completed(gan(), tmp_path).folder
    monkeypatch.setattr(objects, "_HELD", WeakSet())
    for like in (None, SignalGenerator()):
        with pytest.raises(fedgen.SettingError, match="cannot replace; create the same Experiment"):
            fedgen.Result.open(folder).model(like=like)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("tables", "facts"),
    [
        ({"discriminator": None}, ["model.discriminator"]),
        ({"generator": nn.Linear(5, 16)}, ["model.generator", "model.latent", "[3, 6]"]),
        ({"generator": nn.Linear(6, 15)}, ["model.generator", "[3, 2, 8]", "[3, 15]"]),
        ({"discriminator": nn.Linear(16, 2)}, ["model.discriminator", "one score"]),
        ({"generator": "mlp"}, ["model.generator", "torch.nn.Module"]),
        ({"model": {"objective": "acgan"}}, ["acgan", "wgan_gp"]),
        ({"model": {"objective": "wgan_gp"}, "training": {"engine": "vmap"}}, ["gradient penalty", "'auto'"]),
        ({"model": {"networks": "dcgan28"}}, ["networks", "generator"]),
    ],
)
def test_networks_that_do_not_fit_are_refused(tables, facts, tmp_path):
    with pytest.raises(fedgen.SettingError) as refusal:
        fedgen.run(gan(**tables), tmp_path)
    assert not missing(str(refusal.value), *facts)


class Squashing:
    def generator(self, latent, classes, shape):
        return BodyGenerator(classes, nn.Sequential(nn.Linear(latent + classes, 16), nn.Tanh()))

    def discriminator(self, shape):
        return BodyDiscriminator(4, nn.Sequential(nn.Linear(16, 4)), nn.Sequential(nn.Linear(4, 1), nn.Sigmoid()))


PAIR = {"generator": None, "discriminator": None, "shape": (16,)}


@pytest.mark.ci
@pytest.mark.parametrize(
    ("tables", "facts"),
    [
        ({**PAIR, "model": {"networks": Squashing, "output": "symmetric"}}, ["tanh", "model.output", "logit"]),
        ({"generator": nn.Sequential(nn.Linear(6, 16), nn.Sigmoid())}, ["sigmoid", "0 .. 1", "take labels"]),
        ({"model": {"loss": nn.BCELoss()}}, ["model.loss", "no effect"]),
        ({"model": {"output": "symmetric"}}, ["output", "no effect"]),
        ({"method": {"discriminator_steps": 5}}, ["discriminator_steps = 5", "acts like 3"]),
        ({"method": {"discriminator_steps": 5}, "training": {"steps": None, "epochs": 1}}, ["acts like 2"]),
    ],
)
def test_what_would_go_wrong_silently_is_noted(tables, facts):
    assert not missing("\n".join(notes(Federation(gan(**tables)))), *facts)


@pytest.mark.release
@pytest.mark.parametrize(("engine", "objective"), [("auto", "wgan_gp"), ("stacked", "adc"), ("reference", "adc")])
def test_engines_agree_on_rates_and_discriminator_steps(engine, objective, tmp_path):
    model = {"networks": {"name": "mlp", "hidden": [8]}, "output": "symmetric", "objective": objective}
    method = {"discriminator_steps": 2, "discriminator_lr": 0.05, "generator_lr": 0.01}
    found, expected = (
        completed(
            gan(**PAIR, model=model, method=method, training={"engine": each, "optimizer": "sgd"}), tmp_path / each
        )
        for each in (engine, "sequential")
    )
    torch.testing.assert_close(found.model().state_dict(), expected.model().state_dict())
    for name in ("train_generator_loss", "train_discriminator_loss"):
        assert found.metrics[name] == pytest.approx(expected.metrics[name], rel=1e-4)


@pytest.mark.release
def test_servergen_trains_them_with_an_optimiser_of_torch_and_its_export_loads(tmp_path):
    def run(name, optimizer):
        method = {"name": "servergen", "keep": 0.5, "generator_steps": 2}
        return completed(gan(method=method, training={"optimizer": optimizer}), tmp_path / name)

    result = run("torch", {"name": torch.optim.SGD, "lr": 0.1, "momentum": 0.5})
    built_in = run("built-in", {"name": "sgd", "lr": 0.1, "momentum": 0.5})
    torch.testing.assert_close(result.model().state_dict(), built_in.model().state_dict())
    folder = fedgen.export(result, tmp_path / "export")
    assert (folder / "generator.pt2").exists()
    assert fedgen.load_generator(folder, own_code=True).sample(4).x.shape == (4, 2, 8)
    with pytest.raises(fedgen.SettingError, match="own_code"):
        fedgen.load_generator(folder)


class WithClosure(nn.Module):
    def __init__(self, inputs, outputs):
        super().__init__()
        self.linear = nn.Linear(inputs, outputs)
        self.apply_layer = lambda x: 2 * self.linear(x)

    def forward(self, x):
        return self.apply_layer(x)


@pytest.mark.release
def test_networks_that_call_a_layer_through_a_closure_are_exported_with_their_trained_weights(tmp_path):
    torch.manual_seed(0)
    experiment = gan(WithClosure(6, 4), WithClosure(4, 1), shape=(4,), method={"name": "servergen", "keep": 0.5})
    result = completed(experiment.replace(training={"optimizer": {"name": "sgd", "lr": 0.3}}), tmp_path / "run")
    folder = fedgen.export(result, tmp_path / "export")
    exported, _ = load(folder).sample(40)
    torch.testing.assert_close(exported, torch.as_tensor(fedgen.sample(result.folder, 40).x))


@pytest.mark.release
def test_each_peer_returns_its_own_generator(tmp_path):
    generator, discriminator = dcgan()
    tables = {"model": {"latent": [6, 1, 1]}, "gossip": {"topology": "line"}}
    samples = batches((1, 8, 8), sizes=(12, 12, 12))
    result = completed(
        gan(generator, discriminator, samples=samples, federation={"mode": "gossip"}, **tables), tmp_path
    )
    default, first, last = (result.model(client=client) for client in (None, 0, "2"))
    assert torch.equal(default[0].weight, first[0].weight)
    assert not torch.equal(first[0].weight, last[0].weight)
    assert (last[1].momentum, last.training) == (0.1, False)
    assert "take labels" in notes_of(result)


@pytest.mark.ci
def test_trials_leave_the_trained_modules_unchanged():
    generator, discriminator = dcgan()
    experiment = gan(generator, discriminator, (1, 8, 8), model={"latent": [6, 1, 1]})
    module = Federation(experiment).learner.model.fresh()
    torch.testing.assert_close(module.generator.module.state_dict(), generator.state_dict())
    torch.testing.assert_close(module.discriminator.module.state_dict(), discriminator.state_dict())


@pytest.mark.ci
def test_a_generator_that_comes_back_changed_degrades_the_run(tmp_path, monkeypatch):
    monkeypatch.setattr(generator_module.ToDataUnits, "__call__", lambda self, module, inputs, outputs: outputs)
    result = fedgen.run(gan(data={"standardise": True}), tmp_path)
    assert result.state == "degraded"
    assert "result.model()" in result.message


def test_the_frechet_distance_uses_the_users_encoder():
    (real, synthetic), test = batches((2, 8))
    encoder = nn.Sequential(nn.Flatten(), nn.Linear(16, 1))
    found = fedgen.evaluate_samples(synthetic, real, test, classifiers=["knn"], encoder=encoder)["frechet"]
    first, second = (encoder(x).detach().double() for x, _ in (real, synthetic))
    expected = (first.mean() - second.mean()) ** 2 + (first.std() - second.std()) ** 2
    assert found == pytest.approx(float(expected), rel=1e-3)


def test_a_stored_run_keeps_judging_at_full_size_and_its_identity():
    experiment = gan(**PAIR)
    stored = experiment.model_dump()
    del stored["training"]["method"]["judged_size"]
    assert complete(stored)["training"]["method"]["judged_size"] == 0
    assert gan(**PAIR, method={"judged_size": 0}).identity != experiment.identity


def test_large_images_shrink_for_the_classifier_that_judges_them():
    x, y = torch.rand(4, 1, 128, 96), torch.arange(4) % 2
    sides = [NetworkClassifier(largest_side=side).fitted(x, y, 2, 0).scaling.mean.shape[1:] for side in (32, 0)]
    assert sides == [(32, 32), (128, 96)]
