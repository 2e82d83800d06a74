"""The audit as a page for the person who decides whether rows, samples or a model may be shared.

Its headings are the three risks by which EU authorities assess whether data are anonymous: Article 29 Working Party,
Opinion 05/2014 on anonymisation techniques (WP 216).
"""

from collections.abc import Iterator
from dataclasses import dataclass

from fedgen.basics.verdict import Verdict
from fedgen.plugins.tables.audit.findings import Attack, AttackFinding, CanaryResult, Copies, MeasuredNoise
from fedgen.plugins.tables.audit.membership_inference import NeighbouringDatasets
from fedgen.plugins.tables.audit.record import Audit, Released
from fedgen.server.drawing.page import page
from fedgen.server.formatting import format_count
from fedgen.version import __version__

MARKS = {True: ("completed", "✓"), False: ("failed", "!"), None: ("stopped", "?")}
"""The style class and the symbol of each verdict."""

NOT_PROVEN = (
    "An attack that finds nothing proves nothing: these attacks are known and cheap, and better ones may exist. Only "
    "differential privacy with a small epsilon is a guarantee.",
    "Every useful release reveals what similar people have in common. It counts as a leak only if it reveals more "
    "about the people in the data than about others.",
    "People who were held out stand for everybody else. Where they differ from the people in the data, such as "
    "patients of another year, the figures mislead.",
    "Each release was audited separately. Several releases about the same people reveal more: their epsilons add up.",
    "This page and audit.json hold exact figures of the data. Do not publish them with the rows.",
)


@dataclass(frozen=True)
class ScaleLine:
    """A value with its margin on a scale. `first`, `place` and `last` are their positions in per cent."""

    words: str
    value: float
    margin: float
    least: float = 0.0

    @property
    def label(self) -> str:
        return f"{100 * self.value:.1f} ± {100 * self.margin:.1f}" if self.margin else f"{100 * self.value:.1f}"

    def _place(self, value: float) -> float:
        return round(100 * min(max((value - self.least) / (1 - self.least), 0.0), 1.0), 1)

    @property
    def first(self) -> float:
        return self._place(self.value - self.margin)

    @property
    def last(self) -> float:
        return self._place(self.value + self.margin)

    @property
    def place(self) -> float:
        return self._place(self.value)


@dataclass(frozen=True)
class Figure:
    """The result of one attack. `words` is its heading, and `beside` an additional sentence."""

    words: str
    verdict: Verdict
    lines: tuple[ScaleLine, ...]
    beside: str = ""


@dataclass(frozen=True)
class Risk:
    """One risk: its name and meaning from the opinion, a description of the attacks, and the ends of its scales."""

    id: str
    name: str
    meaning: str
    description: str
    ends: tuple[str, str]
    figures: tuple[Figure, ...]


def render(audit: Audit) -> str:
    return page(
        "audit.html.jinja",
        (),
        title=f"Audit of {audit.run}",
        subtitle=f"{audit.origin}: {audit.members:,} people in the data, compared with {audit.others:,} others",
        facts=[*_facts(audit)],
        verdict=audit.verdict,
        verdicts=[(*MARKS[verdict.safe], verdict) for verdict in audit.all_verdicts],
        remarks=audit.remarks,
        risks=[risk for risk in _risks(audit) if risk.figures],
        noise=[*map(_noise_row, audit.noise)],
        planted=audit.planted and _describe_canary(audit.planted),
        worlds=[*map(_population_row, audit.worlds)],
        not_proven=NOT_PROVEN,
        version=__version__,
    )


def _facts(audit: Audit) -> Iterator[tuple[str, str, str]]:
    """Yield (name, value, remark) for the headline."""
    released = audit.released
    if released.what == "rows":
        columns = len(released.columns)
        yield "released", "rows", f"any number, with {format_count(columns, 'column')}: {', '.join(released.columns)}"
    else:
        yield (
            "released",
            f"{'a ' * (released.what == 'model')}{released.what}",
            "of which any number may be drawn" * (released.what == "samples"),
        )
    yield "made from", f"{audit.members:,} people", f"at {format_count(released.participants, 'participant')}"
    yield "epsilon", *_guarantee(released)


def _guarantee(released: Released) -> tuple[str, str]:
    """Return the headline's epsilon, and a remark on its strength."""
    known = {unit: epsilon for unit, epsilon in released.epsilon.items() if epsilon is not None}
    if not known:
        return "none", "no differential privacy guarantee"
    epsilon = min(known.values())
    strength = "a strong guarantee" if epsilon <= 1 else "a weak guarantee" if epsilon >= 8 else "a moderate guarantee"
    names = {"sample": "row"} if released.what == "rows" else {}
    bounds = " and ".join(f"{each:.3g} for every {names.get(unit, unit)}" for unit, each in known.items())
    return f"{epsilon:.3g}", f"{strength}: {bounds}, at delta {released.delta:g}"


def _risks(audit: Audit) -> Iterator[Risk]:
    scale_ends = "guessing: 50", "always right: 100"
    by_attack = {
        attack: tuple(_figure(each, audit.verdict_of(each)) for each in audit.findings if each.attack == attack)
        for attack in ("membership", "inference", "reconstruction")
    }
    yield Risk(
        "singling-out",
        "Singling out",
        "isolating records that identify a person",
        "Does the release copy people in the data? Some rows match real people by coincidence; the people who are not "
        "in the data show how often.",
        ("nobody: 0", "everybody: 100"),
        () if audit.copies is None else (_copies_figure(audit.copies, audit),),
    )
    yield Risk(
        "linkability",
        "Linkability",
        "linking two records of one person",
        "Membership inference: is a certain person in the data? The attacker has the records of two people from "
        "elsewhere, and knows that one of them is in the data. How often does the attacker pick the right one?",
        scale_ends,
        by_attack["membership"],
    )
    yield Risk(
        "inference",
        "Inference",
        "deducing a value from the values of others",
        "Attribute inference: what is a person's unknown value? The attacker knows all other values of two people, of "
        "whom one has the value. How often does the attacker pick the right one?",
        scale_ends,
        (*by_attack["inference"], *by_attack["reconstruction"]),
    )


HEADINGS: dict[Attack, str] = {
    "membership": "Knows {seen}",
    "inference": "Knows {seen}, and all other values of the person: {secret}?",
    "reconstruction": "Knows {seen}, and all other values of everybody: {secret}?",
}


def _figure(finding: AttackFinding, verdict: Verdict) -> Figure:
    heading = HEADINGS[finding.attack].format(seen=finding.seen, secret=finding.secret)
    lines = [ScaleLine("people in the data", finding.members, finding.margin, 0.5)]
    if finding.others is not None:
        lines.append(ScaleLine("people not in the data", finding.others, finding.others_margin, 0.5))
        lines.append(ScaleLine("without the release", finding.without, finding.without_margin, 0.5))
    remark = ""
    if finding.caught is not None:
        remark = (
            f"The attacker finds {100 * finding.caught:.1f} % of the people in the data at a false positive rate of "
            "1 %. Random guessing finds 1 %."
        )
    return Figure(heading, verdict, tuple(lines), remark)


def _copies_figure(copies: Copies, audit: Audit) -> Figure:
    released = audit.released
    same = "equals them in every column" if released.what == "rows" else "equals them"
    return Figure(
        f"Percentage of people with one among {copies.drawn:,} drawn {released.what} that {same}",
        audit.verdict_of(copies),
        (
            ScaleLine("people in the data", copies.members, copies.margin),
            ScaleLine("people not in the data", copies.others, copies.others_margin),
        ),
    )


def _noise_row(noise: MeasuredNoise) -> tuple[str, str, str, str]:
    """Return a table row: the release, the charged and the measured noise multiplier, and the verdict."""
    verdict = "no noise" if not noise.found else "too little" if noise.lacking else "as charged"
    return noise.what, f"{noise.charged:.3g}", f"{noise.found:.3g} ± {noise.error:.1g}", verdict


def _describe_canary(planted: CanaryResult) -> Iterator[str]:
    yield (
        f"A canary was added to {planted.releases:,} releases with the noise of this run. Detecting it shows "
        f"that epsilon is at least {planted.shown:.2f}, with 95 % confidence; the ledger guarantees at most "
        f"{planted.claimed:.2f} (delta {planted.delta:g})."
    )
    if planted.broken:
        yield "The guarantee does not hold: there is less noise than it requires."
    elif planted.claimed >= planted.visible:
        yield "The guarantee could not be tested this way, as its epsilon is too large; only the table above checks it."
    else:
        yield "This agrees with the guarantee, but cannot prove it: an attack never shows the whole epsilon."
    yield f"This number of releases can show an epsilon of up to {planted.visible:.1f}, and no larger one."


def _population_row(populations: NeighbouringDatasets) -> tuple[str, str, str, str, str]:
    candidates = f"{_percent(populations.low)} or {_percent(populations.high)} %"
    return (
        populations.secret,
        f"{_percent(populations.shown)} %",
        candidates,
        _percent(populations.right),
        f"{_percent(populations.apart)} points",
    )


def _percent(value: float) -> str:
    return f"{100 * value:.1f}"
