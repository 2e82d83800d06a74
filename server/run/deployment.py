"""The interface of a deployment, which locates the participants, and its default, a simulation."""

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path

from torch import Tensor

from fedgen import registry
from fedgen.basics.json_types import Json
from fedgen.basics.notes import Topic
from fedgen.data.sample_order import packed_lists
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.data.sample_checks import check_test_categories
from fedgen.federation.notes.collect import notes
from fedgen.federation.notes.function_notes import model_on_cpu_notes
from fedgen.federation.setup.privacy_setup import check_schema_declared
from fedgen.files.atomic import write_bytes
from fedgen.machine.compilation import without_compilation
from fedgen.machine.device import has_gpu
from fedgen.server.memory_plan.cluster_plan import check_cluster
from fedgen.server.memory_plan.memory_check import check_room
from fedgen.server.memory_plan.object_copies import ObjectCopies
from fedgen.server.pools.pool import Interrupt, OnEvent, Pool
from fedgen.server.rounds.loop import Loop
from fedgen.server.rounds.presence import counted_participants
from fedgen.server.rounds.star.local_only import LocalLoop
from fedgen.server.rounds.star.loop import StarLoop
from fedgen.server.run.backend import Backend, backend_of, idle_gpu_notes
from fedgen.server.run.coordinator import coordinator_of
from fedgen.server.run.notes.after_training import notes_after
from fedgen.server.run.notes.earlier_run_checks import problems_with_earlier_runs
from fedgen.server.run.notes.historical_settings import historical_notes
from fedgen.server.run.notes.time_estimate import round_s
from fedgen.server.store import file_names
from fedgen.server.store.checkpoint import RunState
from fedgen.settings.choice import traits_of
from fedgen.settings.experiment import Experiment

Builder = Callable[[Experiment], Federation]
"""A function that builds the coordinator's federation."""

FinalModel = Callable[[], tuple[Tensor, Mapping[str, Json]]]
"""A function that returns the final model [d], and its metrics and privacy guarantee."""


class Deployment:
    """A simulation, whose coordinator holds all samples. Cross-silo runs override what differs for real sites."""

    def loop(self, experiment: Experiment) -> Loop:
        mode, traits = experiment.federation.mode, traits_of(experiment.training.effective_method)
        if traits is not None and (own := registry.loop_for(traits, mode)):
            loop: Loop = own()
            return loop
        if mode == "star":
            return LocalLoop() if traits is not None and traits.local else StarLoop()
        from fedgen.server.rounds.gossip.asynchronous.loop import VirtualTime
        from fedgen.server.rounds.gossip.loop import Gossip

        return Gossip() if experiment.gossip.clock == "rounds" else VirtualTime()

    def plan(self, experiment: Experiment, build: Builder) -> tuple[Experiment, Builder]:
        """Return the effective experiment and its builder for `--check`, without contacting anybody."""
        return experiment, build

    def begin(
        self, experiment: Experiment, check: Callable[[Experiment, Builder], object]
    ) -> tuple[Experiment, Builder]:
        """Return the effective experiment and its builder for a new run. `check` validates a provisional federation."""
        return experiment, coordinator_of

    def resume(self, folder: Path, experiment: Experiment) -> Builder:
        return partial(coordinator_of, is_resumed=True)

    def rebuild(self, folder: Path, experiment: Experiment) -> Federation:
        """Build the federation of a stored run, without contacting anybody; on the host if its GPU is not here."""
        return Federation(experiment, on_host=not has_gpu(experiment.training.device))

    def check(self, federation: Federation, begins: bool) -> None:
        """Raise SettingError if the data or the machines do not allow the run."""
        if not begins or federation.method_traits.own_server:  # whose data and model are unknown
            return
        experiment = federation.experiment
        check_schema_declared(experiment, federation.run_info, federation.method)
        check_test_categories(experiment, federation.dataset)
        if refusals := [problem.message for problem in problems_with_earlier_runs(federation) if problem.refuses]:
            raise SettingError("\n".join(refusals))
        address = experiment.runtime.address or os.environ.get("RAY_ADDRESS", "local")
        if address != "local" and self.backend(federation).name == "ray":
            check_cluster(federation, self.loop(experiment).initial_handles(federation))
        else:
            check_room(federation)

    def check_export(self, folder: Path, experiment: Experiment) -> None:
        """Raise SettingError if the export of a stored run would name rare categories that its user has not chosen."""

    def write_files(self, folder: Path, federation: Federation) -> None:
        """Record in a new run folder who the participants are."""
        if federation.method_traits.own_data:
            return
        shards = packed_lists(federation.client_split.whole, federation.owners, federation.dataset)
        write_bytes(folder / file_names.SHARDS, shards)

    @without_compilation()
    def notes(self, federation: Federation, of_data: bool = True) -> list[str]:
        """Return the notes before the first round, optionally without those that follow from the samples alone."""
        problems = (Topic.EARLIER_RUN.warning(problem.message) for problem in problems_with_earlier_runs(federation))
        about_gpus = filter(None, [federation.probe.gpu_note, *idle_gpu_notes(federation.unresolved)])
        uses_ray = self.backend(federation).name == "ray"
        about_workers = [*model_on_cpu_notes(federation), *ObjectCopies.of(federation).notes()] if uses_ray else []
        historical = historical_notes(federation.unresolved)
        return [*problems, *notes(federation, of_data), *historical, *about_gpus, *about_workers]

    def notes_after(self, federation: Federation, run_state: RunState) -> Sequence[str]:
        return notes_after(federation, run_state.state, counted_participants(federation, run_state))

    def backend(self, federation: Federation) -> Backend:
        """Choose where the coordinator's own tasks run."""
        return backend_of(federation)

    def round_s(self, federation: Federation, backend: Backend, rounds: int) -> float:
        """Estimate the seconds of a round; 0 if that is not possible."""
        return round_s(federation, backend, rounds)

    def connect(
        self,
        federation: Federation,
        interrupt: Interrupt,
        on_event: OnEvent,
        folder: Path,
        doing: Callable[[str], None],
    ) -> Pool | None:
        """Return a pool of remote participants, or None for the backend's. `doing` receives whom it waits for."""
        return None

    def deliver(self, connect: Callable[[], Pool], federation: Federation, describe_model: FinalModel) -> Iterable[str]:
        """Send the final model to the participants, and return a note for each failure."""
        return ()
