"""A site's side of secure aggregation in a run: its inputs, and its checks before a sum is unmasked."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from secrets import token_bytes
from typing import Any

import torch
from torch import Tensor

from fedgen.basics.json_types import Json
from fedgen.clients.cohort import ExchangeInputs, SentUpdates, admit_block
from fedgen.clients.reduction import SecureSum
from fedgen.errors import FedgenError
from fedgen.parameters import Tensors
from fedgen.plugins.sites.client.gate import Gate
from fedgen.plugins.sites.client.keys import private_key, public_key_of
from fedgen.plugins.sites.client.masks import SEED_BYTES, Participant, PublicKeys, SumParameters, add_mask
from fedgen.plugins.sites.client.offer import Refused, RunManifest, require_int
from fedgen.plugins.sites.client.request import ADVERTISE_KEYS, CONSISTENCY_CHECK, SHARE_KEYS, Answer
from fedgen.plugins.sites.client.states import SiteLog
from fedgen.privacy.fixed_point import LARGEST, on_grid, too_large
from fedgen.version import __version__
from fedgen.wire import Malformed, bundle

NUMBERS = "numbers"
"""The key under which the site's unmasked input is stored with an answer."""

MASKED = "masked"

COMMON = "common"
"""The key under which the site adds the SHA-256 of a request's common part to its details."""


def update_input(gate: Gate, inputs: ExchangeInputs, sent: SentUpdates) -> tuple[Tensor, dict[str, Json]]:
    """Return the input int64[d], the weighted update and training metrics, and the metadata that is sent in clear.

    Raises FedgenError if the update would be rejected. The server cannot check that, so the site does.
    """
    reduction = SecureSum(weighted=inputs.broadcast.reduce != "sum")
    checked = admit_block(gate.federation, replace(inputs, reduction=reduction), sent)
    (weight,) = sent.weights.tolist()
    members = len(gate.members(inputs.round))
    if reason := "".join(checked.report.rejected.values()) or too_large(sent.rows[0], weight, members):
        raise FedgenError(f"round {inputs.round}: the update cannot be added to those of others: {reason}")
    assert checked.total is not None
    metrics = {} if gate.withholds_metrics else sent.metrics
    values = torch.stack([metrics[name].double() for name in sorted(metrics)], 1) if metrics else torch.empty(1, 0)
    metadata: dict[str, Json] = {"weight": weight, "metrics": sorted(metrics), "noisy_steps": sent.noisy_steps}
    return torch.cat([checked.total, on_grid(values, sent.weights)]), metadata


def metrics_input(gate: Gate, metrics: Tensors) -> tuple[Tensor, dict[str, Json]]:
    """Return the input and the metadata for {metric: float64[1]} on the held-out samples.

    The input has the m values followed by m zeros. If a metric is undefined at this site, both of its entries are
    random. The sum then shows only that, and not what could be the value of a single other site.
    """
    values = torch.cat([metrics[name] for name in sorted(metrics)])
    undefined = ~(values.abs() <= LARGEST / gate.federation.run_info.clients).repeat(2)
    numbers = on_grid(torch.cat([values, torch.zeros_like(values)])[None], torch.ones(1))
    metadata: dict[str, Json] = {"weight": 1.0, "metrics": sorted(metrics), "noisy_steps": 0, "token": None}
    return torch.where(undefined, add_mask(numbers.clone(), token_bytes(SEED_BYTES)), numbers), metadata


def sum_parameters(
    manifest: RunManifest, round: int, name: object, members: Sequence[int], threshold: int
) -> SumParameters:
    """Return the public parameters of a sum. `name` is the random name of the attempt.

    The digest of the manifest binds the sum to the whole accepted experiment, the run and the keys of all sites.
    """
    return SumParameters(f"{manifest.digest} round {round} sum {name!r}", tuple(members), threshold)


class SiteAggregation:
    """Takes part in the sums of a run, one at a time. The secrets of a sum are never written to disk."""

    def __init__(self, key: Path, manifest: RunManifest, gate: Gate, log: SiteLog) -> None:
        self._manifest, self._gate, self._log = manifest, gate, log
        self._private = private_key(key)
        self._current: tuple[tuple[int, object], Participant] | None = None

    def step(self, kind: str, round: int, details: Mapping[str, Any]) -> Answer:
        """Answer one of `SUM_STEPS`. None of them reads a row."""
        if kind == ADVERTISE_KEYS:
            return Answer({"keys": self._begin_sum(round, details["sum"]).advertised.record()})
        participant = self.participant(round, details["sum"])
        if kind == SHARE_KEYS:
            keys = {int(member): PublicKeys.of(record) for member, record in details["keys"].items()}
            return Answer({"begun": participant.share_keys(keys)})
        survivors = [require_int(member, "member") for member in details["left"]]
        if kind == CONSISTENCY_CHECK:
            signature = participant.sign_survivors(survivors)
            self._gate.record_survivors(self._manifest, round, self._names(survivors))
            return Answer({"signature": signature.hex()})
        shares = participant.reveal_shares(survivors, bytes_by_member(details["signatures"]))
        names = self._names(survivors)
        self._gate.record_survivors(self._manifest, round, names)  # again, as round 3 may have withheld the signature
        sentence = f"Round {round}: sent as a part of one sum with {', '.join(names)}."
        self._log.note("added", sentence, round=round, participants=names)
        return Answer({"shares": shares})

    def _names(self, members: Sequence[int]) -> list[str]:
        return [self._manifest.offer.names[member] for member in members]

    def _begin_sum(self, round: int, name: object) -> Participant:
        """Return the state of this sum, with new secrets unless it is the current one already."""
        if self._current is None or self._current[0] != (round, name):
            members = self._gate.members(round)
            threshold = self._gate.federation.experiment.min_clients_of(len(members))
            parameters = sum_parameters(self._manifest, round, name, members, threshold)
            public_keys = {member: public_key_of(self._manifest.keys[member].encode()) for member in members}
            self._current = (round, name), Participant(parameters, self._gate.client, self._private, public_keys)
        return self._current[1]

    def participant(self, round: int, name: object) -> Participant:
        """Return the state of the current sum. Raises Refused if this process has advertised no keys for it."""
        if self._current is None or self._current[0] != (round, name):
            raise Refused(
                "this site has advertised no keys for that sum: it was restarted since, or the server has another "
                f"version of fedgen than {__version__}"
            )
        return self._current[1]

    def mask_input(self, round: int, trained: Answer, numbers: Tensor, details: Mapping[str, Any]) -> Answer:
        """Return the answer to a training or evaluation request with the masked input."""
        sent = self.participant(round, details["sum"]).mask_input(
            numbers, bytes_by_member(details.get("mail")), details[COMMON]
        )
        return Answer(trained.reply, bundle({}, {MASKED: sent}))


def bytes_by_member(texts: Any) -> dict[int, bytes]:
    """Parse {member: hexadecimal digits}. Raises Malformed."""
    try:
        return {int(member): bytes.fromhex(text) for member, text in texts.items()}
    except (TypeError, ValueError, AttributeError) as error:
        raise Malformed("the request has no valid shares or signatures") from error
