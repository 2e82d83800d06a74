"""Sentences of the report on how an attack fared."""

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
    """Return the precision and recall of the rule's exclusions in the rounds with an attack, if it has both."""
    attacked = _find_attacked_rounds(run)
    series = {name: _select(run, f"exclusion_{name}", attacked) for name in ("precision", "recall")}
    return {name: ([*points], [*points.values()]) for name, points in series.items()} if all(series.values()) else {}


def exclusion_sentence(run: RunFolder) -> str:
    """Say how well the rule's exclusions match the true attackers. Return "" if it never excluded a client."""
    rates = _read_series(run, "false_exclusion_rate")
    if not (series := exclusion_series(run)):
        return (
            f"The rule left out {100 * fmean(rates.values()):.1f} % of the honest updates."
            if any(rates.values())
            else ""
        )
    attacked = _find_attacked_rounds(run)
    precision, recall = (100 * fmean(values) for _, values in series.values())
    excluded = fmean(_select(run, "excluded", attacked).values())
    sentences = [
        f"In the {format_count(len(attacked), 'round')} with an attack, the rule excluded {excluded:.3g} admitted "
        f"updates per aggregation. Against the true attackers, its precision is {precision:.1f} % and its recall "
        f"{recall:.1f} %, as means over those rounds in which they are defined."
    ]
    during = [rate for round, rate in rates.items() if round in attacked]
    if any(during):
        sentences.append(f"It left out {100 * fmean(during):.1f} % of the honest updates in these rounds.")
    if others := [rate for round, rate in rates.items() if round not in attacked]:
        sentences.append(
            f"In the {format_count(len(others), 'round')} without an attack, false alarms left out "
            f"{100 * fmean(others):.1f} % of the honest updates."
        )
    return " ".join(sentences)


def _find_attacked_rounds(run: RunFolder) -> set[int]:
    """Return the rounds in which the rule got an attacker's update, as only these have a recall."""
    return set(_read_series(run, "exclusion_recall"))


def _read_series(run: RunFolder, name: str) -> dict[int, float]:
    """Return {round: value} of a metric of the rule."""
    return dict(zip(*run.measured("aggregation", (name,)).get(name, ([], [])), strict=True))


def _select(run: RunFolder, name: str, rounds: set[int]) -> dict[int, float]:
    return {round: value for round, value in _read_series(run, name).items() if round in rounds}
