"""Gossip peers that come back after an absence pull the model of a neighbour, or the median of several.

The median of 2 f + 1 answers withstands f false ones. As f may depend on a peer's degree, the returning peers are
grouped by their number of answers, and each group is computed at once. There are N peers, and a model has d values.
"""

from __future__ import annotations

from dataclasses import dataclass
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


@dataclass(frozen=True)
class Pulls:
    """The whole models of sizes[e] bytes that returning peers, receivers[e], have pulled from senders[e]."""

    receivers: Array
    senders: Array
    sizes: Array


NO_PULLS = Pulls(receivers=np.empty(0, np.int64), senders=np.empty(0, np.int64), sizes=np.empty(0, np.int64))


def pull_models(
    storage: PeerStorage, state: Tensors, round: int, is_returning: Array, can_answer: Array
) -> tuple[Tensors, Pulls]:
    """Replace the model of each returning peer by the answer of a neighbour. Both masks are bool[N].

    A peer without a neighbour that can answer, or whose answer is rejected, keeps its old model. Under a robust rule,
    it asks 2 f + 1 neighbours and takes the coordinate-wise median, with its old model in place of a missing answer.
    """
    requests = _choose_neighbours(storage.components, round, is_returning, can_answer)
    if not requests:
        return state, NO_PULLS
    old_models = state[MODEL]
    models = old_models
    answering = torch.from_numpy(np.flatnonzero(can_answer))
    receivers: list[int] = []
    senders: list[int] = []
    for answer_count, neighbours_of in requests.items():
        asking = torch.tensor(list(neighbours_of))
        neighbours, is_asked = _pad_neighbours(list(neighbours_of.values()), answer_count)
        answers = _collect_answers(storage, old_models, answering, neighbours.flatten(), round)
        # `transform` takes tables with a row per peer. So table j has the answer of each peer's j-th neighbour.
        rows_by_table = torch.arange(len(answers)).view(-1, answer_count).T.contiguous()
        answer_tables = [select_rows(answers, rows) for rows in rows_by_table]
        own_models = select_rows(old_models, asking)
        medians = storage.transform(
            partial(_median_of_answers, round), asking, own_models, neighbours, is_asked, *answer_tables
        )
        models = replace_rows(models, asking, medians[MODEL])
        receivers += asking.repeat_interleave(is_asked.sum(1)).tolist()
        senders += neighbours[is_asked].tolist()
    sizes = np.full(len(senders), models.shape[1] * models.itemsize)
    return {**state, MODEL: models}, Pulls(np.array(receivers), np.array(senders), sizes)


def _choose_neighbours(
    federation: Components, round: int, is_returning: Array, can_answer: Array
) -> dict[int, dict[int, Array]]:
    """Return {number of answers in a median: {returning peer: the neighbours that it asks}}."""
    requests: dict[int, dict[int, Array]] = {}
    for peer in np.flatnonzero(is_returning).tolist():
        neighbours = federation.network.graph(round).inbox(peer)
        available = neighbours[can_answer[neighbours]]
        f = _count_tolerated(federation, len(neighbours), len(available))
        if len(available) > f:  # otherwise its old model would win the median
            random_offset = int(federation.streams.words("pull", round, torch.tensor([peer]), 1)[0, 0])
            answer_count = 2 * f + 1
            requests.setdefault(answer_count, {})[peer] = np.roll(available, -random_offset)[:answer_count]
    return requests


def _pad_neighbours(neighbours_by_peer: list[Array], width: int) -> tuple[Tensor, Tensor]:
    """Stack n lists of neighbours as int64[n, width], repeating short ones. The mask is False for the repetitions."""
    padded = np.stack([np.resize(neighbours, width) for neighbours in neighbours_by_peer])
    lengths = torch.tensor([len(neighbours) for neighbours in neighbours_by_peer])
    return torch.from_numpy(padded).long(), torch.arange(width) < lengths[:, None]


def _count_tolerated(federation: Components, degree: int, available: int) -> int:
    """Return the f of a peer: `aggregation.f`, or else a quarter of its degree, but less than its available answers."""
    if not federation.run_info.robust or not available:
        return 0
    quarter = max(1, (degree - 1) // 4)
    return federation.experiment.aggregation.f or min(quarter, available - 1)


def _collect_answers(storage: PeerStorage, models: Tensor, present: Tensor, neighbours: Tensor, round: int) -> Tensor:
    """Return the answers [k, d] of neighbours[k]. An attack sees the models[N, d] of all `present` peers."""
    federation = storage.components
    if not federation.byzantine_among(neighbours, round).any():
        return select_rows(models, neighbours)
    layout = federation.method.layout
    equal_weights = torch.ones(len(present), dtype=torch.float64)
    context = federation.context(models.new_zeros(layout.size), layout, present, round)
    attack_context = build_attack_context(federation, context, equal_weights, start=select_rows(models, present))
    attacked = apply_attack(federation, storage.to_rows(models, present), attack_context)[0]
    rows_of_neighbours = torch.searchsorted(present, neighbours)
    return storage.to_table(attacked.map(Reorder(rows_of_neighbours)), neighbours)


def _median_of_answers(
    round: int,
    components: Components,
    peers: Tensor,
    own_models: Tensor,
    neighbours: Tensor,
    is_asked: Tensor,
    *answers: Tensor,
) -> Tensors:
    """Return the median of an odd number m of answers, each [n, d], from those neighbours[n, m] that were asked."""
    admitted = [
        _admit_answers(round, components, own_models, table, senders, mask)
        for table, senders, mask in zip(answers, neighbours.T, is_asked.T, strict=True)
    ]
    ordered = torch.stack(admitted).sort(0).values
    return {MODEL: ordered[len(answers) // 2].clone()}


def _admit_answers(
    round: int, components: Components, own_models: Tensor, answers: Tensor, neighbours: Tensor, is_asked: Tensor
) -> Tensor:
    """Keep the answers[n, d] that can be decoded and pass admission; use the own models[n, d] for the others."""
    layout = components.method.layout
    equal_weights = torch.ones(len(own_models), dtype=torch.float64)
    answers, _, malformed = apply_byte_forgery(
        components, layout, round, neighbours, answers.to(own_models.dtype), equal_weights
    )
    admission = admission_of(LocalRows(answers - own_models), equal_weights, own_models, layout, components.limits())
    is_admitted = admission.also_rejecting(malformed).mask & is_asked
    return torch.where(is_admitted.to(own_models.device)[:, None], answers, own_models)
