"""Refuses a new run whose preparation alone would take minutes or fill the memory. Stored runs have no such limits."""

from collections.abc import Collection, Mapping

from fedgen import registry
from fedgen.errors import SettingError
from fedgen.network.topology.base import Topology
from fedgen.settings.experiment import Experiment, written_by_user

MAX_ROUNDS = 10_000_000
"""The most rounds. The privacy cost of each is planned before the first."""

MAX_EDGES = 20_000_000
"""The largest graph. Building it takes about 7 GB."""


def check_size(experiment: Experiment) -> None:
    """Raise SettingError for too many rounds or edges, without visiting them."""
    check_rounds(experiment.federation.rounds)
    if experiment.federation.mode != "gossip":
        return
    choice, peers = experiment.gossip.topology, experiment.data.clients
    topology: Topology = registry.build("topology", choice.name, choice.params)
    topology.check_new_run(peers, _written_parameters(experiment))
    if (edges := topology.estimate_edges(peers)) > MAX_EDGES:
        raise SettingError(
            f"gossip.topology {choice.name!r} has {edges:,} edges among {peers:,} peers, and at most {MAX_EDGES:,} are "
            "supported; choose a sparser graph, or lower data.clients"
        )


def _written_parameters(experiment: Experiment) -> Collection[str]:
    """Return the keys that the user gave the topology; none in a file such as resolved.toml, which has all defaults."""
    written = written_by_user(experiment).get("gossip", {})
    has_all_keys = experiment.gossip.model_dump(exclude_none=True).keys() <= written.keys()
    topology = written.get("topology")
    return topology if isinstance(topology, Mapping) and not has_all_keys else ()


def check_rounds(rounds: int) -> None:
    if rounds > MAX_ROUNDS:
        raise SettingError(
            f"federation.rounds = {rounds:,} is more than the {MAX_ROUNDS:,} that are supported; lower it, also if the "
            "run stops early"
        )
