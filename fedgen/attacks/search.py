"""Runs the searches of optimised attacks. Those against many inboxes advance together, and share calls of the rule."""

from abc import abstractmethod
from collections.abc import Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from fedgen.aggregation.inbox_batches import batched_rule, group_alike, stack_in_batches
from fedgen.attacks.base import BaseAttack
from fedgen.basics.idle import NoEffect
from fedgen.contracts import AttackContext, Rows
from fedgen.parameters import Tensors, canonical
from fedgen.settings.idle import unless

type Search[T] = Generator[Iterable[Tensor], list[Tensor], T]
"""Yields the Gram matrices float64[n, n] of some candidates, and is sent the rule's coefficients float64[n] for each.

It may yield only if the rule has `gram_weights`.
"""

Corrupted = tuple[Rows, Tensor, Tensors]
"""The result of `Attack.corrupt`."""


@dataclass(frozen=True, kw_only=True)
class SearchingAttack(BaseAttack):
    """An attack that may try candidates on the rule before it chooses what to send, if its `optimize` is set."""

    ignored_settings: ClassVar[tuple[NoEffect, ...]] = (unless("optimize", True, "full_search"),)
    full_search: Annotated[
        bool,
        Field(description="optimize: iterate a candidate's geometric median to the rule's limit, not 60 times"),
    ] = False

    @abstractmethod
    def search(self, updates: Rows, attack_context: AttackContext) -> Search[Corrupted]:
        """Do the work of `corrupt`, and yield whenever the rule has to weigh candidates."""

    def corrupt(self, updates: Rows, attack_context: AttackContext) -> Corrupted:
        return run_searches([self.search(updates, attack_context)], [attack_context], self.full_search)[0]


def run_searches[T](searches: Sequence[Search[T]], attack_contexts: Sequence[AttackContext], in_full: bool) -> list[T]:
    """Run searches against one rule to their ends, and return their results."""
    results: dict[int, T] = {}
    for places in group_alike([each.context for each in attack_contexts]):
        answers: dict[int, list[Tensor] | None] = dict.fromkeys(places)
        while answers:
            requests = {}
            for place, answer in answers.items():
                try:
                    requests[place] = next(searches[place]) if answer is None else searches[place].send(answer)
                except StopIteration as end:
                    results[place] = end.value
            answers = {**_weigh_requests(requests, attack_contexts, in_full)}
    return [results[place] for place in range(len(searches))]


def _weigh_requests(
    requests: dict[int, Iterable[Tensor]], attack_contexts: Sequence[AttackContext], in_full: bool
) -> dict[int, list[Tensor]]:
    """Return the coefficients of the candidates of each search. All have the same number of rows and the same f."""
    answers: dict[int, list[Tensor]] = {place: [] for place in requests}
    if not requests:
        return answers
    first = attack_contexts[next(iter(requests))]
    rule = batched_rule(first.rule)
    if rule is None:
        gram_weights = first.rule.gram_weights()
        assert gram_weights is not None
        for place, grams in requests.items():
            known = attack_contexts[place]
            answers[place] = [gram_weights(gram, known.weights, known.context) for gram in grams]
        return answers
    owners: list[int] = []

    def candidates() -> Iterator[Tensor]:
        for place, grams in requests.items():
            for gram in grams:
                owners.append(place)
                yield gram

    batches = stack_in_batches(candidates(), len(first.byzantine))
    trial = replace(first.context, is_trial=not in_full)
    weighed = [row for batch in batches for row in rule.weigh_batch(batch, trial).coefficients]
    for place, coefficients in zip(owners, weighed, strict=True):
        answers[place].append(canonical(torch.from_numpy(coefficients)))
    return answers
