"""Computes a few batches of one client, as the driver and a worker do in order to be compared."""

import ast
import inspect
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count, islice, takewhile
from pathlib import Path
from textwrap import dedent
from traceback import walk_stack
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_post_hook

from fedgen.basics.arrays import Array
from fedgen.basics.sample_loading import Readers
from fedgen.contracts import Block
from fedgen.custom.origin import is_user_code
from fedgen.federation import Federation
from fedgen.federation.custom_components import custom_parts
from fedgen.machine.device import HOST, gpu_model
from fedgen.machine.linux import processor_name
from fedgen.machine.random_generator import own_global_generators, seed_global_generators
from fedgen.streams import Streams
from fedgen.training.fit import ClientLoader, Fit, FitContext
from fedgen.training.trainer import Trainer

BATCHES = 3

MAX_PASSES = 10
"""The number of passes after which `fit` is ended even if it has not yet changed the model."""

SKETCH_SIZE = 4099
"""The number of sums that stand for a longer vector. It is prime, so that the rows of a matrix do not cancel."""

ROUNDING = 1e-6
"""The relative noise on the weights of repeated trials, whose spread then shows how much rounding matters."""

ONLY_REPORTS = re.compile(r"\b(return|print|log|logger|logging|save\w*|write\w*|dump|open|close)\b")
"""Finds the statements at the end of `fit` that presumably leave the training as it is."""

Measures = dict[str, Array]
"""What was measured, in words -> float64[k]."""


@dataclass(frozen=True)
class TrialRequest:
    """A trial from the weights start[d], by default the initial ones. With `varies_seed`, each repeat has its own."""

    start: Array | None = None
    repeats: int = 1
    varies_seed: bool = False


@dataclass(frozen=True)
class TrialResult:
    """The measures of each repeat, or else the reason why the trial was `given_up`, or the `error` of the custom code.

    Attributes:
        machine: Equal for processes that round alike, and draw the same numbers from a seed.
        start: The initial weights [d], if the request had none.
        omitted: The custom code of a worker that the measures do not cover, in words.
    """

    repeats: list[Measures] = field(default_factory=list)
    machine: str = ""
    start: Array | None = None
    given_up: str = ""
    error: str = ""
    omitted: tuple[str, ...] = ()


def compute_trial(federation: Federation, request: TrialRequest) -> TrialResult:
    """Train and evaluate on a few batches. The caller isolates this."""
    if request.start is None:
        start = federation.learner.model.initial(federation.streams, 0).to(HOST)
    else:
        start = torch.tensor(request.start)
    repeats = []
    with Readers().serving():  # reads in this process
        for repeat in range(request.repeats):
            weights = _with_rounding_noise(start, repeat) if repeat else start
            measures, omitted = _measure(federation, weights, repeat if request.varies_seed else 0)
            repeats.append(measures)
    initial = start.numpy() if request.start is None else None
    return TrialResult(repeats, _describe_machine(federation), initial, omitted=omitted)


def _with_rounding_noise(weights: Tensor, seed: int) -> Tensor:
    noise = np.random.default_rng(seed).standard_normal(len(weights), np.float32)
    return weights * (1 + ROUNDING * torch.from_numpy(noise))


def _describe_machine(federation: Federation) -> str:
    with own_global_generators():
        seed_global_generators(0)
        mask = torch.dropout(torch.ones(64, device=federation.learner.device), 0.5, train=True)
    return repr((processor_name(), gpu_model(federation.experiment.training.device), torch.__version__, mask.tolist()))


def _measure(federation: Federation, start: Tensor, seed: int) -> tuple[Measures, tuple[str, ...]]:
    """Return the measures of one repeat, and the custom code that they omit."""
    trainer, experiment = federation.learner.trainer, federation.experiment

    # A custom method is tried only if one client update can be computed by itself: with a server, without setup rounds,
    # and without the user's own training function (`Fit`).
    method_keys = sorted(custom_parts(experiment).keys() & {"training.method", "training.wrappers"})
    has_plain_rounds = experiment.federation.mode == "star" and not federation.method.setup_rounds
    tries_method = bool(method_keys) and has_plain_rounds and not isinstance(trainer.fit, Fit)
    omitted = [] if tries_method else method_keys
    omitted += [f"training.{key}" for key in ("evaluate", "personalise") if getattr(experiment.training, key)]

    # Evaluate the start model on one batch, and then train it for a few steps.
    block = _choose_block(federation, start)
    values = {}
    if federation.method_traits.predicts and not trainer.model.alternates and federation.custom_evaluation is None:
        x, y = federation.samples_at(federation.shards[int(block.clients[0])][: trainer.batch_size])
        for name, value in trainer.model.evaluate(block.start[0], x, y).items():
            values["loss" if name == "loss" else f"metric {name}"] = value
    if isinstance(trainer.fit, Fit):
        shortened = ShortenedFit(trainer.fit.function, seed)
        with suppress(_EndOfFit):
            replace(trainer.fit, function=shortened)(trainer, block)
        values |= shortened.values
        omitted += shortened.omitted
    else:
        values |= _train_on_one_batch(federation, block, seed, tries_method)

    # Each tensor is reduced to a sketch of fixed size, which is cheap to send and to compare.
    measures = {name: sketch(value) for name, value in values.items()}
    if "update" in measures:  # its length varies less with random draws than its direction does
        measures["size of the update"] = np.linalg.norm(measures["update"], axis=0, keepdims=True)
        if not any(measures[name].any() for name in measures.keys() & {"update", "gradient"}):
            omitted.append("the training, which had not yet changed the model")
    return measures, tuple(omitted)


def _choose_block(federation: Federation, start: Tensor) -> Block:
    """Return the block of the largest client, or of an attacker if custom code may poison its samples."""
    counts = federation.counts[: len(federation.shards)]
    if "byzantine.attack" in custom_parts(federation.experiment) and federation.byzantine.any():
        attacker = (counts * federation.byzantine).argmax()
        return federation.poisoned(federation.block(attacker[None], start, {}, 0))
    return federation.block(counts.argmax()[None], start, {}, 0)


def _train_on_one_batch(federation: Federation, block: Block, seed: int, tries_method: bool) -> dict[str, Tensor]:
    """Take all steps on the same samples, so that another seed changes only dropout and augmentation."""
    trainer, method = federation.learner.trainer, federation.method
    samples = replace(block.samples, index=block.samples.index[:, : trainer.batch_size])
    block = replace(block, samples=samples, counts=block.counts.clamp(max=trainer.batch_size), streams=Streams(seed))
    with _taking_few_steps(trainer):
        if tries_method:
            broadcast = method.broadcast({**method.initial_state(0), "model": block.start[0]}, 0)
            return {"update": method.client_update(broadcast, replace(block, start=broadcast.start[None])).rows}
        if federation.method_traits.gradients:
            return {"update": trainer.train(block).rows - block.start}
    return {}


@contextmanager
def _taking_few_steps(trainer: Trainer) -> Iterator[None]:
    """Shorten the trainer in place, because the method holds it. DP-SGD's noise would hide a difference."""
    before = dict(vars(trainer))
    vars(trainer).update(steps=BATCHES, epochs=None, noisy=None)
    try:
        yield
    finally:
        vars(trainer).clear()
        vars(trainer).update(before)


def sketch(values: Tensor) -> Array:
    """Return float64[SKETCH_SIZE], the sums of every SKETCH_SIZE-th value. Values that are not finite count as 0."""
    flat = values.detach().to_dense().flatten().float().nan_to_num(0, 0, 0)
    padded = torch.cat([flat, flat.new_zeros(-len(flat) % SKETCH_SIZE)])
    return padded.view(-1, SKETCH_SIZE).sum(0, dtype=torch.float64).cpu().numpy()


class _EndOfFit(BaseException):
    """Ends the user's function. It passes `except Exception`."""


class ShortenedFit:
    """Calls `fit` with short passes, and ends it in the first pass that trains, before it saves anything.

    Afterwards, `values` has the update and the last gradient, and `omitted` says where the function was cut short.
    """

    def __init__(self, function: Callable[..., object], seed: int) -> None:
        self.values: dict[str, Tensor] = {}
        self.omitted: list[str] = []
        self._function = function
        self._seed = seed
        self._passes = 0
        self._is_in_pass = False

    def __call__(self, model: nn.Module, loader: ClientLoader, context: FitContext) -> None:
        self._parameters = [each for each in model.parameters() if each.requires_grad]
        self._start = [each.detach().clone() for each in self._parameters]
        loader._draw = partial(self._draw_short_pass, loader._draw)
        steps = count(1)

        def end_own_loader(*_: object) -> None:  # the function may iterate over `loader.dataset` or a list instead
            if not self._is_in_pass and next(steps) % max(1, min(BATCHES, len(loader))) == 0 and self._has_trained():
                self._end()

        if self._seed:
            seed_global_generators(self._seed)
        with register_optimizer_step_post_hook(end_own_loader):
            self._function(model, loader, context)
        self._end()

    def _draw_short_pass(self, draw: Callable[[int], Iterator[Any]], number: int) -> Iterator[Any]:
        self._passes += 1
        if self._passes > MAX_PASSES:
            self._end()
        self._is_in_pass = True
        try:
            yield from islice(draw(number), BATCHES)
        finally:
            self._is_in_pass = False
        if self._has_trained():
            self._end()

    def _has_trained(self) -> bool:
        return any(value.any() for value in self._progress().values())

    def _progress(self) -> dict[str, Tensor]:
        update, gradient = np.zeros((2, SKETCH_SIZE))
        for parameter, start in zip(self._parameters, self._start, strict=True):
            update += sketch(parameter.detach().to(start) - start)
            if parameter.grad is not None:
                gradient += sketch(parameter.grad)
        return {"update": torch.from_numpy(update), "gradient": torch.from_numpy(gradient)}

    def _end(self) -> None:
        seed_bits = [torch.initial_seed() >> bit & 1 for bit in range(64)]
        self.values = self.values or {**self._progress(), "seed": torch.tensor(seed_bits)}
        self.omitted = self.omitted or [f"training.fit from {place}" for place in islice(_code_after_loops(), 1)]
        raise _EndOfFit


def _code_after_loops() -> Iterator[str]:
    """Yield the places of the statements, other than reports, that follow the running loops of the user's `fit`."""
    stack = takewhile(lambda entry: entry[0].f_code is not ShortenedFit.__call__.__code__, walk_stack(sys._getframe()))
    for code, line in ((frame.f_code, line) for frame, line in stack if is_user_code(frame.f_code.co_filename)):
        with suppress(OSError, SyntaxError):  # it has no source, or is a lambda
            lines, first = inspect.getsourcelines(code)
            for statement in getattr(ast.parse(dedent("".join(lines))).body[0], "body", ()):
                number = first + statement.lineno - 1
                if number > line and not ONLY_REPORTS.search(lines[statement.lineno - 1]):
                    yield f"{Path(code.co_filename).name}:{number}"
