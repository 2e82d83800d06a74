"""Gossip between sites. The server knows the graph and the message sizes, and relays models that it cannot read."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from fedgen.clients.cohort import BlockReport
from fedgen.contracts import Broadcast
from fedgen.federation import Federation
from fedgen.federation.components import Components
from fedgen.parameters import Tensors
from fedgen.plugins.sites.client.peer import BODY
from fedgen.plugins.sites.client.request import Answer
from fedgen.plugins.sites.server.agreement import explaining_client_count
from fedgen.plugins.sites.server.answers import DirectRequest, RowDetails, ask_directly, reason_of
from fedgen.server.rounds.end_of_round import RoundResult, finish_round
from fedgen.server.rounds.exchange.client_failures import note_failures
from fedgen.server.rounds.gossip.loop import Gossip
from fedgen.server.rounds.gossip.peers import build_accounting_inbox
from fedgen.server.rounds.loop import Stopwatch
from fedgen.server.rounds.metrics.client_tests import evaluate_clients
from fedgen.server.rounds.metrics.training_metrics import average_training_metrics
from fedgen.server.rounds.pending_state import PendingState, commit_clients
from fedgen.server.rounds.session import Session
from fedgen.server.store.checkpoint import RunState
from fedgen.tracking.record import RoundRecord, Traffic
from fedgen.wire import Malformed, bundle, unbundle


@dataclass(frozen=True)
class EncryptedModel:
    """A ciphertext uint8[b], its key wrapped for each receiver, and the sender's signature."""

    body: Tensor
    keys: Mapping[str, str]
    signature: str

    @classmethod
    def of(cls, answer: Answer) -> EncryptedModel:
        """Parse an answer. Raises Malformed."""
        try:
            keys = {str(int(receiver)): str(key) for receiver, key in answer.reply["keys"].items()}
            return cls(unbundle(answer.message)[1][BODY], keys, str(answer.reply["signature"]))
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            raise Malformed(f"answer is not an encrypted model ({type(error).__name__})") from error


class EncryptedGossip(Gossip):
    """The gossip loop for sites. The server's state has only the SHA-256 of each peer's model."""

    end_to_end_encrypted: ClassVar[bool] = True

    @explaining_client_count()
    def check(self, federation: Federation) -> None:
        super().check(federation)

    def initial_state(self, federation: Federation) -> Tensors:
        digest_bytes = 32
        return {"model": torch.zeros(federation.experiment.data.clients, digest_bytes, dtype=torch.uint8)}

    def final_model(self, federation: Components, run_state: RunState) -> Tensor:
        """Return an empty tensor, because only the peers have models."""
        return torch.empty(0)

    def run_round(self, session: Session, evaluate: bool) -> RoundRecord:
        federation, run_state = session.federation, session.run_state
        round = run_state.round
        clock = Stopwatch()
        weights = federation.network.weights(round)
        # 1. Peers train, and encrypt their models for their neighbours.
        models, reports = self._train_peers(session, weights.tocsc())
        trained = torch.tensor(sorted(models), dtype=torch.int64)
        clock.lap("train")
        # 2. Each peer receives its neighbours' models and merges them.
        merged, digests = self._relay_models(session, weights, models)
        note_failures(session, [report.clients for report in merged], merged, raise_if_all_fail=False)
        clock.lap("aggregate")
        # 3. Peers evaluate their own models. Only then is the round committed.
        state = {"model": digests}
        kept = [PendingState.of(report, report.clients) for report in merged if report.client_state]
        failed = sum(len(report.failed) for report in (*reports, *merged))
        result = RoundResult(
            state,
            Broadcast(torch.empty(0), federation.method.layout),
            build_accounting_inbox(trained),
            torch.arange(federation.experiment.data.clients),  # all were asked, and are charged for privacy
            reports,
            {"admitted": federation.experiment.data.clients - failed, "rejected": 0, "failed": failed},
            average_training_metrics(session, reports, weighted=False, trusted=False),
            lambda run_state: commit_clients(run_state, merged),
        )
        relayed_bytes = sum(model.body.numel() * len(model.keys) for model in models.values())
        return finish_round(
            session,
            result,
            lambda state: (evaluate_clients(session, state, kept, may_be_undefined=True), {}),
            clock,
            is_due=evaluate,
            bytes=Traffic(up=sum(model.body.numel() for model in models.values()), down=relayed_bytes),
            messages=sum(len(model.keys) for model in models.values()),
        )

    def _train_peers(self, session: Session, by_sender: Any) -> tuple[dict[int, EncryptedModel], list[BlockReport]]:
        """Let all peers train, and return their encrypted models and reports. `by_sender` is the mixing csc[N, N]."""
        run_state = session.run_state
        peers = range(session.federation.experiment.data.clients)

        # Each peer is told its receivers, the entries of its column, and encrypts its model for them.
        common = bundle({"kind": "peer trains", "round": run_state.round}, {})
        requests = []
        for peer in peers:
            client_state = run_state.clients.take(torch.tensor([peer]))
            own_column = slice(by_sender.indptr[peer], by_sender.indptr[peer + 1])
            receivers = by_sender.indices[own_column].tolist()
            requests.append(DirectRequest(torch.tensor([peer]), client_state, common, {"receivers": receivers}))

        # A peer without a valid answer counts as failed, and has no model to relay.
        models: dict[int, EncryptedModel] = {}
        reports = []
        for peer, answer in zip(peers, session.pool.map(ask_directly, requests, None), strict=True):
            reason = reason_of(answer)
            metrics: Tensors = {}
            steps = 0
            if not reason and isinstance(answer, Answer):
                try:
                    models[peer] = EncryptedModel.of(answer)
                    details = RowDetails.of({"token": None, **answer.reply})  # the token comes with the merge
                    metrics, steps = details.metrics, details.noisy_steps
                except Malformed as error:
                    reason = str(error)
                    models.pop(peer, None)
            reports.append(report_of(peer, reason, metrics, {}, steps))
        note_failures(session, [torch.tensor([peer]) for peer in peers], reports)
        return models, reports

    def _relay_models(
        self, session: Session, weights: Any, models: Mapping[int, EncryptedModel]
    ) -> tuple[list[BlockReport], Tensor]:
        """Relay the models by the mixing matrix csr[N, N], and return the reports and model digests uint8[N, 32]."""
        run_state = session.run_state

        # Only the peers that have trained merge. Each gets the ciphertexts of its senders, which are the entries of its
        # row, with the keys that they have wrapped for it.
        requests = []
        for peer in models:
            own_row = slice(weights.indptr[peer], weights.indptr[peer + 1])
            senders = dict(zip(weights.indices[own_row].tolist(), weights.data[own_row].tolist(), strict=True))
            inbox = {sender: models[sender] for sender in senders if sender in models}
            envelopes = {
                str(sender): {
                    "key": model.keys.get(str(peer), ""),
                    "signature": model.signature,
                    "weight": senders[sender],
                }
                for sender, model in inbox.items()
            }
            bodies = {str(sender): model.body for sender, model in inbox.items()}
            common = bundle({"kind": "peer merges", "round": run_state.round}, bodies)
            requests.append(DirectRequest(torch.tensor([peer]), {}, common, {"sent": envelopes}))

        # A peer that does not merge keeps its model, and so its digest.
        digests = run_state.state["model"].clone()
        reports = []
        for peer, answer in zip(models, session.pool.map(ask_directly, requests, None), strict=True):
            reason = reason_of(answer)
            client_state: Tensors = {}
            if not reason and isinstance(answer, Answer):
                try:
                    # The metrics and the steps have come with the answer to the training.
                    details = RowDetails.of({"metrics": {}, "noisy_steps": 0, **answer.reply})
                    digests[peer] = torch.frombuffer(bytearray.fromhex(answer.reply["digest"]), dtype=torch.uint8)
                    client_state = details.state
                    self._log_merge(session, peer, answer.reply)
                except (Malformed, KeyError, TypeError, ValueError, RuntimeError, AttributeError) as error:
                    reason = f"answer lacks the result of a merge ({type(error).__name__})"
            reports.append(report_of(peer, reason, {}, client_state, 0))
        return reports, digests

    def _log_merge(self, session: Session, peer: int, reply: Mapping[str, Any]) -> None:
        """Log the messages that a peer has rejected, and whether it had too few to merge."""
        round = session.run_state.round
        for sender, reason in reply["rejected"].items():
            session.journal.event("rejected", round, client=int(sender), reason=str(reason)[:300], receivers=1)
        if reply["alone"]:
            session.journal.event("alone", round, clients=[peer], reason="too few messages to merge")


def report_of(peer: int, reason: str, metrics: Tensors, client_state: Tensors, steps: int) -> BlockReport:
    """Return the report of one peer. A non-empty `reason` marks a failure."""
    number = torch.tensor([peer])
    weight = torch.ones(1, dtype=torch.float64)
    if reason:
        return BlockReport(clients=number[:0], weights=weight[:0], failed={peer: reason})
    return BlockReport(clients=number, weights=weight, client_state=client_state, metrics=metrics, noisy_steps=steps)
