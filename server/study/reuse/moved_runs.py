"""Matches the runs of a study whose data have moved with the stored ones, if the contents are unchanged.

The ids, the index and the tables of a study keep the paths with which it began. A command therefore plans with those,
and executes its runs with the present ones.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import PurePath

from fedgen.errors import SettingError
from fedgen.files.shared.outages import raise_if_unreadable
from fedgen.server.run.resuming.code_changes import CurrentCode
from fedgen.server.run.resuming.moved_experiment import at_paths
from fedgen.server.store import own_sources
from fedgen.server.store.moved_project import Paths, as_tuple, is_move, texts_in, with_paths
from fedgen.server.store.stored_run import Index, StoredRun
from fedgen.server.study.planning.plan import PlannedRun
from fedgen.server.study.reuse.changed_data import DataCheck
from fedgen.server.study.reuse.earlier_runs import begun_folders

Setting = tuple[str, Paths]
"""A dotted key with its value."""


@dataclass(frozen=True)
class StudyMoves:
    """`first_paths` has, for each setting of the planned runs that has moved, its value in the study's index."""

    first_paths: Mapping[Setting, Paths] = field(default_factory=dict)

    @classmethod
    def find(cls, index: Index, planned: Sequence[PlannedRun]) -> StudyMoves:
        """Pair the new paths with those that are no longer planned, and keep the pairs whose contents are equal."""
        stored = {name: texts_in(index.settings_of(name)) for name in index.runs}
        runs = {frozenset(texts_in(run.experiment.model_dump()).items()): run for run in planned}
        swept_keys = {
            key for point in (*index.runs.values(), *(run.point for run in planned)) for key in texts_in(point)
        }
        stored_settings = {setting for texts in stored.values() for setting in texts.items()}
        pairs = dict(_pair_paths(stored_settings, set().union(*runs), swept_keys))
        if not pairs:
            return cls()

        begun = {frozenset(stored[folder.name].items()): folder for folder in begun_folders(index)}
        confirmed = set[Setting]()
        for settings, run in runs.items():
            as_stored = frozenset((key, pairs.get((key, value), value)) for key, value in settings)
            if as_stored != settings and as_stored in begun and _has_same_data(run, StoredRun(begun[as_stored])):
                confirmed.update(settings)
        # Rows may share a file, such as the test set, which has moved even if the other files of one row have changed.
        return cls({setting: path for setting, path in pairs.items() if setting in confirmed})

    def as_stored(self, run: PlannedRun) -> PlannedRun:
        """Give a run the paths of the index. `at_present_paths` reverses that."""
        if not self.first_paths:
            return run
        texts = texts_in(run.experiment.model_dump())
        present = {key: value for key, value in texts.items() if (key, value) in self.first_paths}
        first = {key: self.first_paths[key, value] for key, value in present.items()}
        experiment = at_paths(run.experiment, first)
        return replace(run, experiment=experiment, point=with_paths(run.point, first), present_paths=present)

    def labels_as_stored(self, labels: Mapping[str, str]) -> dict[str, str]:
        """Let the display names of the present paths, KEY.values.PATH, apply to those of the index."""
        first_paths = {str(present): str(first) for (_, present), first in self.first_paths.items()}
        renamed = {}
        for name, text in labels.items():
            key, separator, value = name.partition(".values.")
            renamed[f"{key}{separator}{first_paths.get(value, value)}"] = text
        return renamed


def at_present_paths(run: PlannedRun) -> PlannedRun:
    """Return a run as it is executed: with its stored id and name, and the paths that this command has given it."""
    return replace(run, experiment=at_paths(run.experiment, run.present_paths))


def _pair_paths(
    stored: set[Setting], planned: set[Setting], swept_keys: Collection[str]
) -> Iterator[tuple[Setting, Paths]]:
    """Yield each new setting with the stored value that it may replace. The rows of a sweep must keep their names."""
    gone = sorted(stored - planned, key=str)
    for key, value in sorted(planned - stored, key=str):
        candidates = [old for old_key, old in gone if old_key == key and is_move(old, value)]
        if key in swept_keys:
            rows = [row for row_key, row in stored if row_key == key]
            candidates = [old for old in candidates if _keeps_names(old, value, rows)]
        if len(candidates) == 1:
            gone.remove((key, candidates[0]))
            yield (key, value), candidates[0]


def _keeps_names(old: Paths, new: Paths, rows: Sequence[Paths]) -> bool:
    """Return whether the new paths end in the parts that tell the old ones from those of the other `rows`.

    >>> rows = ["/old/north/a.csv", "/old/south/a.csv"]
    >>> _keeps_names(rows[0], "/new/north/a.csv", rows), _keeps_names(rows[0], "/new/west/a.csv", rows)
    (True, False)
    """
    all_paths = {path for row in rows for path in as_tuple(row)}
    for old_path, new_path in zip(as_tuple(old), as_tuple(new), strict=True):
        ambiguous_parts = max((_count_common_end(old_path, other) for other in all_paths - {old_path}), default=0)
        if _count_common_end(old_path, new_path) <= ambiguous_parts:
            return False
    return True


def _count_common_end(first: str, second: str) -> int:
    """Count the last parts that two paths share."""
    pairs = list(zip(reversed(PurePath(first).parts), reversed(PurePath(second).parts), strict=False))
    return next((count for count, (one, other) in enumerate(pairs) if one != other), len(pairs))


def _has_same_data(run: PlannedRun, stored: StoredRun) -> bool:
    """Return whether a planned run's paths lead to the samples and input files that a stored run has recorded."""
    if run.experiment.data.dataset.name == "app":  # it loads its data itself, so they have no hash
        return False
    try:
        current = CurrentCode()
        now = current.with_input_files(current.identity(run.experiment, stored.folder, stored.code), run.experiment)
        inputs = [now.files[key]["file"] for key in own_sources.input_settings(run.experiment)]
        if not stored.code.changes_to(now).files.isdisjoint([*inputs, *now.moved_files.values()]):
            return False
        return not DataCheck(since="the study began").describe_change(run, stored)
    except SettingError as error:
        raise_if_unreadable(error)
        return False  # the files do not fit the stored settings
