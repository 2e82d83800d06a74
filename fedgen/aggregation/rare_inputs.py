"""The rule wrapper `rare_inputs`, a filter against backdoors."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import ceil, prod
from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from fedgen.aggregation.base import check_finite
from fedgen.aggregation.excluding import ExcludingWrapper
from fedgen.aggregation.input_moments import rarities
from fedgen.basics.classification import Classification
from fedgen.basics.run_once import Collect, run_once
from fedgen.contracts import Aggregation, Columns, Context, Rows, Rule
from fedgen.machine.device import on_host
from fedgen.parameters import Array, Layout, Tensors, canonical
from fedgen.registry import register
from fedgen.rows import Select, inside

PREFIX = "rare_inputs."
CLIENTS, SCORES, COUNTS, CLASSES = (PREFIX + name for name in ("clients", "scores", "counts", "classes"))
"""Memory keys: sorted clients int64[N], their mean scores [N, layers, 2], the numbers [N, layers, 1] of those scores,
and bool[N, c], the classes whose bias each client has ever raised."""

MOST_OUTPUTS, MOST_VALUES = 64, 1 << 20
"""The limits on the output units and on the values of a layer that a round examines."""

MOST_CLASSES = 100
"""The largest output layer whose classes are tracked. Of more, such as tokens, every client has some of its own."""

FEWEST_CLIENTS = 5
"""The smallest cohort in which a pair of clients is a minority."""


@register("rule_wrapper", "rare_inputs")
@dataclass(frozen=True, kw_only=True)
class RareInputs(ExcludingWrapper):
    """Excludes clients whose layers were trained on input directions that most clients never see, such as a trigger.

    The gradient of a weight matrix is a sum of outer products of errors and inputs, so the rows of its update reveal
    the layer's inputs. Label skew changes how much of each common direction a client has, whereas a trigger adds a new
    one. Each round scores `layers` randomly drawn weight tensors, never the last of several, which mostly shows the
    labels. A client gets two scores per layer (`fedgen.aggregation.input_moments.rarities`): for a rare direction that
    it shares with another client, as attackers with one trigger do, and for one of its own. Both are about 1 for a
    typical client.

    A client is excluded while a moving average of these scores exceeds `threshold` or `solo_threshold`. The averages
    include the current round and persist while a client is not sampled. More than f clients may be excluded, but only a
    minority, and only if the inner rule still tolerates f among the others.

    A class that the model has not learned looks like a trigger, so excluding all its clients would be permanent. With
    `spare_classes`, the least suspicious of them stays. A client holds a class if it has ever raised its output bias.
    With `compare_classes`, inputs that all holders of a class share are not rare for them.

    The wrapper needs no data. It does not detect untargeted attacks, and it excludes an honest minority whose inputs
    differ as a trigger would.

    Source: fedgen's own, unpublished filter. It is related to the spectral signatures of B. Tran, J. Li, A. Madry,
    arXiv 1811.00636 (2018), which find poisoned samples by an outlying direction of their representations.
    """

    inner: Rule
    threshold: Annotated[
        float, Field(gt=1, description="score of a rare direction shared by two clients at which they are excluded")
    ] = 3.0
    solo_threshold: Annotated[
        float, Field(gt=1, description="score of a client's own rare direction at which it is excluded")
    ] = 4.0
    window: Annotated[int, Field(ge=1, description="number of a layer's scores that the moving averages span")] = 10
    layers: Annotated[int, Field(ge=1, description="number of weight tensors that each round examines")] = 3
    spare_classes: Annotated[bool, Field(description="never exclude all clients that hold a class")] = True
    compare_classes: Annotated[
        bool,
        Field(description="accept rare inputs that all other holders of one of the client's classes have too"),
    ] = True

    classification = Classification(
        "robust", free=("threshold", "solo_threshold", "window", "layers", "spare_classes", "compare_classes")
    )
    keeps_weights = True
    prefix = PREFIX

    def gathered_columns(self, slices: Sequence[Columns]) -> int:
        examined = min(int(slices[-1].stop), self.layers * MOST_VALUES + MOST_CLASSES)
        return self.inner.gathered_columns(slices) + examined

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        memory = self._own_memory(context)
        if len(weights) >= FEWEST_CLIENTS and (parts := self._draw_parts(context)):
            examined = updates.map(SelectColumnRanges((*parts.values(), class_biases(context.layout))))
            memory = run_once(partial(self._remember, parts, memory, context), examined.collect)
        kept, inner_context = self._select(memory, context)
        chosen = updates if kept.all() else updates.map(Select(kept))
        result = self._aggregate_kept(chosen, weights, kept, inner_context)
        by_row = {**result.diagnostics.by_row, "rarity": self._rarity(memory, context.clients)}
        return replace(result, memory=result.memory | memory, diagnostics=replace(result.diagnostics, by_row=by_row))

    def suspects(self, memory: Tensors, context: Context) -> Array:
        rarity = self._rarity(memory, context.clients)
        if self.spare_classes and CLIENTS in memory:
            rarity[torch.isin(context.clients, self._last_holders(memory))] = 0
        suspects = rarity.argsort(descending=True, stable=True)[: (len(rarity) - 1) // 2]
        return suspects[rarity[suspects] > 1].numpy()

    def _rarity(self, memory: Tensors, clients: Tensor) -> Tensor:
        """Return float64[n]: each client's largest mean score relative to its threshold, or 0 if it has none."""
        if CLIENTS not in memory:
            return torch.zeros(len(clients), dtype=torch.float64)
        places = torch.searchsorted(memory[CLIENTS], clients.contiguous()).clamp_max(len(memory[CLIENTS]) - 1)
        relative = memory[SCORES][places].double() / torch.tensor([self.solo_threshold, self.threshold])
        return relative.amax((1, 2)) * (memory[CLIENTS][places] == clients)

    def _last_holders(self, memory: Tensors) -> Tensor:
        """Return the least suspicious client of each class. Sparing it matters only if all others are suspects too."""
        holds, rarity = memory[CLASSES], self._rarity(memory, memory[CLIENTS])
        return memory[CLIENTS][rarity[:, None].where(holds, torch.inf).argmin(0)[holds.any(0)]]

    def _draw_parts(self, context: Context) -> dict[str, Columns]:
        """Return the layers of this round in row order, each with the columns of a random block of its output units."""
        names, parts = examined_layers(context.layout), {}
        order, offsets = context.streams.uniform("rare_inputs.layers", context.round, torch.arange(2), len(names))
        for number in sorted(order.argsort(stable=True)[: self.layers].tolist()):
            columns, shape = context.layout.columns[names[number]]
            outputs, inputs = shape[0], prod(shape[1:])
            units = min(outputs, MOST_OUTPUTS, MOST_VALUES // inputs)
            first = min(units * int(float(offsets[number]) * ceil(outputs / units)), outputs - units)
            parts[names[number]] = slice(columns.start + first * inputs, columns.start + (first + units) * inputs)
        return parts

    def _remember(self, parts: dict[str, Columns], memory: Tensors, context: Context, collect: Collect) -> Tensors:
        """Return the wrapper's memory with the scores of this round."""
        layout, senders = context.layout, context.clients.contiguous()
        values = on_host(collect())
        check_finite(values.isfinite().all(1).numpy())
        *layers, biases = values.split([part.stop - part.start for part in (*parts.values(), class_biases(layout))], 1)
        names, clients = examined_layers(layout), torch.cat([memory.get(CLIENTS, senders), senders]).unique()
        # Every average starts from one typical score, which damps the noise of a client's first round.
        scores, counts = torch.ones(len(clients), len(names), 2), torch.ones(len(clients), len(names), 1)
        classes = torch.zeros(len(clients), biases.shape[1], dtype=torch.bool)
        # A method may aggregate rows of several layouts, whose scores are not comparable.
        if CLIENTS in memory and (memory[SCORES].shape[1], memory[CLASSES].shape[1]) == (len(names), biases.shape[1]):
            known = torch.searchsorted(clients, memory[CLIENTS])
            scores[known], counts[known], classes[known] = memory[SCORES], memory[COUNTS], memory[CLASSES]
        places, seed = torch.searchsorted(clients, senders), context.streams.seed_for("rare_inputs", 0, context.round)
        classes[places] |= biases > 0
        holds_class = classes[places] if self.compare_classes else None
        for name, flat in zip(parts, layers, strict=True):
            layer = canonical(flat.unflatten(1, (-1, prod(layout.shapes[name][1:]))))
            new = rarities(layer, seed, holds_class, self.threshold)
            at = places, names.index(name)
            counts[at] += 1
            scores[at] += (new - scores[at]) / counts[at].clamp_max(self.window)
        return {CLIENTS: clients, SCORES: scores, COUNTS: counts, CLASSES: classes}


def model_weights(layout: Layout) -> list[str]:
    """Return the names of the model's weight tensors in row order."""
    return [name for name in layout.weights if name not in layout.appended and 0 not in layout.shapes[name]]


def examined_layers(layout: Layout) -> list[str]:
    """Return the names of the weight tensors whose inputs can be compared, without the last of several."""
    names = model_weights(layout)
    return [name for name in names[:-1] or names if 1 < prod(layout.shapes[name][1:]) <= MOST_VALUES]


def class_biases(layout: Layout) -> Columns:
    """Return the columns of the bias that follows the last weight tensor, if it is that of a small output layer."""
    weight, shape = layout.columns[model_weights(layout)[-1]]
    bias = slice(weight.stop, weight.stop + shape[0])
    is_bias = (bias, shape[:1]) in layout.columns.values() and bias.stop <= layout.parameters.stop
    return bias if is_bias and shape[0] <= MOST_CLASSES else slice(0, 0)


@dataclass(frozen=True)
class SelectColumnRanges:
    """Maps chunk[n, c] to [n, k]: those of its columns that lie in one of the ascending `parts` of the row."""

    parts: Sequence[Columns]

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        return torch.cat([chunk[:, inside(part, columns)] for part in self.parts], dim=1)
