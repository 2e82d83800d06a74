"""The result of an audit, as `fedgen.audit` returns it and audit.json stores it."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Literal

from fedgen.basics.json_types import Json
from fedgen.basics.verdict import Verdict, worst_of
from fedgen.files.local_path import anchoring
from fedgen.judging.membership import MembershipAudit
from fedgen.plugins.tables.audit.findings import GENERATOR, AttackFinding, CanaryResult, Copies, MeasuredNoise
from fedgen.plugins.tables.audit.membership_inference import NeighbouringDatasets
from fedgen.server.formatting import format_count, join_words, upper_first

What = Literal["rows", "samples", "model"]


@dataclass(frozen=True)
class AuditVerdict:
    """A conclusion for the situation `about`.

    `safe` is false if an attack found a leak, and true if all could have found one and none did. Otherwise it is None.
    """

    about: str
    safe: bool | None
    said: str
    advice: str


def _combine_verdicts(about: str, tests: Sequence[Verdict], remedy: str) -> AuditVerdict:
    """Combine the verdicts of several attacks. `remedy` is the advice if one has found a leak."""
    worst = worst_of(tests)
    reasons = dict.fromkeys(test.reason for test in tests if test.outcome == worst.outcome)
    if worst.fails:
        return AuditVerdict(about, False, f"It reveals information about individuals: {join_words(reasons)}.", remedy)
    if worst.untested:
        sentence = f"{upper_first(_describe_untested(tests))}."
        advice = "No leak was found, but one could have gone unseen. Hold out more people, or rely on a small epsilon."
        return AuditVerdict(about, None, sentence, advice)
    sentence = f"{format_count(len(tests), 'attack')} learned nothing about individuals."
    advice = "No attack found a reason not to share; the limits of this result are listed below."
    return AuditVerdict(about, True, sentence, advice)


def _describe_untested(tests: Sequence[Verdict]) -> str:
    if not tests:
        return "no attack was run"
    reasons = [test.reason for test in tests if test.untested]
    which = "the attack" if len(tests) == 1 else f"{len(reasons)} of {len(tests)} attacks"
    return f"{which} could not be tested, as {join_words(dict.fromkeys(reasons))}"


def _pronoun(what: What) -> str:
    return "it" if what == "model" else "them"


@dataclass(frozen=True)
class Attacked:
    """The results of all attacks on a release."""

    findings: tuple[AttackFinding, ...]
    planted: CanaryResult | None = None
    populations: tuple[NeighbouringDatasets, ...] = ()
    remarks: tuple[str, ...] = ()
    copies: Copies | None = None
    noise: tuple[MeasuredNoise, ...] = ()


@dataclass(frozen=True)
class Released:
    """A description of the release. `epsilon` is per unit, None where no guarantee holds, and empty without noise."""

    what: What
    columns: tuple[str, ...]
    participants: int
    epsilon: Mapping[str, float | None]
    delta: float | None


@anchoring("page")
@dataclass(frozen=True)
class Audit:
    """The privacy audit of a run's release.

    Attributes:
        run: The name of the run folder.
        origin: A description of what was attacked.
        released: The kind of release, and its guarantee.
        members: The number of people in the training data.
        others: The number of non-members on which the attacks were tested.
        findings: The results of the attacks on individuals.
        copies: How often generated rows copy real people.
        noise: The measured noise of each release, compared with the ledger.
        planted: The lower bound on epsilon from a canary record.
        worlds: What the release reveals about the population as a whole.
        remarks: What was not tested, and other caveats.
        page: The path of the HTML page.
        duplicates: The fraction of the non-members that equal a member in all values.
        statistics: The audit of the class statistics in a generator's export; None if it has none.
        remedy: What to change against a leak, in settings that the experiment accepts.
    """

    run: str
    origin: str
    released: Released
    members: int
    others: int
    findings: tuple[AttackFinding, ...]
    copies: Copies | None
    noise: tuple[MeasuredNoise, ...]
    planted: CanaryResult | None
    worlds: tuple[NeighbouringDatasets, ...]
    remarks: tuple[str, ...]
    page: Path
    duplicates: float = 0.0
    statistics: MembershipAudit | None = None
    remedy: str = ""

    def verdict_of(self, finding: AttackFinding | Copies) -> Verdict:
        """Decide whether an attack, or the search for copies, shows that nothing leaks about individuals.

        Args:
            finding: One of `findings`, or `copies`.

        Returns:
            A verdict whose `outcome` is "holds", "fails" or "untested", with the `reason`.
        """
        if finding.leak or self.duplicates <= MAX_DUPLICATES:
            return finding.verdict
        return Verdict("untested", f"{100 * self.duplicates:.0f} % of the held-out people equal someone in the data")

    @property
    def leaks(self) -> tuple[AttackFinding, ...]:
        """The findings that show a leak about individuals."""
        return tuple(finding for finding in self.findings if finding.leak)

    @property
    def broken(self) -> bool:
        """Whether there is less noise than the stated epsilon requires."""
        return any(each.lacking for each in self.noise) or (self.planted is not None and self.planted.broken)

    @property
    def verdict(self) -> str:
        """The result in one sentence."""
        if self.statistics and self.statistics.verdict.fails:
            return f"{self._verdict_of_release}; the export identifies training samples"
        return self._verdict_of_release

    @property
    def _verdict_of_release(self) -> str:
        leaks = [finding.leak for finding in self.findings if finding.published]
        leaks_of_counts = [finding.leak for finding in self.findings if not finding.published]
        what = self.released.what
        tests = [*self._tests(published=True), *self._tests(published=False)]
        untested = sum(test.untested for test in tests)
        if worst_of(tests).untested and untested:
            sentence = f"No leak was found, but {_describe_untested(tests)}"
            return f"{sentence}; {self.lack}" if self.lack else sentence
        if len(leaks) == 1:
            sentence = f"The attack on the {what} learned {'' if leaks[0] else 'nothing '}about individuals"
        else:
            sentence = f"{sum(leaks) or 'None'} of {len(leaks)} attacks on the {what} learned about individuals"
        if leaks_of_counts:
            sentence += f", and {sum(leaks_of_counts) or 'none'} of {len(leaks_of_counts)} on the counts behind them"
        if self.copies is not None and self.copies.leak:
            sentence += "; rows repeat people"
        if untested:
            sentence += f"; {untested} could not be tested"
        return f"{sentence}; {self.lack}" if self.lack else sentence

    @property
    def lack(self) -> str:
        """A description of what is wrong with the noise, or ""."""
        without_noise = [each.what for each in self.noise if not each.found]
        if without_noise:
            return f"there is no noise on the {join_words(without_noise)}"
        return "there is less noise than charged" if self.broken else ""

    @property
    def verdicts(self) -> tuple[AuditVerdict, AuditVerdict]:
        """The verdicts for sharing only the release, and for also exposing the messages behind it."""
        what, message_tests = self.released.what, self._tests(published=False)
        messages = "sums" if message_tests else "updates"
        only, also = f"If you share only the {what}", f"If others also see the {messages} behind {_pronoun(what)}"
        if self.lack:
            lack = f"{upper_first(self.lack)}."
            advice = "Share nothing: there is less noise than the ledger's guarantee requires."
            return AuditVerdict(only, False, lack, advice), AuditVerdict(also, False, lack, advice)
        remedy = f"Share {_pronoun(what)} only if that is harmless. {self.remedy}"
        published = _combine_verdicts(only, self._tests(published=True), remedy)
        if not message_tests:
            statement = "What participants send in training was not attacked."
            advice = "Let nobody see it who may not see the data, unless the participants add noise themselves."
            return published, AuditVerdict(also, None, statement, advice)
        advice = (
            "Let nobody see these counts who may not see the data. They reveal less with training.method.noise = "
            '"each" and a small epsilon.'
        )
        return published, _combine_verdicts(also, message_tests, advice)

    @property
    def export_verdict(self) -> AuditVerdict | None:
        """The verdict for sharing the export of a generator, which reveals at least its samples; None for a model."""
        if self.released.what == "model":
            return None
        about, of_samples = "If you share the export", self.verdicts[0]
        statistics = self.statistics
        if statistics and statistics.verdict.fails:
            return AuditVerdict(about, False, statistics.summary, "Share it only if that is harmless.")
        if of_samples.safe is False:
            said = f"Anyone can draw the {self.released.what} from it. {of_samples.said}"
            return replace(of_samples, about=about, said=said)
        if any(finding.seen == GENERATOR for finding in self.findings):
            return replace(of_samples, about=about)
        said = " ".join(
            [*([statistics.summary] if statistics else []), "The weights of its network were not attacked."]
        )
        return AuditVerdict(about, None, said, f"It can reveal more than its {self.released.what}.")

    @property
    def all_verdicts(self) -> tuple[AuditVerdict, ...]:
        """The `verdicts`, and then that of a generator's export."""
        return (*self.verdicts, *filter(None, [self.export_verdict]))

    def _tests(self, published: bool) -> list[Verdict]:
        """Return the verdicts of the attacks on the release itself, or of those on the messages behind it."""
        copies = [self.copies] if published and self.copies is not None else []
        findings: list[AttackFinding | Copies] = [each for each in self.findings if each.published == published]
        return [self.verdict_of(each) for each in (*copies, *findings)]

    def to_json(self) -> dict[str, Json]:
        """Return the contents of audit.json."""
        return {
            "run": self.run,
            "release": self.origin,
            "released": asdict(self.released),
            "verdict": self.verdict,
            "verdicts": [asdict(verdict) for verdict in self.all_verdicts],
            "members": self.members,
            "others": self.others,
            "duplicates": self.duplicates,
            "findings": [{**asdict(each), "verdict": asdict(self.verdict_of(each))} for each in self.findings],
            "copies": None if self.copies is None else asdict(self.copies),
            "noise": [{**asdict(each), "lacking": each.lacking} for each in self.noise],
            "planted": None if self.planted is None else {**asdict(self.planted), "broken": self.planted.broken},
            "worlds": [asdict(each) for each in self.worlds],
            "remarks": [*self.remarks],
        }


MAX_DUPLICATES = 0.25
"""The largest fraction of non-members that may equal a member for the two groups to be comparable."""

FEW = 1000
"""The number of non-members below which weak leaks go undetected."""
