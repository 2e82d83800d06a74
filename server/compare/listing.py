"""Lists the runs and studies of a folder."""

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import filterfalse
from math import inf, isnan
from pathlib import Path
from statistics import fmean

from fedgen.errors import SettingError, suggest
from fedgen.evaluation.metric_names import meant_by
from fedgen.files.shared.outages import Unavailable, is_file
from fedgen.server.compare.runs import NOT_BEGUN, REFUSED
from fedgen.server.formatting import (
    STATE_MARKS,
    finite,
    format_count,
    format_metric,
    human_seconds,
    leading_metric,
    measures,
    printable,
)
from fedgen.server.store.file_names import RESOLVED, STUDY
from fedgen.server.store.stored_run import LOGGED_DIRECTIONS, Index, StoredRun, direction_of


def list_runs(folder: Path, by: str = "") -> str:
    """List the runs and studies of a folder with state, name and result, best first by the metric `by`."""
    if not folder.is_dir():
        raise SettingError(f"{folder} is not a folder; `fedgen run` makes one for its runs, called runs")
    paths = [folder, *sorted(folder.iterdir())]
    if by:
        paths, by = _sort_runs(paths, by)
    lines = [line for path in paths if (line := _line(path, folder, by))]
    if not lines:
        raise SettingError(f"{folder} holds no run and no study; name the folder that they are in")
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    padded = ("  ".join(f"{word:{width}}" for word, width in zip(line, widths, strict=True)) for line in lines)
    return "\n".join(line.rstrip() for line in padded)


def _sort_runs(paths: Sequence[Path], by: str) -> tuple[list[Path], str]:
    """Sort the best runs first, and also return the stored name of the metric."""
    runs = {path: StoredRun(path) for path in paths if (path / RESOLVED).is_file()}
    by = meant_by(
        by, {*LOGGED_DIRECTIONS, *(name for run in runs.values() for name in measures(run.result.get("metrics")))}
    )
    metrics = {path: _metrics(run, by) for path, run in runs.items()}
    known = {name for each in metrics.values() for name in each}
    if known and by not in known:
        raise SettingError(f"--sort {by}: no run has this metric; {suggest(by, known)}")

    def rank(path: Path) -> float:
        """Return a sort key, which is lower for better runs and infinite without the metric."""
        value = finite(metrics.get(path, {}).get(by))
        if value is None:
            return inf
        return value if direction_of(by, runs[path].directions) else -value

    return sorted(paths, key=rank), by


def _metrics(run: StoredRun, by: str) -> Mapping[str, float | str | None]:
    """Return the result's metrics and, if `by` is a diagnostic with a known direction, its mean over the rounds."""
    metrics = measures(run.result.get("metrics"))
    values = run.logged.get(by) if metrics and by in LOGGED_DIRECTIONS else None
    return {**metrics, by: fmean(filterfalse(isnan, values))} if values else metrics


def _line(path: Path, folder: Path, by: str) -> tuple[str, str, str] | None:
    """Return (state, name, summary) of a run or study, or None if the path is neither."""
    name = str(path) if path == folder else str(path.relative_to(folder))
    try:
        if is_file(path / STUDY):
            return "study", printable(name), _study(path)
        if not is_file(path / RESOLVED):
            return None
        run = StoredRun(path)
        return f"{STATE_MARKS.get(run.state, '■')} {run.state}", printable(name), _describe(run, by)
    except Unavailable as error:
        return "unreadable", printable(name), printable(str(error))


def _study(folder: Path) -> str:
    """Count the planned runs and their states."""
    try:
        index = Index.read(folder)
    except SettingError as error:
        return str(error)
    runs = index.folders
    lacking = {run.name: REFUSED if run.name in index.refused else NOT_BEGUN for run in runs}
    states = Counter(StoredRun(run).state if (run / RESOLVED).is_file() else lacking[run.name] for run in runs)
    return f"{format_count(len(runs), 'run')}: {', '.join(f'{count} {state}' for state, count in states.items())}"


def _describe(run: StoredRun, by: str) -> str:
    result = run.result
    if not result:
        return "no result yet"
    metrics = _metrics(run, by)
    name = by if by in metrics else leading_metric(metrics, run.leading)
    seconds = result.get("seconds")
    parts = [
        format_metric(name, metrics[name]) if name else "",
        format_count(int(result.get("rounds") or 0), "round"),
        human_seconds(seconds) if isinstance(seconds, int | float) else "",
    ]
    return ", ".join(filter(None, parts))
