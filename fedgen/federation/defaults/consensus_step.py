"""Chooses the consensus step of compressed gossip (CHOCO-SGD) for the compressor and the mixing weights.

A peer's neighbours keep a copy of its model, which its compressed messages update. The more a compressor leaves out,
the further these copies lag behind. Peers mix the copies, and apply only the fraction `step` of the resulting change,
or else the lag would grow without bound. A step that is too small only slows the mixing.

A peer's *share* is the total mixing weight that it gives to its neighbours. The step scales that share, and is chosen
so that step * share stays within what is stable for the compressor.
"""

from fedgen.network.topology.graph import GivenMixing
from fedgen.network.topology.round_graphs import GossipNetwork, network_of
from fedgen.settings.choice import Choice
from fedgen.settings.experiment import Experiment, with_values

SMALLEST_STEP = 0.2
"""The step for very coarse compressors, and wherever no larger one is known to be stable."""

SYMMETRY_TOLERANCE = 1e-6

MODERATE_QUANTISATION = 11
"""The largest bucket / levels^2 of QSGD at which a peer can give half of its weight to its neighbours."""


def with_consensus_step(experiment: Experiment) -> Experiment:
    """Resolve `gossip.consensus_step = "auto"` in a run whose peers compress their messages."""
    if experiment.gossip.consensus_step != "auto" or not (experiment.merges_models and experiment.compresses):
        return experiment
    if _may_merge_repeatedly(experiment):
        return with_values(experiment, gossip={"consensus_step": SMALLEST_STEP})
    network = network_of(experiment)
    compressor = experiment.training.compression
    self_weights = network.matrix(0).diagonal()  # of the mixing matrix of round 0
    largest_share = 1 - float(self_weights.min())
    stable_share = _stable_directed_share(compressor) if _is_directed(network) else _stable_share(compressor)
    step = 1.0
    if largest_share > stable_share:
        step = max(SMALLEST_STEP, round(stable_share / largest_share, 2))
    return with_values(experiment, gossip={"consensus_step": step})


def _may_merge_repeatedly(experiment: Experiment) -> bool:
    """Return whether a peer may merge often between two of its messages. Its copy stays, so these steps add up."""
    settings = experiment.virtual_time
    shortest, longest = settings.training_ticks
    speeds_may_differ = experiment.timed or settings.stragglers > 0 or longest > 2 * shortest
    waits_for_all_neighbours = settings.inbox >= 1
    is_asynchronous = experiment.gossip.clock == "events"
    return is_asynchronous and (speeds_may_differ or not waits_for_all_neighbours)


def _is_directed(network: GossipNetwork) -> bool:
    """Return whether an edge lacks its reverse edge, or the user has given the two different weights."""
    if isinstance(network.mixing_in(0), GivenMixing):
        weights = network.matrix(0)
        return bool(abs(weights - weights.T).max() > SYMMETRY_TOLERANCE)
    return not network.graph(0).symmetric


def _stable_directed_share(compressor: Choice) -> float:
    """Return the counterpart of `_stable_share` for a directed graph, around whose cycles errors travel and grow.

    A directed ring whose copies lag by t rounds is stable up to 1 / (1 + 2 t). For QSGD, t is its variance bound.
    """
    if compressor.name != "qsgd":
        return 0.0
    coarseness = compressor.params["bucket"] / compressor.params["levels"] ** 2
    lag: float = min(coarseness, coarseness**0.5)
    return 1 / (1 + 2 * lag)


def _stable_share(compressor: Choice) -> float:
    """Return a product of the step and the neighbours' total weight at which mixing stays stable; 0 if unknown.

    These values are empirical, as the bounds of the theory are far smaller.
    """
    if compressor.name == "qsgd":
        coarseness = compressor.params["bucket"] / compressor.params["levels"] ** 2
        if coarseness <= 1:
            return 1.0
        return 0.5 if coarseness <= MODERATE_QUANTISATION else 0.0
    if compressor.name == "top_k":
        return 2 * float(compressor.params["fraction"])
    if compressor.name == "random_k":
        return float(compressor.params["fraction"])
    return 0.5 if compressor.name == "sign" else 0.0
