"""Chooses the consensus step of compressed gossip (CHOCO-SGD) for the compressor and the mixing weights.

Peers mix copies that lag behind their models. The more a compressor leaves out, the less of a merge they can apply
before that lag grows without bound. A step that is too small only slows the mixing.
"""

from __future__ import annotations

from fedgen.settings.choice import Choice
from fedgen.settings.experiment import Experiment
from fedgen.topology.network import network_of

SMALLEST_STEP = 0.2
"""The step for very coarse compressors, and for those whose error is unknown."""

MODERATE_QUANTISATION = 11
"""The largest bucket / levels^2 of QSGD at which a peer can give half of its weight to its neighbours."""


def with_consensus_step(experiment: Experiment) -> Experiment:
    """Resolve `gossip.consensus_step = "auto"` in a run whose peers compress their messages."""
    if experiment.gossip.consensus_step != "auto" or not (experiment.merges_models and experiment.compresses):
        return experiment
    largest_share = 1 - float(network_of(experiment).matrix(0).diagonal().min())
    stable_share = _stable_share(experiment.training.compression)
    step = max(SMALLEST_STEP, round(stable_share / largest_share, 2)) if largest_share > stable_share else 1.0
    return experiment.replace(gossip={"consensus_step": step})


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
