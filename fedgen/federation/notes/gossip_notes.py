"""Notes on a gossip run that behaves differently from what its settings suggest."""

from typing import TYPE_CHECKING

import torch

from fedgen.basics.notes import Topic
from fedgen.custom.origin import names_custom_code
from fedgen.custom.weight_copies import has_layer_from_package
from fedgen.federation.defaults.exact_diffusion import constant_gain_note
from fedgen.network.topology.graph import GivenMixing
from fedgen.network.topology.graph_file import UNUSED_WEIGHTS_REMARK, File
from fedgen.network.topology.nodes import unmatched_nodes
from fedgen.network.topology.spectrum import consensus_shares

if TYPE_CHECKING:
    from fedgen.federation import Federation

HUB_FACTOR = 1.5
"""The multiple of an equal share in the consensus from which a peer counts as favoured."""


def gossip_notes(federation: Federation) -> list[str]:
    experiment = federation.experiment
    if experiment.federation.mode != "gossip":
        return []
    notes = [*_file_notes(federation), constant_gain_note(experiment)]
    if experiment.data.clients > 1:
        notes.append(_names_note(federation))
        if experiment.merges_models:
            notes += [_weights_note(federation), _hub_note(federation), _equal_start_note(federation)]
    return list(filter(None, notes))


def _file_notes(federation: Federation) -> list[str]:
    topology = federation.network.topology
    remarks = topology.remarks(federation.network.peers) if isinstance(topology, File) else []
    uses_weights = federation.experiment.gossip.mixing == "given"
    notes = [f"gossip.topology.path: {remark}" for remark in remarks if remark != UNUSED_WEIGHTS_REMARK]
    if UNUSED_WEIGHTS_REMARK in remarks and not uses_weights:
        notes.append(Topic.TOPOLOGY.warning(f"gossip.topology.path: {UNUSED_WEIGHTS_REMARK}"))
    return notes


def _names_note(federation: Federation) -> str:
    network = federation.network
    if network.graph(0).is_matrix or not getattr(network.topology, "match_names", False):
        return ""
    unmatched = unmatched_nodes(network.contacts(0), network.client_names)
    if not unmatched:
        return ""
    return Topic.TOPOLOGY.warning(
        f"gossip.topology has a node {unmatched[0]!r}, and no client has that name, so the sorted nodes stand for the "
        "clients in their order; give the nodes exactly the clients' names to match them by name"
    )


def _weights_note(federation: Federation) -> str:
    network = federation.network
    if isinstance(network.mixing_in(0), GivenMixing):
        if federation.rule.linear or federation.merges_batched:
            return ""
        return (
            "the weights of gossip.topology set how much of its own model a peer keeps, but most robust rules weigh "
            'its neighbours equally; set aggregation.rule = "mean" to mix with all the weights'
        )
    if not network.graph(0).has_weights or isinstance(network.topology, File):  # a file has its own remark
        return ""
    return Topic.TOPOLOGY.warning(
        'the edge weights of gossip.topology are unused; set gossip.mixing = "given" to mix with them'
    )


def _hub_note(federation: Federation) -> str:
    network = federation.network
    if not network.static or federation.experiment.weighs_samples:
        return ""
    shares = consensus_shares(network.matrix(0))
    hub = int(shares.argmax())
    if shares[hub] * network.peers < HUB_FACTOR:
        return ""
    name = network.client_names[hub] if network.client_names else hub
    return (
        f"the mixing favours hubs: the data of peer {name} count {100 * shares[hub]:.3g} % instead of "
        f'{100 / network.peers:.3g} %; gossip.mixing = "metropolis_hastings" on an undirected graph '
        "gives all peers equal weight"
    )


def _equal_start_note(federation: Federation) -> str:
    """Say that peers start equal, if the user's model or variance correction suggests that they start apart."""
    experiment = federation.experiment
    model = federation.learner.model
    is_corrected = any(wrapper.name == "variance_correction" for wrapper in experiment.aggregation.wrappers)
    is_custom = names_custom_code(experiment.model.name) and not experiment.model.weights
    if experiment.gossip.seed_agreement and is_corrected:
        return (
            "all peers start from the same initial weights, so variance correction has little to correct; set "
            "gossip.seed_agreement = false to give each its own"
        )
    if experiment.gossip.seed_agreement or not (is_corrected or is_custom):
        return ""
    if has_layer_from_package("peft", model.skeleton):  # whose adapters always start equal
        return ""
    if not torch.equal(model.initial(federation.streams, 0), model.initial(federation.streams, 1)):
        return ""
    return Topic.INITIAL_WEIGHTS.warning(
        "all peers start from the same initial weights, although gossip.seed_agreement = false"
        f"{', so variance correction has nothing to restore' if is_corrected else ''}; set it to true, or give a "
        "function that builds the module without seeding torch or loading weights"
    )
