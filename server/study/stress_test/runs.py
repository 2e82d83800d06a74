"""Executes the cases of a stress test as a study, and knows the warnings that they provoke on purpose.

A *case* is a pair (rule, attack), and has one run per seed.
"""

from collections.abc import Mapping
from copy import deepcopy
from dataclasses import dataclass, replace
from pathlib import Path

from fedgen.basics.json_types import Table
from fedgen.basics.notes import Topic, WarningNote
from fedgen.custom.objects import rename_references
from fedgen.errors import FedgenError
from fedgen.files.keys import get
from fedgen.server.compare.labels import LABEL
from fedgen.server.compare.reading import read_runs
from fedgen.server.compare.run_warnings import BAD_OUTCOME_TOPICS
from fedgen.server.compare.runs import Run
from fedgen.server.compare.stress_test.criteria import ATTACK_FREE, HONEST_ONLY
from fedgen.server.compare.stress_test.result import UNDEFENDED
from fedgen.server.screen.study_view import StudyView
from fedgen.server.study.live_warnings import without_expected
from fedgen.server.study.planning.plan import compute_run_id
from fedgen.server.study.planning.sweep_settings import SEED
from fedgen.server.study.reuse.matching import StoredRuns
from fedgen.server.study.reuse.stored_references import stored_references
from fedgen.server.study.runner import StudyOptions
from fedgen.server.study.stress_test.suite import MEAN_SETTINGS, NO_RULE, Case
from fedgen.server.study.study import Study
from fedgen.server.study.sweep import run_sweep
from fedgen.settings.parsing import experiment_of


@dataclass(frozen=True)
class CaseRunner:
    """Executes cases with all `seeds`, as a study of the experiment `tables` in `folder`."""

    tables: Table
    source: str
    seeds: list[int]
    folder: Path
    options: StudyOptions
    view: StudyView

    def run(
        self, cases: Mapping[Case, Table], hides_test_metrics: bool, hides_all_warnings: bool = False
    ) -> tuple[Study, dict[Case, list[Run]]]:
        """Return the study and the runs of each case, given its dotted settings. Equal cases share their runs."""
        stored = StoredRuns(self.folder)
        ids = {case: self._run_ids(case, settings, stored) for case, settings in cases.items()}
        points = [{"label": _label(*case), **settings} for case, settings in cases.items()]
        tables = {**self.tables, "sweep": {"list": points, "seeds": self.seeds}}
        is_expected = _is_any_warning if hides_all_warnings else is_provoked  # expected warnings are not shown
        options = replace(self.options, hides_test_metrics=hides_test_metrics, is_expected=is_expected)
        study = run_sweep(tables, self.source, self.folder, options, self.view)
        runs_by_id = _runs_by_id(study)
        runs = {}
        for case, run_ids in ids.items():
            # The runs lose only the warnings about the trigger, as scoring needs the other provoked ones.
            runs[case] = [without_expected(runs_by_id[run_id], _is_about_trigger) for run_id in run_ids]
        return study, runs

    def run_attack_free_app(self) -> list[Run]:
        """Run the baseline that reveals a Flower app's cohorts. Its warnings are shown later, with all others."""
        case = (NO_RULE, ATTACK_FREE)
        settings = MEAN_SETTINGS | {"byzantine.attack": "none", "byzantine.clients": 0}
        _, runs = self.run({case: settings}, hides_test_metrics=True, hides_all_warnings=True)
        for run in runs[case]:
            if not run.is_usable:
                raise FedgenError(f"the app does not run without an attack: {run.message}")
        return runs[case]

    def _run_ids(self, case: Case, settings: Table, stored: StoredRuns) -> list[str]:
        """Return the id that the study will give the case's run for each seed, by which that run is found later."""
        rule, _ = case
        where = self.source if rule == NO_RULE else f"{self.source}, rule {rule}"
        references = stored_references(self.folder, [self.tables, settings], self.options)
        tables, settings = rename_references((self.tables, settings), references)
        ids = []
        for seed in self.seeds:
            experiment = experiment_of(deepcopy(tables), where, deepcopy({**settings, SEED: seed}))
            as_stored = stored.experiment_as_stored(experiment, swept=settings)
            ids.append(compute_run_id(as_stored, experiment.federation.rounds))
        return ids


def _label(rule: str, attack: str) -> str:
    is_baseline = attack in (ATTACK_FREE, HONEST_ONLY)
    if is_baseline:
        return attack
    return f"{UNDEFENDED if rule == NO_RULE else rule}, {attack}"


def _runs_by_id(study: Study) -> dict[str, Run]:
    """Return the runs by their ids, with which the names of their folders end."""
    # A run's `repeats` are other folders that hold the same run.
    runs = read_runs([study.folder])  # unlike those of `study`, they have accuracies as fractions
    by_name = {folder.name: run for run in runs for folder in (run.folder, *run.repeats)}
    by_id = {name.rpartition("-")[2]: run for name, run in by_name.items()}
    for run_id, name in study.index.longer.items():  # runs that were continued in the folder of their first id
        if name in by_name:
            by_id[run_id] = by_name[name]
    return by_id


def _is_any_warning(config: Mapping[str, object], warning: WarningNote) -> bool:
    return True


def is_provoked(config: Mapping[str, object], warning: WarningNote) -> bool:
    """Return whether a warning is about what the test does on purpose, or about the harm that its table shows."""
    has_attackers = get(config, "byzantine.clients")
    if not has_attackers:
        return _is_about_trigger(config, warning)
    if warning.topic == Topic.UNDEFENDED:
        return True
    is_attacked = get(config, LABEL) != HONEST_ONLY  # in that baseline, all updates of attackers are discarded
    return is_attacked and warning.topic in BAD_OUTCOME_TOPICS


def _is_about_trigger(config: Mapping[str, object], warning: WarningNote) -> bool:
    """Return whether a warning is about the attack's settings in a run without attackers.

    Such a baseline names a backdoor only to measure how often its trigger succeeds on a clean model.
    """
    return not get(config, "byzantine.clients") and any(key.startswith("byzantine.") for key in warning.settings)
