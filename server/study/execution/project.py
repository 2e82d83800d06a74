"""Gives the processes of a study the user's *project*: the custom code, with its variables and Python objects.

A *snapshot* of the project is taken when the study starts, so that editing a file does not affect the later runs.
A forked process inherits the variables of the user's modules, and needs only their code. A spawned process or a Ray
worker needs the variables too. These may be large, so they are collected only when such a process needs them.
"""

import shutil
import tempfile
import weakref
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path

from fedgen.clients.project.snapshot import ProjectSnapshot
from fedgen.server.pools.pool import Interrupt
from fedgen.server.pools.project.snapshot import for_experiment, take_snapshot
from fedgen.server.pools.verification.comparison import Trial, Verification, code_to_verify
from fedgen.server.run.backend import uses_cluster
from fedgen.server.store.own_sources import by_value, named_in_main
from fedgen.server.store.pickled_objects import pickle_objects
from fedgen.server.study.execution.preloading import await_preloading
from fedgen.settings.experiment import Experiment


class StudyProject:
    """The project of all `experiments` of a study. `search_path` has the folders of the user's modules.

    Attributes:
        initial_snapshot: The snapshot from the study's start. It has variables only if a run uses a cluster.
    """

    def __init__(self, experiments: Sequence[Experiment], search_path: Sequence[str]) -> None:
        self._experiments = experiments
        self._search_path = search_path
        self._pickled_objects: dict[str, bytes] = {}  # by the references with which settings name them
        self._verified_code: set[str] = set()
        for_cluster = any(map(uses_cluster, experiments))
        self.initial_snapshot = take_snapshot(experiments, search_path, for_cluster, for_forks=not for_cluster)

    @cached_property
    def _snapshot_with_variables(self) -> ProjectSnapshot:
        """A snapshot with the variables, whose files are still those from the study's start."""
        initial = self.initial_snapshot
        has_variables = not initial.is_for_forks
        if has_variables:
            return initial
        current = take_snapshot(self._experiments, self._search_path, for_cluster=False)
        return replace(current, files={**current.files, **initial.files}, inputs=initial.inputs)

    @cached_property
    def verdict_folder(self) -> Path:
        """A private folder for the results of the runs' comparisons with workers, which is removed with this object."""
        folder = tempfile.mkdtemp(prefix="fedgen-verdicts-")
        weakref.finalize(self, shutil.rmtree, folder, ignore_errors=True)
        return Path(folder)

    def pickle_objects(self, experiments: Sequence[Experiment]) -> None:
        """Pickle the objects of these runs, each of which gets its own copy. Raises SettingError if that fails."""
        self._pickled_objects |= pickle_objects(experiments, known=self._pickled_objects)

    def snapshot_for(self, experiment: Experiment, inherits_variables: bool) -> ProjectSnapshot:
        """Return what a process installs for one run, whose objects `pickle_objects` must have pickled."""
        study_snapshot = self.initial_snapshot if inherits_variables else self._snapshot_with_variables
        run_snapshot = for_experiment(study_snapshot, experiment)
        objects = {held.reference: self._pickled_objects[held.reference] for held in experiment.objects}
        # Another process cannot import what a script or notebook defines, so that is pickled with its code.
        script_definitions = by_value(named_in_main(experiment))
        return replace(run_snapshot, main=script_definitions, objects=objects)

    def verify(self, experiment: Experiment, run_trial_in_process: Trial, interrupt: Interrupt) -> str:
        """Check that custom code gives the same results in a spawned process as here. Return a note, or "".

        Runs with the same custom code are checked only once. Raises WorkerDiffers if the results differ.
        """
        code = code_to_verify(experiment)
        if not code or code in self._verified_code:
            return ""
        self._verified_code.add(code)
        await_preloading()  # lets the imports in the background finish first
        return Verification(experiment, interrupt).compare(run_trial_in_process, self._snapshot_with_variables)
