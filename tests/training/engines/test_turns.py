"""Training in turns: every engine agrees with the reference, and turns change only their own columns."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import ClassVar

import pytest
import torch
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from torch import Tensor, nn

from fedgen import registry
from fedgen.contracts import Block, Samples
from fedgen.errors import SettingError
from fedgen.evaluation.losses import cross_entropy
from fedgen.generative.base import Judged, Objective
from fedgen.generative.gan import Gan
from fedgen.generative.networks.mlp import MlpGenerator
from fedgen.models.model import Model
from fedgen.models.objectives import ObjectiveDraws, TrainingObjective, objectives_of
from fedgen.streams import Streams
from fedgen.training.batches import draw_batches
from fedgen.training.engine_interface import Task, Trained, optimizer_steps_of
from fedgen.training.engines import obstacles
from fedgen.training.engines.choose import choose_engine
from fedgen.training.engines.stacking_trial import probe_training
from fedgen.training.optimizers import Adam, Adjustment, Optimizer, Sgd, fuse_optimizer
from fedgen.training.trainer import Trainer

SHAPE, CLASSES = (1, 4, 4), 3
GAN: Mapping[str, object] = {"networks": {"name": "mlp", "hidden": (6,)}, "latent": 5, "augment": ["translate"]}


def gan() -> Model:
    network = registry.build("model", "gan", dict(GAN))
    return Model(lambda: network.module(SHAPE, CLASSES), cross_entropy, {}, seed=3)


class OpposingLinearMaps(nn.Module):
    """Two linear maps that pull in opposite directions; the smallest module that plays in turns."""

    turns: ClassVar[Mapping[str, tuple[str, ...]]] = {"right": ("right.",), "left": ("left.",)}
    normals = 2
    uniforms = 1

    def __init__(self) -> None:
        super().__init__()
        self.left = nn.Linear(16, 2)
        self.right = nn.Linear(2, 1)

    def forward(self, x: Tensor, y: Tensor, drawn: Tensor, turn: str) -> Tensor:
        score = self.right(self.left(x.flatten(1)).tanh() + drawn[:, :2])[:, 0] + drawn[:, 2]
        wanted = y.float() if turn == "right" else 1 - y.float()
        loss: Tensor = (score - wanted) ** 2
        return loss


class NonContiguousObjective(OpposingLinearMaps):
    """Its turn "right" trains parameters that do not lie side by side."""

    turns: ClassVar[Mapping[str, tuple[str, ...]]] = {"right": ("left.weight", "right.bias")}


MODELS = {"gan": gan, "duel": lambda: Model(OpposingLinearMaps, cross_entropy, {}, seed=3)}
ENGINES = [("gan", "stacked"), *((name, engine) for name in MODELS for engine in ("sequential", "vmap"))]

DCGAN = {"name": "dcgan28", "generator_channels": (3, 2), "discriminator_channels": (4, 2)}
KINDS: dict[str, Mapping[str, object]] = {
    "acgan": {"objective": "acgan", "output": "symmetric"},
    "projection": {"objective": "projection", "output": "linear", "augment": ["translate", "cutout"]},
    "unconditional": {"objective": "unconditional", "augment": []},
    "diverse": {"diversity": 0.1},
    "diverse as it is": {"diversity": 0.1, "augment": [], "output": "linear"},
    "not spectral": {"networks": {"name": "mlp", "hidden": (6, 5), "spectral": False}},
    "dcgan": {"networks": DCGAN, "augment": ["affine"]},
}


def kind(name: str) -> Model:
    network = registry.build("model", "gan", {**GAN, **KINDS[name]})
    return Model(lambda: network.module(SHAPE, CLASSES), cross_entropy, {}, seed=3)


def block_of(counts: list[int], model: Model, seed: int = 0) -> Block:
    generator = torch.Generator().manual_seed(seed)
    n, m = len(counts), max(counts)
    x = torch.rand(n, m, *SHAPE, generator=generator)
    y = torch.randint(CLASSES, (n, m), generator=generator)
    start = 0.3 * torch.randn(n, model.layout.size, generator=generator)
    return Block(torch.arange(n), start, Samples.of(x, y), torch.tensor(counts), {}, 0, Streams(seed))


def task_of(model: Model, counts: list[int], optimizer: Optimizer, seed: int, adjusted: bool = False) -> Task:
    block = block_of(counts, model, seed)
    turns = optimizer_steps_of(model, optimizer)
    state = {name: value for turn in turns for name, value in turn.create_state(block.start).items()}
    control = 0.1 * torch.randn(block.start.shape, generator=torch.Generator().manual_seed(seed))
    adjustment = Adjustment(proximal=0.1, clip_norm=1.0, control=control) if adjusted else Adjustment()
    batches = draw_batches(block, 4, 2, None)
    seeds = 10 * seed + torch.arange(len(counts))
    return Task(model, block.start, block.samples, batches, turns, state, adjustment, seeds, draw_seeds=seeds + 5)


DIVERGED = 50
"""Length of a change behind which steps multiply the errors of rounding."""


def assert_close(fast: Trained, slow: Trained, start: Tensor) -> None:
    moved = (slow.rows - start).norm(dim=1)
    assert (moved > 0).all()
    assert ((fast.rows - slow.rows).norm(dim=1) <= 1e-3 * moved).all()
    torch.testing.assert_close(fast.losses, slow.losses, rtol=1e-3, atol=1e-4)
    assert fast.optimizer_state.keys() == slow.optimizer_state.keys()
    for name, value in slow.optimizer_state.items():
        torch.testing.assert_close(fast.optimizer_state[name], value, rtol=1e-2, atol=1e-4)


@pytest.mark.ci
@pytest.mark.release(unless=["duel-sequential"])
@pytest.mark.parametrize(("name", "engine"), ENGINES)
@settings(max_examples=15)
@given(
    counts=st.lists(st.integers(1, 9), min_size=1, max_size=3),
    optimizer=st.sampled_from([Sgd(lr=0.03), Sgd(lr=0.03, momentum=0.9), Adam(lr=0.01, epsilon=1e-2)]),
    seed=st.integers(0, 1000),
    adjusted=st.booleans(),
)
def test_engines_agree_on_alternating_updates(
    name: str, engine: str, counts: list[int], optimizer: Optimizer, seed: int, adjusted: bool
) -> None:
    task = task_of(MODELS[name](), counts, optimizer, seed, adjusted)
    slow = registry.build("engine", "reference", {}).train(task)
    fast = registry.build("engine", engine, {}).train(task)
    assert fast.losses.shape == (len(counts), 2)
    assert_close(fast, slow, task.start)


@pytest.mark.parametrize("engine", ["reference", "sequential", "vmap", "stacked"])
@pytest.mark.parametrize("turn", ["discriminator", "generator"])
def test_an_alternating_update_changes_only_its_own_columns(engine: str, turn: str) -> None:
    task = task_of(gan(), [5, 3], Sgd(lr=0.1), 1)
    (own,) = [each for each in task.optimizer_steps if each.objective.name == turn]
    trained = registry.build("engine", engine, {}).train(replace(task, optimizer_steps=(own,)))
    changed = (trained.rows != task.start).any(0).nonzero()[:, 0]
    assert len(changed) > 0
    assert own.objective.columns.start <= int(changed.min())
    assert int(changed.max()) < own.objective.columns.stop


@pytest.mark.ci
@pytest.mark.parametrize("engine", ["reference", "sequential", "vmap", "stacked"])
def test_a_clients_random_numbers_do_not_depend_on_its_block(engine: str) -> None:
    model = gan()
    together = task_of(model, [4, 9, 6], Sgd(lr=0.1), 2)
    taken = slice(1, 2)
    batches = replace(together.batches, table=together.batches.index[taken], sizes=together.batches.sizes[taken])
    alone = replace(
        together,
        start=together.start[taken],
        samples=replace(together.samples, index=together.samples.index[taken]),
        batches=batches,
        optimizer_state={name: value[taken] for name, value in together.optimizer_state.items()},
        seeds=None,
        draw_seeds=None if together.draw_seeds is None else together.draw_seeds[taken],
    )
    train = registry.build("engine", engine, {}).train
    torch.testing.assert_close(train(together).rows[taken], train(alone).rows, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("engine", ["reference", "sequential", "vmap", "stacked"])
def test_derivatives_are_gradients_and_train_nothing(engine: str) -> None:
    model = gan()
    block = block_of([4, 4], model)
    trainer = Trainer(model, registry.build("engine", engine, {}), Sgd(lr=0.1), batch_size=4)
    seeds = torch.tensor([3, 4])
    gradients = trainer.gradients("generator", block.start, block.samples, seeds)
    objective = next(each for each in model.objectives if each.name == "generator")
    for client in range(2):
        drawn = ObjectiveDraws([int(seeds[client])]).take(objective, [4], 4)[0]
        row = block.start[client].clone().requires_grad_()
        x, y = block.samples.take(block.samples.index[client])
        losses = objective.losses(lambda *inputs, row=row: model.forward(model.layout.view(row), *inputs), x, y, drawn)
        (expected,) = torch.autograd.grad(losses.mean(), row)
        torch.testing.assert_close(gradients[client], expected[objective.columns], rtol=1e-4, atol=1e-6)


@pytest.mark.ci
@pytest.mark.release(unless=["diverse as it is"])
@pytest.mark.parametrize("name", KINDS)
@settings(max_examples=10)
@given(counts=st.lists(st.integers(1, 9), min_size=1, max_size=3), seed=st.integers(0, 1000))
def test_vmap_trains_every_kind_of_gan(name: str, counts: list[int], seed: int) -> None:
    model = kind(name)
    task = task_of(model, counts, Sgd(lr=0.03), seed)
    slow = registry.build("engine", "reference", {}).train(task)
    assume((slow.rows - task.start).norm(dim=1).max() < DIVERGED)
    assert_close(registry.build("engine", "vmap", {}).train(task), slow, task.start)


def test_fused_adam_matches_plain_adam() -> None:
    plain = Adam(lr=0.01, beta1=0.5, beta2=0.9, weight_decay=0.1)
    assert type(fuse_optimizer(plain)) is not Adam
    assert fuse_optimizer(Sgd(lr=0.1)) == Sgd(lr=0.1)
    rows = torch.randn(3, 40)
    ours, theirs = rows.clone(), rows.clone()
    state, other = plain.state(rows), plain.state(rows)
    for held in (state, other):
        held["steps"][1] = 7
    for _ in range(3):
        gradients = torch.randn(2, 40)
        fuse_optimizer(plain).step(ours[:2], gradients.clone(), {name: value[:2] for name, value in state.items()})
        plain.step(theirs[:2], gradients.clone(), {name: value[:2] for name, value in other.items()})
    torch.testing.assert_close(ours, theirs)
    torch.testing.assert_close(state, other)
    assert torch.equal(ours[2], rows[2])


@dataclass(frozen=True)
class Featured(Objective):
    """Uses features and not the head."""

    def head(self, features: int, classes: int) -> nn.Module:
        return nn.Linear(features, classes)

    def discriminator_losses(self, head: nn.Module, real: Judged, fake: Judged, y: Tensor) -> Tensor:
        return (real.features**2).sum(1) - fake.realness * real.realness

    def generator_losses(self, head: nn.Module, fake: Judged, y: Tensor) -> Tensor:
        return (fake.features**2).sum(1)


class Averaging(Featured):
    """Compares a sample with the mean of its batch."""

    def generator_losses(self, head: nn.Module, fake: Judged, y: Tensor) -> Tensor:
        return fake.realness - fake.realness.mean() ** 2


class Halved(Featured):
    """Asks its head for the features of some samples."""

    def generator_losses(self, head: nn.Module, fake: Judged, y: Tensor) -> Tensor:
        return fake.realness + head(fake.features.clone())[:, 0]


class OwnGenerator(MlpGenerator):
    """Is more than its body."""

    def forward(self, z: Tensor, y: Tensor) -> Tensor:
        return super().forward(z, y) * 2


def with_objective(objective: Objective) -> Model:
    def make() -> Gan:
        made = gan().fresh()
        assert isinstance(made, Gan)
        return Gan(made.generator, made.discriminator, replace(made.design, objective=objective))

    return Model(make, cross_entropy, {}, seed=3)


def with_own_generator() -> Model:
    def make() -> Gan:
        made = gan().fresh()
        assert isinstance(made, Gan)
        return Gan(OwnGenerator(5, CLASSES, SHAPE, (6,)), made.discriminator, made.design)

    return Model(make, cross_entropy, {}, seed=3)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("model", "engine"),
    [
        (gan(), "vmap"),
        (kind("dcgan"), "vmap"),
        (with_objective(Featured()), "vmap"),
        (with_objective(Averaging()), "sequential"),
        (with_objective(Halved()), "vmap"),
        (with_own_generator(), "vmap"),
    ],
    ids=["gan", "dcgan", "features", "batch mean", "head of others", "own forward"],
)
def test_the_engine_of_a_gan_is_found_by_trial(model: Model, engine: str) -> None:
    x, y = torch.rand(8, *SHAPE), torch.randint(CLASSES, (8,))
    assert choose_engine("auto", probe_training(model, x, y), x, y)[0] == engine
    assert choose_engine("stacked", model, x, y)[0] == "stacked"  # which hands it to the sequential engine
    if engine != "vmap":
        with pytest.raises(SettingError, match=r"training\.engine 'vmap' cannot train this model"):
            choose_engine("vmap", model, x, y)


def test_the_trial_in_bfloat16_runs_every_turn_although_gradients_differ(monkeypatch: pytest.MonkeyPatch) -> None:
    model, tried = gan(), []

    def matches_only_in_float32(model: Model, x: Tensor, y: Tensor, objective: TrainingObjective, _: object) -> bool:
        if torch.is_autocast_enabled("cpu"):
            tried.append(objective.name)
        return not tried

    monkeypatch.setattr(obstacles, "matches_autograd", matches_only_in_float32)
    x, y = torch.rand(8, *SHAPE), torch.randint(CLASSES, (8,))
    assert choose_engine("vmap", model, x, y, precision="bf16").engine == "vmap"
    assert tried == [objective.name for objective in model.objectives]


@pytest.mark.ci
def test_stacked_trains_an_objective_on_features() -> None:
    task = task_of(with_objective(Featured()), [5, 3], Sgd(lr=0.01), 1)
    slow = registry.build("engine", "reference", {}).train(task)
    assert_close(registry.build("engine", "stacked", {}).train(task), slow, task.start)


def test_parameters_of_an_objective_must_be_contiguous() -> None:
    model = Model(NonContiguousObjective, cross_entropy, {})
    with pytest.raises(SettingError, match=r"'right'.*side by side"):
        objectives_of(NonContiguousObjective(), model.parameters)
    with pytest.raises(SettingError, match="turn 'right' trains no parameter"):
        objectives_of(NonContiguousObjective(), Model(lambda: nn.Linear(2, 2), cross_entropy, {}).parameters)


def test_numbers_are_drawn_client_by_client() -> None:
    objective = TrainingObjective("g", slice(0, 1), lambda call, x, y, drawn: drawn[:, 0], normals=2, uniforms=3)
    both = ObjectiveDraws([7, 8])
    first = both.take(objective, [2, 4], 4)
    assert first.shape == (2, 4, 5)
    assert (first[0, 2:] == 0).all()
    alone = ObjectiveDraws([8])
    assert torch.equal(alone.take(objective, [4], 4)[0], first[1])
    assert torch.equal(both.take(objective, [2, 3], 4)[1, :3], alone.take(objective, [3], 3)[0])
    assert ((first[..., 2:] >= 0) & (first[..., 2:] < 1)).all()
