"""Weighs many inboxes in few calls of a rule, because most of the time of a small inbox is the overhead of NumPy."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice

import numpy as np
from torch import Tensor

from fedgen.aggregation.admission import Decision
from fedgen.aggregation.base import BatchedGramRule, Weighing, centre_gram, largest_variances
from fedgen.aggregation.running_statistics import without_statistics
from fedgen.aggregation.variance_correction import VarianceCorrection
from fedgen.contracts import Aggregation, Context, Rows, Rule
from fedgen.custom.origin import is_custom
from fedgen.machine.device import to_device_of
from fedgen.parameters import Array, Layout
from fedgen.rows import CACHED, Combine, grams_of


def batched_rule(rule: Rule) -> BatchedGramRule | None:
    """Return the rule if it weighs in batches. A custom subclass is called once per inbox, as any custom rule is."""
    return rule if isinstance(rule, BatchedGramRule) and not is_custom(rule) else None


def weighing_rule(rule: Rule, layout: Layout) -> BatchedGramRule | None:
    """Return the rule inside `rule` that can weigh inboxes ahead of the merge, because it gets their rows unchanged."""
    if type(rule) is VarianceCorrection:
        return weighing_rule(rule.inner, layout)
    batched = batched_rule(rule)
    return batched if batched and batched.needs_gram(layout.size) and not layout.appended else None


def group_alike(contexts: Sequence[Context]) -> list[list[int]]:
    """Group the positions of inboxes that can share a batch, as they have the same number of rows and the same f."""
    groups = defaultdict(list)
    for place, context in enumerate(contexts):
        groups[len(context.clients), context.f].append(place)
    return list(groups.values())


def stack_in_batches(grams: Iterable[Tensor], n: int) -> Iterator[Array]:
    """Stack Gram matrices [n, n] to batches [k, n, n] that fit the cache."""
    remaining = iter(grams)
    while batch := [gram.numpy() for gram in islice(remaining, max(1, CACHED // n**2))]:
        yield np.stack(batch)


@dataclass(frozen=True)
class Weighed(Rule):
    """Stands in for a Gram rule that has already weighed the rows which it will get, and only has to combine them."""

    rule: Rule
    weighing: Weighing
    combine: Combine
    residual: float

    def minimum(self, f: int) -> int:
        return self.rule.minimum(f)

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        return self.weighing.aggregation(updates.map(self.combine).collect()[0], self.residual)


def weigh_ahead(rule: BatchedGramRule, decisions: Sequence[Decision]) -> list[Decision]:
    """Weigh the inboxes that have a quorum together, and return decisions that only have to combine their rows."""
    merging = [place for place, decision in enumerate(decisions) if decision.quorum.met]
    contexts = [decisions[place].context for place in merging]
    grams = grams_of([without_statistics(decisions[place].updates, contexts[0].layout) for place in merging])
    weighed = list(decisions)
    for group in group_alike(contexts):
        context = contexts[group[0]]
        places = [merging[member] for member in group]
        results = []
        for batch in stack_in_batches((grams[member] for member in group), len(context.clients)):
            weighing = rule.weigh_batch(batch, context)
            residuals = largest_variances(centre_gram(batch, weighing.coefficients)).tolist()
            for number, coefficients in enumerate(to_device_of(weighing.coefficients, context.reference).split(1)):
                results.append(Weighed(rule, weighing.of(number), Combine(coefficients), residuals[number]))
        for place, result in zip(places, results, strict=True):
            weighed[place] = replace(decisions[place], rule=_with_innermost(decisions[place].rule, result))
    return weighed


def _with_innermost(rule: Rule, innermost: Rule) -> Rule:
    if isinstance(rule, VarianceCorrection):
        return replace(rule, inner=_with_innermost(rule.inner, innermost))
    return innermost
