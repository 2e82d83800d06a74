"""Gossip peers that come back after an absence *refresh* their model from their neighbours.

A peer asks 2 f + 1 neighbours for their models and takes the coordinate-wise median, which withstands f false answers.
Its old model stands in for each answer that is missing or rejected. Without a robust rule, f is 0. With one, f is
`aggregation.f`. A rule such as the median is robust even if that is 0, whereas a refresh would then trust a single
neighbour. In that case, f is about a quarter of the peer's degree.

There are N peers, and a model has d values. The models may lie on the nodes of a cluster, so they are processed through
a `PeerStorage`. It keeps them as *tables*, tensors that are divided among the nodes by peers. An attack needs them as
`Rows`, which are divided by columns.
"""

from collections import defaultdict
from dataclasses import dataclass
from functools import partial

import numpy as np
import torch
from torch import Tensor

from fedgen.aggregation.admission import admission_of
from fedgen.clients.attacking import apply_attack, apply_byte_forgery, build_attack_context
from fedgen.clients.gossip.peer_tasks import MODEL
from fedgen.clients.sharded_tables import replace_rows, select_rows
from fedgen.contracts import Rows
from fedgen.federation.components import Components
from fedgen.parameters import Array, Tensors
from fedgen.rows import LocalRows
from fedgen.server.pools.sliced_rows import Reorder
from fedgen.server.rounds.storage.peer_storage import PeerStorage


@dataclass(frozen=True)
class Refreshes:
    """The whole models of sizes[e] bytes that returning peers, receivers[e], have fetched from senders[e]."""

    receivers: Array
    senders: Array
    sizes: Array


NO_REFRESHES = Refreshes(receivers=np.empty(0, np.int64), senders=np.empty(0, np.int64), sizes=np.empty(0, np.int64))


@dataclass(frozen=True)
class _RefreshGroup:
    """The n returning peers that take the median of equally many answers, m = 2 f + 1, and are computed together.

    Attributes:
        peers: int64[n].
        neighbours: int64[n, m], whom each peer asks. A shorter list is repeated, so that every entry is a valid peer:
            with m = 3, the neighbours [4, 7] become [4, 7, 4].
        is_asked: bool[n, m], False for that padding, which counts as a missing answer.
    """

    peers: Tensor
    neighbours: Tensor
    is_asked: Tensor

    @classmethod
    def of(cls, neighbours_by_peer: dict[int, Array], answer_count: int) -> _RefreshGroup:
        padded = np.stack([np.resize(neighbours, answer_count) for neighbours in neighbours_by_peer.values()])
        lengths = torch.tensor([len(neighbours) for neighbours in neighbours_by_peer.values()])
        return cls(
            peers=torch.tensor(list(neighbours_by_peer)),
            neighbours=torch.from_numpy(padded).long(),
            is_asked=torch.arange(answer_count) < lengths[:, None],
        )


def refresh_models(
    storage: PeerStorage, state: Tensors, round: int, is_returning: Array, can_answer: Array
) -> tuple[Tensors, Refreshes]:
    """Return the state with the new models of the returning peers, and the transfers. Both masks are bool[N]."""
    groups = _choose_neighbours(storage.components, round, is_returning, can_answer)
    if not groups:
        return state, NO_REFRESHES
    new_models = state[MODEL]
    receivers: list[int] = []
    senders: list[int] = []
    for group in groups:
        medians = _refresh_group(storage, state[MODEL], group, can_answer, round)
        new_models = replace_rows(new_models, group.peers, medians)
        asking_peers = group.peers[:, None].expand_as(group.neighbours)
        receivers += asking_peers[group.is_asked].tolist()
        senders += group.neighbours[group.is_asked].tolist()
    sizes = np.full(len(senders), new_models.shape[1] * new_models.itemsize)
    return {**state, MODEL: new_models}, Refreshes(np.array(receivers), np.array(senders), sizes)


def _choose_neighbours(
    components: Components, round: int, is_returning: Array, can_answer: Array
) -> list[_RefreshGroup]:
    """Let each returning peer ask consecutive neighbours, beginning with a random one."""
    requests_by_f: dict[int, dict[int, Array]] = defaultdict(dict)
    for peer in np.flatnonzero(is_returning).tolist():
        neighbours = components.network.graph(round).inbox(peer)
        candidates = neighbours[can_answer[neighbours]]
        f = _choose_f(components, degree=len(neighbours), candidate_count=len(candidates))
        if len(candidates) <= f:
            continue  # its old model would be the majority, and thus the median
        random_integer = components.streams.words("pull", round, torch.tensor([peer]), size=1).item()
        first = int(random_integer) % len(candidates)
        candidates_from_first = np.roll(candidates, -first)
        requests_by_f[f][peer] = candidates_from_first[: 2 * f + 1]
    return [_RefreshGroup.of(requests, answer_count=2 * f + 1) for f, requests in requests_by_f.items()]


def _choose_f(components: Components, degree: int, candidate_count: int) -> int:
    """Return how many false answers a peer's median has to withstand."""
    if not components.run_info.robust or not candidate_count:
        return 0
    configured_f = components.experiment.aggregation.f
    if configured_f:
        return configured_f
    about_a_quarter = max(1, (degree - 1) // 4)
    return min(about_a_quarter, candidate_count - 1)  # so that the answers outnumber the copies of the old model


def _refresh_group(storage: PeerStorage, models: Tensor, group: _RefreshGroup, can_answer: Array, round: int) -> Tensor:
    """Return the group's new models [n, d], given the models[N, d] of all peers."""
    n, m = group.neighbours.shape
    answers = _collect_answers(storage, models, can_answer, group.neighbours.flatten(), round)  # [n * m, d]
    # `transform` takes tensors with a row per peer, so the j-th answers of all peers form one tensor [n, d].
    answers_by_position = [select_rows(answers, torch.arange(n) * m + j) for j in range(m)]
    own_models = select_rows(models, group.peers)
    take_median = partial(_median_of_answers, round=round)
    # For each block of peers, this calls take_median(components, peers, own_models, ...) with the block's rows.
    results = storage.transform(
        take_median, group.peers, own_models, group.neighbours, group.is_asked, *answers_by_position
    )
    return results[MODEL]


def _collect_answers(storage: PeerStorage, models: Tensor, can_answer: Array, asked: Tensor, round: int) -> Tensor:
    """Return the answers [k, d] of the peers asked[k]: their models, or what the attack makes of these."""
    if not storage.components.byzantine_among(asked, round).any():
        return select_rows(models, asked)
    # The attack acts as if every peer that can answer sent its model. The answers are selected from its result.
    senders = torch.from_numpy(np.flatnonzero(can_answer))
    sent_rows = _attack_models(storage, models, senders, round)
    select_asked = Reorder(torch.searchsorted(senders, asked))
    return storage.to_table(sent_rows.map(select_asked), asked)


def _attack_models(storage: PeerStorage, models: Tensor, senders: Tensor, round: int) -> Rows:
    """Return models[senders], in which the attack has replaced those of the Byzantine peers."""
    components = storage.components
    layout = components.method.layout
    equal_weights = torch.ones(len(senders), dtype=torch.float64)
    zero_reference = models.new_zeros(layout.size)  # attacks see differences from a reference, and thus whole models
    rule_context = components.context(zero_reference, layout, senders, round)
    # An attack knows all that a rule would, and also the models with which the senders `start` the round.
    attack_context = build_attack_context(components, rule_context, equal_weights, start=select_rows(models, senders))
    attacked_rows, _, _ = apply_attack(components, storage.to_rows(models, senders), attack_context)
    return attacked_rows


def _median_of_answers(
    components: Components,
    _peers: Tensor,
    own_models: Tensor,
    neighbours: Tensor,
    is_asked: Tensor,
    *answers: Tensor,
    round: int,
) -> Tensors:
    """Return the median of an odd number m of answers, each [n, d], from those neighbours[n, m] that were asked."""
    admitted = []
    for j in range(len(answers)):
        admitted.append(_admit_answers(round, components, own_models, answers[j], neighbours[:, j], is_asked[:, j]))
    ordered = torch.stack(admitted).sort(0).values
    return {MODEL: ordered[len(answers) // 2].clone()}


def _admit_answers(
    round: int, components: Components, own_models: Tensor, answers: Tensor, neighbours: Tensor, is_asked: Tensor
) -> Tensor:
    """Keep the answers[n, d] that can be decoded and pass admission; use the own models[n, d] for the others."""
    layout = components.method.layout
    equal_weights = torch.ones(len(own_models), dtype=torch.float64)
    # An attack may also corrupt the bytes of a message.
    decoded, _, malformed = apply_byte_forgery(
        components, layout, round, neighbours, answers.to(own_models.dtype), equal_weights
    )
    admission = admission_of(LocalRows(decoded - own_models), equal_weights, own_models, layout, components.limits())
    is_admitted = admission.also_rejecting(malformed).mask & is_asked
    return torch.where(is_admitted.to(own_models.device)[:, None], decoded, own_models)
