"""The GAN module and its parts: samples that do not affect each other, formulas, gradients of many clients at once."""

import re
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn
from torch.func import functional_call, grad, vmap
from torch.nn.functional import log_softmax, logsigmoid

from fedgen import registry
from fedgen.errors import SettingError
from fedgen.generative.base import Judged
from fedgen.generative.gan import (
    ITERATIONS,
    RANGES,
    Gan,
    SpectralConv2d,
    SpectralLinear,
    check_range,
    spectral_norm,
    start_of,
)
from fedgen.settings.parsing import parse_experiment

SHAPES = {"mlp": (1, 8, 8), "dcgan28": (1, 28, 28), "dcgan32": (3, 32, 32)}
AUGMENT = ("translate", "affine", "cutout")
NEUTRAL = {"translate": 0.5, "affine": 0.5, "cutout": 0.999, "crop": 0.5, "flip": 0.999}
"""Numbers with which an augmentation leaves a sample as it is."""
OBJECTIVES = list(registry.members("objective"))
CLASSES = 5


def gan_of(networks: str = "mlp", shape: tuple[int, ...] | None = None, **parameters: Any) -> Gan:
    torch.manual_seed(1)
    given = {"networks": networks, "latent": 6, **parameters}
    made: Gan = registry.build("model", "gan", given).module(shape or SHAPES[networks], CLASSES)
    return made


def batch_of(gan: Gan, samples: int, seed: int = 0) -> tuple[Tensor, Tensor, Tensor]:
    """x, y and drawn numbers."""
    generator = torch.Generator().manual_seed(seed)
    x = torch.rand(samples, *gan.design.form.shape, generator=generator)
    y = torch.randint(gan.design.classes, (samples,), generator=generator)
    normals = torch.randn(samples, gan.normals, generator=generator)
    return x, y, torch.cat([normals, torch.rand(samples, gan.uniforms, generator=generator)], 1)


def judged_of(samples: int, features: int, seed: int) -> Judged:
    generator = torch.Generator().manual_seed(seed)
    return Judged(torch.randn(samples, generator=generator), torch.randn(samples, features, generator=generator))


# The module.


@pytest.mark.parametrize("objective", OBJECTIVES)
@pytest.mark.parametrize("networks", SHAPES)
def test_every_parameter_belongs_to_exactly_one_alternating_update(networks: str, objective: str) -> None:
    names = [name for name, _ in gan_of(networks, objective=objective).named_parameters()]
    homes = [name.partition(".")[0] for name in names]
    assert list(dict.fromkeys(homes)) == [each for each in ("generator", "discriminator", "head") if each in homes]
    for name in names:
        assert sum(name.startswith(prefixes) for prefixes in Gan.turns.values()) == 1


@pytest.mark.ci
@settings(max_examples=20, deadline=None)
@given(
    st.integers(1, 3),
    st.integers(1, 3),
    st.integers(1, 3),
    st.sampled_from(OBJECTIVES),
    st.sampled_from(["mlp", "dcgan28"]),
)
def test_losses_of_a_batch_are_those_of_its_samples(
    channels: int, height: int, width: int, objective: str, networks: str
) -> None:
    shape = (channels, 4 * height, 4 * width)
    gan = gan_of(networks, shape, objective=objective, augment=AUGMENT, vary=["affine"], diversity=0.1)
    x, y, drawn = batch_of(gan, 4)
    assert gan.generate(drawn[:, : gan.design.form.latent], y).shape == x.shape
    for turn in gan.turns:
        together = gan(x, y, drawn, turn)
        assert together.shape == (4,)
        alone = torch.cat([gan(x[i : i + 1], y[i : i + 1], drawn[i : i + 1], turn) for i in range(4)])
        torch.testing.assert_close(together, alone)


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("networks", SHAPES)
# The gradient penalty calls autograd, which vmap does not support. test_plain_networks.py tests its engines.
@pytest.mark.parametrize("objective", [name for name in OBJECTIVES if name != "wgan_gp"])
def test_gradients_of_many_clients_at_once_are_those_of_a_loop(networks: str, objective: str) -> None:
    gan = gan_of(networks, objective=objective, augment=AUGMENT, vary=["affine"], diversity=0.1)
    batches = [batch_of(gan, 3, seed) for seed in range(2)]
    stacked = [torch.stack(parts) for parts in zip(*batches, strict=True)]
    own = {name: torch.stack([each, 1.1 * each]).detach() for name, each in gan.named_parameters()}
    for turn, prefixes in gan.turns.items():

        def loss(trained: dict[str, Tensor], rest: dict[str, Tensor], *batch: Tensor, turn: str = turn) -> Tensor:
            made: Tensor = functional_call(gan, {**trained, **rest}, (*batch, turn)).mean()
            return made

        trained = {name: each for name, each in own.items() if name.startswith(prefixes)}
        rest = {name: each for name, each in own.items() if name not in trained}
        at_once = vmap(grad(loss))(trained, rest, *stacked)
        for client, batch in enumerate(batches):
            leaves = {name: each[client].clone().requires_grad_() for name, each in trained.items()}
            of_loop = torch.autograd.grad(
                loss(leaves, {name: each[client] for name, each in rest.items()}, *batch), [*leaves.values()]
            )
            for name, expected in zip(leaves, of_loop, strict=True):
                torch.testing.assert_close(
                    at_once[name][client], expected, msg=lambda text, name=name: f"{name}: {text}"
                )


def test_the_discriminator_update_gives_the_generator_no_gradients() -> None:
    gan = gan_of(augment=AUGMENT)
    gan(*batch_of(gan, 3), "discriminator").sum().backward()
    assert all(parameter.grad is None for parameter in gan.generator.parameters())
    assert all(parameter.grad is not None for parameter in gan.discriminator.parameters())


def test_real_samples_affect_only_the_discriminator_update() -> None:
    gan = gan_of()
    x, y, drawn = batch_of(gan, 3)
    other = 1 - x
    assert torch.equal(gan(x, y, drawn, "generator"), gan(other, y, drawn, "generator"))
    assert not torch.allclose(gan(x, y, drawn, "discriminator"), gan(other, y, drawn, "discriminator"))


@pytest.mark.parametrize("networks", SHAPES)
def test_generated_samples_depend_on_the_label(networks: str) -> None:
    gan = gan_of(networks)
    z = torch.zeros(CLASSES, gan.normals)
    x = gan.generate(z, torch.arange(CLASSES)).flatten(1)
    distances = torch.cdist(x, x) + torch.eye(CLASSES)
    assert distances.min() > 1e-3


def test_variations_affect_sampling_but_not_training() -> None:
    plain, varied = gan_of(), gan_of(vary=["affine", "translate"])
    assert varied.normals == plain.normals
    batch = batch_of(plain, 3)
    for turn in plain.turns:
        assert torch.equal(plain(*batch, turn), varied(*batch, turn))
    x = plain.generate(torch.randn(4, plain.normals), torch.arange(4)).detach()
    assert torch.equal(plain.design.form.apply_variations(x, torch.Generator().manual_seed(1)), x)
    changed, again = (varied.design.form.apply_variations(x, torch.Generator().manual_seed(1)) for _ in range(2))
    assert torch.equal(changed, again)
    assert (changed - x).flatten(1).abs().amax(1).min() > 0.01
    with pytest.raises(SettingError, match="affine"):
        gan_of(shape=(5,), vary=["affine"])


def test_the_diversity_term_penalises_similar_samples_of_a_label() -> None:
    plain, diverse = gan_of(), gan_of(diversity=0.25)
    assert (diverse.design.form.latent, diverse.normals) == (plain.design.form.latent, 2 * plain.design.form.latent)
    x, y, drawn = batch_of(diverse, 3)
    z, other = drawn[:, : plain.design.form.latent], drawn[:, plain.design.form.latent :]
    added = diverse(x, y, drawn, "generator") - plain(x, y, z, "generator")
    for i in range(3):
        one, two = (plain.generate(each[i : i + 1], y[i : i + 1]) for each in (z, other))
        expected = (z[i] - other[i]).abs().mean() / (one - two).abs().mean()
        assert added[i].item() == pytest.approx(0.25 * expected.item(), rel=1e-3)
    torch.testing.assert_close(diverse(x, y, drawn, "discriminator"), plain(x, y, z, "discriminator"))


@pytest.mark.parametrize("output", ["unit", "symmetric", "linear"])
def test_samples_lie_in_the_range_of_the_output(output: Any) -> None:
    gan = gan_of(output=output)
    with torch.no_grad():
        for parameter in gan.generator.parameters():
            parameter.mul_(20)
    x = gan.generate(torch.randn(50, gan.normals), torch.arange(50) % CLASSES)
    low, high = RANGES.get(output, (-torch.inf, torch.inf))
    assert low <= x.min() <= x.max() <= high
    assert x.max() - x.min() > (0.9 * (high - low) if output in RANGES else 5)
    check_range(output, x.detach())


@pytest.mark.parametrize(("output", "x"), [("unit", [-0.5, 1.0]), ("unit", [0.0, 255.0]), ("symmetric", [0.0, 1.1])])
def test_data_outside_the_range_of_the_output_are_refused(output: Any, x: list[float]) -> None:
    with pytest.raises(SettingError, match=rf"model\.output = '{output}'.*{x[0]:g} \.\. {x[1]:g}.*linear"):
        check_range(output, torch.tensor(x))


# Objectives, against a naive computation.


def head_of(objective: str) -> tuple[Any, nn.Module]:
    torch.manual_seed(2)
    part = registry.build("objective", objective, {})
    return part, part.head(7, CLASSES)


def naive(objective: str, head: nn.Module, judged: Judged, y: int, real: bool) -> tuple[float, float]:
    """(loss of the discriminator, loss of the generator) of one sample."""
    realness, outputs = judged.realness[0], head(judged.features)[0]
    if objective == "wgan_gp":
        return (-realness if real else realness).item(), -realness.item()
    told_d = told_g = torch.tensor(0.0)
    if objective == "projection":
        realness = realness + outputs[y]
    elif objective == "acgan":
        told_d = told_g = -log_softmax(outputs, 0)[y]
    elif objective == "adc":
        logs = log_softmax(outputs, 0)
        told_d, told_g = -logs[2 * y + (not real)], -logs[2 * y] + logs[2 * y + 1]
    of_d = -logsigmoid(realness if real else -realness)
    return (of_d + told_d).item(), (told_g - logsigmoid(realness)).item()


@pytest.mark.parametrize("objective", OBJECTIVES)
def test_objectives_follow_their_formulas(objective: str) -> None:
    part, head = head_of(objective)
    real, fake, y = judged_of(4, 7, 1), judged_of(4, 7, 2), torch.tensor([0, 3, 3, 4])
    of_d, of_g = part.discriminator_losses(head, real, fake, y), part.generator_losses(head, fake, y)
    for i, label in enumerate(y.tolist()):
        one_real, one_fake = (Judged(each.realness[i : i + 1], each.features[i : i + 1]) for each in (real, fake))
        expected = naive(objective, head, one_real, label, True)[0] + naive(objective, head, one_fake, label, False)[0]
        assert of_d[i].item() == pytest.approx(expected, rel=1e-5)
        assert of_g[i].item() == pytest.approx(naive(objective, head, one_fake, label, False)[1], rel=1e-5)


@pytest.mark.parametrize("objective", OBJECTIVES)
def test_the_loss_depends_on_the_label_unless_it_is_unconditional(objective: str) -> None:
    part, head = head_of(objective)
    fake, y = judged_of(4, 7, 2), torch.tensor([0, 1, 2, 3])
    same = torch.allclose(part.generator_losses(head, fake, y), part.generator_losses(head, fake, y + 1))
    assert same == (objective in ("unconditional", "non_saturating", "wgan_gp")) == (not part.conditional)


def test_losses_are_finite_where_the_discriminator_is_sure() -> None:
    sure = Judged(torch.tensor([1e4, -1e4]), torch.zeros(2, 7))
    for objective in OBJECTIVES:
        part, head = head_of(objective)
        assert part.discriminator_losses(head, sure, sure, torch.zeros(2, dtype=torch.int64)).isfinite().all()


# Augmentations.


@pytest.mark.parametrize("name", registry.members("augmentation"))
@pytest.mark.parametrize("shape", [(1, 8, 8), (1, 28, 28), (3, 5, 9)])
def test_augmentations_with_neutral_parameters_change_nothing(name: str, shape: tuple[int, ...]) -> None:
    part = registry.build("augmentation", name, {})
    x = torch.rand(3, *shape)
    same = part.apply(x, torch.full((3, part.width(shape)), NEUTRAL[name]))
    torch.testing.assert_close(same, x, rtol=0, atol=1e-5)


@pytest.mark.parametrize("name", registry.members("augmentation"))
def test_augmentations_change_each_sample_by_its_own_numbers(name: str) -> None:
    part, shape = registry.build("augmentation", name, {}), (2, 16, 16)
    x, u = torch.rand(40, *shape), torch.rand(40, part.width(shape))
    changed = part.apply(x, u)
    assert changed.shape == x.shape
    assert changed.min() >= 0
    assert changed.max() <= 1
    assert ((changed - x).flatten(1).abs().amax(1) > 0.1).sum() > 10
    one = x[:1].expand_as(x)
    assert len(part.apply(one, u).flatten(1).unique(dim=0)) > (1 if name == "flip" else 5)
    permuted = torch.randperm(40)
    torch.testing.assert_close(part.apply(x[permuted], u[permuted]), changed[permuted])


@pytest.mark.parametrize("name", registry.members("augmentation"))
def test_augmentations_are_differentiable_and_refuse_what_is_no_image(name: str) -> None:
    part, shape = registry.build("augmentation", name, {}), (1, 12, 12)
    x, u = torch.rand(4, *shape, requires_grad=True), torch.rand(4, part.width(shape))
    (gradient,) = torch.autograd.grad(part.apply(x, u).square().sum(), x)
    assert gradient.abs().sum() > 0
    with pytest.raises(SettingError, match=rf"model\.augment '{name}' needs images.*\(64,\)"):
        part.width((64,))


def test_translate_moves_by_whole_pixels_and_brings_in_zeros() -> None:
    part = registry.build("augmentation", "translate", {"share": 0.25})
    x = torch.arange(1.0, 17).view(1, 1, 4, 4)
    moved = part.apply(x, torch.tensor([[0.99, 0.0]]))[0, 0]  # one row up, one column to the right
    expected = torch.zeros(4, 4)
    expected[:3, 1:] = x[0, 0, 1:, :3]
    assert torch.equal(moved, expected)


def test_affine_turns_by_the_angle() -> None:
    part = registry.build("augmentation", "affine", {"rotation": 90.0, "scale": 0.0, "shear": 0.0, "shift": 0.0})
    x = torch.rand(2, 1, 6, 6)
    for u, turns in ((0.0, -1), (1.0, 1)):
        numbers = torch.tensor([[u, 0.5, 0.5, 0.5, 0.5, 0.5]]).expand(2, 6)
        torch.testing.assert_close(part.apply(x, numbers), x.rot90(turns, (2, 3)), atol=1e-5, rtol=0)


def test_cutout_erases_a_square_of_its_size() -> None:
    part = registry.build("augmentation", "cutout", {"share": 0.5, "probability": 1.0})
    erased = part.apply(torch.ones(1, 3, 8, 8), torch.tensor([[0.0, 0.5, 0.5]])) == 0
    assert erased.sum() == 3 * 16
    assert erased[:, :, 2:6, 2:6].all()


# Spectral norm.


@pytest.mark.ci
@settings(max_examples=100, deadline=None)
@given(st.integers(1, 40), st.integers(1, 40), st.integers(0, 100))
def test_the_spectral_norm_estimate_is_a_close_lower_bound(outer: int, inner: int, seed: int) -> None:
    weight = torch.randn(outer, inner, generator=torch.Generator().manual_seed(seed))
    exact = torch.linalg.matrix_norm(weight, 2)
    estimates = [spectral_norm(weight, start_of(inner), iterations) for iterations in (ITERATIONS, 100)]
    assert 0.5 * exact <= estimates[0] <= exact * (1 + 1e-5)
    assert estimates[0] <= estimates[1] * (1 + 1e-5)
    torch.testing.assert_close(estimates[1], exact, rtol=0.02, atol=0)


@pytest.mark.parametrize(
    "layer", [SpectralLinear(20, 30), SpectralConv2d(3, 8, 4, 2, 1)], ids=lambda part: type(part).__name__
)
def test_spectral_layers_do_not_depend_on_the_length_of_their_weights(layer: nn.Module) -> None:
    x = torch.randn(2, 20) if isinstance(layer, SpectralLinear) else torch.randn(2, 3, 8, 8)
    before = layer(x)
    with torch.no_grad():
        layer.get_parameter("weight").mul_(37)
    torch.testing.assert_close(layer(x), before)
    assert list(layer.state_dict()) == ["weight", "bias"], "averaging and resuming need no vector beside the weights"


def test_spectral_layers_bound_how_far_outputs_move() -> None:
    torch.manual_seed(0)
    layer = SpectralLinear(30, 40)
    with torch.no_grad():
        layer.weight.mul_(50)
    moves = layer(torch.randn(100, 30)) - layer.bias
    inputs = torch.linalg.lstsq(layer.weight, moves.mT).solution.mT * spectral_norm(layer.weight, layer.start)
    assert (moves.norm(dim=1) <= 1.5 * inputs.norm(dim=1)).all()


# The setting.


def test_an_experiment_names_networks_objective_and_augmentations() -> None:
    experiment = parse_experiment(
        """
        [model]
        name = "gan"
        networks = { name = "mlp", hidden = [32], spectral = false }
        objective = { name = "acgan", weight = 0.5 }
        augment = ["cutout", { name = "translate", share = 0.2 }]
        """
    )
    gan = registry.build("model", experiment.model.name, experiment.model.params).module((1, 8, 8), 10)
    assert gan.discriminator.features == 32
    assert gan.design.objective.weight == 0.5
    assert [type(each).__name__ for each in gan.design.augmentations] == ["Cutout", "Translate"]
    assert gan.widths == (3, 2)
    assert gan.uniforms == 10
    assert gan.normals == 64


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("networks = 'mlpp'", "gan_networks 'mlpp' is not known: did you mean 'mlp'"),
        ("networks = { name = 'mlp', width = 3 }", "model.networks.width: unknown key"),
        ("objective = { name = 'adc', weight = -1 }", "weight"),
        ("augment = ['mirror']", "augmentation 'mirror' is not known"),
        ("output = 'tanh'", "model.output"),
        ("latent = 0", "model.latent"),
    ],
)
def test_wrong_settings_are_named(setting: str, message: str) -> None:
    with pytest.raises(SettingError, match=message):
        parse_experiment(f"[model]\nname = 'gan'\n{setting}\n")


@pytest.mark.parametrize("shape", [(1, 8, 9), (64,)])
def test_convolutions_refuse_shapes_that_do_not_halve(shape: tuple[int, ...]) -> None:
    with pytest.raises(SettingError, match=rf"model\.networks.*sides that 4 divides.*{re.escape(str(shape))}"):
        gan_of("dcgan28", shape)


OWN = """
import torch
from torch import nn

class Maker(nn.Module):
    def __init__(self, latent, size):
        super().__init__()
        self.z, self.table = nn.Linear(latent, size), nn.Embedding(9, size)
    def forward(self, z, y):
        return self.z(z) + self.table(y)

class Judge(nn.Module):
    features = 4
    def __init__(self, size):
        super().__init__()
        self.body, self.last = nn.Linear(size, 4), nn.Linear(4, 1)
    def forward(self, x):
        return self.last(self.body(x))[:, 0], self.body(x)

class Pair:
    def generator(self, latent, classes, shape):
        return Maker(latent, *shape)
    def discriminator(self, shape):
        return Judge(*shape)

class Short(Pair):
    def generator(self, latent, classes, shape):
        return Maker(latent, 2)

class Flat(Pair):
    def discriminator(self, shape):
        judge = Judge(*shape)
        judge.features = 5
        return judge

class Blind(Pair):
    def discriminator(self, shape):
        return nn.Linear(*shape, 1)

class Half:
    def generator(self, latent, classes, shape):
        return Maker(latent, *shape)
"""


@pytest.fixture
def own_pairs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "own_pairs.py").write_text(OWN)
    monkeypatch.syspath_prepend(tmp_path)


@pytest.mark.usefixtures("own_pairs")
def test_a_custom_network_pair_is_named_by_import_path() -> None:
    gan = gan_of("own_pairs:Pair", (3,), output="linear")
    assert gan(*batch_of(gan, 4), "discriminator").shape == (4,)
    assert gan.generate(torch.zeros(2, gan.normals), torch.tensor([0, 1])).shape == (2, 3)


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("Short", r"'own_pairs:Short': generator\(z\[2, 6\], y\[2\]\) must give x\[2, 3\]; it gave \[2, 2\]"),
        ("Flat", r"'own_pairs:Flat': discriminator\(x\[2, 3\]\) must give \(realness\[2\], features\[2, 5\]\)"),
        ("Blind", "must have an attribute `features`"),
        ("Half", "'own_pairs:Half' lacks 'discriminator'"),
    ],
)
@pytest.mark.usefixtures("own_pairs")
def test_invalid_custom_network_pairs_are_refused(name: str, message: str) -> None:
    with pytest.raises(SettingError, match=message):
        gan_of(f"own_pairs:{name}", (3,))
