"""The table with one row per run, from which runs.csv and `Study.frame` are made."""

from collections.abc import Sequence

from fedgen.files.keys import get
from fedgen.server.compare.caveats import caveats_of_run, with_other_warnings
from fedgen.server.compare.differences import UNSET
from fedgen.server.compare.labels import value_name
from fedgen.server.compare.resolved_settings import automatic_value, differing_automatic_keys
from fedgen.server.compare.round_means import logged_names, with_round_means
from fedgen.server.compare.runs import Run, factor_in_files
from fedgen.server.compare.selection.choose import RunSelection
from fedgen.server.compare.table_notes import reason_of
from fedgen.server.store.stored_run import TO_HONEST
from fedgen.settings.choice import name_of
from fedgen.settings.display_names import METHOD


def run_rows(runs: Sequence[Run], selection: RunSelection | None) -> list[dict[str, object]]:
    """Return {column: value} for each run, with settings and metrics as text. New columns come last."""
    keys = dict.fromkeys(key for run in runs for key in run.settings)
    logged = [name for name in logged_names(runs) if name not in TO_HONEST]
    metrics = dict.fromkeys(name for run in runs for name in run.metrics if name not in logged)
    factors = {name: factor_in_files(runs, name) for name in metrics}
    has_auto_rule = any(run.auto_rule for run in runs)
    not_chosen = {run.folder for run in selection.others} if selection else set()
    automatic_keys = [key for key in differing_automatic_keys(runs) if key not in keys]
    rows = []
    for run in runs:
        row: dict[str, object] = {key: run.labels.get(key, "") for key in keys}
        row |= {"seed": run.seed, "state": run.state, "reason": reason_of(run), "chosen": ""}
        if selection is not None:
            row["chosen"] = "no" if run.folder in not_chosen else "yes"
        row |= {name: repr(factors[name] * run.metrics[name]) if name in run.metrics else "" for name in metrics}
        row["folder"] = run.folder.name
        if has_auto_rule:
            row["auto_rule"] = run.auto_rule
        method = str(name_of(get(run.config, METHOD, "")))
        row["method_name"] = value_name(METHOD, method, run.config, run.study_labels)
        row["rounds_run"] = run.rounds_run
        row["caveats"] = with_other_warnings(caveats_of_run(run), [run])
        values = {key: automatic_value(run, key) for key in automatic_keys}
        row |= {key: None if value is UNSET else value for key, value in values.items()}
        means = with_round_means(run, logged).metrics
        rows.append(row | {name: repr(means[name]) if name in means else "" for name in logged if name not in row})
    return rows
