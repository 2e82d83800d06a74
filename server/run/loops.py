"""Chooses the loop for an experiment and its sites, and checks that the loop can run it."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from fedgen.amounts import human_bytes
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.causality import check_causal
from fedgen.federation.checks import check_test_categories
from fedgen.federation.pretrained import check_has_no_adapter
from fedgen.federation.resolve import check_nothing_read_off
from fedgen.federation.standardising import check_normalised_once
from fedgen.server.pools.limits import free_bytes
from fedgen.server.rounds.flooding import Flooding
from fedgen.server.rounds.gossip import Gossip
from fedgen.server.rounds.loop import Loop
from fedgen.server.rounds.star import Star
from fedgen.server.rounds.virtual_time import VirtualTime
from fedgen.server.run.backend import backend_of, coordinator_of
from fedgen.server.run.best_round import stopping_of
from fedgen.server.run.cluster_plan import check_cluster
from fedgen.settings.choice import replicated
from fedgen.settings.combinations import Stage
from fedgen.settings.conflicts import check_combinations
from fedgen.settings.experiment import Experiment

if TYPE_CHECKING:
    from fedgen.server.sites.participation import Participation


@dataclass(frozen=True)
class ModelMemory:
    """What a round holds at once of every participant: `copies` rows of `row_bytes` for sure, `usual` at its peak.

    setting: what says how many participants there are.
    """

    setting: str
    participants: int
    row_bytes: int
    copies: int
    usual: int


def check_room(federation: Federation) -> None:
    """Raises SettingError where a round surely needs more memory than is free, with the largest size that fits.

    A run on a cluster is checked against its nodes.
    """
    address = federation.experiment.runtime.address or os.environ.get("RAY_ADDRESS", "local")
    if address != "local" and not federation.experiment.apart and backend_of(federation).name == "ray":
        check_cluster(federation, loop_of(federation.experiment).initial_handles(federation))
        return
    memory = _model_memory(federation)
    if memory is None:
        return
    needed = memory.copies * memory.participants * memory.row_bytes
    free = free_bytes()
    if free is None or needed <= free:
        return
    fits = free // (memory.usual * memory.row_bytes)
    raise SettingError(
        f"{memory.setting} asks for {memory.participants} models of {human_bytes(memory.row_bytes)} in memory, "
        f"{memory.copies} times in a round: {human_bytes(needed)}, and {human_bytes(free)} are free; "
        + (f"at most {fits} fit" if fits else "choose a smaller model")
    )


def _model_memory(federation: Federation) -> ModelMemory | None:
    """None where blocks of clients are added up as they come."""
    experiment, method = federation.experiment, federation.method
    if experiment.federation.mode == "gossip":
        model_bytes = method.layout.size * method.layout.dtype.itemsize
        if "model" in federation.common_state:
            return None
        return ModelMemory("data.clients", experiment.data.clients, model_bytes, copies=2, usual=7)
    if federation.rule.linear and not federation.attack.omniscient:
        return None
    broadcast = method.broadcast(method.initial_state(0), 0)
    row_bytes = broadcast.expects.size * broadcast.expects.dtype.itemsize
    if broadcast.reduce != "aggregate" or experiment.federation.rounds == 0:
        return None
    return ModelMemory("federation.cohort", experiment.cohort_size, row_bytes, copies=1, usual=3)


Made = Callable[[Experiment], Federation]
"""How this process gets what it computes with."""


def loop_of(experiment: Experiment) -> Loop:
    if experiment.federation.mode == "star":
        return Star()
    if experiment.apart:
        from fedgen.server.sites.gossip import EncryptedGossip

        return EncryptedGossip()
    if replicated(experiment.training.method):
        return Flooding()
    return Gossip() if experiment.gossip.clock == "rounds" else VirtualTime()


def check_federation(experiment: Experiment, begins: bool = False, make: Made = Federation) -> Federation:
    """The federation of an experiment, checked by its loop.  make: how, where participants are no simulated ones.

    begins: a run that begins is also refused for what its method forbids since then, and where its models do not fit
    into memory; one that was stored so opens.

    Raises SettingError if the loop cannot run it, or `federation.stop` names a metric that it does not measure.
    """
    if begins:
        check_has_no_adapter(experiment.model)
    federation = make(experiment)
    if begins:
        check_combinations(federation.experiment, federation, Stage.NEW_RUN)
    loop_of(experiment).check(federation)
    if begins:
        federation.method.check_new_run()
        check_nothing_read_off(federation.experiment, federation.facts, federation.method)
        check_test_categories(federation.experiment, federation.dataset)
        check_normalised_once(federation.experiment, federation.dataset)
        check_causal(federation.experiment, federation.learner.model, federation.dataset)
        check_room(federation)
    stopping_of(federation)
    return federation


def gather_sites(experiment: Experiment) -> tuple[Experiment, Participation | None, Made]:
    """Return the effective experiment of a new run, its sites, and a function that builds the federation.

    Raises SettingError for what sites cannot run, FedgenError where one does not take part.
    """
    if experiment.runtime.sites is None:
        return experiment, None, coordinator_of
    from fedgen.server.sites.participation import Proposal

    proposal = Proposal.of(experiment)
    check_federation(
        proposal.experiment, begins=True, make=proposal.federation
    )  # before people are asked, and waited for
    participation = proposal.joined()
    return proposal.experiment, participation, participation.federation


def found_again(folder: Path, experiment: Experiment) -> tuple[Participation | None, Made]:
    """Return the same as `gather_sites` for a run that is resumed.

    Raises SettingError as `participation_of`.
    """
    if experiment.apart:
        from fedgen.server.sites.participation import participation_of

        participation = participation_of(folder, experiment)
        return participation, participation.federation
    return None, coordinator_of


def federation_of(folder: Path, experiment: Experiment) -> Federation:
    """Rebuild the federation of a stored run, as far as this process has its data.

    Raises SettingError where it is not there any more.
    """
    if experiment.apart:
        from fedgen.server.sites.participation import server_half

        return server_half(folder, experiment)
    return Federation(experiment)
