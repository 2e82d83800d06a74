"""The server's side of secure aggregation: it relays encrypted shares between sites, and learns only sums."""

import hashlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from secrets import token_hex
from typing import Any

import torch
from torch import Tensor

from fedgen.basics.json_types import Json
from fedgen.clients.cohort import BlockClients, BlockReport, ExchangeInputs, TrainedBlock
from fedgen.clients.evaluate import StateToEvaluate
from fedgen.parameters import Tensors
from fedgen.plugins.sites.client.masks import PublicKeys, SumParameters, unmask_sum
from fedgen.plugins.sites.client.offer import RunManifest
from fedgen.plugins.sites.client.request import (
    ADVERTISE_KEYS,
    CONSISTENCY_CHECK,
    SHARE_KEYS,
    UNMASKING,
    Answer,
    evaluation_request,
    sum_request,
    training_request,
)
from fedgen.plugins.sites.client.secure_aggregation import MASKED, sum_parameters
from fedgen.plugins.sites.server.answers import RowDetails, by_reason, reason_of
from fedgen.privacy.fixed_point import off_grid
from fedgen.server.formatting import round_name
from fedgen.settings.experiment import Experiment
from fedgen.wire import Malformed, unbundle

Ask = Callable[[bytes, Sequence[BlockClients], Sequence[Mapping[str, Json]], int], Sequence[Answer | str]]
"""Sends (request, sites, details of each, number of answers to wait for), and returns each answer or failure."""


@dataclass(frozen=True)
class ClearMetadata:
    """The metadata that a site sends in clear. `metrics` names the values that follow the update in its input."""

    weight: float
    metrics: tuple[str, ...]
    details: RowDetails

    @classmethod
    def of(cls, reply: Mapping[str, Any]) -> ClearMetadata:
        """Parse a reply. Raises Malformed."""
        try:
            names = tuple(map(str, reply["metrics"]))
            details = RowDetails.of({**reply, "metrics": {}})
            return cls(float(reply["weight"]), names, details)
        except (KeyError, TypeError, ValueError) as error:
            raise Malformed(f"answer is not an input to secure aggregation ({type(error).__name__})") from error


UNASKED = ClearMetadata(1.0, (), RowDetails({}, {}, 0))
"""The placeholder for a site that was not asked for its input because too few others remained."""


@dataclass
class SecureRound:
    """The server's state of the protocol in one round.

    `keys` are those of U1, `masks` has the mask keys and encrypted shares of U2, and `updates` the metadata of U3,
    whose masked inputs add up to `total`. `lost` has the reason for each other site, and `answered_before` lists those
    that had sent another input before the server was restarted.
    """

    round: int
    name: str = field(default_factory=lambda: token_hex(16))
    keys: dict[int, PublicKeys] = field(default_factory=dict)
    masks: dict[int, Mapping[str, Any]] = field(default_factory=dict)
    updates: dict[int, ClearMetadata] = field(default_factory=dict)
    total: Tensor | None = None
    lost: dict[int, str] = field(default_factory=dict)
    answered_before: list[int] = field(default_factory=list)

    @property
    def survivors(self) -> list[int]:
        """The sites whose masked inputs have arrived (U3)."""
        return sorted(self.updates)

    def take_keys(self, answers: Mapping[int, Answer | str]) -> None:
        """Round 0, AdvertiseKeys."""
        for member, answer in answers.items():
            try:
                self.keys[member] = PublicKeys.of(answer.reply.get("keys") if isinstance(answer, Answer) else None)
            except Malformed as error:
                self.lost[member] = reason_of(answer) or str(error)

    def take_shares(self, answers: Mapping[int, Answer | str]) -> None:
        """Round 1, ShareKeys."""
        for member, answer in answers.items():
            masks = answer.reply.get("begun") if isinstance(answer, Answer) else None
            if isinstance(masks, Mapping) and isinstance(masks.get("sealed"), Mapping):
                self.masks[member] = {**masks, "key": self.keys[member].key.hex()}
            else:
                self.lost[member] = reason_of(answer) or "answer has no encrypted shares"

    def shares_by_receiver(self) -> dict[int, Mapping[str, Json]]:
        """Return the encrypted shares as {receiver: {sender: ciphertext}}."""
        return {
            member: {
                str(other): str(masks["sealed"].get(str(member), ""))
                for other, masks in self.masks.items()
                if other != member
            }
            for member in self.masks
        }

    def take_inputs(self, answers: Mapping[int, Answer | str]) -> None:
        """Round 2, MaskedInputCollection: add up the masked inputs."""
        for member, answer in answers.items():
            if isinstance(answer, str) or reason_of(answer):
                self.lost[member] = reason_of(answer)
                if isinstance(answer, Answer) and answer.reply.get("answered_before"):
                    self.answered_before.append(member)
                continue
            try:
                update = ClearMetadata.of(answer.reply)
                numbers = unbundle(answer.message)[1][MASKED]
                self.total = numbers if self.total is None else self.total + numbers
                self.updates[member] = update
            except Malformed as error:
                self.lost[member] = str(error)
            except KeyError, RuntimeError:
                self.lost[member] = "answer has no masked input"


class SecureAggregation:
    """Computes one sum per round with the five-round protocol of `fedgen/plugins/sites/client/masks.py`.

    `present` returns the connected sites, and `note` receives the reason when a sum cannot be unmasked.
    """

    def __init__(
        self,
        manifest: RunManifest,
        experiment: Experiment,
        ask: Ask,
        present: Callable[[], Collection[int]],
        note: Callable[[str], None],
    ) -> None:
        self._manifest, self._experiment, self._note = manifest, experiment, note
        self._ask_each, self._present = ask, present
        self._items: dict[int, BlockClients] = {}

    def aggregate(self, items: Sequence[BlockClients], inputs: ExchangeInputs) -> Iterator[TrainedBlock]:
        """Yield one result per site. The first site in the sum carries the total of all."""
        state, total = self._run_protocol(items, inputs.round, training_request(inputs))
        yield from _blocks(items, state, total, inputs.broadcast.reply_layout.size)

    def evaluate(self, items: Sequence[BlockClients], measuring: StateToEvaluate) -> dict[int, dict[str, float]]:
        """Return the mean of each metric for each site in the sum. Metrics that a site lacks are omitted."""
        last = self._experiment.federation.rounds  # even if the run stops early
        state, total = self._run_protocol(items, last, evaluation_request(StateToEvaluate(last, measuring.state)))
        if total is None:
            return {}
        sums, undefined = total.tensor_split(2)
        values = zip(
            state.updates[state.survivors[0]].metrics, off_grid(sums).tolist(), undefined.tolist(), strict=False
        )
        means = {name: value / len(state.survivors) for name, value, is_undefined in values if not is_undefined}
        return dict.fromkeys(state.survivors, means)

    def _run_protocol(
        self, items: Sequence[BlockClients], round: int, common: bytes
    ) -> tuple[SecureRound, Tensor | None]:
        """Run all rounds for a request. Return the state, and the sum int64[d] unless it stays masked."""
        self._items = {int(item.clients[0]): item for item in items}
        members = sorted(self._items)
        state = SecureRound(round)
        min_clients = self._experiment.min_clients_of(len(members))
        parameters = sum_parameters(self._manifest, round, state.name, members, min_clients)
        present = sorted({*members} & {*self._present()})
        if len(present) < min_clients:  # too few are connected, so wait for all
            present = members
        state.lost = {member: "it is not connected" for member in members if member not in present}
        state.take_keys(self._step(ADVERTISE_KEYS, state, parameters, present))
        if len(state.keys) >= min_clients:
            keys: Json = {str(member): each.record() for member, each in state.keys.items()}
            state.take_shares(self._step(SHARE_KEYS, state, parameters, state.keys, keys=keys))
        if len(state.masks) >= min_clients:
            mail: dict[int, dict[str, Json]] = {
                member: {"sum": state.name, "mail": shares} for member, shares in state.shares_by_receiver().items()
            }
            state.take_inputs(self._ask(common, mail, min_clients))
        if len(state.updates) >= min_clients:
            return state, self._unmask(state, parameters, hashlib.sha256(common).hexdigest())
        if state.answered_before:  # the round is skipped, and the run continues
            reasons = {self._manifest.offer.names[member]: state.lost.pop(member) for member in state.answered_before}
            self._note(f"secure aggregation was aborted: {by_reason(reasons)}")
        return state, None

    def _unmask(self, state: SecureRound, parameters: SumParameters, request: str) -> Tensor | None:
        """Run rounds 3 and 4, ConsistencyCheck and Unmasking. Return the sum int64[d], or None if too few answer."""
        survivors = state.survivors
        signatures = self._collect(
            "signature", parameters, self._step(CONSISTENCY_CHECK, state, parameters, survivors, left=survivors)
        )
        if len(signatures) < parameters.threshold:
            return None
        signed = {str(member): signature for member, signature in signatures.items()}
        shares = self._collect(
            "shares",
            parameters,
            self._step(UNMASKING, state, parameters, signatures, left=survivors, signatures=signed),
        )
        if len(shares) < parameters.threshold:
            return None
        assert state.total is not None
        try:
            return unmask_sum(state.total, parameters, state.masks, survivors, shares, request)
        except (KeyError, TypeError, ValueError) as error:
            self._note(f"{round_name(state.round)}: the sum cannot be unmasked: {error}")
            return None

    def _collect(self, key: str, parameters: SumParameters, answers: Mapping[int, Answer | str]) -> dict[int, Any]:
        """Return the field `key` of all replies. If there are too few, report why the others are missing."""
        replies = {member: answer.reply for member, answer in answers.items() if isinstance(answer, Answer)}
        by_member = {member: reply[key] for member, reply in replies.items() if key in reply}
        if len(by_member) < parameters.threshold:
            names = self._manifest.offer.names
            reasons = {names[member]: reason_of(answers[member]) for member in answers if member not in by_member}
            self._note(f"secure aggregation was aborted: {by_reason(reasons)}")
        return by_member

    def _ask(self, common: bytes, details: Mapping[int, Mapping[str, Json]], enough: int) -> dict[int, Answer | str]:
        answers = self._ask_each(common, [self._items[member] for member in details], [*details.values()], enough)
        return dict(zip(details, answers, strict=True))

    def _step(
        self, step: str, state: SecureRound, parameters: SumParameters, members: Collection[int], **details: Json
    ) -> Mapping[int, Answer | str]:
        """Send one of `SUM_STEPS` to these members, and return their answers."""
        details_by_member = {member: {"sum": state.name, **details} for member in members}
        return self._ask(sum_request(step, state.round), details_by_member, parameters.threshold)


def _blocks(
    items: Sequence[BlockClients], state: SecureRound, total: Tensor | None, size: int
) -> Iterator[TrainedBlock]:
    """Yield one result per site. The total has an update of `size` elements, followed by the metrics."""
    # The server knows only weighted sums of the metrics, so every site is reported with their means.
    metrics: Tensors = {}
    if total is not None:
        names = state.updates[state.survivors[0]].metrics
        total_weight = sum(update.weight for update in state.updates.values())
        metrics = {name: value[None] / total_weight for name, value in zip(names, off_grid(total[size:]), strict=True)}
        total = total[:size]

    for item in items:
        (member,) = item.clients.tolist()
        if member in state.lost:
            nobody = item.clients[:0]
            yield TrainedBlock(
                BlockReport(clients=nobody, weights=nobody.double(), failed={member: state.lost[member]})
            )
            continue

        update = state.updates.get(member, UNASKED)
        weights = torch.tensor([update.weight], dtype=torch.float64)
        details = update.details
        report = BlockReport(
            clients=item.clients,
            weights=weights,
            client_state=details.state,
            metrics=metrics,
            noisy_steps=details.noisy_steps,
        )
        yield TrainedBlock(report, total=total)
        total = None  # the results are added up, so only the first one may carry the total
