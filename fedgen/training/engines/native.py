"""The native engine: all steps of a client of a multilayer perceptron in C, while its weights are in the cache."""

from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate

import numpy as np
import torch
from torch import Tensor, nn

from fedgen.contracts import Samples
from fedgen.errors import SettingError
from fedgen.evaluation.losses import cross_entropy
from fedgen.lazy_samples import LazySamples
from fedgen.machine.native.library import missing as missing
from fedgen.machine.native.perceptron import Descent, KernelInput, Layers, Results, Total, train
from fedgen.models.model import Model
from fedgen.parameters import Array, Tensors
from fedgen.registry import register
from fedgen.training.engine_interface import SummedUpdates, Task, Trained, train_in_parts
from fedgen.training.engines.stacked import Stacked, leaves_of
from fedgen.training.loader import Wanted, load, places_of
from fedgen.training.optimizers import Adam, Adjustment, MaskedOptimizer, Optimizer, Sgd

LAYERS = (nn.Flatten, nn.Linear, nn.ReLU, nn.Dropout)

KEPT_BYTES = 1 << 26
"""The memory limit for the dropout masks and converted samples of one kernel call."""

CLIENT_BYTES = 1 << 28
"""The most of these that one client may need. `stacked` trains larger ones, as it holds only a batch at a time."""


@register("engine", "native")
@dataclass(frozen=True, kw_only=True)
class Native(Stacked):
    """Compiled steps of one client after another, for linear layers with ReLU, dropout and cross-entropy.

    A method may ask for more, such as a gradient, a further loss or another optimiser. `stacked` takes those tasks.
    """

    engine_traits = ("host_only",)
    optimizers = ("sgd", "adam")

    def train(self, task: Task) -> Trained:
        if not _suits_kernel(task):
            return super().train(task)
        count = _count_clients_per_call(task)
        return _train_rows(task) if count >= len(task.start) else train_in_parts(_train_rows, task, count)

    def add(self, task: Task, shares: Tensor) -> SummedUpdates | None:
        if not _suits_kernel(task) or _count_clients_per_call(task) < len(task.start):
            return None
        n, d = task.start.shape
        total = Total(shares.numpy(), np.empty(d), np.empty(n))
        losses = _run(task, _state(task), total=total)
        return SummedUpdates(torch.from_numpy(total.numbers), torch.from_numpy(total.norms), losses)


@dataclass(frozen=True)
class Perceptron:
    """A model in the kernel's terms. `dropouts` lists (position between layers, keep probability)."""

    layers: Layers
    dropouts: tuple[tuple[int, float], ...]

    def dropout_masks(self, task: Task) -> list[Array | None]:
        """Draw the dropout mask of each position, with the numbers that torch's generator gives each client."""
        n, s, b = task.batches.index.shape
        widths = self.layers.widths.tolist()
        by_place: list[Array | None] = [None] * len(widths)
        masks = {place: torch.ones(n, s, b, widths[place], dtype=torch.uint8) for place, _ in self.dropouts}
        for client, seed in enumerate([] if task.seeds is None else task.seeds.tolist()):
            generator = torch.Generator().manual_seed(seed)
            for step, size in enumerate(task.batches.sizes[client].tolist()):
                for place, share in self.dropouts:
                    mask = masks[place][client, step, :size]
                    mask *= torch.empty(mask.shape).bernoulli_(share, generator=generator).byte() if share else 0
        for place, mask in masks.items():
            by_place[place] = mask.numpy()
        return by_place


def _suits_kernel(task: Task) -> bool:
    first = task.optimizer_steps[0]
    optimizer = first.optimizer.inner if isinstance(first.optimizer, MaskedOptimizer) else first.optimizer
    if type(optimizer) not in (Sgd, Adam) or first.objective.term or _why_no_perceptron(task.model):
        return False
    return _count_client_bytes(task, copies_samples=True) <= CLIENT_BYTES  # however the samples are stored


def why_unfit(model: Model, x: Tensor) -> str:
    """Say why the kernel cannot train a model on samples such as x[s, ...], or return ""."""
    if reason := _why_no_perceptron(model):
        return reason
    if x.dtype != torch.float32 or x[0].numel() != perceptron_of(model).layers.widths[0]:
        return "its first Linear does not take a whole sample of float32"
    return ""


@lru_cache(maxsize=8)
def _why_no_perceptron(model: Model) -> str:
    if model.loss is not cross_entropy:
        return "its loss is not cross_entropy"
    leaves = [leaf for _, leaf in leaves_of(model.module)]
    if strange := [type(leaf).__name__ for leaf in leaves if type(leaf) not in LAYERS]:
        return f"it has {strange[0]}, and 'native' only Flatten, Linear, ReLU and Dropout"
    linear = [place for place, leaf in enumerate(leaves) if type(leaf) is nn.Linear]
    if not linear or nn.ReLU in map(type, leaves[: linear[0]]):
        return "it does not begin with a Linear"
    return ""


@lru_cache(maxsize=8)
def perceptron_of(model: Model) -> Perceptron:
    """Translate a model that is not `why_unfit` for the kernel."""
    leaves = leaves_of(model.module)
    linear = [(prefix, leaf) for prefix, leaf in leaves if isinstance(leaf, nn.Linear)]

    # The place of a leaf is the number of linear layers up to it. A ReLU belongs to the layer before it, and a dropout
    # to the inputs of the next layer or to the outputs.
    places = list(accumulate(isinstance(leaf, nn.Linear) for _, leaf in leaves))
    relus = {place - 1 for place, (_, leaf) in zip(places, leaves, strict=True) if isinstance(leaf, nn.ReLU)}
    dropouts = tuple(
        (place, 1 - leaf.p)
        for place, (_, leaf) in zip(places, leaves, strict=True)
        if isinstance(leaf, nn.Dropout) and leaf.p
    )

    # The kernel finds each tensor by its first column in the flat model.
    widths = [linear[0][1].in_features, *(leaf.out_features for _, leaf in linear)]
    columns = {name: part.start for name, (part, _) in model.layout.columns.items()}
    biased = ["bias" in dict(leaf.named_parameters()) for _, leaf in linear]
    biases = [columns[f"{prefix}bias"] if has else -1 for (prefix, _), has in zip(linear, biased, strict=True)]

    # As in torch, dropout divides by the keep probability. If that is 0, the mask alone gives zeros.
    factors = np.ones(len(widths))
    for place, share in dropouts:
        factors[place] /= share or 1

    layers = Layers(
        columns=model.layout.size,
        widths=np.array(widths),
        weights=np.array([columns[f"{prefix}weight"] for prefix, _ in linear]),
        biases=np.array(biases),
        relus=np.array([int(place in relus) for place in range(len(linear))]),
        factors=factors,
    )
    return Perceptron(layers, dropouts)


def descent_of(optimizer: Optimizer, adjustment: Adjustment) -> Descent:
    """Translate an optimiser and a gradient adjustment for the kernel. Raises SettingError if it is unsupported."""
    before = {"proximal": adjustment.proximal, "longest": adjustment.clip_norm or 0.0}
    match optimizer:
        case Sgd(lr=rate, momentum=momentum, nesterov=nesterov, weight_decay=decay) if type(optimizer) is Sgd:
            return Descent(rate=rate, first=momentum, nesterov=nesterov, decay=decay, **before)
        case Adam(lr=rate, beta1=first, beta2=second, epsilon=epsilon, weight_decay=decay) if type(optimizer) is Adam:
            return Descent(adam=1, rate=rate, first=first, second=second, epsilon=epsilon, decay=decay, **before)
    raise SettingError(f"training.engine 'native' has sgd and adam, not {type(optimizer).__name__}; use 'auto'")


def _count_clients_per_call(task: Task) -> int:
    """Return the number of clients per kernel call."""
    size = _count_client_bytes(task, task.batches.draws is not None or isinstance(task.samples.pool_x, LazySamples))
    return max(1, KEPT_BYTES // size) if size else len(task.start)


def _count_client_bytes(task: Task, copies_samples: bool) -> int:
    """Return the size of one client's dropout masks and, if they are read or augmented, of its samples."""
    perceptron = perceptron_of(task.model)
    widths, seen = perceptron.layers.widths, task.batches.index[0].size
    distinct = seen if task.batches.draws is not None else min(seen, task.samples.index.shape[1])
    return int(seen * widths.sum() * bool(perceptron.dropouts) + 4 * distinct * widths[0] * copies_samples)


def _in_memory(task: Task) -> tuple[Samples, Array]:
    """Return the samples as plain float32 arrays for the kernel, and the index [n, s, b] of the batches into them."""
    samples, batches = task.samples, task.batches
    if batches.draws is None and not isinstance(samples.pool_x, LazySamples):
        return samples if samples.change is None else Samples.of(samples.x, samples.y), batches.index
    places = places_of(samples, batches)
    n, s, b = places.shape
    index = np.tile(np.arange(s * b).reshape(s, b), (n, 1, 1))
    if batches.draws is None:
        used, inverse = places.unique(return_inverse=True)
        return Samples(*samples.take(used), inverse.flatten(1)), index
    ((x, y),) = load(samples, [Wanted(places, batches.draws)])
    return Samples.of(x.flatten(1, 2), y.flatten(1, 2)), index


def _train_rows(task: Task) -> Trained:
    rows = torch.empty(task.start.shape)
    state = _state(task)
    losses = _run(task, state, rows=rows.numpy())
    steps = task.batches.steps
    if "steps" in state:
        state["steps"] += steps[:, None]
    return Trained(rows, losses, state, steps)


def _state(task: Task) -> Tensors:
    return {name: value.clone(memory_format=torch.contiguous_format) for name, value in task.optimizer_state.items()}


def _run(task: Task, state: Tensors, rows: Array | None = None, total: Total | None = None) -> Tensor:
    """Run the kernel, which writes the state and the rows or their total. Return the losses [n, 1]."""
    perceptron = perceptron_of(task.model)
    (optimizer_step,) = task.optimizer_steps

    # The kernel has no optimiser wrappers, and takes frozen columns as a mask.
    optimizer = optimizer_step.optimizer
    free = None
    if isinstance(optimizer, MaskedOptimizer):
        free = np.ones(perceptron.layers.columns, np.float32)
        free[optimizer.columns.numpy()] = 0
        optimizer = optimizer.inner

    batches = task.batches
    samples, index = _in_memory(task)
    control = task.adjustment.control
    work = KernelInput(
        x=samples.pool_x.reshape(len(samples.pool_x), -1).float().contiguous().numpy(),
        y=samples.pool_y.long().contiguous().numpy(),
        client_samples=samples.index.contiguous().numpy(),
        index=np.ascontiguousarray(index),
        sizes=np.ascontiguousarray(batches.sizes),
        kept=perceptron.dropout_masks(task),
        # With a stride of 0, all clients share one model, which is passed once.
        start=(task.start[:1] if task.start.stride(0) == 0 else task.start).contiguous().numpy(),
        control=None if control is None else control.float().expand(task.start.shape).contiguous().numpy(),
        free=free,
    )

    # The arrays share memory with `state`. SGD's momentum takes the place of Adam's first moment.
    moments = {name: value.numpy() for name, value in state.items()}
    losses = np.empty(len(task.start))
    first = moments.get("first", moments.get("momentum"))
    results = Results(losses, rows, total, first, moments.get("second"), moments.get("steps"))
    train(perceptron.layers, descent_of(optimizer, task.adjustment), work, results)

    # The kernel has summed the losses over the samples.
    seen = np.maximum(batches.sizes.sum(1), 1)
    return torch.from_numpy((losses / seen).astype(np.float32))[:, None]
