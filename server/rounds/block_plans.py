"""Plans: several blocks that one worker computes in one call, so that the calls do not grow with the clients."""

from collections.abc import Callable, Iterable, Iterator

from fedgen.server.pools.pool import BlockFailure

Plan = list[int]
"""The ascending numbers of its blocks."""


def run_plans[Result](
    plans: list[Plan], call: Callable[[list[Plan]], Iterable[Result | BlockFailure]]
) -> Iterator[tuple[Plan, Result | BlockFailure]]:
    """Yield each plan with its result. The blocks of a failed plan run again singly, so that only the culprit fails."""
    while plans:
        retries: list[Plan] = []
        for plan, result in zip(plans, call(plans), strict=True):
            if isinstance(result, BlockFailure) and len(plan) > 1:
                retries += [[number] for number in plan]
            else:
                yield plan, result
        plans = retries
