"""Checks before a run whether a module can train in padded, stacked batches."""

import pickle
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial

import numpy as np
import torch
from torch import Tensor, nn

from fedgen.basics.debugging import is_debugging, skipped_when_debugging
from fedgen.custom.bugs import raise_if_bug, suppress_unless_bug
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import FedgenError, SettingError
from fedgen.machine.device import HOST, computing_in, gpu_errors, to_device_of
from fedgen.machine.random_generator import generator_state, isolated_rng, seed_rng
from fedgen.models.changing_buffers import BATCH_COUNTER, unsaved_buffers, untrained_of
from fedgen.models.frozen_guard import FrozenChecksums
from fedgen.models.inspection.attributes import first_changed_attribute, memory_of
from fedgen.models.model import Model
from fedgen.models.objectives import AlternatingModel, TrainingObjective
from fedgen.models.tensor_kinds import list_statistics, list_trained_parameters
from fedgen.parameters import Tensors
from fedgen.rows import SLICE, columns_of
from fedgen.training.engines.lockstep import LockstepStep, StepGradients
from fedgen.training.engines.reached_tensors import gradient_reach

PASSES = 3
"""The number of training passes that are watched for changing state."""

COUNTED_PASSES = 100
"""The number of further passes for a module that counts them, as it may change a tensor only now and then."""


def probe_training(model: Model, x: Tensor, y: Tensor) -> Model:
    """Probe the module on x[s, ...], y[s], and record its properties in the model, unless the module fails."""
    model.policy.check_patterns(model.skeleton)
    if local := model.policy.local_names(model.skeleton):
        model = model.replace(client_buffers=tuple(local))
    try:
        model = _with_changes(model, *find_changing(model, x, y))
        model = model.replace(
            channels_last=takes_channels_last(model, x[:2], y[:2]), smallest_batch=smallest_batch(model, x, y)
        )
        return model.replace(reach=gradient_reach(model, x, y))
    except SettingError:
        raise
    except Exception:
        raise_if_bug()
        return model


def _with_changes(model: Model, changing: Sequence[str], changing_attribute: str) -> Model:
    """Aggregate the `changing` tensors as far as the policy allows, and keep the others with the client."""
    policy = model.policy.with_found(model.skeleton, changing)
    aggregated = policy.aggregated_names(model.skeleton)
    client_buffers = tuple(name for name in dict.fromkeys([*changing, *model.client_buffers]) if name not in aggregated)
    only_counters = all(name.endswith(BATCH_COUNTER) for name in client_buffers)  # which each client loads
    changes_only_weights = only_counters and not (aggregated or changing_attribute)
    return model.replace(
        policy=policy,
        client_buffers=client_buffers,
        changing_attribute=changing_attribute,
        changes_only_weights=changes_only_weights,
    )


def find_changing(model: Model, x: Tensor, y: Tensor) -> tuple[list[str], str]:
    """Return the tensors that change, besides statistics, and a changing attribute or "".

    Raises SettingError for a module that cannot be repeated. Without `is_checked`, a frozen parameter that changes
    counts as an attribute.
    """
    expected = None if is_debugging() else _losses(model, model.fresh(), x, y)  # first, to hold one copy at a time
    module = model.fresh()
    is_checked = model.policy.is_checked
    start = f"model.name {type(module).__name__}"
    statistics = list_statistics(module)
    constants = [name for name, _ in module.named_buffers() if name not in statistics]
    if expected is None:  # without a trial, any of them may change
        return [name for name in untrained_of(module) if name not in statistics] if is_checked else constants, "*"

    # 1. Record the buffers, attributes and frozen parameters. Then make the same training passes with this module.
    before = {name: module.get_buffer(name).clone() for name in constants}
    memory = memory_of(module)
    frozen = FrozenChecksums(module)
    if not torch.allclose(_losses(model, module, x, y), expected, equal_nan=True):
        raise SettingError(
            f"{start}: two modules from the same seed compute different outputs, so that no result could be repeated; "
            "keep what changes in buffers of the model, not in the loss, and draw with torch, such as torch.rand"
        )
    if not is_checked:
        client_buffers = [name for name in constants if not _same(module.get_buffer(name), before[name])]
        return client_buffers, frozen.first_changed() or first_changed_attribute(memory, memory_of(module))

    # 2. A module that counts its passes may change a tensor only now and then, so it gets more of them.
    if _may_change_later(module, before, memory, frozen):
        with suppress_unless_bug():  # training reports a module that fails
            _losses(model, module, x[:2], y[:2], COUNTED_PASSES)

    # 3. A buffer that is saved with the model must keep its size.
    for name in sorted(before.keys() - unsaved_buffers(module)):
        if (buffer := module.get_buffer(name)).numel() != before[name].numel():
            raise SettingError(
                f"{start}: training changes the shape of the buffer {name!r} from {[*before[name].shape]} to "
                f"{[*buffer.shape]}; call the module once in training mode before you pass or return it, or register "
                "the buffer with persistent=False"
            )

    # 4. Evaluation may change buffers too. One that was resized cannot be stored, so it counts as an attribute.
    with suppress_unless_bug(), isolated_rng(), torch.no_grad():  # a module may work in one mode only
        model.run(module.eval(), x, y)
    resized = [name for name in constants if module.get_buffer(name).numel() != before[name].numel()]
    changed = [name for name in constants if name not in resized and not _same(module.get_buffer(name), before[name])]
    changing_tensors = [*frozen.changed(), *changed]
    changed_attribute = first_changed_attribute(memory, memory_of(module))
    return changing_tensors, resized[0] if resized else changed_attribute


def _may_change_later(module: nn.Module, before: Tensors, memory: dict[str, object], frozen: FrozenChecksums) -> bool:
    """Return whether a counter has changed since the module had these buffers and attributes, but not every tensor."""
    changed = {name for name, value in before.items() if not _same(module.get_buffer(name), value)}
    counters = [name for name in changed if before[name].numel() == 1 and not name.endswith(BATCH_COUNTER)]
    counters += [name for name, mark in memory_of(module).items() if mark != memory.get(name) and str(mark).isdigit()]
    if not counters:
        return False
    others = {*changed, *frozen.changed(), *list_statistics(module), *unsaved_buffers(module)}
    return any(tensor.is_floating_point() for name, tensor in untrained_of(module).items() if name not in others)


def _losses(model: Model, module: nn.Module, x: Tensor, y: Tensor, passes: int = PASSES) -> Tensor:
    """Return the losses [passes, s] of training passes from the model's seed.

    With `is_checked`, the weights move between the passes as if they were trained, for tensors that follow them.
    """
    losses = []
    with isolated_rng():
        seed_rng(model.seed)
        for _ in range(passes):
            losses.append(training_losses(model, module, x, y))
            for weight in list_trained_parameters(module).values() if model.policy.is_checked else ():
                weight.mul_(1 + 0.15 / passes).add_(0.003 / passes)
    return torch.stack(losses)


def _same(one: Tensor, other: Tensor) -> bool:
    return one.numel() == other.numel() and bool(torch.equal(one.flatten().nan_to_num(), other.flatten().nan_to_num()))


def hooked_parameter(module: nn.Module) -> str:
    for name, parameter in module.named_parameters():
        if parameter._backward_hooks or getattr(parameter, "_post_accumulate_grad_hooks", None):
            return name
    return ""


@skipped_when_debugging(False)
def takes_channels_last(model: Model, x: Tensor, y: Tensor) -> bool:
    """Return whether the module accepts channels-last images, which are 1.5 times as fast but break `view`."""
    if x.dim() != 4 or not any(isinstance(part, nn.Conv2d) for part in model.skeleton.modules()):
        return False
    try:
        with model.trial_module() as module, isolated_rng(), torch.no_grad():
            _first_results(model.replace(channels_last=True), module, x, y)
    except Exception:
        raise_if_bug()
        return False
    return True


def draws_randomly(model: Model, x: Tensor, y: Tensor) -> bool:
    """Return whether training draws from torch's generator. NumPy's and Python's are refused, as none is reseeded."""
    with model.trial_module() as module, isolated_rng(), _watching_generators() as others:
        before = generator_state(x.device)
        training_losses(model, module, x, y)
        drawn = before != generator_state(x.device)
        if others():
            raise SettingError(
                f"model.name {type(module).__name__}: a training pass draws from numpy's or Python's random numbers, "
                "which are not reseeded for each client; draw with torch, such as torch.rand"
            )
    return drawn


def smallest_batch(model: Model, x: Tensor, y: Tensor) -> int:
    """Return the minimum batch size: 2 for a module with batch normalisation, otherwise 1."""
    if is_debugging():
        return 2 if any(isinstance(part, nn.modules.batchnorm._BatchNorm) for part in model.skeleton.modules()) else 1

    def works(count: int) -> bool:
        try:
            with model.trial_module() as module, isolated_rng(), _rejecting_nan(module, x.device):
                return bool(training_losses(model, module, x[:count], y[:count]).isfinite().all())
        except Exception:
            raise_if_bug()
            return False

    return 2 if len(x) > 1 and works(2) and not works(1) else 1


def _rejecting_nan(module: nn.Module, device: torch.device) -> AbstractContextManager[object]:
    """Keep NaN, such as the deviation of one sample, from a loss whose GPU kernel asserts on it, as `BCELoss` does."""

    def reject(module: nn.Module, inputs: object, outputs: object) -> None:
        if isinstance(outputs, Tensor) and bool(outputs.isnan().any()):
            raise FloatingPointError("the outputs are not numbers")

    if device == HOST:
        return nullcontext()
    return module.register_forward_hook(reject)


def check_autocast(model: Model, x: Tensor, y: Tensor, precision: str) -> None:
    """Raise SettingError if a training pass fails in this precision, but not in float32."""

    def find_failure(tried: str) -> str:
        try:
            with model.trial_module() as module, isolated_rng(), gpu_errors(), computing_in(tried, model.device):
                training_losses(model, module, x, y)
        except FedgenError:
            raise
        except Exception as error:
            raise_if_bug()
            return format_exception(error).partition("\n")[0]
        return ""

    reason = find_failure(precision)
    if reason and not find_failure("float32"):  # training reports a module that always fails
        raise SettingError(
            f"training.precision = {precision!r}: the model or its loss fails under a GPU's autocast ({reason}); "
            "compute that part in torch.autocast('cuda', enabled=False), or leave training.precision out"
        )


def matches_autograd(
    model: Model, x: Tensor, y: Tensor, objective: TrainingObjective, gradients_of: StepGradients
) -> bool:
    """Return whether an engine's gradients on padded batches are those of autograd in this turn."""
    real = x[:2]
    count = len(real)

    # 1. The reference is autograd's gradient on the real samples alone. The last row of `drawn` is for the padding.
    row = model.row_of(model.module)[None].requires_grad_()
    with isolated_rng():
        seed_rng(0)
        drawn = _fixed_draws(objective, count + 1, x.device)
        call = partial(model.forward, model.layout.view(row[0]))
        loss = objective.losses(call, real, model.copy_if_needed(y[:2]), drawn[:count]).mean()
        (whole,) = torch.autograd.grad(loss, row)
        expected = whole[:, objective.columns]

    # 2. The engine gets two clients with the same weights and samples, and one more sample as padding. It must
    # ignore both zeros and a real sample there, whether or not it is told that the weights are `common`.
    rows = row.detach().expand(2, -1).contiguous()
    gradients = expected.new_empty(2, expected.shape[1])
    for padding in (torch.zeros_like(x[:1]), x[-1:]):
        for common in (True, False):
            sizes = np.array([count, count])
            step = LockstepStep(
                rows=rows,
                gradients=gradients.fill_(torch.nan),  # so that a value that the engine does not write fails
                x=torch.cat([real, padding]).expand(2, count + 1, *x.shape[1:]).contiguous(),
                y=torch.cat([y[:2], y[-1:]]).expand(2, count + 1, *y.shape[1:]).contiguous(),
                sizes=sizes,
                counts=to_device_of(sizes, rows),
                common=common,
                drawn=drawn.expand(2, *drawn.shape).contiguous(),
                generators=[torch.Generator().manual_seed(0) for _ in range(2)],
            )
            with isolated_rng():
                seed_rng(0)
                gradients_of(step)
            if not _close(gradients, expected):
                return False
    return True


def _close(gradients: Tensor, expected: Tensor) -> bool:
    """Return whether each row of gradients[n, p] matches expected[1, p], in slices that fit the cache."""

    def near(result: Tensor, other: Tensor) -> bool:
        within = (result - other).abs_() <= other.abs().mul_(1e-3).add_(1e-5)
        # allclose takes longer, and takes infinite numbers for equal.
        return bool(within.all()) or torch.allclose(result, other.expand_as(result), rtol=1e-3, atol=1e-5)

    return all(near(gradients[:, each], expected[:, each]) for each in columns_of(gradients.shape[1], SLICE))


def length_matters(model: Model, x: Tensor, y: Tensor) -> bool:
    """Return whether the results for two samples depend on the size of their batch, for a few sizes up to len(x)."""
    sizes = {*range(3, 9), *(2**power for power in range(4, len(x).bit_length())), len(x) - 1, len(x)}
    module = model.fresh()
    with isolated_rng(), torch.no_grad():
        expected = _first_results(model, module, x[:2], y[:2])
        close = 1e-4 * expected.abs().max() + 1e-6
        for count in sorted(size for size in sizes if 2 < size <= len(x)):
            if not bool(((_first_results(model, module, x[:count], y[:count]) - expected).abs() <= close).all()):
                return True
    return False


def _first_results(model: Model, module: nn.Module, x: Tensor, y: Tensor) -> Tensor:
    """Return the outputs for the first two samples, or a GAN's losses in all turns."""
    if not isinstance(module, AlternatingModel):
        outputs: Tensor = module(model.copy_if_needed(model.arrange(x)))
        return outputs[:2]
    drawn = [_fixed_draws(objective, len(x), x.device) for objective in model.objectives]
    each = [
        objective.losses(module, model.arrange(x), y, draw)
        for objective, draw in zip(model.objectives, drawn, strict=True)
    ]
    return torch.stack(each)[:, :2]


def training_losses(model: Model, module: nn.Module, x: Tensor, y: Tensor) -> Tensor:
    """Return the losses of x[s, ...] in a training pass, for one objective after another."""
    may_differentiate = model.policy.is_checked and model.has_gradients  # custom code may also test for this mode
    with torch.set_grad_enabled(may_differentiate):
        losses = [
            objective.losses(
                module,
                model.copy_if_needed(model.arrange(x)),
                model.copy_if_needed(y),
                _fixed_draws(objective, len(x), x.device),
            )
            for objective in model.objectives
        ]
    return torch.cat(losses).detach()


def _fixed_draws(objective: TrainingObjective, samples: int, device: torch.device) -> Tensor:
    generator = torch.Generator().manual_seed(0)
    return torch.rand(samples, objective.normals + objective.uniforms, generator=generator).to(device)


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
