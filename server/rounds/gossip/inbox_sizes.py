"""Checks before a gossip run that the peers receive enough messages for the rule."""

import numpy as np

from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.network.topology.round_graphs import count_awaited_messages
from fedgen.server.formatting import format_count
from fedgen.settings.choice import name_with_wrappers

CHECKED_ROUNDS = 20
"""The number of rounds in which a changing graph must let at least one peer merge."""


def check_inbox_sizes(federation: Federation) -> None:
    """Refuse a static graph in which any peer cannot merge, and a changing graph in which none can at first."""
    experiment = federation.experiment
    network = federation.network
    quorum = federation.quorum(rows=0)  # for its `needed` and f, which do not depend on the rows
    if network.static:
        sizes = count_awaited_messages(experiment, network.graph(0).degrees)
        short_peers = np.flatnonzero(sizes < quorum.needed)
        if not len(short_peers):
            return
        shortage = f"peer {short_peers[0]} merges only {sizes[short_peers[0]]}"
    else:
        rounds = max(1, min(experiment.federation.rounds, CHECKED_ROUNDS))
        largest = max(count_awaited_messages(experiment, network.graph(round).degrees).max() for round in range(rounds))
        if largest >= quorum.needed:
            return
        shortage = f"no peer merges more than {largest} in the first {format_count(rounds, 'round')}"
    first_fix = "lower aggregation.f" if quorum.f else "choose another rule"
    fixes = f"{first_fix} or give gossip.topology more edges"
    if experiment.virtual_time.inbox < 1:
        fixes = f"{first_fix}, give gossip.topology more edges or raise virtual_time.inbox"
    raise SettingError(
        f"aggregation.rule {name_with_wrappers(experiment.aggregation.rule, experiment.aggregation.wrappers)} needs "
        f"{quorum.needed} messages in an inbox to tolerate aggregation.f = {quorum.f}, but {shortage}; {fixes}"
    )
