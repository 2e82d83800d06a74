"""Reads the runs below some folders, which may be runs, studies, or folders of both.

A run that equals another in settings, data and code is a *repeat*, and only one of them counts. A run is *earlier* if
its study has dropped it: after a sweep over lr = [0.1, 1] is narrowed to [0.1], the run with lr = 1 is an earlier one.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cache
from itertools import compress
from pathlib import Path

from fedgen.basics.json_types import Table
from fedgen.basics.notes import WarningNote
from fedgen.basics.sharing.masking import mask_settings
from fedgen.errors import SettingError
from fedgen.files.keys import get, put
from fedgen.files.shared.outages import find_files, is_file
from fedgen.server.compare.differences import complete_settings, result_affecting_settings, unset_other_modes
from fedgen.server.compare.grouping import group_by, group_equal
from fedgen.server.compare.labels import LABEL, NO_LABELS, Labels
from fedgen.server.compare.placeholders import label_in_study, placeholder_runs
from fedgen.server.compare.requested_settings import (
    RATE,
    automatic_settings,
    read_written,
    requested_settings,
    with_default_scaling_as_true,
)
from fedgen.server.compare.round_means import with_round_means
from fedgen.server.compare.runs import Outnumbered, Run, with_settings
from fedgen.server.compare.shared_errors import without_exception_text
from fedgen.server.formatting import bound_name, finite
from fedgen.server.migrations.corrections import dataset_as_begun, warnings_for_run
from fedgen.server.store.code_identity import CHANGED
from fedgen.server.store.costs import Costs
from fedgen.server.store.file_names import NETWORK, PARTITION, RESOLVED, RUNS, STUDY
from fedgen.server.store.logs import OF_LAST_ROUND
from fedgen.server.store.moved_project import find_moves, with_paths
from fedgen.server.store.script_names import import_paths_in, names_on_import, renamed, script_of
from fedgen.server.store.shown_run import ShownRun
from fedgen.server.store.stored_run import TO_HONEST, Index, StoredRun
from fedgen.server.store.stored_warnings import events_with
from fedgen.server.store.superseded import is_superseded, superseded_privacy
from fedgen.settings.text_encoding import without_encoding


def read_runs(folders: Sequence[Path], sides: Sequence[str] = ()) -> list[Run]:
    """Read each experiment below these folders once, ordered by settings, with the planned runs of studies.

    Runs that a study no longer includes are marked as `earlier`, unless the study's `runs` folder itself is named. The
    keys of the `sides` of heat maps, by default those of the studies, get their own columns, as swept revisions do.
    """
    run_folders: list[Path] = []
    studies: dict[Path, Index] = {}
    current: set[Path] = set()
    for folder in folders:
        is_run = is_file(folder / RESOLVED)
        indexes = [] if is_run else studies_below(folder)
        planned = [path for index in indexes for path in index.folders]
        begun = [folder] if is_run else _runs_below(folder, planned)
        if not begun and not planned:
            raise SettingError(f"{folder} holds no run; name the folder of a run, or one that holds some")
        run_folders += begun
        studies |= {index.folder.resolve(): index for index in indexes}
        current |= {path.resolve() for path in (*begun, *planned)} - _dropped_runs(folder, indexes)
    runs = _merge_repeats(_read_all(dict.fromkeys(run_folders), studies.values()))
    runs += [run for index in studies.values() for run in placeholder_runs(index, runs)]
    sides = sides or [key for study in studies.values() for key in (*study.rows, *study.columns)]
    revisions = [key for study in studies.values() for axis in study.axes for key in axis if key.endswith(".revision")]
    marked = []
    for run in runs:
        is_current = any(path.resolve() in current for path in (run.folder, *run.repeats))
        marked.append(replace(run, earlier=not is_current, asked=(*sides, *revisions)))
    return with_settings(marked)


def studies_below(folder: Path) -> list[Index]:
    """Return the studies below a folder, and the study whose runs the folder holds, if any."""
    studies = {path.parent for path in find_files(folder, STUDY)}
    if folder.resolve().name == RUNS and is_file(folder.resolve().parent / STUDY):
        studies.add(folder.parent if folder.name == RUNS else folder.resolve().parent)
    return [Index.read(study) for study in sorted(studies)]


def study_in(folders: Sequence[Path]) -> Index | None:
    """Return the index of the study that these folders are, or hold in the parts of a job array; else None."""
    if len(folders) == 1 and is_file(folders[0] / STUDY):
        return Index.read(folders[0])
    parts: list[Index] = []
    for folder in folders:
        studies = studies_below(folder)
        if not studies or any(_is_runs_folder(folder, study) for study in studies):
            return None
        parts += studies
    if not all(_are_parts_of_one_sweep(parts[0], part) for part in parts):
        return None
    runs = {name: point for part in parts for name, point in part.runs.items()}
    other_labels = {name: labels for part in parts for name, labels in part.other_labels.items()}
    roles = {name: each for part in parts for name, each in part.roles.items()}
    return replace(parts[0], runs=runs, other_labels=other_labels, roles=roles)


def _are_parts_of_one_sweep(one: Index, other: Index) -> bool:
    has_same_options = (one.select, one.metrics) == (other.select, other.metrics)
    has_same_rounds = one.base.get("federation.rounds") == other.base.get("federation.rounds")
    return has_same_options and has_same_rounds and not one.division.keys().isdisjoint(other.division)


def _is_runs_folder(folder: Path, study: Index) -> bool:
    return folder.resolve() == (study.folder / RUNS).resolve()


def _runs_below(folder: Path, planned: Sequence[Path]) -> list[Path]:
    """Return the run folders below a folder, beginning with the `planned` ones in their order."""
    begun = {file.parent for file in find_files(folder, RESOLVED) if not is_superseded(file, folder)}
    begun.update(path for path in planned if path.is_relative_to(folder) and is_file(path / RESOLVED))
    return [path for path in planned if path in begun] + sorted(begun.difference(planned))


def _dropped_runs(folder: Path, studies: Sequence[Index]) -> set[Path]:
    """Return the runs below a folder that their studies have dropped, or none if it is the folder of a study's runs."""
    studies = [study for study in studies if not _is_runs_folder(folder, study)]
    return {(study.folder / RUNS).resolve() / name for study in studies for name in study.earlier}


def _read_all(folders: Iterable[Path], studies: Iterable[Index]) -> list[Run]:
    """Read the runs, and give each the settings that only others have recorded, and its `identity`."""
    study_of = {folder.resolve(): study for study in studies for folder in study.folders}
    read_superseded = cache(superseded_privacy)
    runs = []
    for folder in folders:
        study = study_of.get(folder.resolve())
        runs.append(replace(_read(folder, study), superseded_privacy=read_superseded(study.folder) if study else {}))
    runs = _with_imported_names(runs)
    configs = complete_settings(_with_rate_origin(runs), [run.data for run in runs])
    return [_with_config(run, config) for run, config in zip(runs, configs, strict=True)]


def _with_imported_names(runs: Sequence[Run]) -> list[Run]:
    """Name a script's components as the runs do that have imported them, so that each has one name."""
    paths_by_run = [import_paths_in(run.config) for run in runs]
    all_paths = set().union(*paths_by_run)
    names_by_run = [
        names_on_import(paths, run.script, all_paths) for run, paths in zip(runs, paths_by_run, strict=True)
    ]
    all_names = {old: new for names in names_by_run for old, new in names.items()}
    return [
        replace(
            run,
            config=renamed(run.config, names),
            written=renamed(run.written, names),
            study_labels=Labels(renamed(run.study_labels.texts, all_names)),
        )
        for run, names in zip(runs, names_by_run, strict=True)
    ]


def _with_rate_origin(runs: Sequence[Run]) -> list[Mapping[str, object]]:
    """Return the settings of the runs, where `measure_lr` says what SPSA did if any run has the formula's rate.

    Version 0.5 stored only the rate that the formula gave, which reads as an explicit one with the default `true`.
    """
    uses_spsa = [get(run.config, "training.method.name") == "spsa" for run in runs]
    if not any(RATE in run.automatic and get(run.config, RATE) != "auto" for run in compress(runs, uses_spsa)):
        return [run.config for run in runs]
    return [
        put(run.config, "training.method.measure_lr", get(run.config, RATE) == "auto") if is_spsa else run.config
        for run, is_spsa in zip(runs, uses_spsa, strict=True)
    ]


def _read(folder: Path, study: Index | None) -> Run:
    stored = ShownRun(folder)
    config = with_default_scaling_as_true(without_encoding(stored.config), stored)
    if dataset := get(config, "data.dataset"):
        config = put(config, "data.dataset", dataset_as_begun(stored, dataset))
    if stretched_from := stored.stretched_from:  # it differs from a run that was planned for all its rounds
        config = put(config, "federation.earlier_rounds", stretched_from)
    if study is not None:  # the study may have relabelled the run since it began, or have read its data elsewhere
        name = folder.resolve().name
        config = put(config, LABEL, label_in_study(study, name, get(config, LABEL)))
        planned = study.settings_of(name)
        config = _with_planned_names(with_paths(config, find_moves(config, planned)), planned)
    metrics = {name: number for name, value in stored.metrics.items() if (number := finite(value)) is not None}
    run = Run(
        folder=folder,
        name=stored.name,
        state=stored.state,
        message=str(stored.result.get("message") or ""),
        config=mask_settings(config),
        metrics=metrics | stored.measurements,
        leading=stored.leading,
        units=stored.units,
        points=stored.points,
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
        mostly_rejected=any(
            last.clients.rejected + last.clients.failed > last.clients.admitted for last in stored.records[-1:]
        ),
        honest_rejected=stored.honest_rejected,
        auto_rule=stored.auto_rule,
        requested=requested_settings(stored),
        written=read_written(stored),
        has_stop_event=any(map(stored.has_event, OF_LAST_ROUND)),
        automatic=automatic_settings(stored),
        further_hashes=_further_hashes(stored),
        evaluations=_scheduled_evaluations(stored),
        warnings=tuple(dict.fromkeys((*map(_shareable, stored.warnings), *warnings_for_run(folder)))),
        initial_weights=str(stored.environment.get("initial_weights") or ""),
        logged=stored.logged,
        logged_rounds=tuple(record.round for record in stored.records),
        may_have_shared=study is not None and folder.resolve().name not in study.lone_runs,
        script=script_of(stored.environment),
    )
    return with_round_means(run, TO_HONEST)


def _shareable(warning: WarningNote) -> WarningNote:
    return WarningNote(without_exception_text(warning), warning.topic, warning.settings)


def _with_planned_names(config: Table, planned: Mapping[str, object]) -> Table:
    """Restore the names of attackers and classes, which a run stores as numbers."""
    for key in ("byzantine.clients", "byzantine.attack.source", "byzantine.attack.target"):
        value = planned.get(key)
        if any(isinstance(each, str) for each in (value if isinstance(value, list) else [value])):
            config = put(config, key, value)
    return config


def _data_hash(stored: StoredRun) -> str:
    """Return a hash of the samples. It includes the sample counts of sites, and a graph from a file."""
    sha256 = str(get(stored.environment, "data.sha256"))
    if get(stored.config, "gossip.topology.name") == "file":
        sha256 += f" {stored.contents(NETWORK).get('sha256')}"
    cross_silo = get(stored.config, "data.dataset.name") == "sites"
    return f"{sha256} {stored.contents(PARTITION).get('samples')}" if cross_silo else sha256


def _further_hashes(stored: StoredRun) -> dict[str, str]:
    models = get(stored.environment, "pretrained.models", [])
    hashes = {f"{model['name']}/{file}": value for model in models for file, value in model["sha256"].items()}
    all_samples = get(stored.environment, "data.all_samples_sha256")
    return hashes | {"samples": all_samples} if all_samples else hashes


def outnumbered_in(folder: Path, config: Mapping[str, object]) -> Outnumbered | None:
    """Read a run's `bound_broken` events, or return None."""
    if get(config, "byzantine.clients") in (None, 0, []):
        return None
    try:
        events = events_with(folder, b'"bound_broken"')
        excesses = [(int(event["byzantine"]), int(event["f"])) for event in events if event["event"] == "bound_broken"]
    except ValueError, KeyError, TypeError:
        return None
    if not excesses:
        return None
    most, _ = max(excesses)
    _, f = excesses[0]
    return Outnumbered(len(excesses), most, f, bound_name(events[0]))


def _scheduled_evaluations(stored: StoredRun) -> tuple[int, ...]:
    """Return the evaluated rounds, without the last one of a shorter plan that the run has continued."""
    rounds = [record.round for record in stored.records if record.evaluated]
    interval = stored.setting("federation", "evaluate_every")
    interval = interval if isinstance(interval, int) else 1
    always_evaluated = (*rounds[-1:], stored.setting("byzantine", "stop"))
    return tuple(round for round in rounds if (round + 1) % interval == 0 or round in always_evaluated)


def _with_config(run: Run, config: Mapping[str, object]) -> Run:
    """Give a run these settings, and an identity of settings and data."""
    decides_result = [result_affecting_settings(unset_other_modes(config)), run.data]
    return replace(run, config=config, identity=json.dumps(decides_result, sort_keys=True, default=str))


def _merge_repeats(runs: Sequence[Run]) -> list[Run]:
    """Keep one run per experiment, preferably the last completed one, because repeating a seed adds no information."""
    merged = []
    for same_settings in group_by(runs, lambda run: run.identity).values():
        for repeats in group_equal(same_settings, _is_repeat):
            usable = [run for run in repeats if run.is_usable]
            kept = (usable or repeats)[-1]
            others = [run for run in repeats if run is not kept]
            unlike = [run for run in others if (run.metrics_unlike(kept) if run.is_usable else run.state == "failed")]
            other_results = tuple(unlike) if usable else ()
            merged.append(replace(kept, repeats=tuple(run.folder for run in others), other_results=other_results))
    return merged


def _is_repeat(run: Run, other: Run) -> bool:
    changes = run.code.changes_to(other.code)
    return not (changes.changed or changes.guesses or run.has_other_inputs_than(other))
