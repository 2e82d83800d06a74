"""The user's project as the processes of a study get it. A fork has it already, and needs only its code frozen."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from fedgen.basics.lazy import lazy_property
from fedgen.clients.project.snapshot import ProjectSnapshot
from fedgen.server.pools.pool import Interrupt
from fedgen.server.pools.project.snapshot import for_experiment, take_snapshot
from fedgen.server.pools.verification.comparison import Trial, Verification, code_to_verify
from fedgen.server.run.backend import uses_cluster
from fedgen.server.store.own_sources import by_value, hash_modules, named_in_main
from fedgen.server.store.pickled_objects import pickle_objects
from fedgen.server.study.preloading import await_preloading
from fedgen.settings.experiment import Experiment


class StudyProject:
    """Takes the snapshot of a study before its first run, and adds the variables once a process needs them.

    Attributes:
        initial_snapshot: The snapshot from the beginning.
        sources: The hashes of the modules' files at that time.
    """

    def __init__(self, experiments: Sequence[Experiment], search_path: Sequence[str]) -> None:
        self._experiments = experiments
        self._search_path = search_path
        self._objects: dict[str, bytes] = {}
        self._verified_code = {""}  # "" stands for an experiment without custom code
        for_cluster = any(map(uses_cluster, experiments))
        self.initial_snapshot = take_snapshot(experiments, search_path, for_cluster, for_forks=not for_cluster)
        self.sources = hash_modules(experiments)

    @lazy_property
    def _snapshot_with_variables(self) -> ProjectSnapshot:
        if not self.initial_snapshot.is_for_forks:
            return self.initial_snapshot
        snapshot = take_snapshot(self._experiments, self._search_path, for_cluster=False)
        return replace(
            snapshot, files={**snapshot.files, **self.initial_snapshot.files}, inputs=self.initial_snapshot.inputs
        )

    def pickle_objects(self, experiments: Sequence[Experiment]) -> None:
        """Pickle the objects of these runs, each of which gets its own copy. Raises SettingError if that fails."""
        self._objects |= pickle_objects(experiments, known=self._objects)

    def snapshot_for(self, experiment: Experiment, inherits_variables: bool) -> ProjectSnapshot:
        snapshot = for_experiment(
            self.initial_snapshot if inherits_variables else self._snapshot_with_variables, experiment
        )
        objects = {held.reference: self._objects[held.reference] for held in experiment.objects}
        return replace(snapshot, main=by_value(named_in_main(experiment)), objects=objects)

    def verify(self, experiment: Experiment, try_there: Trial, interrupt: Interrupt) -> str:
        """Compare a spawned process with this one, once for each set of custom code. See `Verification.compare`."""
        code = code_to_verify(experiment)
        if code in self._verified_code:
            return ""
        self._verified_code.add(code)
        await_preloading()
        return Verification(experiment, interrupt).compare(try_there, self._snapshot_with_variables)
