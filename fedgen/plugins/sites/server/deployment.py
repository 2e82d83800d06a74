"""The interface of cross-silo runs to the rest of fedgen."""

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from fedgen.errors import SettingError
from fedgen.evaluation.metric_names import MetricName
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.files.atomic import write_json
from fedgen.plugins.sites.server.answers import ActivityCallback
from fedgen.plugins.sites.server.gossip import EncryptedGossip
from fedgen.plugins.sites.server.participation import (
    Participation,
    Proposal,
    check_categories_of_run,
    participation_of,
    server_federation_of,
)
from fedgen.plugins.sites.server.star import SiteStar
from fedgen.server.memory_plan.memory_check import check_room
from fedgen.server.metric_directions import directions
from fedgen.server.pools.pool import Interrupt, OnEvent, Pool
from fedgen.server.rounds.loop import Loop
from fedgen.server.run.backend import Backend
from fedgen.server.run.deployment import Builder, Deployment, FinalModel
from fedgen.server.run.notes.historical_settings import historical_notes
from fedgen.server.store import file_names
from fedgen.server.store.checkpoint import RunState
from fedgen.settings.experiment import Experiment


class CrossSilo(Deployment):
    """Real sites, which keep their samples and their client state."""

    sites: Participation
    _remarks: Sequence[str] = ()

    def loop(self, experiment: Experiment) -> Loop:
        return SiteStar() if experiment.federation.mode == "star" else EncryptedGossip()

    def plan(self, experiment: Experiment, build: Builder) -> tuple[Experiment, Builder]:
        proposal = Proposal.of(experiment)
        return proposal.experiment, proposal.federation

    def begin(
        self, experiment: Experiment, check: Callable[[Experiment, Builder], object]
    ) -> tuple[Experiment, Builder]:
        proposal = Proposal.of(experiment)
        check(proposal.experiment, proposal.federation)
        return proposal.experiment, self._adopt(proposal.joined())

    def resume(self, folder: Path, experiment: Experiment) -> Builder:
        return self._adopt(participation_of(folder, experiment))

    def _adopt(self, sites: Participation) -> Builder:
        self.sites, self._remarks = sites, sites.roster.remarks
        return sites.federation

    def rebuild(self, folder: Path, experiment: Experiment) -> Federation:
        return server_federation_of(folder, experiment)

    def check(self, federation: Federation, begins: bool) -> None:
        if begins:
            check_room(federation)
        metric = federation.experiment.federation.stop.on
        splits = {MetricName.of(name).split for name in directions(federation)} if metric else ()
        if metric and MetricName.of(metric).split == "validation" and "validation" not in splits:
            raise SettingError(f"federation.stop.on = {metric!r} needs samples: name validation in the file of --sites")

    def check_export(self, folder: Path, experiment: Experiment) -> None:
        check_categories_of_run(folder, experiment)

    def write_files(self, folder: Path, federation: Federation) -> None:
        write_json(folder / file_names.SITES, self.sites.record())

    def notes(self, federation: Federation, of_data: bool = True) -> list[str]:
        sentences = [
            *notes(federation, of_data, of_training_samples=False),
            *historical_notes(federation.unresolved),
            "the participants' own files are in the place of data.dataset, data.partition and data.feature_skew, and "
            "samples for validation are those that the file of --sites names",
        ]
        if federation.evaluator_client_state:
            sentences.append("the trained parameters stay with the participants, so the server evaluates none of them")
        return [*sentences, *self._remarks]

    def notes_after(self, federation: Federation, run_state: RunState) -> Sequence[str]:
        return ()

    def backend(self, federation: Federation) -> Backend:
        return Backend("serial")

    def round_s(self, federation: Federation, backend: Backend, rounds: int) -> float:
        return 0.0

    def connect(
        self, federation: Federation, interrupt: Interrupt, on_event: OnEvent, folder: Path, doing: ActivityCallback
    ) -> Pool:
        return self.sites.pool(federation, interrupt, on_event, folder, doing)

    def deliver(self, connect: Callable[[], Pool], federation: Federation, describe_model: FinalModel) -> Iterable[str]:
        pool = connect()
        return (
            ()
            if federation.experiment.federation.mode == "gossip"
            else self.sites.distribute_model(pool, federation, *describe_model())
        )
