"""Client sampling, and the random choice of Byzantine clients and stragglers.

A client is *compromised* if the attacker controls it. It attacks only in the rounds in which the attack is active.
A client that is *away* does not train, whereas a *lost* or *late* one fails to deliver in time.

`streams.uniform(purpose, round, clients, 1)[:, 0]` is one random number per client, which depends only on the seed
and on these arguments. `streams.words` gives integers in the same way.
"""

from functools import cached_property
from typing import cast

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.arrays import Array, first_by_key
from fedgen.machine.memory import MAX_BLOCK_BYTES
from fedgen.machine.random_generator import system_uniform
from fedgen.network.scheduling.churn import Churn
from fedgen.settings.experiment import Experiment
from fedgen.streams import Streams


class Participants:
    """Decides who takes part in each round, and who attacks, among N clients with counts[N] samples.

    Attributes:
        byzantine: bool[N], the attacker's clients. With `byzantine.redraw`, those of round 0 only.
        churn: Who is away in each round.
    """

    def __init__(self, experiment: Experiment, counts: Tensor, streams: Streams) -> None:
        self._experiment = experiment
        self._streams = streams
        self._counts = counts
        self.churn = Churn(experiment.faults, len(counts), streams)
        self._all_clients = torch.arange(len(counts))
        self.byzantine = self._draw_byzantine(0)
        self._last_draw = 0, self.byzantine

    def cohort(self, round: int, everyone: bool, row_bytes: int = 0) -> list[Tensor]:
        """Return the sampled clients of a round, or else `everyone`, cut into `blocks`."""
        if everyone:
            return self.blocks(self._all_clients.numpy(), row_bytes)
        chosen = self._sample_cohort(round)
        if self._experiment.federation.mode == "star":
            chosen = chosen[~self.find_away(round)[chosen]]
        return self.blocks(chosen, row_bytes)

    def _sample_cohort(self, round: int) -> Array:
        """Return the sorted clients of a round, of which some may be away."""
        privacy = self._experiment.privacy
        byzantine = self._experiment.byzantine
        size = self._experiment.cohort_size
        clients = self._all_clients.numpy()
        if privacy.epsilon is not None and privacy.unit == "participant":
            return self._sample_independently(round, probability=size / len(clients))
        if byzantine.per_cohort and byzantine.clients and byzantine.attacks_in(round):
            return self._sample_with_attackers(round, size, byzantine.per_cohort)
        if size < len(clients):
            return np.sort(first_by_key(*self._candidates(round), size))
        return clients

    def _sample_independently(self, round: int, probability: float) -> Array:
        """Choose clients by Poisson sampling, as privacy amplification needs independent and secret participation."""
        if self._experiment.privacy.noise == "repeatable":
            uniforms = self._streams.uniform("chance", round, self._all_clients, 1)[:, 0]
        else:
            uniforms = system_uniform(len(self._all_clients))  # from the operating system, without a seed
        return np.extract(uniforms.numpy() < probability, self._all_clients.numpy())

    def _sample_with_attackers(self, round: int, size: int, attackers: int) -> Array:
        """Sample a sorted cohort of `size` clients, with `attackers` Byzantine ones; fewer if too many are away."""
        clients, keys = self._candidates(round)
        is_byzantine = self.is_compromised(torch.from_numpy(clients), round).numpy()
        chosen_attackers = first_by_key(clients[is_byzantine], keys[is_byzantine], attackers)
        chosen_honest = first_by_key(clients[~is_byzantine], keys[~is_byzantine], size - attackers)
        return np.sort(np.concatenate([chosen_attackers, chosen_honest]))

    def _candidates(self, round: int) -> tuple[Array, Array]:
        """Return the clients from which a cohort is taken, and the random keys that order them.

        Present clients take the places of those that are away, unless the privacy noise assumes sampling from all.
        """
        clients = self._all_clients.numpy()
        keys = self._streams.words("cohort", round, self._all_clients, 1)[:, 0]
        if self._experiment.privacy.epsilon is None and (is_away := self.find_away(round)).any():
            return clients[~is_away], keys[~is_away]
        return clients, keys

    def blocks(self, chosen: Array, row_bytes: int = 0) -> list[Tensor]:
        """Cut clients into the blocks that train together. Clients of similar size share a block, to save padding.

        If `row_bytes`, the size of a client's reply, is given, the blocks shrink until their replies fit into memory.
        """
        block_size = self._experiment.training.block
        assert isinstance(block_size, int)
        if row_bytes:
            block_size = max(1, min(block_size, MAX_BLOCK_BYTES // row_bytes))
        largest_first = np.argsort(-self._counts.numpy()[chosen], kind="stable")
        return list(torch.from_numpy(chosen[largest_first]).split(block_size)) if len(chosen) else []

    # Absence and faults

    def find_away(self, round: int) -> Array:
        """Return bool[N], the clients that are away in this round or have not joined yet."""
        return self.churn.find_away(round)

    def newcomers(self, round: int) -> Tensor:
        """Return int64[k], the clients that join in this round."""
        return torch.from_numpy(np.flatnonzero(self.churn.joining_rounds == round))

    def lost(self, clients: Tensor, round: int) -> Tensor:
        """Return bool[n], the clients whose update never reaches the server."""
        return self._draw_faults("loss", self._experiment.faults.loss, clients, round)

    def late(self, clients: Tensor, round: int) -> Tensor:
        """Return bool[n], the clients whose update arrives after the round, unless it is lost."""
        return self._draw_faults("late", self._experiment.faults.late, clients, round)

    def _draw_faults(self, purpose: str, probability: float, clients: Tensor, round: int) -> Tensor:
        if self._experiment.federation.mode == "gossip" or not probability:
            return torch.zeros(len(clients), dtype=torch.bool)
        return self._streams.uniform(purpose, round, clients, 1)[:, 0] < probability

    @cached_property
    def stragglers(self) -> Tensor:
        """The mask bool[N] of slow peers in asynchronous gossip."""
        slow = torch.zeros(len(self._all_clients), dtype=torch.bool)
        share = self._experiment.virtual_time.stragglers
        slow[self._sample_clients("straggler", 0, round(share * len(self._all_clients)))] = True
        return slow

    # Attackers

    def byzantine_among(self, clients: Tensor, round: int) -> Tensor:
        """Return bool[n], the clients that attack in this round. With the attack "none", nobody does."""
        if not self._experiment.byzantine.has_attack:
            return torch.zeros(len(clients), dtype=torch.bool)
        return self.scheduled_attackers(clients, round)

    def scheduled_attackers(self, clients: Tensor, round: int) -> Tensor:
        """Return bool[n], the clients that would attack in this round under any attack."""
        if not self._experiment.byzantine.attacks_in(round):
            return torch.zeros(len(clients), dtype=torch.bool)
        return self.is_compromised(clients, round)

    def is_compromised(self, clients: Tensor, round: int) -> Tensor:
        """Return bool[n], the clients that the attacker controls, whether or not it attacks in this round."""
        section = self._experiment.byzantine
        if not section.redraw:
            return self.byzantine.index_select(0, clients)
        if section.start:  # until the attack starts, the attacker has the clients of its first round
            round = max(round, section.start)
        drawn_round, mask = self._last_draw  # only the last draw is kept
        if round != drawn_round:
            mask = self._draw_byzantine(round)
            self._last_draw = round, mask
        return mask.index_select(0, clients)

    def _draw_byzantine(self, round: int) -> Tensor:
        chosen = cast("int | list[int]", self._experiment.byzantine.clients)  # `Components` has replaced any names
        mask = torch.zeros(len(self._all_clients), dtype=torch.bool)
        attackers = chosen if isinstance(chosen, list) else self._sample_clients("byzantine", round, count=chosen)
        mask[attackers] = True
        return mask

    def _sample_clients(self, purpose: str, round: int, count: int) -> Tensor:
        random_keys = self._streams.words(purpose, round, self._all_clients, 1)[:, 0]
        return torch.from_numpy(first_by_key(self._all_clients.numpy(), random_keys, count))
