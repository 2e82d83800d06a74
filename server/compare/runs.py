"""Runs to compare: their settings, final metrics and curves, from run folders and the folders of studies."""

from __future__ import annotations

import json
from collections.abc import Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from math import inf
from pathlib import Path
from statistics import fmean
from typing import Any

from fedgen.basics.notes import Topic, WarningNote
from fedgen.errors import SettingError
from fedgen.evaluation.metric_names import PERSONALISED
from fedgen.evaluation.units import Units
from fedgen.files.keys import get, put
from fedgen.old_names import with_old_names
from fedgen.server.compare.differences import (
    SEED,
    UNSET,
    as_hashable,
    complete_settings,
    differing,
    hide_automatic,
    is_within,
    result_affecting_settings,
    unset_other_modes,
)
from fedgen.server.compare.labels import (
    LABEL,
    NO_LABELS,
    Labels,
    column_headings,
    format_distinctly,
    merge_labels,
    names_in,
    short_names,
)
from fedgen.server.compare.requested import automatic_settings, requested_settings
from fedgen.server.early_stopping import Directions, Points, select_round, unlearns
from fedgen.server.store.code_identity import CHANGED, CodeIdentity
from fedgen.server.store.corrections import warnings_for_run
from fedgen.server.store.costs import Costs
from fedgen.server.store.file_names import NETWORK, PARTITION, RESOLVED, RUNS, STUDY
from fedgen.server.store.journal import OF_LAST_ROUND
from fedgen.server.store.shown_run import ShownRun
from fedgen.server.store.stored_run import Index, StoredRun
from fedgen.server.store.stored_warnings import events_with
from fedgen.server.store.superseded import is_superseded, superseded_privacy
from fedgen.server.words import bound_name, finite

REFUSED, NOT_BEGUN = "refused", "not begun"
"""The states of runs that have no folder."""


@dataclass(frozen=True)
class Outnumbered:
    """The number of rounds with more than f Byzantine clients (in gossip: in one inbox), and their maximum."""

    rounds: int
    most: int
    f: int
    name_of_f: str = "aggregation.f"


def outnumbered_in(folder: Path, config: Mapping[str, object]) -> Outnumbered | None:
    """Read a run's `bound_broken` events, or return None."""
    if get(config, "byzantine.clients") in (None, 0, []):
        return None
    try:
        events = events_with(folder, b'"bound_broken"')
        excesses = [(int(event["byzantine"]), int(event["f"])) for event in events if event["event"] == "bound_broken"]
    except (ValueError, KeyError, TypeError):
        return None
    if not excesses:
        return None
    (most, _), (_, f) = max(excesses), excesses[0]
    return Outnumbered(len(excesses), most, f, bound_name(events[0]))


@with_old_names
@dataclass(frozen=True)
class Run:
    """One run of a comparison.

    Attributes:
        metrics: The finite metrics of the last evaluation, and the means over the rounds of those in `TO_HONEST`.
        settings: The settings that differ between the compared runs, without the seed.
        repeats: The folders of other runs of the same experiment.
        labels: The values of `settings` as they are written in files.
        names: The values of `settings` as they are displayed.
        broken: The names of the metrics that are not finite.
        data: The hash of the samples.
        earlier: Whether the run belongs to an earlier command, and its study no longer includes it.
        study_labels: The display names that the run's study defines.
        baseline: The majority-class accuracy.
        skipped: For each training round, whether it was skipped.
        mostly_rejected: Whether the last round rejected more updates than it admitted.
        honest_rejected: The number of rejected updates of honest clients.
        auto_rule: What the rule "auto" stood for.
        warnings: The warnings of the run.
        initial_weights: A hash of the initial weights of a custom module.
        automatic: The settings whose values are defaults that follow from others.
        study_warnings: The warnings about the run's study as a whole.
        leading: The metric that `training.evaluate` puts first; empty without that function.
        requested: The settings that the rule "auto" has replaced in `config`, by dotted key.
        has_stop_event: Whether early stopping or the privacy budget ended the run.
        units: The units of the run's own records. `metrics` and `points` always have fractions.
        identity: Its settings and data as text. Runs are repeats if these and their `code` are equal.
        evaluations: The rounds that were evaluated as scheduled, or as the last one.
        has_changed_code: Whether it was resumed with other code than it began with.
        superseded_privacy: The privacy records of the runs that its study has superseded, by folder.
    """

    folder: Path
    name: str
    state: str
    message: str
    config: Mapping[str, Any]
    metrics: Mapping[str, float]
    points: Mapping[str, Points]
    directions: Directions
    settings: Mapping[str, object]
    identity: str = ""
    repeats: tuple[Path, ...] = ()
    labels: Mapping[str, str] = field(default_factory=dict)
    names: Mapping[str, str] = field(default_factory=dict)
    broken: frozenset[str] = frozenset()
    data: str = ""
    earlier: bool = False
    outnumbered: Outnumbered | None = None
    study_labels: Labels = NO_LABELS
    privacy: Mapping[str, Any] = field(default_factory=dict)
    costs: Costs = field(default_factory=Costs)
    baseline: float | None = None
    skipped: tuple[bool, ...] = ()
    mostly_rejected: bool = False
    honest_rejected: int = 0
    auto_rule: str = ""
    warnings: tuple[WarningNote, ...] = ()
    initial_weights: str = ""
    automatic: frozenset[str] = frozenset()
    study_warnings: tuple[str, ...] = ()
    leading: str = ""
    requested: Mapping[str, object] = field(default_factory=dict)
    has_stop_event: bool = False
    units: Units = field(default_factory=Units)
    code: CodeIdentity = field(default_factory=CodeIdentity)
    has_changed_code: bool = False
    evaluations: tuple[int, ...] = ()
    superseded_privacy: Mapping[Path, Mapping[str, Any]] = field(default_factory=dict)

    @property
    def requested_config(self) -> Mapping[str, Any]:
        """The settings with the rule "auto" in place of what it stood for."""
        config = self.config
        for key, value in self.requested.items():
            if get(config, key) is not UNSET:
                config = put(config, key, value)
        return config

    @property
    def rounds_run(self) -> int:
        """The number of training rounds that have ended."""
        return len(self.skipped)

    @property
    def ended_early(self) -> bool:
        """Whether the run has a result, but from fewer rounds than were planned."""
        return self.is_usable and self.has_stop_event and self.rounds_run < get(self.config, "federation.rounds", 0)

    @property
    def unused(self) -> tuple[str, ...]:
        """The warnings on settings that had no effect, without their remedies."""
        return tuple(warning.rpartition("; ")[0] for warning in self.warnings_on(Topic.NO_EFFECT))

    def warnings_on(self, topic: Topic) -> list[WarningNote]:
        return [warning for warning in self.warnings if warning.topic == topic]

    @property
    def is_personalised(self) -> bool:
        """Whether the run has personalised models or fine-tuning, even if they were not evaluated."""
        return PERSONALISED in self.metrics or _personalises(self.config)

    @property
    def begun(self) -> bool:
        return self.state not in (REFUSED, NOT_BEGUN)

    @property
    def is_usable(self) -> bool:
        """Whether the run's metrics are included in comparisons, because it is completed or degraded."""
        return self.state in ("completed", "degraded")

    @property
    def seed(self) -> int:
        return int(self.config.get("experiment", {}).get("seed", 0))

    def chosen(self, metric: str) -> float | None:
        """Return a test metric in the round with the best validation metric."""
        if unlearns(self.config):
            return self.metrics.get(metric)
        choice = select_round(metric, self.points, self.directions)
        return None if choice is None else choice.value


def read_runs(folders: Sequence[Path]) -> list[Run]:
    """Read each experiment below these folders once, ordered by settings, with the planned runs of studies.

    Runs that a study no longer includes are marked as `earlier`, unless the study's `runs` folder itself is named.
    """
    run_folders: dict[Path, None] = {}
    studies: dict[Path, Index] = {}
    planned = set[Path]()
    for folder in folders:
        single = (folder / RESOLVED).is_file()
        indices = [] if single else studies_below(folder)
        below = [folder] if single else _runs_below(folder, indices)
        if not below and not any(index.runs for index in indices):
            raise SettingError(f"{folder} holds no run; name the folder of a run, or one that holds some")
        run_folders |= dict.fromkeys(below)
        studies |= {index.folder.resolve(): index for index in indices}
        every = (*below, *(path for index in indices for path in index.folders))
        planned |= {path.resolve() for path in every} - _earlier(folder, indices)
    study_of = {folder.resolve(): index for index in studies.values() for folder in index.folders}
    superseded = cache(superseded_privacy)
    runs = []
    for folder in run_folders:
        study = study_of.get(folder.resolve())
        runs.append(replace(_read(folder, study), superseded_privacy=superseded(study.folder) if study else {}))
    configs = complete_settings([run.config for run in runs], [run.data for run in runs])
    runs = _distinct([_with_config(run, config) for run, config in zip(runs, configs, strict=True)])
    runs += [run for index in studies.values() for run in _not_begun(index, runs)]
    return with_settings(
        [replace(run, earlier=not planned & {each.resolve() for each in (run.folder, *run.repeats)}) for run in runs]
    )


def without_dropped_runs(runs: Sequence[Run]) -> list[Run]:
    """Return the runs that their studies still include, with the settings that differ between them."""
    current = [run for run in runs if not run.earlier]
    return current if len(current) == len(runs) else with_settings(current)


def _earlier(folder: Path, studies: Sequence[Index]) -> set[Path]:
    """Return the runs below a folder that their studies have dropped, or none if it is the folder of a study's runs."""
    homes = [((index.folder / RUNS).resolve(), index.earlier) for index in studies]
    return {home / name for home, names in homes if home != folder.resolve() for name in names}


def _not_begun(index: Index, runs: Sequence[Run]) -> list[Run]:
    """Return placeholders for the planned runs of a study that were refused or have not begun."""
    if not runs_not_begun(index):
        return []
    home = (index.folder / RUNS).resolve()
    begun = {at.name: run for run in runs for at in (run.folder, *run.repeats) if at.resolve().parent == home}
    configs = {name: begun[name].requested_config for name in index.runs if name in begun}
    automatic = frozenset(key for run in begun.values() for key in run.automatic)
    common_label = next((get(configs[name], LABEL) for name in configs if LABEL not in index.runs[name]), "")
    return [
        Run(
            folder=index.folder / RUNS / name,
            name=index.name,
            state=REFUSED if name in index.refused else NOT_BEGUN,
            message=index.refused.get(name, ""),
            config=put(config, LABEL, _label_in(index, name, common_label)),
            metrics={},
            points={},
            directions={},
            settings={},
            identity=name,
            study_labels=Labels(index.labels),
            automatic=automatic.difference(key for key, value in index.runs[name].items() if value != "auto"),
        )
        for name, config in settings_of(index, configs).items()
    ]


def _distinct(runs: Sequence[Run]) -> list[Run]:
    """Keep one run per experiment, preferably the last completed one, because repeating a seed adds no information."""
    by_identity: dict[str, list[Run]] = {}
    for run in runs:
        by_identity.setdefault(run.identity, []).append(run)
    alike = [same for group in by_identity.values() for same in group_by_code(group)]
    kept = [next((run for run in reversed(same) if run.is_usable), same[-1]) for same in alike]
    return [
        replace(run, repeats=tuple(other.folder for other in same if other is not run))
        for run, same in zip(kept, alike, strict=True)
    ]


def group_by_code(runs: Sequence[Run]) -> list[list[Run]]:
    """Group the runs that were made with the same code, variables and input files."""
    groups: list[list[Run]] = []
    for run in runs:
        group = next((group for group in groups if not group[0].code.changes_to(run.code).changed), [])
        if not group:
            groups.append(group)
        group.append(run)
    return groups


def _runs_below(folder: Path, studies: Sequence[Index]) -> list[Path]:
    """Return the run folders below a folder, first those of studies in their planned order."""
    begun = dict.fromkeys(
        sorted(file.parent for file in folder.glob(f"**/{RESOLVED}") if not is_superseded(file, folder))
    )
    planned = [path for index in studies for path in index.folders]
    return list(dict.fromkeys([path for path in planned if path in begun]) | begun)


def _read(folder: Path, study: Index | None) -> Run:
    stored = ShownRun(folder)
    config = stored.config
    if study is not None:  # the study may have relabelled the run since it began
        config = put(config, LABEL, _label_in(study, folder.resolve().name, get(config, LABEL)))
    to_honest = {name: fmean(value for _, value in points) for name, points in stored.to_honest.items()}
    return Run(
        folder=folder,
        name=stored.name,
        state=stored.state,
        message=str(stored.result.get("message") or ""),
        config=config,
        metrics={name: number for name, value in stored.metrics.items() if (number := finite(value)) is not None}
        | to_honest
        | stored.measurements,
        leading=stored.leading,
        units=stored.units,
        points=stored.points | stored.to_honest,
        directions={**stored.directions, **dict.fromkeys(stored.measurements, True)},
        settings={},
        code=stored.code,
        has_changed_code=CHANGED in stored.environment or stored.has_event("code_changed"),
        broken=frozenset(name for name, value in stored.metrics.items() if isinstance(value, str)),
        data=_data_hash(stored),
        outnumbered=outnumbered_in(folder, config),
        study_labels=NO_LABELS if study is None else Labels(study.labels),
        study_warnings=() if study is None else study.warnings,
        privacy=stored.privacy,
        costs=Costs.of(stored.records, config),
        baseline=finite(stored.result.get("baseline")),
        skipped=tuple(record.skipped for record in stored.records if record.round >= 0),
        mostly_rejected=any(last.clients.rejected > last.clients.admitted for last in stored.records[-1:]),
        honest_rejected=stored.honest_rejected,
        auto_rule=stored.auto_rule,
        requested=requested_settings(stored),
        has_stop_event=any(map(stored.has_event, OF_LAST_ROUND)),
        automatic=automatic_settings(stored),
        evaluations=_scheduled_evaluations(stored),
        warnings=tuple(dict.fromkeys((*stored.warnings, *warnings_for_run(folder)))),
        initial_weights=str(stored.environment.get("initial_weights") or ""),
    )


def _label_in(study: Index, name: str, stored_label: object) -> str:
    """Return the label that the sweep gives a run, or else the experiment's, which earlier studies did not record."""
    return str(study.runs[name].get(LABEL) or (stored_label if study.label is None else study.label) or "")


def _scheduled_evaluations(stored: StoredRun) -> tuple[int, ...]:
    """Return the evaluated rounds, without the last one of a shorter plan that the run has continued."""
    rounds = [record.round for record in stored.records if record.evaluated]
    interval = stored.setting("federation", "evaluate_every")
    interval = interval if isinstance(interval, int) else 1
    return tuple(round for round in rounds if (round + 1) % interval == 0 or round == rounds[-1])


def factor_in_files(runs: Sequence[Run], metric: str) -> int:
    """Return 100 if a run has reported the metric in per cent, which CSV files and frames then use for all; else 1."""
    return 100 if any(run.units.is_per_cent(metric) for run in runs) else 1


def _personalises(config: Mapping[str, Any]) -> bool:
    """Return whether the settings name a built-in form of personalisation."""
    is_personal = get(config, "training.method.name") in ("ditto", "fedbn", "fedrep", "local")
    return is_personal or bool(get(config, "federation.finetune_steps"))


def _data_hash(stored: StoredRun) -> str:
    """Return a hash of the samples. It includes the sample counts of sites, and a graph from a file."""
    sha256 = str(get(stored.environment, "data.sha256"))
    if get(stored.config, "gossip.topology.name") == "file":
        sha256 += f" {stored.contents(NETWORK).get('sha256')}"
    cross_silo = get(stored.config, "data.dataset.name") == "sites"
    return f"{sha256} {stored.contents(PARTITION).get('samples')}" if cross_silo else sha256


def _with_config(run: Run, config: Mapping[str, object]) -> Run:
    """Give a run these settings, and an identity of settings and data."""
    decides_result = [result_affecting_settings(unset_other_modes(config)), run.data]
    return replace(run, config=config, identity=json.dumps(decides_result, sort_keys=True, default=str))


def with_settings(runs: Sequence[Run], also: Collection[str] = ()) -> list[Run]:
    """Find the differing settings, add `also`, and sort the runs by them: numbers by value, others by appearance."""
    configs = [run.requested_config for run in runs]
    columns = hide_automatic(differing(configs, also), [run.automatic - set(also) for run in runs])
    columns = merge_labels(columns, configs, also)
    columns.pop(SEED, None)
    labels = {key: format_distinctly(values) for key, values in columns.items()}
    ranks = [_ranks(columns[key]) for key in sorted(columns, key=lambda key: key in also)]
    order = sorted(range(len(runs)), key=lambda index: (*(rank[index] for rank in ranks), runs[index].seed, index))
    return with_names(
        [
            replace(
                runs[at],
                settings={key: values[at] for key, values in columns.items()},
                labels={key: texts[at] for key, texts in labels.items()},
            )
            for at in order
        ]
    )


def with_names(runs: Sequence[Run]) -> list[Run]:
    """Add the display names of the runs' labels."""
    configs = [run.config for run in runs]
    study_labels = labels_in(runs)
    names = {
        key: names_in(key, [run.labels[key] for run in runs], configs, study_labels)
        for run in runs[:1]
        for key in run.labels
    }
    return [replace(run, names={key: texts[at] for key, texts in names.items()}) for at, run in enumerate(runs)]


def labels_in(runs: Sequence[Run]) -> Labels:
    """Merge the labels of the runs' studies; the first one wins."""
    return Labels({path: text for run in reversed(runs) for path, text in run.study_labels.texts.items()})


def _ranks(values: Sequence[object]) -> list[float]:
    """Return a sort key for each value: the number itself, or else the position of its first appearance."""
    numbers = [finite(value) for value in values]
    if all(number is not None or value in (None, UNSET) for number, value in zip(numbers, values, strict=True)):
        return [-inf if number is None else number for number in numbers]
    places = {key: place for place, key in enumerate(dict.fromkeys(map(as_hashable, values)))}
    return [places[as_hashable(value)] for value in values]


def settings_key(run: Run) -> tuple[Hashable, ...]:
    """Return a key that is equal for runs that differ only in their seed."""
    return tuple(map(as_hashable, run.settings.values()))


def names_of(runs: Sequence[Run]) -> dict[str, str]:
    """Return {differing key: its short name}."""
    return short_names([key for run in runs[:1] for key in run.settings])


def heads_in(runs: Sequence[Run]) -> dict[str, str]:
    """Return {differing key: its column heading}."""
    return column_headings(
        [key for run in runs[:1] for key in run.settings], [run.config for run in runs], labels_in(runs)
    )


Flat = Mapping[str, Any]
"""{dotted key: value}."""


Kind = frozenset[tuple[str, Hashable]]
"""The settings of a run, without its seed, that differ from the first run of its study."""


def studies_below(folder: Path) -> list[Index]:
    """Return the studies below a folder, and the study whose runs the folder holds, if any."""
    studies = {path.parent for path in folder.glob(f"**/{STUDY}")}
    if folder.resolve().name == RUNS and (folder.resolve().parent / STUDY).is_file():
        studies.add(folder.parent if folder.name == RUNS else folder.resolve().parent)
    return [Index.read(study) for study in sorted(studies)]


def study_in(folders: Sequence[Path]) -> Index | None:
    """Return the index of the study that these folders are, or hold in the parts of a job array; else None."""
    if len(folders) == 1 and (folders[0] / STUDY).is_file():
        return Index.read(folders[0])
    found = [(folder, studies_below(folder)) for folder in folders]
    parts = [part for _, studies in found for part in studies]
    names_runs = any((part.folder / RUNS).resolve() == folder.resolve() for folder, below in found for part in below)
    if names_runs or not all(studies for _, studies in found) or not all(part.division for part in parts):
        return None
    first = parts[0]
    for part in parts:
        options = (part.select, part.metrics, part.base.get("federation.rounds"))
        is_same_sweep = options == (first.select, first.metrics, first.base.get("federation.rounds"))
        if not is_same_sweep or part.division.keys().isdisjoint(first.division):
            return None
    return replace(
        first,
        runs={name: point for part in parts for name, point in part.runs.items()},
        other_labels={name: labels for part in parts for name, labels in part.other_labels.items()},
    )


def runs_not_begun(index: Index) -> list[str]:
    return [folder.name for folder in index.folders if not (folder / RESOLVED).is_file()]


def settings_of(index: Index, begun: Mapping[str, Flat]) -> dict[str, dict[str, object]]:
    """Reconstruct {name: tables} of runs that have not begun. The most similar `begun` one resolves "auto" values."""
    not_begun = runs_not_begun(index)
    changed = {
        name: index.unlike.get(name, changed_settings(index.base, _index_settings(index, name)))
        for name in [*not_begun, *begun]
    }
    kinds: dict[Kind, str] = {}
    for name in begun:
        kinds.setdefault(_kind(changed[name]), name)
    tables = {}
    for name in not_begun:
        settings = {**index.base, **changed[name]}
        own_kind = _kind(changed[name])
        if kinds:
            similar = kinds[min(kinds, key=lambda kind: len(kind ^ own_kind))]
            differing = changed_settings({**index.base, **changed[similar]}, settings)
            settings = {**result_affecting_settings(begun[similar]), **differing}
        tables[name] = _nest_keys(settings)
    return tables


def _kind(changed: Flat) -> Kind:
    return frozenset((key, as_hashable(value)) for key, value in changed.items() if key != SEED)


def _index_settings(index: Index, name: str) -> Flat:
    """Return a run's settings from an index without `unlike`. They lack the parameters of a changed component."""
    settings: dict[str, Any] = dict(index.base)
    for key, value in index.runs[name].items():
        settings = {other: each for other, each in settings.items() if not is_within(other, key)}
        part = f"{key}.name" in index.base and not isinstance(value, Mapping)
        settings |= result_affecting_settings({key: {"name": value} if part else value})
    return settings


def _nest_keys(settings: Flat) -> dict[str, object]:
    tables: dict[str, object] = {}
    for path, value in settings.items():
        if value is not None:
            tables = put(tables, path, value)
    return tables


def changed_settings(base: Flat, settings: Flat) -> dict[str, Any]:
    """Return the settings that differ from `base`, with None for missing ones."""
    keys = dict.fromkeys([*settings, *base])
    return {key: settings.get(key) for key in keys if as_hashable(settings.get(key)) != as_hashable(base.get(key))}
