"""Derives an unset `aggregation.f` from the declared attackers, within what the rule can tolerate.

f is the number of Byzantine updates that the rule is told to withstand. With a server, it is the number of attackers in
a cohort. In gossip, it is the largest number in any honest peer's *inbox*, the messages that the peer merges in a
round. In both cases, f is then lowered until there are enough updates for the rule.
"""

from collections.abc import Callable
from math import ceil

import numpy as np
import torch
from torch import Tensor

from fedgen.contracts import Rule
from fedgen.federation.client_sampling import Participants
from fedgen.network.topology.graph import Matrix, list_edges
from fedgen.network.topology.round_graphs import GossipNetwork, count_awaited_messages
from fedgen.parameters import Array
from fedgen.settings.experiment import Experiment
from fedgen.settings.predicates import derives_f

EXAMINED_ROUNDS = 10
"""The number of attacked rounds that decide f, if the graph or the attackers change."""

MAX_SHARE_OF_SMALL_INBOXES = 0.25
"""The largest share of a changing graph's inboxes that may be too small for f, as some are even empty."""


def with_byzantine_bound(
    experiment: Experiment, rule: Rule, participants: Participants, get_network: Callable[[], GossipNetwork]
) -> Experiment:
    """Return the experiment with a number as `aggregation.f`."""
    if not experiment.aggregation.has_default_f:
        return experiment
    if rule.linear or not derives_f(experiment.model_dump()):  # for example, the run has no attackers
        f = 0
    elif experiment.merges_models:  # gossip, in which peers exchange their models
        attackers, inbox_size = _examine_inboxes(experiment, participants, get_network())
        f = _largest_bound(experiment, rule, attackers, inbox_size)
    else:
        cohort = experiment.cohort_size
        f = _largest_bound(experiment, rule, attackers_per_round(experiment, cohort), cohort)
    return experiment.model_copy(update={"aggregation": experiment.aggregation.model_copy(update={"f": f})})


def attackers_per_round(experiment: Experiment, cohort: int) -> int:
    """Return the number of declared attackers that a cohort of this size has on average, rounded up."""
    section = experiment.byzantine
    count = len(set(section.clients)) if isinstance(section.clients, list) else section.clients
    return section.per_cohort or ceil(count * cohort / experiment.data.clients)


def byzantine_exposure(participants: Participants, received: Matrix, senders: Tensor, round: int) -> Array:
    """Return the number of Byzantine messages in each honest peer's inbox, under any attack.

    `received` is a sparse matrix [peers, messages], whose entry (i, j) says that peer i got the message of senders[j].
    """
    peers = received.shape[0]
    byzantine = participants.scheduled_attackers(senders, round).numpy()
    receivers, messages = list_edges(received)
    counts = np.bincount(receivers, weights=byzantine[messages], minlength=peers).astype(np.int64)
    is_honest = ~participants.is_compromised(torch.arange(peers), max(round, 0)).numpy()
    honest_counts: Array = counts[is_honest]
    return honest_counts


def _largest_bound(experiment: Experiment, rule: Rule, attackers: int, updates: int) -> int:
    """Return the largest f, up to `attackers`, for which so many updates are enough."""
    has_server = experiment.federation.mode == "star"
    if has_server and "root_samples" not in experiment.aggregation.rule.params:
        # Without trusted samples on the server, a rule needs an honest majority.
        attackers = min(attackers, (updates - 1) // 2)
    # SPSA's peers flood their messages, and a round must succeed even if the f attackers send none.
    may_stay_silent = not has_server and not experiment.merges_models
    for f in range(attackers, 0, -1):
        needed_updates = rule.minimum(f)
        certain_updates = updates - f if may_stay_silent else updates
        if needed_updates <= certain_updates:
            return f
    return 0


def _list_examined_rounds(experiment: Experiment, network: GossipNetwork) -> list[int]:
    """Return the first attacked round, and some later ones if the graph or the attackers change."""
    byzantine = experiment.byzantine
    if network.static and not byzantine.redraw:
        return [byzantine.start]
    attacked_rounds = range(byzantine.start, experiment.federation.rounds, byzantine.every)
    return [byzantine.start, *attacked_rounds[1:EXAMINED_ROUNDS]]


def _examine_inboxes(experiment: Experiment, participants: Participants, network: GossipNetwork) -> tuple[int, int]:
    """Return the largest number of Byzantine neighbours of an honest peer, and the size of a small inbox."""
    attackers = 0
    sizes = []
    for round in _list_examined_rounds(experiment, network):
        graph = network.graph(round)
        exposure = byzantine_exposure(participants, graph.in_weights, torch.arange(graph.peers), round)
        attackers = max(attackers, int(exposure.max()))
        sizes.append(count_awaited_messages(experiment, graph.degrees))
    share_too_small = 0 if network.static else MAX_SHARE_OF_SMALL_INBOXES
    return attackers, int(np.quantile(sizes, share_too_small, method="lower"))
