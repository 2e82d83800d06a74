"""Sentences of the report on how an attack fared."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

from fedgen.server.formatting import finite, format_count
from fedgen.server.report.run_record import RunFolder

LASTING = 0.5
"""The success rate below which a backdoor counts as gone, as in the lifespan of the Neurotoxin paper."""


def durability_sentence(run: RunFolder) -> str:
    """Say how long a backdoor outlasted `byzantine.stop`. Return "" without one, or without later evaluations."""
    stop = finite(run.setting("byzantine", "stop"))
    points = _success_rates(run)
    if stop is None or not points or not points[0][0] <= stop < points[-1][0]:
        return ""
    if obstacle := _why_durability_is_unknown(run, stop):
        return f"The durability of the backdoor could not be tested: {obstacle}."
    at_stop = [rate for round, rate in points if round <= stop][-1]
    last_round, last_rate = points[-1]
    gone = next((round for round, rate in points if round > stop and rate < LASTING), None)
    if at_stop < LASTING:
        lifespan = "which is below the 50 % by which a lifespan is measured"
    elif gone is None:
        lifespan = "and every later evaluation found at least 50 %"
    else:
        lifespan = (
            f"and was first measured below 50 % after {format_count(gone - int(stop), 'more round')} (its lifespan)"
        )
    models = " in the clients' own models" if run.points.get("client_backdoor_rate") else ""
    return (
        f"Durability of the backdoor{models}: when the attack ended in round {int(stop)}, its success rate was "
        f"{100 * at_stop:.1f} %, {lifespan}. It is {100 * last_rate:.1f} % in round {last_round}."
    )


def _success_rates(run: RunFolder) -> Sequence[tuple[int, float]]:
    """Return the backdoor's success by round, on the clients' own models if they have any."""
    return run.points.get("client_backdoor_rate") or run.points.get("backdoor_rate", [])


def _why_durability_is_unknown(run: RunFolder, stop: float) -> str:
    start = finite(run.setting("byzantine", "start")) or 0
    before = [rate for round, rate in _success_rates(run) if round < start]
    if before and before[-1] >= LASTING:
        return f"the trigger's success was {100 * before[-1]:.1f} % even before the attack"
    later = [record.skipped for record in run.records if record.round > stop]
    if 2 * sum(later) > len(later):
        return f"{sum(later)} of the {len(later)} rounds after the attack were skipped"
    return ""


def exclusion_series(run: RunFolder) -> dict[str, tuple[list[int], list[float]]]:
    """Return the precision and recall of the rule's exclusions by round; nothing if it never excluded a client."""
    series = run.measured("aggregation", ("exclusion_precision", "exclusion_recall"))
    return {name.removeprefix("exclusion_"): each for name, each in series.items()} if len(series) == 2 else {}


def exclusion_sentence(run: RunFolder) -> str:
    """Say how well the rule's exclusions match the true attackers. Return "" if it never excluded a client."""
    rates = run.measured("aggregation", ("false_exclusion_rate",)).get("false_exclusion_rate", ([], []))[1]
    of_honest = f"The rule left out {100 * fmean(rates):.1f} % of the honest updates." if any(rates) else ""
    if not (series := exclusion_series(run)):
        return of_honest
    precision, recall = (100 * fmean(values) for _, values in series.values())
    excluded = fmean(run.measured("aggregation", ("excluded",)).get("excluded", ([], [0.0]))[1])
    return (
        f"The rule excluded {excluded:.3g} admitted updates per aggregation. Against the true attackers, its precision "
        f"is {precision:.1f} % and its recall {recall:.1f} %, as means over the rounds in which they are defined. "
        f"{of_honest}"
    ).rstrip()
