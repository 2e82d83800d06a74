"""What qualifies a value of a table: missing seeds, early stops, privacy and bad outcomes, for all formats."""

import re
from collections import Counter
from collections.abc import Sequence
from string import ascii_lowercase

from fedgen.basics.notes import Topic, WarningNote
from fedgen.files.keys import get
from fedgen.server.compare.labels import without_hashes
from fedgen.server.compare.run_warnings import PRIVACY_TOPICS
from fedgen.server.compare.runs import Run
from fedgen.server.formatting import format_count, join_words, printable

ENDED_EARLY = "a run ended early"

SUMMARIES: dict[str, str] = {
    Topic.BOUND_BROKEN: "some rounds had more attackers than the rule's f, so it gives no guarantee",
    Topic.CHANGED_INPUT: "runs may have read different versions of their code or data",
    Topic.CORRECTED: "a run began with a fault that is now corrected",
    Topic.DEGRADED: "a run is degraded",
    Topic.DISARMED: "the attack did not act in some or all rounds",
    Topic.DIVERGED: "a run diverged",
    Topic.EXCLUDED: "the rule often excluded honest clients",
    Topic.LIMITED: "aggregation.norm_limit rejected attackers before the rule",
    Topic.NOT_LEARNED: "a run learned little or nothing",
    Topic.REJECTED: "honest updates were rejected",
    Topic.UNCHANGED: "training left some tensors unchanged",
    Topic.WEAK_GENERATOR: "a generator is weak",
}
"""Short forms of the warnings that change what a value means, so that runs can share a footnote."""

DECISIVE_SETTINGS = ("aggregation.rule", "byzantine.attack", "privacy.")
"""A value also means something else if one of these had no effect."""


def caveats_of(runs: Sequence[Run], metrics: Sequence[str] = ()) -> tuple[str, ...]:
    """Return a clause for each caveat of the mean of `metrics` over runs that differ only in their seeds."""
    usable = [run for run in runs if run.is_usable]
    has_candidates = len({run.seed for run in runs}) < len(runs)  # a row in which none was chosen has them all
    seeds = format_count(len(runs), "run" if has_candidates else "seed")
    states = Counter(run.state for run in runs if not run.is_usable)
    caveats = [f"{count} of {seeds} {state}" for state, count in states.items()]
    not_finite = sum(not run.broken.isdisjoint(metrics) for run in usable)
    if not_finite:
        caveats.append(f"{not_finite} of {seeds} without a finite value")
    if mixture := describe_mixture(usable):
        caveats.append(f"the runs had {mixture}")
    for run in usable:
        caveats += caveats_of_run(run)
    return tuple(dict.fromkeys(caveats))


def describe_mixture(runs: Sequence[Run]) -> str:
    """Say whether the runs of one row had "different data", "different code" or both; "" if they agree."""
    begun = [run for run in runs if run.begun]
    # A feature skew and the sites' splits change the samples with the seed.
    has_skew = any(get(run.config, "data.feature_skew.name", "none") != "none" for run in begun)
    follows_seed = has_skew or any(get(run.config, "data.dataset.name") == "sites" for run in begun)
    seeds = [run.seed if follows_seed else None for run in begun]
    has_other_samples = len({(seed, run.data) for seed, run in zip(seeds, begun, strict=True)}) > len(set(seeds))
    differences = {
        "data": has_other_samples or (not follows_seed and any(begun[0].has_other_inputs_than(run) for run in begun)),
        "code": any(run.has_changed_code or begun[0].code.changes_to(run.code).changed for run in begun),
    }
    what = join_words(name for name, differs in differences.items() if differs)
    return f"different {what}" if what else ""


def caveats_of_run(run: Run) -> list[str]:
    """Return a clause for each warning or logged fact that changes what the result of a run means."""
    facts = {
        ENDED_EARLY: run.ended_early,
        "a run with the same settings and seed had another result": run.other_results,
        SUMMARIES[Topic.BOUND_BROKEN]: run.outnumbered,
        SUMMARIES[Topic.DEGRADED]: run.state == "degraded",
        SUMMARIES[Topic.REJECTED]: run.honest_rejected,
    }
    caveats = [clause for clause, applies in facts.items() if applies]
    caveats += map(_summarise, filter(_changes_meaning, run.warnings))
    return list(dict.fromkeys(caveats))


def with_other_warnings(caveats: Sequence[str], runs: Sequence[Run]) -> str:
    """Join the caveats and the findings of all other warnings of the runs, for a CSV file."""
    findings = (_summarise(warning) for run in runs for warning in run.warnings)
    return "; ".join(dict.fromkeys([*caveats, *findings]))


def _changes_meaning(warning: WarningNote) -> bool:
    is_decisive = any(key.startswith(DECISIVE_SETTINGS) for key in warning.settings)
    return is_decisive or warning.topic in SUMMARIES or warning.topic in PRIVACY_TOPICS


def _summarise(warning: WarningNote) -> str:
    """Return the finding of a warning, which precedes its remedy."""
    if warning.topic in SUMMARIES:
        return SUMMARIES[warning.topic]
    one_line = " ".join(printable(warning).split())
    return without_hashes(re.split(r"; |\. (?=[A-Z])", one_line)[0])


def describe_rounds(runs: Sequence[Run]) -> str:
    """Say how many rounds some runs have taken, such as "25 to 50 rounds"."""
    fewest = min(run.rounds_run for run in runs)
    most = max(run.rounds_run for run in runs)
    return format_count(most, "round") if fewest == most else f"{fewest} to {most} rounds"


class Footnotes:
    """Gives a letter to each caveat of a table's cells. A caveat of all cells needs none."""

    def __init__(self, caveats_by_cell: Sequence[Sequence[str]]) -> None:
        counts = Counter(caveat for caveats in caveats_by_cell for caveat in caveats)
        self.common = [caveat for caveat, count in counts.items() if count == len(caveats_by_cell)]
        self.letters: dict[str, str] = {}
        for caveat in counts:
            if caveat not in self.common:
                repeats, position = divmod(len(self.letters), len(ascii_lowercase))
                self.letters[caveat] = ascii_lowercase[position] * (repeats + 1)

    def marks(self, caveats: Sequence[str]) -> str:
        """Return the letters of a cell, such as "a,c"."""
        return ",".join(letter for caveat, letter in self.letters.items() if caveat in caveats)

    def sentences(self) -> list[str]:
        sentences = [f"In every cell, {caveat}." for caveat in self.common]
        return sentences + [f"({letter}) {caveat}." for caveat, letter in self.letters.items()]
