"""Chooses the parameters of exact diffusion that an experiment leaves open, and refuses those that diverge.

In exact diffusion, each gossip peer subtracts a correction from its trained model, and updates that after the merge:

    correction <- decay * correction + gain * (sent model - merged model)

The exact form has decay = gain = 1. Lower values *damp* the correction, which is less accurate but more stable.
"""

from collections.abc import Mapping, Sequence
from itertools import cycle, islice

import numpy as np

from fedgen.basics.notes import Topic
from fedgen.errors import SettingError
from fedgen.network.topology.graph import Matrix
from fedgen.network.topology.round_graphs import GossipNetwork, network_of
from fedgen.settings.experiment import Experiment, with_values

Parameters = Mapping[str, float]

RELIABLE: Parameters = {"decay": 0.99, "gain": 1.0, "warmup": 0}
"""For peers whose corrections sum to zero. The slight decay keeps rounding errors from adding up."""

DISTURBED: Parameters = {"decay": 0.95, "gain": 0.5, "warmup": 5}
"""For all other runs with the mean. The first merges mostly undo the differences of the initial weights."""

ROBUST: Parameters = {"decay": 0.9, "gain": 0.3, "warmup": 5}
"""For robust rules. A bias that passes the rule in every round grows at most 1 + gain / (1 - decay) times."""

ROBUST_HALF_LIFE = 60
"""The rounds in which the default gain halves under a robust rule. Late in a run, that bias outweighs the benefit."""

TEST_VECTORS = 4
SIMULATED_ROUNDS = 400
GROWTH_LIMIT = 10.0
"""`diverges` mixes so many random vectors for so many rounds, and tests whether their norm grows by this factor."""


def with_diffusion_defaults(experiment: Experiment) -> Experiment:
    """Fill in the open parameters from the least damped defaults that suit the run and converge on its graph."""
    method = experiment.training.method
    if not _uses_diffusion(experiment):
        return experiment
    has_open_parameters = any(value in (None, "auto") for value in method.params.values())
    if not has_open_parameters:
        return experiment
    network = network_of(experiment)
    given = {name: value for name, value in method.params.items() if value is not None}
    if given["half_life"] == "auto":
        given["half_life"] = ROBUST_HALF_LIFE if _has_robust_rule(experiment) and "gain" not in given else 0
    candidates = [{**defaults, **given} for defaults in _suitable_defaults(experiment, network)]
    matrices = network.period_matrices()
    converging = (candidate for candidate in candidates if not diverges(matrices, candidate))
    chosen = next(converging, candidates[-1])  # if none converges, `check_diffusion` refuses the run
    return with_values(experiment, training={"method": {"name": method.name, **chosen}})


def _uses_diffusion(experiment: Experiment) -> bool:
    return experiment.training.method.name == "exact_diffusion" and experiment.federation.mode == "gossip"


def _has_robust_rule(experiment: Experiment) -> bool:
    aggregation = experiment.aggregation
    return aggregation.rule.name != "mean" or any(each.name != "variance_correction" for each in aggregation.wrappers)


def constant_gain_note(experiment: Experiment) -> str:
    """Warn if exact diffusion keeps amplifying what attackers get past a robust rule; otherwise return ""."""
    is_exposed = _uses_diffusion(experiment) and _has_robust_rule(experiment) and experiment.byzantine.has_attack
    if not is_exposed or experiment.training.method.params["half_life"]:
        return ""
    return Topic.METHOD.warning(
        "exact diffusion with a constant gain adds up the bias of a persistent attack, and can end below plain "
        f"gossip; set training.method.half_life = {ROBUST_HALF_LIFE}"
    )


def _suitable_defaults(experiment: Experiment, network: GossipNetwork) -> list[Parameters]:
    if _has_robust_rule(experiment):
        return [ROBUST]
    has_faults = experiment.faults != type(experiment.faults)()  # any setting differs from its default
    gets_all_messages = not has_faults and not experiment.timed
    has_symmetric_mixing = network.static and network.graph(0).symmetric and not experiment.weighs_samples
    is_linear = experiment.training.clip_norm is None and not experiment.aggregation.wrappers
    peers_start_equal = experiment.gossip.seed_agreement
    if gets_all_messages and has_symmetric_mixing and is_linear and peers_start_equal:
        return [RELIABLE, DISTURBED, ROBUST]
    return [DISTURBED, ROBUST]


def diverges(matrices: Sequence[Matrix], parameters: Parameters) -> bool:
    """Return whether differences between peers grow without any gradient, if these mixing matrices take turns.

    On a fixed graph, the exact form needs real eigenvalues above -1/3. A directed graph has complex ones.

    >>> swapping = np.array([[0.1, 0.9], [0.9, 0.1]])
    >>> diverges([swapping], RELIABLE), diverges([(swapping + np.eye(2)) / 2], RELIABLE)
    (True, False)
    """
    models = np.random.default_rng(0).normal(size=(matrices[0].shape[0], TEST_VECTORS))
    corrections = np.zeros_like(models)
    limit = GROWTH_LIMIT * np.linalg.norm(models)
    for matrix in islice(cycle(matrices), SIMULATED_ROUNDS):
        sent = models - corrections
        models = matrix @ sent
        corrections = parameters["decay"] * corrections + parameters["gain"] * (sent - models)
        models -= models.mean(0)
        if np.linalg.norm(models) > limit:
            return True
    return False


def check_diffusion(experiment: Experiment, network: GossipNetwork) -> None:
    """Raise SettingError if the experiment uses exact diffusion with mixing weights under which it diverges."""
    parameters = experiment.training.method.params
    if _uses_diffusion(experiment) and diverges(network.period_matrices(), parameters):
        raise SettingError(
            f"training.method 'exact_diffusion' with decay = {parameters['decay']} and gain = {parameters['gain']} "
            f"diverges on gossip.topology {network.name!r} with these mixing weights; use an undirected graph on which "
            "each peer keeps at least half of its own model, or lower training.method.decay and gain"
        )
