"""A run that a site has joined. Every answer passes through `Outlet`, which charges it to the ledger."""

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any

import torch

from fedgen.clients.cohort import BlockClients, ExchangeInputs, compute_updates
from fedgen.clients.evaluate import StateToEvaluate, measure_clients
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.parameters import Tensors
from fedgen.plugins.sites.client.gate import Gate
from fedgen.plugins.sites.client.keys import private_key
from fedgen.plugins.sites.client.ledger import EXACT, SentAnswer
from fedgen.plugins.sites.client.offer import Refused, RunManifest, digest_of, require_int
from fedgen.plugins.sites.client.outlet import Outlet, SiteOutput
from fedgen.plugins.sites.client.peer import Mailbox, Peer, PeerState
from fedgen.plugins.sites.client.request import RECEIVED_LOG_BYTES, SUM_STEPS, Answer
from fedgen.plugins.sites.client.secure_aggregation import COMMON, NUMBERS, SiteAggregation, metrics_input, update_input
from fedgen.plugins.sites.client.site_file import SiteFile
from fedgen.plugins.sites.client.states import SHIFT, CommonModel, SiteLog, SiteReplica, StateFolder
from fedgen.wire import Malformed, bundle, encode

START = "common model"
"""The key of the global model, which is stored with a personalised model that may need it."""

BEFORE = "before"
"""The key under which a peer stores the token that identifies its state at the start of a round."""

Details = Mapping[str, Any]
"""The fields of a request that are specific to this site."""

Compute = Callable[[], SiteOutput]


@dataclass(frozen=True)
class JoinedRun:
    """One site in one run. `digest` caches the digest of the run manifest."""

    manifest: RunManifest
    digest: str
    gate: Gate
    file: SiteFile
    states: StateFolder
    log: SiteLog

    @property
    def federation(self) -> Federation:
        return self.gate.federation

    @cached_property
    def _sums(self) -> SiteAggregation:
        return SiteAggregation(self.file.key, self.manifest, self.gate, self.log)

    @cached_property
    def _replica(self) -> SiteReplica:
        """The site's copy of the state, for methods in which sites apply the updates themselves."""
        return SiteReplica.begin(self.federation)

    @cached_property
    def _mailbox(self) -> Mailbox:
        return Mailbox(Peer(self.federation, self.gate.client), self.manifest, private_key(self.file.key))

    def answer(self, kind: str, head: Mapping[str, Any], tensors: Tensors, details: Details) -> Answer:
        """Validate a request, then compute its answer inside the outlet, the only place where rows are read."""
        gate = self.gate
        gate.check_kind(kind)
        round = require_int(head["round"], "round")

        # The final model and the steps of secure aggregation have no privacy cost, and are handled apart.
        if kind == "model":
            return self._store_model(head, tensors, details)
        if kind in SUM_STEPS:
            return self._sums.step(kind, gate.sum_round(head), details)

        # 1. Digest all that determines the answer, so that a repeated request is recognised.
        token = None if details.get("token") is None else require_int(details["token"], "token")
        oldest = min(require_int(details.get("oldest", -SHIFT), "oldest"), round)
        request_fields = {
            "terms": self.manifest.terms,
            "common": details[COMMON],
            "token": token,
            "sent": details.get("sent"),
        }
        data_digest = ""
        if gate.secure:
            self._sums.participant(round, details.get("sum"))
            data_digest = self.federation.dataset.sha256  # appended, as tokens reveal a digest's first digits
        training = None
        if kind == "step":
            training = self._replica.step(gate.round(head), *_missing_log(details))
            request_fields["log"] = self._replica.log.hexdigest()
        entry = SentAnswer(
            kind, self.manifest.offer.digest, self.manifest.run, digest_of(request_fields) + data_digest, round
        )

        # 2. Only a new request is validated further. Its entry gets the privacy cost of its kind.
        def prepare_entry() -> tuple[SentAnswer, Compute]:
            if kind == "measure":
                measuring = gate.measuring(head, tensors)
                return replace(entry, spent=EXACT), partial(self._evaluate_model, measuring, self._state(token))
            if kind == "peer merges":
                return entry, self._prepare_merge(entry, tensors, details, oldest)
            if kind == "peer trains":
                receivers = self._receivers(gate.round(head), details)
                compute = partial(self._train_peer, round, receivers, self._peer_state(token), token)
                return replace(entry, spent=gate.spent(round, ())), compute
            request = training or gate.training(head, tensors)
            compute = partial(self._train_round, entry, request, self._state(token), oldest)
            return replace(entry, spent=gate.spent_on(request)), compute

        # 3. All noisy answers since the server's oldest checkpoint stay stored, as computing one again after a resume
        # would cost privacy. An input to secure aggregation leaves the site only with its masks.
        computed = self._release_once(entry, prepare_entry, oldest if gate.noisy else round)
        if NUMBERS in computed.kept:
            return self._sums.mask_input(round, computed.answer, computed.kept[NUMBERS], details)
        return computed.answer

    def _release_once(
        self, entry: SentAnswer, prepared: Callable[[], tuple[SentAnswer, Compute]], keep_from: int
    ) -> SiteOutput:
        """Return the stored answer to a repeated request, which costs nothing, or else compute and charge a new one."""
        round = entry.round
        if stored := self.states.answer(entry):
            self.log.note("again", f"Round {round}: asked again, and answered as before.", round=round)
            return SiteOutput(stored[0], kept=stored[1])
        computed = Outlet(self.states, self.gate.policy.noisy, self.gate.admit).release(*prepared(), keep_from)
        if message := computed.answer.message:
            logged: dict[str, Any] = {"bytes": len(message), "sha256": hashlib.sha256(message).hexdigest()}
            if entry.kind == "peer trains":
                logged["receivers"] = [self.manifest.offer.names[peer] for peer in self.gate.neighbours(round)[0]]
            self.log.note("sent", f"Round {round}: {len(message):,} bytes sent.", round=round, **logged)
        return computed

    def _state(self, token: int | None) -> Tensors:
        """Load the client state that was stored under a token."""
        return {
            name: value for name, value in self.states.load_state(self.manifest.run, token).items() if name != START
        }

    def _members(self, state: Tensors) -> BlockClients:
        return BlockClients(torch.tensor([self.gate.client]), state)

    # Server-based training.

    def _train_round(self, entry: SentAnswer, inputs: ExchangeInputs, state: Tensors, oldest: int) -> SiteOutput:
        federation, gate = self.federation, self.gate
        broadcast = inputs.broadcast
        round = entry.round
        phase = broadcast.phase
        self.log.note("asked", f"Round {round}: {phase}.", round=round, phase=phase, request=entry.request)
        update = compute_updates(federation, inputs, self._members(state))
        if update.failed:
            raise FedgenError(update.failed[gate.client])
        row, weight = update.rows[0], update.weights[0]
        gate.check_row(row, float(weight), round)
        personal = {START: broadcast.start[None]} if federation.method.personal else {}
        token = self.states.store_state(entry, {**update.client_state, **personal}, oldest)
        spent = gate.spent_on(inputs, update.noisy_steps)
        if gate.secure:
            sum_input, metadata = update_input(gate, inputs, update)
            return SiteOutput(Answer({"token": token, **metadata}), spent, {NUMBERS: sum_input})
        message = encode(row, float(weight), broadcast.reply_layout, round, gate.client)
        return SiteOutput(Answer({"token": token, **gate.update_metadata(update)}, message), spent)

    def _evaluate_model(self, measuring: StateToEvaluate, state: Tensors) -> SiteOutput:
        round = measuring.round
        if self.gate.gossips:
            peer = self._mailbox.peer
            peer_state = PeerState.of(state) if state else peer.initial_state()
            state = peer_state.client_state
            measuring = StateToEvaluate(round, peer.expand_to_all_peers(peer_state.state))
        metrics = measure_clients(self.federation, measuring, self._members(state))
        summary = ", ".join(f"{name} {value[0]:.4g}" for name, value in metrics.items())
        self.log.note("judged", f"Evaluated before round {round}: {summary}.", round=round, told=[*metrics])
        if self.gate.secure:
            sum_input, metadata = metrics_input(self.gate, metrics)
            return SiteOutput(Answer(metadata), kept={NUMBERS: sum_input})
        return SiteOutput(Answer({}, bundle({}, metrics)))

    def _store_model(self, head: Mapping[str, Any], tensors: Tensors, details: Details) -> Answer:
        """Store the final model of a run together with its metrics on the held-out samples. Nothing is sent back."""
        federation = self.federation
        round = require_int(head["round"], "round")
        row = tensors["model"]
        facts = {**head["facts"]}
        if federation.method_traits.replicated:
            self._replica.step(round, *_missing_log(details))
            row = federation.for_evaluation(self._replica.state)["model"]
        self.gate.check_state({"model": row})

        def compute() -> SiteOutput:
            local_metrics: dict[str, float] = {}
            if len(federation.client_tests[self.gate.client]):
                measured = measure_clients(federation, StateToEvaluate(round, {"model": row}), self._members({}))
                local_metrics = {name: float(value[0]) for name, value in measured.items()}
            common = CommonModel(self.manifest, row, round, {**facts, "here": local_metrics})
            self.states.store_common_model(common)
            self.log.note(
                "model",
                f"The model of {common.rounds:,} rounds is here{common.metrics_text}. "
                f"`fedgen site model {self.file.path} --out FOLDER` writes it.",
                run=self.manifest.run,
            )
            return SiteOutput(Answer({}))

        entry = SentAnswer("model", self.manifest.offer.digest, self.manifest.run, round=round)
        return Outlet(self.states, self.gate.policy.noisy).release(entry, compute).answer

    # Gossip.

    def _receivers(self, round: int, details: Details) -> list[int]:
        """Return the neighbours that receive this peer's model. Raises Refused if the server names others."""
        receivers, _ = self.gate.neighbours(round)
        if sorted(require_int(receiver, "receiver") for receiver in details["receivers"]) != receivers:
            raise Refused(f"round {round}: the receivers of this peer are {receivers}, not {details['receivers']}")
        return receivers

    def _train_peer(self, round: int, receivers: list[int], state: PeerState, token: int | None) -> SiteOutput:
        """Run the first half of a gossip round: train, and encrypt the model for the neighbours."""
        gate = self.gate
        trained, keys, message = self._mailbox.train(state, round, receivers)
        gate.check_row(trained.row, trained.weight, round)
        before = {} if token is None else {BEFORE: torch.tensor(token)}
        spent = gate.spent(round, (), trained.report.noisy_steps)
        return SiteOutput(
            Answer({**keys, **gate.update_metadata(trained.report)}, message), spent, {**trained.kept, **before}
        )

    def _prepare_merge(self, entry: SentAnswer, bodies: Tensors, details: Details, oldest: int) -> Compute:
        """Prepare the second half of a gossip round: decrypt the neighbours' models and merge them."""
        round = entry.round
        trained = self.states.last_answer(entry.run, "peer trains", round)
        if trained is None:
            raise Malformed(f"this peer has not trained in round {round}")
        before = self._peer_state(int(trained.pop(BEFORE)) if BEFORE in trained else None)
        _, mixing = self.gate.neighbours(round)
        envelopes = details["sent"]

        def compute() -> SiteOutput:
            after, reply = self._mailbox.merge(before, trained, round, envelopes, bodies, mixing)
            reply["token"] = self.states.store_state(entry, after.tensors(), oldest)
            self.log.note("merged", f"Round {round}: {reply['merged']} models merged.", round=round, **reply)
            return SiteOutput(Answer(reply))

        return compute

    def _peer_state(self, token: int | None) -> PeerState:
        """Load the peer's state that was stored under a token, or its initial state."""
        tensors = self._state(token)
        return PeerState.of(tensors) if tensors else self._mailbox.peer.initial_state()


def _missing_log(details: Mapping[str, Any]) -> tuple[int, str]:
    """Return the offset and the content of the part of the update log that a request carries."""
    return require_int(details[RECEIVED_LOG_BYTES], RECEIVED_LOG_BYTES), str(details["log"])
