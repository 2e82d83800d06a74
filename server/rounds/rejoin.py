"""Gossip peers that come back after an absence pull the model of a neighbour, or the median of several."""

from __future__ import annotations

from functools import partial

import numpy as np
import torch
from torch import Tensor

from fedgen.aggregation.admission import admission_of
from fedgen.clients.attacking import apply_attack, apply_byte_forgery, build_attack_context
from fedgen.clients.peer_tasks import MODEL
from fedgen.clients.sharded import replace_rows, select_rows
from fedgen.federation.components import Components
from fedgen.parameters import Array, Tensors
from fedgen.rows import LocalRows
from fedgen.server.pools.sliced_rows import Reorder
from fedgen.server.rounds.peer_storage import PeerStorage


def returning(federation: Components, round: int) -> Array:
    """int64[k]: peers that were absent in the last round and are present in this one."""
    network = federation.network
    return np.flatnonzero(network.find_absent(round - 1) & ~network.find_absent(round))


def pull_models(storage: PeerStorage, state: Tensors, round: int) -> Tensors:
    """The state after every returning peer has replaced its model by the answer of a neighbour.

    A peer without a present neighbour, or whose answer is rejected, keeps its old model. Under a robust rule, it asks
    2 f + 1 neighbours and takes the coordinate-wise median, with its old model in place of every missing answer.
    """
    federation = storage.components
    network = federation.network
    back = returning(federation, round)
    if not len(back):
        return state
    graph = network.graph(round)
    there = ~network.find_absent(round) & ~network.find_absent(round - 1)
    near = {peer: graph.inbox(peer)[there[graph.inbox(peer)]] for peer in back.tolist()}
    asking = torch.tensor([peer for peer in near if len(near[peer])], dtype=torch.int64)
    if not len(asking):
        return state
    words = federation.streams.words("pull", round, asking, 1)[:, 0]
    count = _answers_needed(federation, int(graph.degrees.max()))
    turns = [np.roll(near[peer], -word) for peer, word in zip(asking.tolist(), words.tolist(), strict=True)]
    neighbours = torch.from_numpy(np.stack([np.resize(turn, count) for turn in turns])).long()
    asked = torch.arange(count) < torch.tensor([len(turn) for turn in turns])[:, None]
    models = state[MODEL]
    answers = _answers(storage, models, torch.from_numpy(np.flatnonzero(there)), neighbours.flatten(), round)
    by_turn = [select_rows(answers, places) for places in torch.arange(len(answers)).view(-1, count).T.contiguous()]
    accepted = storage.transform(
        partial(_median, round), asking, select_rows(models, asking), neighbours, asked, *by_turn
    )
    return {**state, MODEL: replace_rows(models, asking, accepted[MODEL])}


def _answers_needed(federation: Components, degree: int) -> int:
    """Return how many neighbours a peer asks. With f = 0, a robust rule is assumed to face a quarter of them."""
    f = federation.experiment.aggregation.f or max(1, (degree - 1) // 4)
    return 2 * f + 1 if federation.run_info.robust else 1


def _answers(storage: PeerStorage, models: Tensor, there: Tensor, neighbours: Tensor, round: int) -> Tensor:
    """[k, d]: what the asked neighbours[k] answer. The attack sees the models[N, d] of all present peers."""
    federation = storage.components
    if not federation.byzantine_among(neighbours, round).any():
        return select_rows(models, neighbours)
    layout = federation.method.layout
    equal = torch.ones(len(there), dtype=torch.float64)
    context = federation.context(models.new_zeros(layout.size), layout, there, round)
    attack_context = build_attack_context(federation, context, equal, start=select_rows(models, there))
    attacked = apply_attack(federation, storage.to_rows(models, there), attack_context)[0]
    return storage.to_table(attacked.map(Reorder(torch.searchsorted(there, neighbours))), neighbours)


def _median(
    round: int,
    components: Components,
    peers: Tensor,
    models: Tensor,
    neighbours: Tensor,
    asked: Tensor,
    *answers: Tensor,
) -> Tensors:
    """Return the median of an odd number m of answers, each [n, d], from those neighbours[n, m] that were asked."""
    each = zip(answers, neighbours.T, asked.T, strict=True)
    accepted = torch.stack([_admit_answers(round, components, models, *turn) for turn in each])
    return {MODEL: accepted.sort(0).values[len(answers) // 2].clone()}


def _admit_answers(
    round: int, components: Components, models: Tensor, answers: Tensor, neighbours: Tensor, asked: Tensor
) -> Tensor:
    """Keep the answers[n, d] that can be decoded and pass admission; use the own models[n, d] for the others."""
    layout = components.method.layout
    equal = torch.ones(len(models), dtype=torch.float64)
    answers, _, malformed = apply_byte_forgery(components, layout, round, neighbours, answers.to(models.dtype), equal)
    admission = admission_of(LocalRows(answers - models), equal, models, layout, components.limits()).also_rejecting(
        malformed
    )
    return torch.where((admission.mask & asked).to(models.device)[:, None], answers, models)
