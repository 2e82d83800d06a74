"""The numerical options of FedSyn, ServerGen and their GAN, from an experiment's settings, against plain formulas."""

from functools import cache
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from scipy import ndimage, stats
from small_runs import CLASS_COUNTS, LR, SIZES, STREAMS, assert_close, small_experiment
from torch.nn.functional import softplus
from torch.utils.data import TensorDataset

from fedgen.contracts import Inbox
from fedgen.federation import Federation
from fedgen.judging.classifiers import NetworkClassifier
from fedgen.rows import LocalRows

GAN = {"name": "gan", "networks": {"name": "mlp", "hidden": [5]}, "latent": 3, "output": "linear"}
FEDSYN = {"method": "fedsyn", "engine": "sequential"}
COHORT = [1, 3, 4]


@cache
def build(name="fedsyn", **options):
    training = {"method": {"name": name, **options}, "steps": 1, "engine": "sequential"}
    return Federation(small_experiment(model=GAN, training=training))


def train(federation, client_state=None):
    """Return the update of the cohort in round 2, from the initial state."""
    broadcast = federation.method.broadcast(federation.method.initial_state(0), 2)
    block = federation.block(torch.tensor(COHORT), broadcast.start, client_state or {}, 2)
    return federation.method.client_update(broadcast, block)


def test_the_moving_average_warms_up_to_its_decay_and_is_what_generates():
    method = build(ema=0.27).method
    state = method.initial_state(0)
    model = average = state["model"].clone()
    for round, decay in enumerate([1 / 10, 2 / 11, 3 / 12, 0.27, 0.27]):
        aggregate = torch.linspace(-1, round, len(model))
        state = method.server_update(state, SimpleNamespace(aggregate=aggregate), round)
        model = model + aggregate
        average = decay * average + (1 - decay) * model
        assert_close(method.generators_of(state, {}).rows[0], average[method.columns_of("generator")])
    assert_close(state["model"], model)


@pytest.mark.ci
def test_a_client_sends_its_size_its_labels_and_laplace_noise_from_its_own_stream():
    plain, noisy = train(build()), train(build(noise=0.25))
    noise = (noisy.rows - plain.rows)[:, :-3]
    uniform = STREAMS.uniform("laplace", 2, torch.tensor(COHORT), noise.shape[1])
    assert_close(noise, stats.laplace.ppf(uniform, scale=0.25))
    assert_close(noisy.weights, SIZES[COHORT])
    assert_close(noisy.rows[:, -3:] + 1 / 3, CLASS_COUNTS[COHORT] / SIZES[COHORT, None])


@pytest.mark.ci
def test_each_network_takes_its_number_of_steps_at_its_rate():
    """The gradients are clipped to almost nothing, so each step multiplies the weights by 1 - rate * decay."""
    method = {"name": "fedsyn", "discriminator_steps": 3, "generator_lr": 0.2, "discriminator_lr": 0.05}
    optimizer = {"name": "sgd", "lr": LR, "weight_decay": 0.5}
    training = {"method": method, "steps": 7, "optimizer": optimizer, "clip_norm": 1e-9}
    federation = Federation(small_experiment(model=GAN, training=training))
    start = federation.method.initial_state(0)["model"]
    trained = start + train(federation).rows[1]
    for network, factor in {"generator": 0.9**3, "discriminator": 0.975**7}.items():
        columns = federation.method.columns_of(network)
        assert_close(trained[columns], factor * start[columns])


@pytest.mark.ci
@pytest.mark.parametrize(("sent", "kept"), [("generator", "discriminator"), ("discriminator", "generator")])
def test_a_network_that_is_not_sent_trains_alike_and_continues_at_its_client(sent, kept):
    both, one = build(), build(sync=sent)
    changes, update = train(both).rows, train(one)
    trained = both.method.initial_state(0)["model"] + changes
    assert_close(update.rows[:, :-3], changes[:, both.method.columns_of(sent)])
    assert_close(update.client_state["own_network"], trained[:, both.method.columns_of(kept)])
    frozen = build(sync=sent, **{f"{kept}_lr": 1e-12})
    assert_close(train(frozen, update.client_state).client_state["own_network"], update.client_state["own_network"])


@pytest.mark.ci
def test_servergen_takes_its_steps_at_its_rate_and_averages_after_each():
    federation = build("servergen", generator_steps=3, generator_lr=0.07, ema=0.38)
    update = train(federation)
    state = federation.method.initial_state(0)
    descents = []

    def derive(derived):
        descents.append(derived.rows.mean(0))
        return SimpleNamespace(aggregate=descents[-1])

    inbox = Inbox(torch.tensor(COHORT), update.weights, LocalRows(update.rows), pytest.fail, derive=derive)
    found = federation.method.server_update(state, inbox, 1)
    model = average = state["model"]
    for descent, decay in zip(descents, [4 / 13, 5 / 14, 0.38], strict=True):
        model = model + 0.07 * descent
        average = decay * average + (1 - decay) * model
    assert_close(found["model"], model, atol=1e-7)
    assert_close(found["ema"], average, atol=1e-7)


# The networks and their evaluation


IMAGES = TensorDataset(torch.rand(20, 1, 12, 12, generator=torch.Generator().manual_seed(0)), torch.arange(20) % 2)


def on_images(networks, **options):
    return small_experiment(
        data={"train": [IMAGES] * 4, "test": IMAGES},
        model=GAN | {"networks": networks},
        training={"method": {"name": "fedsyn", **options}, "steps": 1, "engine": "sequential"},
        federation={"rounds": 1},
    )


@pytest.mark.ci
@pytest.mark.parametrize(
    ("networks", "generator", "discriminator"),
    [
        pytest.param(
            {"name": "mlp", "hidden": [7, 4]}, [(7, 3 + 2), (4, 7), (144, 4)], [(7, 144), (4, 7), (1, 4)], id="mlp"
        ),
        pytest.param(
            {"name": "dcgan28", "generator_channels": [6, 2], "discriminator_channels": [5, 4], "hidden": 7},
            [(6 * 3 * 3, 3 + 2), (6, 2), (2, 1)],  # a transposed convolution has its inputs first
            [(4, 1), (5, 4), (7, 5 * 3 * 3), (1, 7)],
            id="dcgan",
        ),
        pytest.param(
            {"name": "gaussian_residual", "channels": 3},
            [(3, 1), (6, 3), (3, 6), (3, 1)],
            [(3, 1), (6, 3), (12, 6), (1, 12 * 2 * 2)],
            id="gaussian_residual",
        ),
    ],
)
def test_the_layers_have_the_given_widths(networks, generator, discriminator):
    shapes = Federation(on_images(networks)).learner.model.parameters.shapes
    widths = {name: tuple(shape[:2]) for name, shape in shapes.items() if "weight" in name and len(shape) > 1}
    for network, expected in {"generator": generator, "discriminator": discriminator}.items():
        assert [pair for name, pair in widths.items() if name.startswith(network)] == expected


@pytest.mark.ci
def test_the_classifiers_learn_from_the_given_number_of_samples_at_the_given_size(run_in, monkeypatch):
    inputs = {}
    monkeypatch.setattr(NetworkClassifier, "_train", lambda self, module, x, y, seed: inputs.update({len(x): x}))
    run_in(on_images(GAN["networks"], classifiers=["cnn"], judged=37, judged_size=4))
    assert {x.shape for x in inputs.values()} == {(37, 1, 4, 4), (80, 1, 4, 4)}
    block_means = IMAGES.tensors[0].repeat(4, 1, 1, 1).view(80, 1, 4, 3, 4, 3).mean((3, 5))
    centred = block_means - block_means.mean(0)
    assert_close(inputs[80], centred / centred.square().mean().sqrt())


# The losses


X = torch.randn(4, 4, generator=torch.Generator().manual_seed(0))
Y = torch.tensor([0, 2, 2, 1])


def build_gan(**model):
    """Return the GAN, random inputs for a batch, and the samples that it generates from these."""
    gan = Federation(small_experiment(model=GAN | model, training=FEDSYN)).learner.model.fresh()
    generator = torch.Generator().manual_seed(1)
    for parameter in gan.parameters():
        torch.nn.init.normal_(parameter, std=0.5, generator=generator)
    drawn = torch.rand(len(Y), gan.normals + gan.uniforms, generator=generator)
    return gan, drawn, gan.generator(drawn[:, :3], Y)


def cross_entropy(logits, labels):
    return logits.logsumexp(1) - logits[torch.arange(len(labels)), labels]


def test_adc_follows_its_weight_penalty_guidance_and_adjustment():
    objective = {"name": "adc", "weight": 0.7, "penalty": 0.2, "guidance": 1.6, "adjusted": True}
    gan, drawn, fake = build_gan(objective=objective)
    (real_score, real_features), (fake_score, fake_features) = gan.discriminator(X), gan.discriminator(fake)
    real_logits, fake_logits = gan.head(real_features), gan.head(fake_features)
    prior = torch.tensor([1, 1, 1, 1, 2, 2]).log()
    class_loss = cross_entropy(real_logits + prior, 2 * Y) + cross_entropy(fake_logits + prior, 2 * Y + 1)
    expected = softplus(-real_score) + softplus(fake_score) + 0.7 * class_loss + 0.2 * (real_score**2 + fake_score**2)
    torch.testing.assert_close(gan(X, Y, drawn, "discriminator"), expected)
    class_loss = cross_entropy(fake_logits, 2 * Y) - cross_entropy(fake_logits, 2 * Y + 1)
    expected = softplus(-fake_score) + 0.7 * class_loss + 1.6 * cross_entropy(fake_logits[:, ::2], Y)
    torch.testing.assert_close(gan(X, Y, drawn, "generator"), expected)


def test_acgan_and_the_diversity_loss_follow_their_weights():
    gan, drawn, fake = build_gan(objective={"name": "acgan", "weight": 0.7}, diversity=0.4)
    (real_score, real_features), (fake_score, fake_features) = gan.discriminator(X), gan.discriminator(fake)
    real_loss, fake_loss = (cross_entropy(gan.head(features), Y) for features in (real_features, fake_features))
    expected = softplus(-real_score) + softplus(fake_score) + 0.7 * (real_loss + fake_loss)
    torch.testing.assert_close(gan(X, Y, drawn, "discriminator"), expected)
    z, other_z = drawn.chunk(2, dim=1)
    closeness = (z - other_z).abs().mean(1) / ((fake - gan.generator(other_z, Y)).abs().mean(1) + 1e-5)
    torch.testing.assert_close(gan(X, Y, drawn, "generator"), softplus(-fake_score) + 0.7 * fake_loss + 0.4 * closeness)


def test_the_gradient_penalty_follows_its_weight():
    gan, drawn, fake = build_gan(objective={"name": "wgan_gp", "weight": 2.5})
    mixed = torch.lerp(fake, X, drawn[:, -1:])
    (slope,) = torch.autograd.grad(gan.discriminator(mixed)[0].sum(), mixed)
    expected = gan.discriminator(fake)[0] - gan.discriminator(X)[0] + 2.5 * (slope.norm(dim=1) - 1) ** 2
    torch.testing.assert_close(gan(X, Y, drawn, "discriminator"), expected)


@pytest.mark.ci
def test_the_anchor_weighs_the_squared_residual(tiny):
    model = {"name": "gan", "networks": {"name": "gaussian_residual", "channels": 2, "anchor": 2.5}, "latent": 3}
    generator = Federation(tiny(model=model, training=FEDSYN)).learner.model.fresh().generator
    start, output, clamped = (torch.full((1, 1, 8, 8), value) for value in (0.5, 1.2, 1.0))
    pixel_scale = 0.5
    assert_close(generator.penalty(start, output, clamped), (2.5 * 0.7**2 + 3 * 0.2**2) / pixel_scale**2)


# The augmentations, of one image[8, 8] with the uniform numbers u


def shift(image, u, reach):
    return ndimage.shift(image, reach - np.floor(u * (2 * reach + 1)), order=0)


def cut_out(image, u):
    rows, columns = (abs(np.arange(8) + 0.5 - 8 * centre) < 0.45 * 8 / 2 for centre in u[1:])
    return image * ~np.outer(rows, columns) if u[0] < 0.7 else image


def transform(image, u):
    turn, tall, wide, slant, down, right = 2 * u - 1
    angle = np.radians(25 * turn)
    rotation = np.array([[np.cos(angle), -np.sin(angle)], [np.sin(angle), np.cos(angle)]])
    matrix = rotation @ [[1, 0.2 * slant], [0, 1]] @ np.diag([1.3**wide, 1.3**tall])
    offset = 3.5 - matrix @ [3.5, 3.5] + 0.15 * 8 * np.array([right, down])
    return ndimage.affine_transform(image.T, matrix, offset, order=1, mode="grid-constant").T


AUGMENTATIONS = {
    "translate": ({"share": 0.35}, lambda image, u: shift(image, u, reach=2)),
    "crop": ({"padding": 3}, lambda image, u: shift(image, u, reach=3)),
    "flip": ({"probability": 0.3}, lambda image, u: image[:, ::-1] if u[0] < 0.3 else image),
    "cutout": ({"share": 0.45, "probability": 0.7}, cut_out),
    "affine": ({"rotation": 25.0, "scale": 0.3, "shear": 0.2, "shift": 0.15}, transform),
}


@pytest.mark.parametrize("name", AUGMENTATIONS)
def test_the_discriminator_sees_real_and_generated_images_with_their_own_augmentation(name, tiny):
    options, formula = AUGMENTATIONS[name]
    experiment = tiny(model=GAN | {"augment": [{"name": name, **options}]}, training=FEDSYN)
    gan = Federation(experiment).learner.model.fresh().requires_grad_(False)
    generator = torch.Generator().manual_seed(0)
    x, y = torch.rand(10, 1, 8, 8, generator=generator), torch.arange(10)
    drawn = torch.rand(10, 3 + gan.uniforms, generator=generator)
    seen = []
    gan.discriminator.register_forward_pre_hook(lambda _, inputs: seen.append(inputs[0][:, 0]))
    gan(x, y, drawn, "discriminator")
    gan(x, y, drawn, "generator")
    images = torch.cat([x, gan.generator(drawn[:, :3], y)])[:, 0].numpy()
    uniforms = torch.cat(drawn[:, 3:].chunk(2, dim=1)).numpy()
    expected = [formula(image, u) for image, u in zip(images, uniforms, strict=True)]
    assert_close(seen[0], expected)
    assert_close(seen[1], expected[10:])
