"""Checks before a run whether a module can train in padded, stacked batches."""

from __future__ import annotations

import pickle
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

import numpy as np
import torch
from torch import Tensor, nn

from fedgen.basics.debugging import is_debugging, skipped_when_debugging
from fedgen.engines.lockstep import LockstepStep, StepGradients
from fedgen.errors import SettingError
from fedgen.machine.generator import own_generator, seed_generator
from fedgen.models.frozen_guard import FrozenChecksums
from fedgen.models.model import Model
from fedgen.models.objectives import AlternatingModel, TrainingObjective
from fedgen.models.tensor_kinds import measured_by
from fedgen.rows import SLICE, columns_of


def measure_model(model: Model, x: Tensor, y: Tensor) -> Model:
    """Probe the module on x[s, ...], y[s], and record its properties in the model, unless the module fails."""
    try:
        kept, remembers = find_changing(model, x, y)
        model = model.but(kept=kept, remembers=remembers, settled=not kept and not remembers)
        return model.but(
            channels_last=takes_channels_last(model, x[:2], y[:2]), smallest_batch=smallest_batch(model, x, y)
        )
    except SettingError:
        raise
    except Exception:
        return model


PASSES = 3
"""The number of training passes that are watched for changing state."""


def memory_of(module: nn.Module) -> dict[str, object]:
    """Fingerprint the plain attributes of a module and its submodules, to detect changes.

    >>> module = nn.Linear(1, 1)
    >>> before = memory_of(module)
    >>> module.calls = [1]
    >>> memory_of(module).keys() - before.keys()
    {'calls'}
    """
    of_every_module = vars(nn.Module())
    return {
        ".".join(filter(None, (path, name))): _mark(value, depth=4)
        for path, part in module.named_modules()
        for name, value in vars(part).items()
        if name not in of_every_module
    }


def first_changed_attribute(before: dict[str, object], after: dict[str, object]) -> str:
    return next((name for name, mark in after.items() if name not in before or before[name] != mark), "")


def hooked_parameter(module: nn.Module) -> str:
    for name, parameter in module.named_parameters():
        if parameter._backward_hooks or getattr(parameter, "_post_accumulate_grad_hooks", None):
            return name
    return ""


def _mark(value: object, depth: int) -> object:
    if value is None or isinstance(value, bool | int | float | str | bytes):
        return repr(value)
    if isinstance(value, Tensor):
        return str(value.dtype), tuple(value.shape), value.detach().cpu().contiguous().reshape(-1).tolist()
    if isinstance(value, np.ndarray):
        return str(value.dtype), value.shape, value.tobytes()
    if isinstance(value, torch.Generator):
        return value.get_state().tolist()
    if isinstance(value, np.random.Generator):
        return repr(value.bit_generator.state)
    if isinstance(value, np.random.RandomState | random.Random):
        return repr(value.get_state() if isinstance(value, np.random.RandomState) else value.getstate())
    if depth and isinstance(value, dict):
        return [(repr(key), _mark(item, depth - 1)) for key, item in value.items()]
    if depth and isinstance(value, list | tuple | set | frozenset):
        return [_mark(item, depth - 1) for item in value]
    return id(value)


@skipped_when_debugging(False)
def takes_channels_last(model: Model, x: Tensor, y: Tensor) -> bool:
    """Return whether the module accepts channels-last images, which are 1.5 times as fast but break `view`."""
    if x.dim() != 4 or not any(isinstance(part, nn.Conv2d) for part in model.skeleton.modules()):
        return False
    try:
        with model.trial_module() as module, own_generator(), torch.no_grad():
            _first_results(model.but(channels_last=True), module, x, y)
    except Exception:
        return False
    return True


def draws_randomly(model: Model, x: Tensor, y: Tensor) -> bool:
    """Return whether training draws from torch's generator. NumPy's and Python's are refused, as none is reseeded."""
    with model.trial_module() as module, own_generator(), _watching_generators() as others:
        before = torch.default_generator.get_state()
        _training_losses(model, module, x, y)
        drawn = not torch.equal(before, torch.default_generator.get_state())
        if others():
            raise SettingError(
                f"model.name {type(module).__name__}: a training pass draws from numpy's or Python's random numbers, "
                "which are not reseeded for each client; draw with torch, such as torch.rand"
            )
    return drawn


def find_changing(model: Model, x: Tensor, y: Tensor) -> tuple[tuple[str, ...], str]:
    """Return the buffers that training changes, and a changing attribute or "". Refuse an unrepeatable module."""
    module, again = model.fresh(), model.fresh()
    constants = [name for name, _ in module.named_buffers() if name not in measured_by(module)]
    if is_debugging():  # without a trial, any of them may change
        return tuple(constants), "*"
    before = {name: module.get_buffer(name).clone() for name in constants}
    memory, frozen = memory_of(module), FrozenChecksums(module)
    losses = _losses(model, module, x, y)
    if not torch.allclose(losses, _losses(model, again, x, y), equal_nan=True):
        raise SettingError(
            f"model.name {type(module).__name__}: two modules from the same seed compute different outputs, so that no "
            "result could be repeated; keep what changes in buffers, and draw with torch, such as torch.rand"
        )
    kept = tuple(name for name in constants if not _same(module.get_buffer(name), before[name]))
    return kept, frozen.first_changed() or first_changed_attribute(memory, memory_of(module))


def _losses(model: Model, module: nn.Module, x: Tensor, y: Tensor) -> Tensor:
    """Return the losses [PASSES, s] of training passes from the model's seed."""
    with own_generator():
        seed_generator(model.seed)
        return torch.stack([_training_losses(model, module, x, y) for _ in range(PASSES)])


@skipped_when_debugging([])
def parameters_without_gradient(model: Model, x: Tensor, y: Tensor) -> list[str]:
    """Return the trained parameters that the loss of x[s, ...], y[s] does not reach, or none if the pass fails."""
    try:
        with model.trial_module() as module, own_generator():
            seed_generator(model.seed)
            loss = model.batch_loss(module, x.to(model.device), y.to(model.device))
            trained = {name: module.get_parameter(name) for name in model.parameters.shapes}
            gradients: Sequence[Tensor | None] = torch.autograd.grad(loss, [*trained.values()], allow_unused=True)
    except Exception:
        return []
    return [name for name, gradient in zip(trained, gradients, strict=True) if gradient is None]


def smallest_batch(model: Model, x: Tensor, y: Tensor) -> int:
    """Return the minimum batch size: 2 for a module with batch normalisation, otherwise 1."""
    if is_debugging():
        return 2 if any(isinstance(part, nn.modules.batchnorm._BatchNorm) for part in model.skeleton.modules()) else 1

    def works(count: int) -> bool:
        try:
            with model.trial_module() as module, own_generator():
                return bool(_training_losses(model, module, x[:count], y[:count]).isfinite().all())
        except Exception:
            return False

    return 2 if len(x) > 1 and works(2) and not works(1) else 1


def lockstep_fails(
    model: Model, x: Tensor, y: Tensor, objective: TrainingObjective, gradients_of: StepGradients
) -> str:
    """Describe why an engine's gradients on padded batches differ from autograd's in this turn, or return ""."""
    real = x[:2]
    count = len(real)
    row = model.row_of(model.module)[None].requires_grad_()
    with own_generator():
        seed_generator(0)
        drawn = _fixed_draws(objective, count + 1)
        call = partial(model.forward, model.layout.view(row[0]))
        (whole,) = torch.autograd.grad(objective.losses(call, real, y[:2], drawn[:count]).mean(), row)
        expected = whole[:, objective.columns]
    rows = row.detach().expand(2, -1).contiguous()
    gradients = torch.empty(2, expected.shape[1])
    for padding in (torch.zeros_like(x[:1]), x[-1:]):
        for common in (True, False):
            sizes = np.array([count, count])
            step = LockstepStep(
                rows=rows,
                gradients=gradients.fill_(torch.nan),
                x=torch.cat([real, padding]).expand(2, count + 1, *x.shape[1:]).contiguous(),
                y=torch.cat([y[:2], y[-1:]]).expand(2, count + 1, *y.shape[1:]).contiguous(),
                sizes=sizes,
                counts=torch.from_numpy(sizes),
                common=common,
                drawn=drawn.expand(2, *drawn.shape).contiguous(),
                generators=[torch.Generator().manual_seed(0) for _ in range(2)],
            )
            with own_generator():
                seed_generator(0)
                gradients_of(step)
            if not _close(gradients, expected):
                return "its samples do not count one by one: others of the batch, or padding, change its gradients"
    return ""


def _close(gradients: Tensor, expected: Tensor) -> bool:
    """Return whether each row of gradients[n, p] matches expected[1, p], in slices that fit the cache."""

    def near(own: Tensor, other: Tensor) -> bool:
        within = (own - other).abs_() <= other.abs().mul_(1e-3).add_(1e-5)
        # allclose takes longer, and takes infinite numbers for equal.
        return bool(within.all()) or torch.allclose(own, other.expand_as(own), rtol=1e-3, atol=1e-5)

    return all(near(gradients[:, each], expected[:, each]) for each in columns_of(gradients.shape[1], SLICE))


def length_matters(model: Model, x: Tensor, y: Tensor) -> bool:
    """Return whether the results for two samples depend on the size of their batch."""
    module = model.fresh()
    with own_generator(), torch.no_grad():
        expected = _first_results(model, module, x[:2], y[:2])
        close = 1e-4 * expected.abs().max() + 1e-6
        for count in range(3, len(x) + 1):
            if not bool(((_first_results(model, module, x[:count], y[:count]) - expected).abs() <= close).all()):
                return True
    return False


def _first_results(model: Model, module: nn.Module, x: Tensor, y: Tensor) -> Tensor:
    """Return the outputs for the first two samples, or a GAN's losses in all turns."""
    if not isinstance(module, AlternatingModel):
        outputs: Tensor = module(model.arrange(x))
        return outputs[:2]
    drawn = [_fixed_draws(objective, len(x)) for objective in model.objectives]
    each = [
        objective.losses(module, model.arrange(x), y, draw)
        for objective, draw in zip(model.objectives, drawn, strict=True)
    ]
    return torch.stack(each)[:, :2]


def _training_losses(model: Model, module: nn.Module, x: Tensor, y: Tensor) -> Tensor:
    with torch.no_grad():
        return torch.cat(
            [
                objective.losses(module, model.arrange(x), y, _fixed_draws(objective, len(x)))
                for objective in model.objectives
            ]
        )


def _fixed_draws(objective: TrainingObjective, samples: int) -> Tensor:
    return torch.rand(samples, objective.normals + objective.uniforms, generator=torch.Generator().manual_seed(0))


def _same(one: Tensor, other: Tensor) -> bool:
    return one.shape == other.shape and bool(torch.equal(one.nan_to_num(), other.nan_to_num()))


@contextmanager
def _watching_generators() -> Iterator[Callable[[], bool]]:
    """Yield a test of whether NumPy's or Python's generator was used, and restore both on exit."""
    ours = random.getstate()
    numpys = np.random.get_state()

    def used() -> bool:
        return pickle.dumps(np.random.get_state()) != pickle.dumps(numpys) or random.getstate() != ours

    try:
        yield used
    finally:
        random.setstate(ours)
        np.random.set_state(numpys)
