"""The pool that sends training and evaluation to sites, and runs all other tasks in this process."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from time import monotonic, sleep
from typing import Any, cast

import torch

from fedgen.basics.json_types import Json
from fedgen.basics.leaves import RemoteRef
from fedgen.clients.cohort import BlockClients, ExchangeInputs, SentUpdates, TrainedBlock, admit_block, train_block
from fedgen.clients.evaluate import StateToEvaluate, measure_clients
from fedgen.federation import Federation
from fedgen.parameters import Tensors
from fedgen.plugins.sites.client.offer import RunManifest
from fedgen.plugins.sites.client.request import (
    MANIFEST,
    RECEIVED_LOG_BYTES,
    Answer,
    Request,
    evaluation_request,
    step_request,
    training_request,
    version_mismatch,
    versions,
)
from fedgen.plugins.sites.server.answers import (
    SHIFT,
    TOKEN,
    ActivityCallback,
    DirectRequest,
    RowDetails,
    SharedLog,
    SiteTransport,
    Waiting,
    ask_directly,
    awaiting,
    measures_of,
    reason_of,
)
from fedgen.plugins.sites.server.secure_aggregation import SecureAggregation
from fedgen.server.metric_directions import reported_metrics
from fedgen.server.pools.pool import BlockFailure, Interrupt, OnEvent, SerialPool
from fedgen.wire import Malformed, bundle, decode

POLL_S = 0.2


class SitePool:
    """A pool whose clients are sites.

    `oldest` returns the round of the oldest checkpoint, whose client states the sites must keep. `log` is the update
    log of methods in which sites apply the updates themselves, and `doing` reports which sites the pool waits for.
    """

    nodes: Sequence[str] = ()
    remote = False

    def __init__(
        self,
        federation: Federation,
        transport: SiteTransport,
        manifest: RunManifest,
        timeout_s: float,
        interrupt: Interrupt,
        on_event: OnEvent,
        oldest: Callable[[], int],
        log: Path,
        doing: ActivityCallback,
    ) -> None:
        self._local_pool = SerialPool(federation, interrupt, on_event)
        self._federation, self._transport, self._manifest = federation, transport, manifest
        self._timeout_s, self._interrupt, self._oldest = timeout_s, interrupt, oldest
        self._log = SharedLog(log)
        self._doing = doing
        self._members: set[str] = set()
        self._slow: set[str] = set()
        self._sums = SecureAggregation(
            manifest, federation.experiment, self._ask_each, self._present, partial(on_event, "note")
        )
        self._server_metrics = {name for name in reported_metrics(federation) if not name.startswith("train_")}

    def map[Shared, Item, Result](
        self,
        task: Callable[[Federation, Shared, Item], Result],
        items: Sequence[Item],
        shared: Shared,
        keep: int = 0,
    ) -> Iterator[Result | BlockFailure]:
        members = cast("Sequence[BlockClients]", items)
        if task is train_block:
            return cast("Iterator[Result | BlockFailure]", self._train_sites(members, cast(ExchangeInputs, shared)))
        if task is ask_directly:
            return cast("Iterator[Result | BlockFailure]", self._direct(cast("Sequence[DirectRequest]", items)))
        if task is measure_clients:
            return cast("Iterator[Result | BlockFailure]", self._evaluate_sites(members, cast(StateToEvaluate, shared)))
        return self._local_pool.map(task, items, shared, keep)

    def fetch[Kept](self, ref: RemoteRef[Kept]) -> Kept:
        return self._local_pool.fetch(ref)

    def close(self) -> None:
        self._transport.close()

    def _direct(self, items: Sequence[DirectRequest]) -> Iterator[Answer | str]:
        """Return each answer, or the reason for its absence, in the order of the items."""
        if self._sites_apply_updates and items:
            answers = self._answers_with_log(items, items[0].common)
            return (answers[self._name(item)] for item in items)
        details = {self._name(item): {**self._details(item), **item.details} for item in items}
        common = {self._name(item): item.common for item in items}
        answers = self._exchange({name: Request(common[name], details[name]) for name in details})
        return (answers[self._name(item)] for item in items)

    def _train_sites(self, items: Sequence[BlockClients], inputs: ExchangeInputs) -> Iterator[TrainedBlock]:
        """Yield the result of each site in the order of the clients."""
        if self._federation.experiment.privacy.sums == "secure":
            yield from self._sums.aggregate(items, inputs)
            return
        if self._sites_apply_updates:
            answers = self._answers_with_log(items, step_request(inputs.round))
        else:
            answers = self._answers(items, training_request(inputs))
        for item in items:
            yield admit_block(
                self._federation, inputs, self._decode_answer(inputs, item, answers.pop(self._name(item)))
            )

    def _ask_each(
        self, common: bytes, items: Sequence[BlockClients], more: Sequence[Mapping[str, Json]], enough: int
    ) -> list[Answer | str]:
        """Send a request with the additional details `more` for each site. See `_exchange` for `enough`."""
        requests = {
            self._name(item): Request(common, {**self._details(item), **each})
            for item, each in zip(items, more, strict=True)
        }
        answers = self._exchange(requests, enough)
        return [answers[name] for name in requests]

    def _present(self) -> set[int]:
        connected = {*self._transport.present()}
        return {client for client, name in enumerate(self._manifest.offer.names) if name in connected}

    @property
    def _sites_apply_updates(self) -> bool:
        """Whether sites apply the updates to their own copy of the model."""
        return self._federation.method_traits.replicated and not self._federation.method.setup_rounds

    def _answers_with_log(
        self, items: Sequence[BlockClients | DirectRequest], common: bytes
    ) -> dict[str, Answer | str]:
        """Send a request together with the part of the update log that each site lacks."""
        answers = self._answers(items, common, self._log.missing_part)
        size = self._log.size()
        behind = []
        for item in items:
            name = self._name(item)
            answer = answers[name]
            at_site = answer.reply.get(RECEIVED_LOG_BYTES) if isinstance(answer, Answer) else None
            if isinstance(at_site, int):  # the site was restarted
                self._log.received[name] = max(0, at_site)
                behind.append(item)
            elif not reason_of(answer):
                self._log.received[name] = size
        if behind:
            answers |= self._answers(behind, common, self._log.missing_part)
            received = [self._name(item) for item in behind if not reason_of(answers[self._name(item)])]
            self._log.received.update(dict.fromkeys(received, size))
        return answers

    def _decode_answer(self, inputs: ExchangeInputs, item: BlockClients, answer: Answer | str) -> SentUpdates:
        """Decode an answer into what a simulated client returns. A site that sent nothing counts as failed."""
        reply_layout = inputs.broadcast.reply_layout
        (client,) = item.clients.tolist()

        nobody = torch.empty(0, dtype=torch.int64)
        nothing = torch.empty(0, reply_layout.size, dtype=reply_layout.dtype)
        if reason := reason_of(answer):
            return SentUpdates(clients=nobody, rows=nothing, weights=nobody.double(), failed={client: reason})
        assert isinstance(answer, Answer)

        # An answer that cannot be decoded is passed on as a row of zeros, for admission to reject.
        try:
            details = RowDetails.of(answer.reply)
            row, weight = decode(answer.message, reply_layout, inputs.round, client)
        except Malformed as error:
            zeros = torch.zeros(1, reply_layout.size, dtype=reply_layout.dtype)
            return SentUpdates(
                clients=item.clients, rows=zeros, weights=torch.ones(1, dtype=torch.float64), malformed={0: str(error)}
            )

        weights = torch.tensor([weight], dtype=torch.float64)
        # A site must not supply a metric under a name that the server's evaluation uses.
        metrics = {name: value for name, value in details.metrics.items() if name not in self._server_metrics}
        return SentUpdates(
            clients=item.clients,
            rows=row[None],
            weights=weights,
            client_state=details.state,
            metrics=metrics,
            noisy_steps=details.noisy_steps,
        )

    def _evaluate_sites(self, items: Sequence[BlockClients], measuring: StateToEvaluate) -> Iterator[Tensors]:
        """Yield {metric: float64[n]} per block: NaN for silent sites, and the overall mean with secure aggregation."""
        single_sites = [
            BlockClients(client[None], {name: value[index : index + 1] for name, value in item.client_state.items()})
            for item in items
            for index, client in enumerate(item.clients)
        ]
        if self._federation.experiment.privacy.sums == "secure":
            values = self._sums.evaluate(single_sites, measuring)
        else:
            answers = self._answers(single_sites, evaluation_request(measuring))
            values = {int(item.clients[0]): measures_of(answers[self._name(item)]) for item in single_sites}
        names = {name for by_metric in values.values() for name in by_metric}
        for item in items:
            values_of_block = [values.get(client, {}) for client in item.clients.tolist()]
            yield {
                name: torch.tensor([found.get(name, torch.nan) for found in values_of_block], dtype=torch.float64)
                for name in sorted(names)
            }

    def _name(self, item: BlockClients | DirectRequest) -> str:
        return self._manifest.offer.names[int(item.clients[0])]

    def _answers(
        self,
        items: Sequence[BlockClients | DirectRequest],
        common: bytes,
        more: Callable[[str], dict[str, Json]] = lambda name: {},
    ) -> dict[str, Answer | str]:
        """Send a request, and return {name: answer or reason}. `more` gives additional details for each site."""
        return self._exchange(
            {self._name(item): Request(common, {**self._details(item), **more(self._name(item))}) for item in items}
        )

    def _exchange(self, requests: Mapping[str, Request], enough: int | None = None) -> dict[str, Answer | str]:
        """Send requests, and repeat the unanswered ones until `enough` sites have answered or the time is up.

        By default, `enough` is the number of updates that a round needs.
        """
        if enough is None:
            enough = min(len(requests), self._federation.experiment.min_clients_of(len(requests)))
        deadline = monotonic() + self._timeout_s
        answers: dict[str, Answer | str] = {}
        while True:
            missing = [name for name in requests if isinstance(answers.get(name, ""), str)]
            needed = enough - (len(requests) - len(missing))
            answers |= self._send_once({name: requests[name] for name in missing}, needed, deadline)
            received = sum(isinstance(answer, Answer) for answer in answers.values())
            if received >= enough or monotonic() + POLL_S > deadline:
                return answers
            sleep(POLL_S)

    def _send_once(self, requests: Mapping[str, Request], enough: int, deadline: float) -> dict[str, Answer | str]:
        """Send the requests once. Sites that do not know the run manifest receive it first."""
        connected = self._await_sites(list(requests), enough, deadline)
        answers: dict[str, Answer | str] = {name: "it is not connected" for name in requests if name not in connected}
        answers |= self._send_manifest(requests, [name for name in connected if name not in self._members], deadline)
        answers |= self._collect_answers(
            {name: requests[name] for name in connected if name in self._members}, deadline
        )
        unknown = [name for name, answer in answers.items() if isinstance(answer, Answer) and "unknown" in answer.reply]
        if unknown:  # they have lost their state
            answers |= self._send_manifest(requests, unknown, deadline)
            answers |= self._collect_answers(
                {name: requests[name] for name in unknown if name in self._members}, deadline
            )
        return answers

    def _send_manifest(
        self, requests: Mapping[str, Request], names: Sequence[str], deadline: float
    ) -> dict[str, Answer | str]:
        """Send the run manifest, and record the sites that join as members."""
        manifest = bundle({"kind": MANIFEST, MANIFEST: self._manifest.record()}, {})
        joining = {
            name: Request(manifest, {"client": requests[name].details["client"], **versions()}) for name in names
        }
        with awaiting(self._doing, "no answer yet") as waiting:
            answers = self._collect_answers(joining, deadline, waiting)
        for name, answer in answers.items():
            joined = isinstance(answer, Answer) and not reason_of(answer)
            if joined and (other := version_mismatch(cast(Answer, answer).reply, name, "the server")):
                answers[name] = Answer({"refused": other})
        self._members = (self._members - answers.keys()) | {name for name in answers if not reason_of(answers[name])}
        return answers

    def _collect_answers(
        self, requests: Mapping[str, Request], deadline: float, waiting: Waiting = lambda names: None
    ) -> dict[str, Answer | str]:
        """Collect answers. A site that has timed out is not waited for again until it answers."""
        if not requests:
            return {}
        remaining_s = max(deadline - monotonic(), 1.0)  # even for a site that is asked late
        answers: dict[str, Answer | str] = {}

        def check() -> None:
            self._interrupt.check()
            waiting([name for name in requests if name not in answers])

        answers.update(self._transport.ask(requests, remaining_s, check, self._slow))
        silent = {name for name, answer in answers.items() if isinstance(answer, str)}
        self._slow = (self._slow - answers.keys()) | silent
        return answers

    def _details(self, item: BlockClients | DirectRequest) -> dict[str, Any]:
        """Return the fields that every request to this site has, including the token of its stored state."""
        client = int(item.clients[0])
        details: dict[str, Any] = {"client": client, MANIFEST: self._manifest.digest, "oldest": self._oldest()}
        token = int(item.client_state[TOKEN][0]) if TOKEN in item.client_state else 0
        return {**details, "token": token - SHIFT} if token else details

    def _await_sites(self, names: Sequence[str], enough: int, deadline: float) -> list[str]:
        """Return the connected sites, as soon as there are enough or the deadline has passed."""
        with awaiting(self._doing, "not connected") as waiting:
            while True:
                present = {*self._transport.present()}
                connected = [name for name in names if name in present]
                if len(connected) >= enough or monotonic() > deadline:
                    return connected
                self._interrupt.check()
                waiting([name for name in names if name not in present])
                sleep(POLL_S)
