"""Compares the stored runs of a study with the current code and data, and decides what happens to those that differ.

A changed run is refused, unless `rerun_changed` repeats it or `accept_code` keeps it. What is *unknown*, because it
cannot be hashed, only gets a note. So does a changed file that the run was not seen to read, unless it gives the model
other weights. Only the runs that the command plans are compared.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from fedgen import registry
from fedgen.basics.notes import Topic, WarningNote
from fedgen.custom.origin import names_custom_code
from fedgen.errors import MOST_SHOWN, SettingError
from fedgen.federation.samples import reusing_data
from fedgen.federation.trials.input_trial import has_custom_networks
from fedgen.files.atomic import write_json
from fedgen.files.shared.outages import is_file
from fedgen.machine.process import restoring_torch_settings
from fedgen.server.formatting import format_count, join_words
from fedgen.server.run.coordinator import preparing_on_worker
from fedgen.server.run.loop_choice import deployment_of
from fedgen.server.run.resuming.code_changes import CurrentCode
from fedgen.server.run.resuming.model_changes import LoadedWeights, check_shapes
from fedgen.server.run.resuming.run_record import Recorded
from fedgen.server.store import file_names
from fedgen.server.store.code_identity import (
    ACCEPTED,
    OTHER_COMMAND_LINE,
    CodeChanges,
    CodeIdentity,
    is_accepted,
    without_accepted_guesses,
)
from fedgen.server.store.run_folder import read_object
from fedgen.server.store.stored_run import Index, StoredRun
from fedgen.server.store.superseded import next_destination
from fedgen.server.study.execution.process_loop import settings_for_resume
from fedgen.server.study.planning.plan import PlannedRun
from fedgen.server.study.reuse.changed_data import DataCheck
from fedgen.server.study.reuse.earlier_runs import RERUN_CHANGED, USE_ANOTHER_FOLDER, begun_folders
from fedgen.settings.experiment import Experiment


@dataclass
class RunComparison:
    """How the planned runs of a study differ from its stored ones. All mappings are by the name of the run.

    Attributes:
        folder: The folder of the study.
        for_new_run: The identity of the current code, for a run that begins.
        for_stored_run: The same in the form of each stored run's record.
        changed_code: What has changed in the code, variables and input files of a run.
        changed_data: What has changed in its samples, graph or pretrained weights.
        guesses: The changed files that its code names, but that it was not seen to read.
        unknown: All that could not be compared.
        other_versions: The packages of which a run had another version.
        other_command_line: The runs whose code parses the command line, and that began with another one.
        faults: The corrected faults with which stored runs have read their samples.
    """

    folder: Path
    for_new_run: dict[str, CodeIdentity] = field(default_factory=dict)
    for_stored_run: dict[str, CodeIdentity] = field(default_factory=dict)
    changed_code: dict[str, CodeChanges] = field(default_factory=dict)
    changed_data: dict[str, str] = field(default_factory=dict)
    guesses: dict[str, frozenset[str]] = field(default_factory=dict)
    unknown: frozenset[str] = frozenset()
    other_versions: dict[str, set[str]] = field(default_factory=dict)
    other_command_line: list[str] = field(default_factory=list)
    faults: set[str] = field(default_factory=set)

    @classmethod
    def of(cls, index: Index, runs: Sequence[PlannedRun]) -> RunComparison:
        comparison = cls(index.folder)
        current = CurrentCode()
        written = _files_written_by_runs(index)
        stored_runs = []
        found_changes = {}
        for run in runs:
            folder = index.folder / file_names.RUNS / run.name
            comparison.for_new_run[run.name] = current.identity(run.experiment, folder)
            if is_file(folder / file_names.RESOLVED):
                stored = StoredRun(folder, strict=True)
                variables = index.variables.get(run.name, {})
                found_changes[run.name] = comparison._compare_code(run, stored, current, variables, written)
                stored_runs.append((run, stored))
        # The models and the data come last, as loading them may change variables of the user's.
        loaded_weights = LoadedWeights()
        for run, stored in stored_runs:
            comparison._note_changes(run, stored, found_changes[run.name], loaded_weights)
        data_check = DataCheck(since=comparison._since)
        with reusing_data():
            changes = {run.name: data_check.describe_change(run, stored) for run, stored in stored_runs}
            data_check.check_readers(index, runs)
        comparison.changed_data = {name: change for name, change in changes.items() if change}
        comparison.unknown |= data_check.unknown
        comparison.faults = data_check.faults
        return comparison

    def _compare_code(
        self,
        run: PlannedRun,
        stored: StoredRun,
        current: CurrentCode,
        variables_in_index: Mapping[str, str],
        written: Mapping[str, str],
    ) -> CodeChanges:
        before = replace(stored.code, variables=stored.code.variables or variables_in_index)
        if before.inputs is not None:
            before = replace(before, inputs=replace(before.inputs, written=written))
        now = current.with_input_files(current.identity(run.experiment, stored.folder, like=before), run.experiment)
        self.for_stored_run[run.name] = now
        if versions := before.other_versions(now):
            self.other_versions[run.name] = versions
        return without_accepted_guesses(before.changes_to(now), now, stored.environment, stored.folder)

    def _note_changes(self, run: PlannedRun, stored: StoredRun, changes: CodeChanges, weights: LoadedWeights) -> None:
        now = self.for_stored_run[run.name]
        now, changes = weights.compare(run.experiment, stored.folder, stored.environment, now, changes)
        self.for_stored_run[run.name] = now
        self.unknown |= changes.unknown - {OTHER_COMMAND_LINE}
        if changes.changed and not is_accepted(now, stored.environment, stored.folder):
            self.changed_code[run.name] = changes
        if changes.guesses:
            self.guesses[run.name] = changes.guesses
        if OTHER_COMMAND_LINE in changes.unknown:
            self.other_command_line.append(run.name)

    @property
    def _since(self) -> str:
        return f"the runs in {self.folder} were made"

    @property
    def reasons(self) -> dict[str, str]:
        """What has changed, for each run that differs."""
        of_code = {name: changes.describe_changed(self._since) for name, changes in self.changed_code.items()}
        return of_code | self.changed_data

    def identities(self, superseded: Collection[str]) -> dict[str, CodeIdentity]:
        """Return the identity that each run records when it begins or continues."""
        return self.for_new_run | {name: code for name, code in self.for_stored_run.items() if name not in superseded}

    def check_unchanged(self, accepts_code: bool) -> None:
        """Raise SettingError if the data or, unless it is accepted, the code of a run has changed."""
        if self.changed_data:
            change = "; ".join(dict.fromkeys(self.changed_data.values()))
            affected = self._describe_runs(self.changed_data)
            raise SettingError(f"{change}; this affects {affected}; {RERUN_CHANGED}, or {USE_ANOTHER_FOLDER}")
        if self.changed_code and not accepts_code:
            raise SettingError(
                f"{self._describe_code_changes()}; this affects {self._describe_runs(self.changed_code)}; "
                f"{RERUN_CHANGED}, keep them with --accept-code (accept_code=True), or {USE_ANOTHER_FOLDER}"
            )

    def check_acceptable(self, runs: Sequence[PlannedRun]) -> None:
        """Raise SettingError if changed code gives a run's trained tensors other shapes. Each model is built once."""
        by_model = {
            run.experiment.model_dump_json(include={"model": True, "data": {"dataset"}}): run
            for run in runs
            if run.name in self.changed_code and _has_custom_model(run.experiment)
        }
        for run in by_model.values():
            recorded = Recorded.read(self.folder / file_names.RUNS / run.name)
            experiment = recorded.experiment(settings_for_resume(run.experiment, recorded.folder))
            with restoring_torch_settings(), preparing_on_worker(experiment):
                federation = deployment_of(experiment).rebuild(recorded.folder, experiment)
                check_shapes(
                    federation, recorded.folder, recorded.environment, f"{RERUN_CHANGED}, or {USE_ANOTHER_FOLDER}"
                )

    def acceptance_warnings(self) -> list[WarningNote]:
        """Name the changes for which `accept_code` keeps runs."""
        if not self.changed_code:
            return []
        return [
            Topic.STUDY.warning(
                f"{self._describe_code_changes()}; accept_code keeps the results of the earlier code for "
                f"{self._describe_runs(self.changed_code)}. This is recorded, so leave accept_code out from now on"
            )
        ]

    def record_acceptance(self) -> None:
        """Note in each run with changed code or guesses that it also stands for the current code."""
        for name in self.changed_code.keys() | self.guesses.keys():
            path = self.folder / file_names.RUNS / name / file_names.ENVIRONMENT
            write_json(path, {**read_object(path), ACCEPTED: self.for_stored_run[name].record()})

    def unknown_notes(self) -> list[WarningNote]:
        """Say what could not be compared, if any stored run is kept."""
        if not self.unknown or self.for_stored_run.keys() <= self.reasons.keys():
            return []
        unknown = CodeChanges(unknown=self.unknown).describe_unknown()
        text = f"the runs in {self.folder} are reused, but {unknown}; if it has changed, {USE_ANOTHER_FOLDER}"
        return [Topic.UNCHECKED.warning(text)]

    def kept_run_warnings(self, superseded: Collection[str]) -> list[WarningNote]:
        """Warn of the changes that repeat no run: of guessed files, the versions of packages and the command line."""
        warnings = []
        remedy = f"if that affects their results, {USE_ANOTHER_FOLDER}"
        if kept := [name for name in self.guesses if name not in superseded]:
            files = CodeChanges(guesses=frozenset(file for name in kept for file in self.guesses[name]))
            warnings.append(f"{files.describe_guesses(self._since)}; {remedy} to repeat them")
        if kept := [name for name in self.other_versions if name not in superseded]:
            versions = join_words(sorted({each for name in kept for each in self.other_versions[name]}))
            warnings.append(f"the study keeps {_name_runs(kept)}, made with {versions}; {remedy}")
        if kept := [name for name in self.other_command_line if name not in superseded]:
            warnings.append(
                f"your code parses the command line itself, and the study keeps {_name_runs(kept)}, made "
                f"with another command line; {remedy}"
            )
        corrected = (f"stored runs began with a fault that is now corrected: {each}" for each in sorted(self.faults))
        return [
            *map(Topic.UNCHECKED.warning, warnings),
            *(Topic.CORRECTED.warning(f"{text}; to repeat them, {USE_ANOTHER_FOLDER}") for text in corrected),
        ]

    def _describe_code_changes(self) -> str:
        all_changes = CodeChanges()
        for changes in self.changed_code.values():
            all_changes |= changes
        return all_changes.describe_changed(self._since)

    def _describe_runs(self, changed: Mapping[str, object]) -> str:
        """Count and name runs, as in "6 of the 24 stored runs, such as rule=ours,seed=0-3fa9c1d2e4"."""
        example = f"{'such as ' if len(changed) > 1 else ''}{next(iter(changed))}"
        return f"{len(changed)} of {format_count(len(self.for_stored_run), 'stored run')} ({example})"


def _has_custom_model(experiment: Experiment) -> bool:
    name = experiment.model.name
    return names_custom_code(name) or bool(registry.registered_by_user({name})) or has_custom_networks(experiment)


def _files_written_by_runs(index: Index) -> dict[str, str]:
    """Return the `NamedInputs.written` of all runs of a study, as one run may write a file that all of them name."""
    records = (StoredRun(folder).code.inputs for folder in begun_folders(index))
    return {name: pattern for inputs in records if inputs for name, pattern in inputs.written.items()}


def _first_of(names: list[str]) -> list[str]:
    return names if len(names) <= MOST_SHOWN + 1 else [*names[:MOST_SHOWN], f"{len(names) - MOST_SHOWN} more"]


def _name_runs(names: list[str]) -> str:
    return f"{format_count(len(names), 'run')} ({join_words(_first_of(names))})"


def announce_repeats(folder: Path, reasons: Mapping[str, str]) -> list[str]:
    """Say which runs are superseded and why, given {run: reason}."""
    names_by_reason = defaultdict[str, list[str]](list)
    for name, reason in reasons.items():
        names_by_reason[reason].append(name)
    notes: list[str] = []
    for reason, names in names_by_reason.items():
        notes.append(f"{reason}; moving {format_count(len(names), 'run')} to {next_destination(folder)}")
        notes += [f"superseded: {name}" for name in _first_of(names)]
    return notes


def privacy_warnings(index: Index, superseded: Collection[str], runs: Sequence[PlannedRun]) -> list[WarningNote]:
    """Warn if new runs take the place of private ones: of those that are superseded, or that this command drops."""
    home = index.folder / file_names.RUNS
    has_new_runs = not all(is_file(home / run.name / file_names.RESOLVED) for run in runs)
    is_stored = is_file(index.folder / file_names.STUDY)
    dropped = {*index.earlier} - {*Index.read(index.folder).earlier} if is_stored and has_new_runs else set()
    count = sum(is_file(home / name / file_names.PRIVACY) for name in {*superseded, *dropped})
    text = (
        f"replacing {format_count(count, 'private run')} spends privacy again, as all earlier runs still count in the "
        "epsilon of the study; to spend less, develop your code on public data"
    )
    return [Topic.PRIVACY_COST.warning(text)] if count else []
