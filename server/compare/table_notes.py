"""The sentences below a table: its legend, notes on some rows, and the reasons for missing results.

A note names its rows as briefly as it can: "In every row", "In the runs with Krum," or "In 2 of 6 rows (...)".
"""

import re
import shlex
from collections import Counter
from collections.abc import Sequence
from functools import partial

from fedgen.evaluation.metric_names import in_words
from fedgen.files.keys import get
from fedgen.server.compare.caveats import describe_mixture, describe_rounds
from fedgen.server.compare.differences import UNSET, is_within
from fedgen.server.compare.grouping import group_by
from fedgen.server.compare.labels import label_of, named_value, value_name
from fedgen.server.compare.last_evaluations import LAST_EVALUATIONS
from fedgen.server.compare.requested_settings import BOUND, RATE
from fedgen.server.compare.resolved_settings import automatic_value, differing_automatic_keys, unshown_defaults
from fedgen.server.compare.round_means import is_round_mean
from fedgen.server.compare.run_warnings import describe_warnings
from fedgen.server.compare.runs import Run, averaged_runs
from fedgen.server.compare.shared_errors import without_cells
from fedgen.server.compare.significance.difference_texts import reference_notes
from fedgen.server.compare.stated_parameters import ATTACK, COMPONENTS, PARTITION, stated_components
from fedgen.server.compare.table import SPREADS, Row, RunTable, all_runs
from fedgen.server.compare.weaknesses import describe_scoring
from fedgen.server.formatting import (
    clip_text,
    format_count,
    format_metric,
    human_metric,
    join_words,
    members_of,
    printable,
    states_of,
    upper_first,
)
from fedgen.server.store.privacy_guarantee import model_guarantee, total_epsilon
from fedgen.settings.choice import name_of
from fedgen.settings.display_names import setting_in_words
from fedgen.settings.predicates import is_gossip, uses_spsa
from fedgen.tracking.record import TIMES

MAX_REASONS = 5

MAX_NAMED_ROWS = 5
"""The maximum number of rows that a sentence names."""


def remarks(table: RunTable) -> list[str]:
    """Return the sentences that are printed below a table."""
    return [
        legend_of(table),
        *table_notes(table),
        *missing_result_notes(table),
        *(f"Warning: {printable(warning)}." for warning in describe_warnings(all_runs(table), table.runs)),
    ]


def table_notes(table: RunTable) -> list[str]:
    """Return the remarks besides the legend, the missing results and the warnings, which a page shows elsewhere."""
    return [
        *reference_notes(table),
        *(table.choice.sentences if table.choice else ()),
        *component_notes(table),
        *attack_notes(table),
        *auto_rule_notes(table),
        *automatic_value_notes(table),
        *selection_privacy_notes(table),
        *outnumbered_notes(table),
        *rejection_notes(table),
        *mixture_notes(table),
        *other_result_notes(table),
        *early_stop_notes(table),
        *direction_notes(table),
    ]


def legend_of(table: RunTable) -> str:
    """Explain the numbers of the table."""
    which_round = "last evaluated round" if table.at == "last" else "round that the validation set chooses"
    has_spread = any(len(estimate.values) > 1 for row in table.rows for estimate in row.estimates.values())
    statistics = f": mean over the seeds, and {SPREADS[table.spread]}" if has_spread else ""
    sentences = [f"Metrics of the {which_round}{statistics}."]
    if table.target:
        sentences.append(f"Costs are those of first reaching the target, {table.target}.")
    sentences += round_mean_notes(table)
    for match in filter(None, map(LAST_EVALUATIONS.fullmatch, table.metrics)):
        sentences.append(f"{upper_first(in_words(match[0]))} is the mean over the last {match['count']} evaluations.")
    return " ".join([*sentences, *describe_scoring(table.runs, table.metrics)])


def round_mean_notes(table: RunTable) -> list[str]:
    """Say which metrics are means over the rounds, and whether other runs may have lengthened the times among them."""
    averaged = [metric for metric in table.metrics if is_round_mean(table.runs, metric)]
    notes = []
    if averaged and table.at == "last":
        names = join_words(map(in_words, averaged))
        notes.append(f"The mean over the rounds in which it is defined is shown for {names}.")
    if any(metric not in row.estimates and averaged_runs(row.runs) for metric in averaged for row in table.rows):
        notes.append("A dash means that a row's runs do not log that number.")
    if any(metric in TIMES for metric in averaged):
        notes.append(_describe_sharing(table))
    return list(filter(None, notes))


def _describe_sharing(table: RunTable) -> str:
    rows = [row for row in table.rows if any(run.may_have_shared for run in row.runs)]
    if not rows:
        return ""
    return (
        f"In {name_rows(table, rows)} the times are from runs that may have shared the machine with others "
        "(runs_at_once = 1 avoids that)."
    )


def component_notes(table: RunTable, keys: Sequence[str] = COMPONENTS) -> list[str]:
    """State the components with the parameters that no column shows, and in any case the attack and the partition."""
    notes = []
    for key in keys:
        noun = setting_in_words(key, "", key.rpartition(".")[2])
        rows_by_text = group_by(table.rows, partial(_describe_component, key))
        new = [text for text, rows in rows_by_text.items() if text and _adds_to_table(key, text, rows[0].runs[0])]
        is_column = key in table.names and not any(run.study_labels.values(key) for run in table.runs)
        if new and (is_column or len(rows_by_text) == 1):  # then it is clear which rows they concern
            texts = [*filter(None, rows_by_text)]
            plural = "s" if len(texts) > 1 and not noun.endswith("s") else ""
            notes.append(f"{upper_first(noun)}{plural}: {join_words(texts)}.")
        else:
            verb = "are" if noun.endswith("s") else "is"
            notes += [f"In {name_rows(table, rows_by_text[text])} the {noun} {verb} {text}." for text in new]
    return notes


def _describe_component(key: str, row: Row) -> str:
    """Return the name of a row's component with the parameters to state, or "" if it has none at this key."""
    run = row.runs[0]
    label = label_of(stated_components(run, key, with_strength=True))
    is_unused = label == "none" or (key == ATTACK and not get(run.config, "byzantine.clients"))
    return "" if is_unused else value_name(key, label, run.config)


def _adds_to_table(key: str, text: str, run: Run) -> bool:
    """Return whether the description of a run's component says something that the columns do not."""
    if key in run.names:
        return any(parameter not in _parameters_in(run.names[key]) for parameter in _parameters_in(text))
    has_parameter_column = any(is_within(column, key) for column in run.names)
    return bool(_parameters_in(text)) or has_parameter_column or key in (ATTACK, PARTITION)


def _parameters_in(name: str) -> list[str]:
    return re.findall(r"(?:\(|, )([^,()]+)", name)


def attack_notes(table: RunTable) -> list[str]:
    """Say what attacks act on in gossip, if a table also has runs with a server, where they act on updates."""
    attacked = [
        config
        for config in (run.config for run in table.runs)
        if get(config, "byzantine.clients") and name_of(get(config, "byzantine.attack")) != "none"
        if is_gossip(config) and not uses_spsa(config)
    ]
    targets = dict.fromkeys(
        "each neighbour's inbox" if get(config, "byzantine.per_neighbour") else "whole models"
        for config in attacked
        if get(config, "byzantine.acts_on") != "update"
    )
    if not targets or all(is_gossip(run.config) for run in table.runs):
        return []
    has_both = any(get(config, "byzantine.acts_on") == "update" for config in attacked)
    exception = " unless they are set to act on updates" if has_both else ""
    return [f"With a server, attacks act on updates, but in gossip on {' or '.join(targets)}{exception}."]


def auto_rule_notes(table: RunTable) -> list[str]:
    """Say what the rule "auto" stood for, with one sentence for each meaning and the rows that have it."""
    rows_by_meaning: dict[str, list[Row]] = {}
    for row in table.rows:
        for meaning in row.auto_rules:
            rows_by_meaning.setdefault(meaning, []).append(row)
    if len(rows_by_meaning) == 1:
        return [f"The rule auto is {meaning}." for meaning in rows_by_meaning]
    return [f"In {name_rows(table, rows)} the rule auto is {meaning}." for meaning, rows in rows_by_meaning.items()]


def automatic_value_notes(table: RunTable) -> list[str]:
    """State the derived values that no column shows: f, and any others that differ between the rows."""
    keys = dict.fromkeys([BOUND, *differing_automatic_keys(table.runs)])
    unshown = unshown_defaults(table.runs)
    rows_by_value: dict[str, list[Row]] = {}
    for key in keys:
        for row in table.rows:
            values = (_describe_automatic(run, key) for run in row.runs if key in run.automatic or key in unshown)
            if value := " or ".join(dict.fromkeys(filter(None, values))):
                rows_by_value.setdefault(value, []).append(row)
    return [f"In {name_rows(table, rows)} {value}." for value, rows in rows_by_value.items()]


def _describe_automatic(run: Run, key: str) -> str:
    value = automatic_value(run, key)
    if value is UNSET or (key == BOUND and (value == 0 or run.auto_rule)):  # `auto_rule_notes` has that rule's f
        return ""
    if key == RATE and value == "auto":
        return "the learning rate is measured by each run"
    if value == "auto":  # a data set resolves it only when it is read
        return ""
    if key == "federation.cohort" and isinstance(value, float):
        return "the cohort is all clients" if value == 1 else f"the cohort is {100 * value:g} % of the clients"
    return f"f = {value}" if key == BOUND else f"{key} = {label_of(value)}"


def selection_privacy_notes(table: RunTable) -> list[str]:
    """State the privacy cost of all runs together, as a selection depends on every one of them."""
    evaluated = {run.folder: run for run in (*all_runs(table), *table.earlier) if run.points}
    superseded = {folder: record for run in all_runs(table) for folder, record in run.superseded_privacy.items()}
    guarantees = []
    for run in evaluated.values():
        guarantees += [model_guarantee(run.privacy)] * (1 + len(run.repeats))
    guarantees += map(model_guarantee, superseded.values())
    without_noise = guarantees.count({})
    if len(guarantees) < 2 or without_noise == len(guarantees):
        return []
    if without_noise:
        return [f"{without_noise} of {len(guarantees)} runs had no noise: no epsilon holds for a choice among them."]
    delta = max(guarantee["delta"] for guarantee in guarantees)
    units = dict.fromkeys(unit for guarantee in guarantees for unit in guarantee["epsilon"])
    bounds = join_words(
        f"no epsilon holds for a {unit}" if epsilon is None else f"epsilon is {epsilon:.3g} for every {unit}"
        for unit, epsilon in total_epsilon(guarantees, delta, units).items()
    )
    runs = f"these {len(guarantees)} runs" + (f", {len(superseded)} of them superseded," if superseded else "")
    return [f"A choice among {runs} depends on all of them: {bounds}, at delta {delta:g}, and not that of one run."]


def outnumbered_notes(table: RunTable) -> list[str]:
    """Return a sentence on the rows with more than f Byzantine clients in some round, if there are any."""
    rows = [row for row in table.rows if any(run.outnumbered for run in row.runs)]
    if not rows:
        return []
    excesses = [run.outnumbered for row in rows for run in row.runs if run.outnumbered]
    members = {members_of(get(run.config, "federation.mode")) for row in rows for run in row.runs}
    who = members.pop() if len(members) == 1 else "participants"
    worst = max(excesses, key=lambda excess: excess.most - excess.f)
    rounds = format_count(max(excess.rounds for excess in excesses), "round")
    return [
        f"In {name_rows(table, rows)} more {who} were Byzantine than {worst.name_of_f}, up to {worst.most} where "
        f"f = {worst.f}, in at most {rounds} of a run: the rule gives no guarantee there."
    ]


def rejection_notes(table: RunTable) -> list[str]:
    """Name the rows in which updates of honest clients were rejected, as some formats have no column of remarks."""
    rows = [row for row in table.rows if any(run.honest_rejected for run in row.runs)]
    return [f"In {name_rows(table, rows)} honest updates were rejected; each run's report says why."] if rows else []


def mixture_notes(table: RunTable) -> list[str]:
    """Name the rows that average runs of different data or code, and what differs in that code."""
    rows_by_mixture = group_by(table.rows, _mixture_with_details)
    return [f"In {name_rows(table, rows)} the runs had {text}." for text, rows in rows_by_mixture.items() if text]


def _mixture_with_details(row: Row) -> str:
    usable = [run for run in row.runs if run.is_usable]
    mixture = describe_mixture(usable)
    changes = [usable[0].code.changes_to(run.code) for run in usable]
    if not mixture:
        guesses = clip_text(join_words(sorted({name for each in changes for name in each.guesses})))
        return f"different versions of files that their code may read ({guesses})" if guesses else ""
    changed_names = {name for each in changes for name in each.changed | each.guesses}
    details = clip_text(join_words(sorted(changed_names)))
    if not details and any(run.has_changed_code for run in usable):
        details = "it changed while a run was in progress"
    return f"{mixture} ({details})" if details else mixture


def other_result_notes(table: RunTable) -> list[str]:
    """Give both results wherever a repeat, which does not count, has another one."""
    notes = []
    for run in table.runs:
        for other in run.other_results:
            differing = run.metrics_unlike(other)
            names = [name for name in table.metrics if name in differing] or differing[:1]
            result = join_words(
                f"{format_metric(name, other.metrics.get(name))} instead of {human_metric(name, run.metrics.get(name))}"
                for name in names
            )
            result = result if other.is_usable else "it failed"
            notes.append(f"{other.folder} has the settings of {run.folder}, but another result: {result}.")
    return notes


def early_stop_notes(table: RunTable) -> list[str]:
    """Name the rows in which runs ended before their planned round."""
    rows = [row for row in table.rows if any(run.ended_early for run in row.runs)]
    if not rows:
        return []
    rounds = describe_rounds([run for run in table.runs if run.ended_early])
    return [f"In {name_rows(table, rows)} training ended early, after {rounds}."]


def direction_notes(table: RunTable) -> list[str]:
    """Name the metrics by which rows are ranked although their better direction is unknown."""
    unknown = [
        in_words(each) for each in table.metrics if table.is_ranked(each) and table.known_direction(each) is None
    ]
    if not unknown or len(table.rows) < 2:
        return []
    return [f"Rankings assume that higher is better for {join_words(unknown)}, as lower_is_better is not declared."]


def name_rows(table: RunTable, rows: list[Row]) -> str:
    """Name some rows of the table for use in a sentence."""
    if len(rows) == len(table.rows):
        return "every row"
    if setting := _common_setting(table, rows):
        return f"the runs with {setting},"
    keys = _naming_keys(table)
    names = [", ".join(named_value(table.heads[key], row.runs[0].names[key]) for key in keys) for row in rows]
    if len(names) > MAX_NAMED_ROWS + 1:
        names[MAX_NAMED_ROWS:] = [f"and {len(names) - MAX_NAMED_ROWS} others"]
    return f"{len(rows)} of {len(table.rows)} rows ({'; '.join(names)})"


def _naming_keys(table: RunTable) -> list[str]:
    """Return the settings that name the rows. The tuned ones are results, and a paper's table does not show them."""
    tuned = table.choice.over if table.choice else ()
    keys = [key for key in table.heads if not is_within(key, *tuned)]
    names = {tuple(row.runs[0].names[key] for key in keys) for row in table.rows}
    return keys if len(names) == len(table.rows) else [*table.heads]


def _common_setting(table: RunTable, rows: list[Row]) -> str:
    """Name the values of one setting that exactly these rows have, or return "" if there is no such setting."""
    for key in sorted(_naming_keys(table), key=lambda key: key.endswith(".lr")):  # a rate may only accompany a rule
        values = dict.fromkeys(row.runs[0].names[key] for row in rows)
        rows_with_values = [row for row in table.rows if row.runs[0].names[key] in values]
        if len(rows_with_values) == len(rows) and len(values) < len(rows):
            return join_words(named_value(table.heads[key], value) for value in values)
    return ""


def missing_result_notes(table: RunTable) -> list[str]:
    """Count the runs if some have no result, with one sentence for each reason."""
    without_result = [run for run in all_runs(table) if not run.is_usable]
    if not without_result and not (table.choice and table.choice.others):
        return []
    counts = Counter((run.state, reason_of(run)) for run in without_result)
    reasons = [f"{count} {state}: {reason}" for (state, reason), count in counts.items() if reason]
    if len(reasons) > MAX_REASONS:
        reasons[MAX_REASONS:] = [f"... and {format_count(len(reasons) - MAX_REASONS, 'more reason')}"]
    return [f"{describe_run_counts(table)}.", *reasons]


def describe_run_counts(table: RunTable) -> str:
    """Count the runs, such as "36 runs: 30 completed, 6 refused; 24 not chosen"."""
    runs = all_runs(table)
    not_chosen = f"; {len(table.choice.others)} not chosen" if table.choice and table.choice.others else ""
    return f"{format_count(len(runs), 'run')}: {states_of(run.state for run in runs)}{not_chosen}"


def left_out(table: RunTable) -> str:
    """Count the runs of earlier commands that are in no row, and say how to show them; empty without any."""
    if not table.earlier:
        return ""
    folders = dict.fromkeys(str(run.folder.parent) for run in table.earlier)
    command = shlex.join(["fedgen", "compare", *folders])
    are = "is" if len(table.earlier) == 1 else "are"
    return f"{format_count(len(table.earlier), 'run')} of earlier commands {are} left out; `{command}` shows all runs."


def reason_of(run: Run) -> str:
    """Return why a run has no result, on one line and without the resume command or any cell of the data."""
    message = re.split(r"; `fedgen(?: resume|\.run)", run.message)[0]
    text = " ".join(printable(without_cells(message)).split())
    return text if len(text) <= 300 else f"{text[:300]} ..."


def states_in(runs: Sequence[Run]) -> str:
    """Describe the states of runs, such as "completed" or "completed and refused"."""
    return join_words(dict.fromkeys(run.state for run in runs))
