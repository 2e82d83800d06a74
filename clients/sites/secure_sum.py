"""How a site takes part in the secure sums of a run: what it adds, and what it makes sure of before a sum is opened."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from pathlib import Path
from secrets import token_bytes
from typing import Any

import torch
from torch import Tensor

from fedgen.clients.cohort import Sent, Training, admitted
from fedgen.clients.sites.gate import Gate
from fedgen.clients.sites.keys import private_key, public_key_of
from fedgen.clients.sites.masks import SEED_BYTES, Part, Terms, add_mask
from fedgen.clients.sites.offer import Charter, Refused
from fedgen.clients.sites.request import Answer
from fedgen.errors import FedgenError
from fedgen.files.toml_json import Json
from fedgen.parameters import Tensors
from fedgen.privacy.secure_sums import LARGEST, on_grid, too_large
from fedgen.wire import Malformed, bundle

NUMBERS = "numbers"
"""Kept with an answer: what the site adds."""

MASKED = "masked"

COMMON = "common"
"""Among the details of a request, where the site puts it: the SHA-256 of what all were asked."""


def numbers_of(gate: Gate, training: Training, sent: Sent) -> tuple[Tensor, dict[str, Json]]:
    """(int64[d], what the server is told beside): an update with its weight, and the metrics of training behind it.

    Raises FedgenError where the update would not be admitted, which nobody else can see.
    """
    checked = admitted(gate.federation, training, sent)
    (weight,) = sent.weights.tolist()
    members = len(gate.members(training.round))
    if reason := "".join(checked.report.rejected.values()) or too_large(sent.rows[0], weight, members):
        raise FedgenError(f"round {training.round}: the update cannot be added to those of others: {reason}")
    assert checked.total is not None
    metrics = {} if gate.keeps_metrics else sent.metrics
    values = torch.stack([metrics[name].double() for name in sorted(metrics)], 1) if metrics else torch.empty(1, 0)
    facts: dict[str, Json] = {"weight": weight, "metrics": sorted(metrics), "noisy_steps": sent.noisy_steps}
    return torch.cat([checked.total, on_grid(values, sent.weights)]), facts


def judgement_of(gate: Gate, metrics: Tensors) -> tuple[Tensor, dict[str, Json]]:
    """The same of {metric: float64[1]} on the samples that are held back: their m values, and m zeros.

    Random numbers stand for both where a metric has no value here. Then the sum tells that and no more, where else it
    could be that of one participant.
    """
    values = torch.cat([metrics[name] for name in sorted(metrics)])
    lacking = ~(values.abs() <= LARGEST / gate.federation.facts.clients).repeat(2)
    numbers = on_grid(torch.cat([values, torch.zeros_like(values)])[None], torch.ones(1))
    facts: dict[str, Json] = {"weight": 1.0, "metrics": sorted(metrics), "noisy_steps": 0, "token": None}
    return torch.where(lacking, add_mask(numbers.clone(), token_bytes(SEED_BYTES)), numbers), facts


def terms_of(charter: Charter, round: int, name: object, members: Sequence[int], fewest: int) -> Terms:
    """As the server and all participants have them.  name: random, of the sum."""
    return Terms(f"{charter.run} round {round} sum {name}", tuple(members), fewest)


class SecureSums:
    """The sums of a run, one after another: the secrets of each are in memory alone."""

    def __init__(self, key: Path, charter: Charter, gate: Gate) -> None:
        self._charter, self._gate = charter, gate
        self._private = private_key(key)
        self._parts: deque[Part] = deque(maxlen=2)  # the answer that opens one begins the next, and may be lost

    def begun(self, round: int, name: object) -> dict[str, Json]:
        """The first answer in a sum, before there is anything to add."""
        members = self._gate.members(round)
        fewest = self._gate.federation.experiment.fewest_of(len(members))
        terms = terms_of(self._charter, round, name, members, fewest)
        if all(part.terms != terms for part in self._parts):
            publics = {member: public_key_of(self._charter.keys[member].encode()) for member in members}
            self._parts.append(Part(terms, self._gate.client, self._private, publics))
        return self.part(round, name).begun

    def part(self, round: int, name: object) -> Part:
        """Raises Refused where the sum began in an earlier process."""
        for part in self._parts:
            if part.terms.name == terms_of(self._charter, round, name, (), 0).name:
                return part
        raise Refused("this site has begun anew since that sum began")

    def masked(self, round: int, trained: Answer, numbers: Tensor, details: Mapping[str, Any]) -> Answer:
        """That to a request to train or to judge, with numbers that say nothing by themselves."""
        part = self.part(round, details["sum"])
        sent, signature = part.masked(numbers, bytes_by_member(details["mail"]), details[COMMON])
        return Answer({**trained.reply, "signature": signature.hex()}, bundle({}, {MASKED: sent}))

    def opened(self, round: int, details: Mapping[str, Any]) -> tuple[dict[str, Json], list[str]]:
        """(shares for the server, who is in the sum)."""
        left = [int(member) for member in details["left"]]
        shares = self.part(round, details["sum"]).opened(left, bytes_by_member(details["signatures"]))
        names = [self._charter.offer.names[member] for member in left]
        self._gate.open(self._charter, round, names)
        return shares, names


def bytes_by_member(texts: Mapping[str, str]) -> dict[int, bytes]:
    """Raises Malformed for anything but {number: hexadecimal digits}."""
    try:
        return {int(member): bytes.fromhex(text) for member, text in texts.items()}
    except (TypeError, ValueError, AttributeError) as error:
        raise Malformed("the request has no bytes of participants") from error
