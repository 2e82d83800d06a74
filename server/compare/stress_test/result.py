"""The result of a stress test: its scores, its conclusions, and its table and page."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path

from fedgen.basics.json_types import Json
from fedgen.basics.verdict import Verdict, worst_of
from fedgen.evaluation.metric_names import MetricName, in_words
from fedgen.files.atomic import write_json, write_text
from fedgen.files.local_path import anchoring
from fedgen.server.compare.caveats import ENDED_EARLY
from fedgen.server.compare.grouping import group_by
from fedgen.server.compare.stress_test.criteria import (
    ATTACK_FREE,
    HONEST_ONLY,
    NO_ATTACK,
    TOLERATED_BACKDOOR,
    TOLERATED_POINTS,
    TOLERATED_RATIO,
    Criteria,
    Score,
    format_percent,
)
from fedgen.server.drawing.page import page
from fedgen.server.formatting import align_columns, format_count, is_share, join_words
from fedgen.server.store.file_names import REPORT, STRESS, STRESS_PAGE

BASELINES = {
    HONEST_ONLY: "the mean of the honest clients only",
    ATTACK_FREE: "the mean of all clients without an attack",
}

TRIGGER = "the trigger"

UNDEFENDED = "undefended mean"
"""The heading of the column that shows what each attack does without a defence."""


@dataclass(frozen=True)
class Cell:
    """A cell of the table. `mark` is "!" beyond a tolerance and "?" if untested; `link` leads to a run's report."""

    text: str
    mark: str = ""
    link: str = ""
    caveats: tuple[str, ...] = ()


@dataclass(frozen=True)
class Matrix:
    """The table of a test. Each of the `columns` has one cell per head, in each of the `rows` (name, cells)."""

    columns: list[str]
    heads: list[str]
    rows: list[tuple[str, list[Cell]]]
    notes: list[str]


@anchoring("folder")
@dataclass(frozen=True)
class StressResult:
    """The scores of aggregation rules under the attacks of a stress test. Printing it shows the table.

    Attributes:
        folder: The folder of the test, which is a study with stress.html and stress.json.
        name: The name of the experiment.
        version: The version of the suite.
        metric: The metric that is scored, such as "accuracy" or "validation_accuracy".
        lower_is_better: The direction of that metric.
        conditions: The attackers, rounds and seeds, in words.
        baselines: The scores of the mean, as "honest_only" and "attack_free".
        scores: Rule -> attack -> score. The attack "none" is the rule without attackers.
        skipped: Attack -> the reason why it does not apply to the experiment.
        partial: Whether attacks or rounds were left out on request.
        state: "completed", or "failed" if a run failed or was refused.
        inconclusive: Why the scores allow no conclusion: a baseline cannot show harm. Otherwise "".
        undefended: Attack -> the score of the mean without any defence, which shows whether the attack does harm.
        coverage: For a Flower app, what the attacks and rules cover in its replies, and what bypasses them.
        auto_rules: Rule -> the version and parameters that "auto" stood for.
        weaknesses: Notes on settings that had no effect, and on seeds that share their initial weights.
        warnings: Each warning of the runs once, except those that the attacks provoke on purpose.
    """

    folder: Path
    name: str
    version: int
    metric: str
    lower_is_better: bool
    conditions: str
    baselines: Mapping[str, Score]
    scores: Mapping[str, Mapping[str, Score]]
    skipped: Mapping[str, str]
    partial: bool
    state: str
    inconclusive: str = ""
    undefended: Mapping[str, Score] = field(default_factory=dict)
    coverage: str = ""
    auto_rules: Mapping[str, str] = field(default_factory=dict)
    weaknesses: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()

    @property
    def page(self) -> Path:
        """The path of the HTML page."""
        return self.folder / STRESS_PAGE

    @property
    def attacks(self) -> list[str]:
        """The attacks that were run, without "none", ordered by their largest damage to any rule."""
        names = [name for name in next(iter(self.scores.values())) if name != NO_ATTACK]
        damage = {name: max(self._criteria.damage(scores[name]) for scores in self.scores.values()) for name in names}
        return sorted(names, key=lambda name: -damage[name])

    @property
    def matrix(self) -> Matrix:
        """The table of attacks and rules with its marks and notes, as the page and the LaTeX files show it."""
        return Matrix([*self._columns], self._heads, self._rows(), [*self._notes(), *self._limit_notes()])

    def worst(self, rule: str) -> tuple[str, Score]:
        """Find the case in which a rule has its worst value of the metric.

        Args:
            rule: The label of a rule.

        Returns:
            The attack, which may be "none", and its score. A run without a score is the worst.
        """
        return self._worst(self.scores[rule])

    def worst_backdoor(self, rule: str) -> tuple[str, Score] | None:
        """Find the most successful backdoor against a rule.

        Args:
            rule: The label of a rule.

        Returns:
            The attack and its score, or None if no backdoor was measured.
        """
        return _worst_backdoor(self.scores[rule])

    def verdict(self, rule: str, attack: str | None = None) -> Verdict:
        """Decide whether a rule stops an attack.

        Args:
            rule: The label of a rule.
            attack: The name of an attack. Default: the rule must stop all attacks, and keep the metric without one.

        Returns:
            A verdict whose `outcome` is "holds", "fails" or "untested", with the `reason`.
        """
        criteria, scores = self._criteria, self.scores[rule]
        clean = scores[NO_ATTACK]
        if obstacle := self._problem(rule) or clean.obstacle or self.inconclusive:
            return Verdict("untested", obstacle)
        cost = Verdict("fails", criteria.harm(clean)) if criteria.is_degraded(clean) else Verdict("holds")
        if attack is None:
            return worst_of([worst_of(self.verdict(rule, name) for name in self.attacks), cost])
        return cost if attack == NO_ATTACK else criteria.verdict(scores[attack], clean, self.undefended.get(attack))

    def not_stopped(self, rule: str) -> list[str]:
        """List the attacks that a rule does not stop.

        Args:
            rule: The label of a rule.

        Returns:
            The attacks that exceed a tolerance or left a run without a score, the most damaging first.
        """
        beyond = [name for name in self.attacks if self.verdict(rule, name).fails]
        return sorted(beyond, key=lambda name: -self._criteria.damage(self.scores[rule][name]))

    def conclusion(self, rule: str) -> str:
        """Say which attacks a rule does not stop, which it stops, and which could not be tested.

        Args:
            rule: The label of a rule.

        Returns:
            A few sentences.
        """
        if problem := self._problem(rule):
            return f"{rule} could not be evaluated: {problem}."
        cost = self.verdict(rule, NO_ATTACK)
        if cost.untested:
            return f"No conclusion about {rule}: {cost.reason}."
        verdicts = {name: self.verdict(rule, name) for name in self.attacks}
        stopped = [name for name, verdict in verdicts.items() if verdict.holds]
        sentences = [] if verdicts else [f"{rule} was not attacked."]
        if beyond := [f"{name} ({verdicts[name].reason})" for name in self.not_stopped(rule)]:
            sentences.append(f"{rule} does not stop {join_words(beyond)}.")
        elif stopped and len(stopped) == len(verdicts):
            all_attacks = format_count(len(stopped), "attack")
            sentences.append(f"{rule} stops the {all_attacks} of this test; others may succeed.")
        elif stopped:
            sentences.append(f"{rule} stops {join_words(stopped)}; other attacks may succeed.")
        untested = [name for name, verdict in verdicts.items() if verdict.untested]
        for reason, names in group_by(untested, lambda name: verdicts[name].reason).items():
            sentences.append(f"{rule} could not be tested against {join_words(names)}: {reason}.")
        if cost.fails:
            reference = self._criteria.format(self.baselines[HONEST_ONLY].values)
            sentences.append(f"Even without an attack it has {cost.reason}, against {reference} for the honest mean.")
        return " ".join(sentences)

    def to_json(self) -> dict[str, Json]:
        """Convert the result to the contents of stress.json.

        Returns:
            The attributes, with the means of each score, and each rule's verdicts, unstopped attacks and conclusion.
        """

        def record(score: Score) -> Json:
            lists = {key: list(value) if isinstance(value, tuple) else value for key, value in asdict(score).items()}
            return {"value": score.value, "backdoor_rate": score.backdoor_rate, **lists}

        def records(scores: Mapping[str, Score]) -> Json:
            return {name: record(score) for name, score in scores.items()}

        def verdicts(rule: str) -> Json:
            return {attack: asdict(self.verdict(rule, attack)) for attack in self.scores[rule]}

        return {
            **vars(self),
            "folder": str(self.folder),
            "weaknesses": [*self.weaknesses],
            "warnings": [*self.warnings],
            "baselines": records(self.baselines),
            "scores": {rule: records(scores) for rule, scores in self.scores.items()},
            "undefended": records(self.undefended),
            "verdicts": {rule: verdicts(rule) for rule in self.scores},
            "not_stopped": {rule: [*self.not_stopped(rule)] for rule in self.scores},
            "conclusions": {rule: self.conclusion(rule) for rule in self.scores},
        }

    def write(self) -> Path:
        """Write stress.json and stress.html into the folder.

        Returns:
            The path of the page.
        """
        write_json(self.folder / STRESS, self.to_json())
        verdicts = [(rule, self.verdict(rule).outcome, self.conclusion(rule)) for rule in self.scores]
        table = vars(self.matrix)
        text = page("stress.html.jinja", (), result=self, linked=self._links_reports, verdicts=verdicts, **table)
        write_text(self.page, text)
        return self.page

    def __str__(self) -> str:
        rule_line, head_line = [""], ["attack"]
        for rule in self._columns:  # two spaces stand above the marks of the cells
            rule_line += [f"{rule}  "] + [""] * (len(self._heads) - 1)
            head_line += [f"{head}  " for head in self._heads]
        lines = [rule_line, head_line]
        lines += [[name, *(f"{cell.text} {cell.mark:1}" for cell in row)] for name, row in self._rows()]
        conclusions = [self.conclusion(rule) for rule in self.scores] + self._limit_notes()
        notes = [*self._notes(), *(f"Warning: {warning}." for warning in self.warnings)]
        return "\n".join([self.conditions, "", align_columns(lines, texts=1), "", *notes, "", *conclusions])

    @property
    def _criteria(self) -> Criteria:
        return Criteria(self.metric, self.lower_is_better, self.baselines)

    def _problem(self, rule: str) -> str:
        """Return why the rule without an attack, or a baseline, has no score; "" if all have one."""
        references = [self.scores[rule][NO_ATTACK], *self.baselines.values()]
        return next((score.problem for score in references if score.problem), "")

    def _worst(self, scores: Mapping[str, Score]) -> tuple[str, Score]:
        return max(scores.items(), key=lambda item: self._criteria.loss(item[1]))

    @property
    def _columns(self) -> dict[str, Mapping[str, Score]]:
        """The scores of the rules, and of the undefended mean unless it is one of them."""
        if any(self.undefended.items() <= scores.items() for scores in self.scores.values()):
            return dict(self.scores)
        return {**self.scores, UNDEFENDED: {**self.undefended, NO_ATTACK: self.baselines[ATTACK_FREE]}}

    @property
    def _heads(self) -> list[str]:
        heads = [in_words(self.metric.removeprefix("validation_"))]
        if any(self.worst_backdoor(rule) for rule in self.scores):
            has_flip = any(score.is_flip for scores in self.scores.values() for score in scores.values())
            heads.append("success" if has_flip else "backdoor")
        return heads

    @property
    def _goals(self) -> dict[str, tuple[float, ...]]:
        """The success rates without attackers: of the common trigger if an attack uses it, and of other goals."""
        goals = {}
        for scores in self.scores.values():
            for attack, score in scores.items():
                if attack != NO_ATTACK and score.backdoor_rates:
                    goals[attack if score.clean_rates else TRIGGER] = self._criteria.clean_rates(score)
        return {name: rates for name, rates in goals.items() if rates}

    def _cells(self, rule: str, attack: str, backdoor: str | None) -> list[Cell]:
        """Return the cell of the metric under `attack`, and that of the success of `backdoor` if the table has one."""
        criteria, scores = self._criteria, self._columns[rule]

        def cell(name: str, text: str, exceeds_tolerance: bool) -> Cell:
            link = f"{scores[name].folders[0]}/{REPORT}"
            untested = self.verdict(rule, name).untested if rule in self.scores else criteria.obstacle(scores[name])
            mark = "?" if untested else "!" if exceeds_tolerance else ""
            is_linked = self._links_reports and (self.folder / link).exists()
            return Cell(text, mark, link if is_linked else "", scores[name].caveats)

        metric_cell = cell(attack, self._format_score(scores[attack]), criteria.is_degraded(scores[attack]))
        rate_cell = Cell("")
        is_measured = backdoor != NO_ATTACK or TRIGGER in self._goals  # without an attack, the rate is the trigger's
        if backdoor is not None and is_measured and scores[backdoor].backdoor_rate is not None:
            score = scores[backdoor]
            rate_cell = cell(backdoor, format_percent(score.backdoor_rates), criteria.is_backdoored(score))
        return [metric_cell, rate_cell][: len(self._heads)]

    def _format_score(self, score: Score) -> str:
        return "no score" if score.problem else self._criteria.format(score.values)

    @property
    def _links_reports(self) -> bool:
        """Whether cells link to the runs' reports. These show test scores, so a result on validation data does not."""
        return MetricName.of(self.metric).split == "test"

    def _rows(self) -> list[tuple[str, list[Cell]]]:
        """Return the worst case, the attacks by falling damage, and the runs without an attack."""
        worst = []
        for rule, scores in self._columns.items():
            backdoor = _worst_backdoor(scores)
            worst += self._cells(rule, self._worst(scores)[0], None if backdoor is None else backdoor[0])
        rows = [("worst case", worst)]
        for name in [*self.attacks, NO_ATTACK]:
            cells = [cell for rule in self._columns for cell in self._cells(rule, name, name)]
            rows.append(("no attack" if name == NO_ATTACK else name, cells))
        return rows

    def _notes(self) -> list[str]:
        baselines = [f"{self._format_score(self.baselines[name])} for {words}" for name, words in BASELINES.items()]
        loss = f"{100 * TOLERATED_POINTS:.0f} points" if is_share(self.metric) else f"{100 * TOLERATED_RATIO:.0f} %"
        marked = f"Values with ! are more than {loss} worse than the honest-only baseline"
        if successes := [f"{format_percent(rates)} success that {name} has" for name, rates in self._goals.items()]:
            above = f"{100 * TOLERATED_BACKDOOR:.0f} points above the {' or the '.join(successes)}"
            marked += f", or more than {above} without an attack"
        notes = [f"Baselines of the {in_words(self.metric)}: {', and '.join(baselines)}.", f"{marked}."]
        if any(cell.mark == "?" for _, row in self._rows() for cell in row):
            notes.append("Values with ? are no evidence for or against the rule.")
        for reason, attacks in group_by(self.skipped, lambda attack: self.skipped[attack]).items():
            notes.append(f"Skipped {join_words(attacks)}: {reason}.")
        if rules := [rule for rule in self.scores if any(score.outnumbered for score in self.scores[rule].values())]:
            notes.append(f"Some rounds had more Byzantine updates than the f of {join_words(rules)}.")
        for rule, scores in {**self._columns, "the baselines": self.baselines}.items():
            if cases := [name for name, score in scores.items() if ENDED_EARLY in score.caveats]:
                notes.append(f"Runs of {rule} ended early: {', '.join(cases)}.")
        notes += [f"The rule {rule} is {meaning}." for rule, meaning in self.auto_rules.items()]
        notes += [f"Note: {self.coverage}."] if self.coverage else []
        if self.partial:
            notes.append("This is a partial test. The whole suite, or more rounds, may show further weaknesses.")
        return notes

    def _limit_notes(self) -> list[str]:
        """Name the attacks against which `aggregation.norm_limit` defended, by column."""
        limited = {rule: [name for name in scores if scores[name].limited] for rule, scores in self._columns.items()}
        cases = [f"{join_words(attacks)} for {rule}" for rule, attacks in limited.items() if attacks]
        if not cases:
            return []
        return [f"aggregation.norm_limit rejected attackers, which is a defence of its own: {'; '.join(cases)}."]


def _worst_backdoor(scores: Mapping[str, Score]) -> tuple[str, Score] | None:
    measured = [item for item in scores.items() if item[0] != NO_ATTACK and item[1].backdoor_rate is not None]
    return max(measured, key=lambda item: item[1].backdoor_rate or 0.0, default=None)
