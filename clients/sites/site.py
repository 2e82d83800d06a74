"""A participant: it answers what a server asks, if it allows that."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch

from fedgen.clients.cohort import Members, Training, answer
from fedgen.clients.evaluate import Measuring, measure_clients
from fedgen.clients.sites.gate import EXACT, Gate
from fedgen.clients.sites.keys import fingerprint, private_key, public_key, public_keys_of, wrong_keys
from fedgen.clients.sites.ledger import SentAnswer, costs_after
from fedgen.clients.sites.offer import (
    FORMAT,
    SHOWN,
    Charter,
    Offer,
    Refused,
    Waiting,
    allowed,
    check_budget,
    check_charter,
    digest_of,
    promised,
    tells_labels,
    whole,
)
from fedgen.clients.sites.peer import Mailbox, Peer, PeerState
from fedgen.clients.sites.request import SUM_STEPS, Answer, agreed_in, asked
from fedgen.clients.sites.samples import SiteSamples, placed
from fedgen.clients.sites.secure_sum import COMMON, NUMBERS, SecureSums, judgement_of, numbers_of
from fedgen.clients.sites.site_file import SiteFile
from fedgen.clients.sites.states import LOG_FILE, SHIFT, Behind, CommonModel, Log, Replica, States
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.federation.division import Division
from fedgen.federation.samples import Loaded
from fedgen.lazy import lazy_property
from fedgen.own_code import explained
from fedgen.parameters import Tensors
from fedgen.settings.experiment import Experiment
from fedgen.version import __version__
from fedgen.wire import Malformed, bundle, encode

START = "common model"
"""Kept beside a personal model, which may need it."""

BEFORE = "before"
"""Token of the state with which a peer began a round."""


@dataclass(frozen=True)
class Joined:
    """A run that is under way here.  digest: of the charter.  key: the file of this participant's."""

    charter: Charter
    digest: str
    federation: Federation
    gate: Gate
    key: Path

    @property
    def peer(self) -> Peer:
        """This participant in gossip."""
        return Peer(self.federation, self.gate.client)

    @lazy_property
    def sums(self) -> SecureSums:
        """Its part in those of which nobody sees the parts."""
        return SecureSums(self.key, self.charter, self.gate)

    @lazy_property
    def replica(self) -> Replica:
        """Its copy of the state, where participants step that themselves."""
        return Replica.begin(self.federation)


class Site:
    """Answers requests, one after another, wherever they come from."""

    def __init__(self, file: SiteFile, say: Callable[[str], None] = print) -> None:
        self.file = file
        self.states = States(file.state)
        self.log = Log(file.state / LOG_FILE, say)
        self._samples: tuple[tuple[object, ...], SiteSamples] | None = None
        self._joined: Joined | None = None
        self._last_note = ""

    def answer(self, common: bytes, details: Mapping[str, Any]) -> Answer:
        """What the server hears; whatever goes wrong is told in words."""
        try:
            kind, head, tensors = asked(common)
            client = whole(details["client"], "client")
            if kind in ("offer", "charter"):  # a person may have corrected it meanwhile
                self.file = SiteFile.read(self.file.path)
            if kind == "offer":
                return Answer(self._offered(agreed_in(head, Offer), client))
            if kind == "charter":
                return Answer(self._join(agreed_in(head, Charter), client))
            joined = self._playing(str(details["charter"]), client)
            if joined is None:
                return Answer({"unknown": details["charter"]})
            joined.gate.check_kind(kind)
            return self._in_run(joined, kind, head, tensors, {**details, COMMON: hashlib.sha256(common).hexdigest()})
        except Behind as behind:
            return Answer({"heard": behind.heard})
        except Waiting as waiting:
            if str(waiting) != self._last_note:
                self.log.note("waits", str(waiting), experiment=waiting.digest)
            self._last_note = str(waiting)
            return Answer({"waiting": "a person there has not accepted the experiment yet"})
        except (Refused, Malformed) as refusal:
            self._samples = None
            self.log.note("refused", f"Refused: {refusal}", reason=str(refusal))
            return Answer({"refused": str(refusal)})
        except Exception as error:
            return self._failed(str(error) if isinstance(error, FedgenError) else explained(error))

    def _failed(self, reason: str) -> Answer:
        """The reason stays here, as it may quote samples; its cause may be mended in the file, which is read again."""
        self._samples = None
        if reason != self._last_note:
            self.log.note("failed", f"Failed: {reason}", reason=reason)
        self._last_note = reason
        return Answer({"failed": "an error at the site; its log says which"})

    # Before the first round.

    def _offered(self, offer: Offer, client: int) -> dict[str, Any]:
        """What the server learns of this participant, if it takes part: no sample, and no label unless allowed."""
        experiment = self._allowed(offer, client)
        allow = self.file.keys.allow
        if allow.epsilon is not None:
            before = costs_after(self.states.ledger.answers())
            check_budget(before, promised(experiment), self.states.earlier(), allow)
        samples = self.samples_for(offer, experiment)
        reply: dict[str, Any] = {
            "format": FORMAT,
            "fedgen": __version__,
            "torch": torch.__version__,
            "samples": len(samples.training),
            "tested": len(samples.test),
        }
        if allow.tells_labels and samples.dataset.kind == "classes":
            reply["held"] = samples.label_counts
        spent = EXACT if "held" in reply else ()
        self.states.ledger.add_once(SentAnswer("offer", offer.digest, request=digest_of(reply), spent=spent))
        self.log.note(
            "offered",
            f"Experiment {offer.digest[:SHOWN]} of {', '.join(offer.names)}: {len(samples.training)} samples here will "
            f"train. Told the server: {', '.join(reply)}.",
            experiment=offer.digest,
            client=client,
            reply=reply,
        )
        return reply

    def _allowed(self, offer: Offer, client: int) -> Experiment:
        """Raises Refused."""
        experiment = allowed(offer, self.file)
        if offer.names[client : client + 1] != (self.file.name,) or client < 0:
            raise Refused(f"client {client} is not {self.file.name}")
        accepted = self.states.accepted(offer.digest)
        path = self.states.offered(offer)
        if self.file.keys.allow.experiments == "ask" and not accepted:
            digits = offer.digest[:SHOWN]
            raise Waiting(
                offer.digest,
                f"experiment {digits} waits for a person at this site: `fedgen site check {self.file.path}` explains "
                f"it, {path} has its settings, and `fedgen site accept {self.file.path} {digits}` allows it",
            )
        return placed(experiment, self.file.keys)

    def samples_for(self, offer: Offer, experiment: Experiment) -> SiteSamples:
        """The samples of this participant as the offer has them; read again where they have changed."""
        self.file.check_data()
        known = offer.digest, self.file.data_stamp
        if self._samples is None or self._samples[0] != known:
            self._samples = known, SiteSamples.read(offer, experiment, self.file)
        return self._samples[1]

    def _join(self, charter: Charter, client: int) -> dict[str, Any]:
        """Build this participant's half of the method."""
        experiment = self._allowed(charter.offer, client)
        samples = self.samples_for(charter.offer, experiment)
        allow = self.file.keys.allow
        told = allow.tells_labels or any(each.kind == "offer" and each.spent for each in self.states.ledger.answers())
        check_charter(charter, client, samples.label_counts if told else None)
        classes = None if charter.held is None else torch.tensor(charter.held)
        counts = torch.tensor(charter.counts)
        came_later = client in charter.later
        division = Division.of_client(client, samples.training, samples.test, counts, classes, came_later)
        federation = Federation(experiment, Loaded.of(samples.dataset), division)
        if not allow.tells_labels and tells_labels(federation):
            raise Refused(
                "the method first sends how many samples of each class there are; add label_counts to allow.tell, or "
                "have the experiment set epsilon for what it sends"
            )
        if charter.keys:
            self._check_peers(charter)
        gate = Gate(federation, client, allow, self.states.ledger, self.states.earlier)
        if count := self.states.sent_earlier(charter):
            self.states.ledger.add(*gate.sent_earlier(charter, count))
        gate.check_plan(charter.run)
        self.states.join(charter, samples.dataset.sha256)
        self._joined = Joined(charter, charter.digest, federation, gate, self.file.key)
        self.log.note("joined", f"Joined run {charter.run} as client {client}.", run=charter.run)
        return {"joined": charter.digest}

    def _check_peers(self, charter: Charter) -> None:
        """Raises Refused where the server names other keys of peers than are known here."""
        keys = public_keys_of(charter.offer.names, charter.keys)
        files = self.file.keys.peers
        if files is None:
            known = self.states.peers()
            shown = ", ".join(f"{name} {fingerprint(key)}" for name, key in keys.items())
            self.log.note("peers", f"Keys of peers, as the server names them: {shown}.", keys=[*charter.keys])
        else:
            known = {path.stem: public_key(path) for path in map(self.file.beside, files)}
        known[self.file.name] = private_key(self.file.key).public_key()
        if files is not None and (lacking := sorted(keys.keys() - known.keys())):
            raise Refused(f"the keys of peers here lack {lacking[0]}; add {lacking[0]}.pub to peers")
        if wrong := wrong_keys(keys, known):
            raise Refused(wrong)

    def _playing(self, digest: str, client: int) -> Joined | None:
        """The run of that charter, which an earlier process may have joined."""
        joined = self._joined
        asked_for = digest, client, self.file.keys.allow
        if joined is None or (joined.digest, joined.gate.client, joined.gate.allow) != asked_for:
            charter = self.states.charter(digest)
            if charter is None:
                return None
            self._join(charter, client)
        return self._joined

    # Rounds.

    def _in_run(
        self, joined: Joined, kind: str, head: Mapping[str, Any], tensors: Tensors, details: Mapping[str, Any]
    ) -> Answer:
        """An answer that was given is given again, and costs nothing."""
        gate = joined.gate
        round = whole(head["round"], "round")
        if kind == "model":
            return self._got_model(joined, head, tensors, details)
        if kind in SUM_STEPS:
            return self._summed(joined, kind, gate.sum_round(head), details)
        if gate.secure:
            joined.sums.part(round, details["sum"])
        token = None if details.get("token") is None else whole(details["token"], "token")
        about = {"terms": joined.charter.terms, "common": details[COMMON], "token": token, "sent": details.get("sent")}
        training = None
        if kind == "step":
            training = joined.replica.step(gate.round(head), whole(details["heard"], "heard"), str(details["log"]))
            about["log"] = joined.replica.log.hexdigest()
        sent = SentAnswer(kind, joined.charter.offer.digest, joined.charter.run, digest_of(about), round)
        if known := self.states.answer(sent):
            self.log.note("again", f"Round {round}: asked again, and answered as before.", round=round)
            given, kept = known
            return joined.sums.masked(round, given, kept[NUMBERS], details) if NUMBERS in kept else given
        oldest = min(whole(details.get("oldest", -SHIFT), "oldest"), round)
        if kind == "measure":
            return self._measured(joined, sent, gate.measuring(head, tensors), details)
        if kind == "peer merges":
            return self._merges(joined, sent, tensors, details, oldest)
        if kind == "peer trains":
            return self._trains(joined, replace(sent, round=gate.round(head)), details, oldest)
        return self._trained(joined, sent, training or gate.training(head, tensors), details, oldest)

    def _trained(
        self, joined: Joined, sent: SentAnswer, training: Training, details: Mapping[str, Any], oldest: int
    ) -> Answer:
        federation, gate = joined.federation, joined.gate
        gate.admit(replace(sent, spent=gate.spent_on(training)))
        phase = training.broadcast.phase
        self.log.note("asked", f"Round {sent.round}: {phase}.", round=sent.round, phase=phase, request=sent.request)
        update = answer(
            federation, training, Members(torch.tensor([gate.client]), self._client_state(sent.run, details))
        )
        if update.failed:
            return self._failed(update.failed[gate.client])
        sent = replace(sent, spent=gate.spent_on(training, update.noisy_steps))
        gate.admit(sent)
        state = update.client_state
        if federation.method.personal:
            state = {**state, START: training.broadcast.start[None]}
        token = self.states.keep(sent, state, oldest)
        if gate.secure:
            numbers, facts = numbers_of(gate, replace(training, summed=True), update)
            trained = self._answered(joined, sent, Answer({"token": token, **facts}), oldest, {NUMBERS: numbers})
            return joined.sums.masked(sent.round, trained, numbers, details)
        message = encode(update.rows[0], float(update.weights[0]), training.broadcast.expects, sent.round, gate.client)
        return self._answered(joined, sent, Answer({"token": token, **gate.beside(update)}, message), oldest)

    def _summed(self, joined: Joined, kind: str, round: int, details: Mapping[str, Any]) -> Answer:
        """A step of a secure sum; the last one begins the next sum, if this participant is in it."""
        sums = joined.sums
        if kind == "sum begins":
            return Answer({"begun": sums.begun(round, details["sum"])})
        if kind == "sum list":
            return Answer({"signature": sums.part(round, details["sum"]).agreed(details["left"]).hex()})
        shares, names = sums.opened(round, details)
        sentence = f"Round {round}: sent as a part of one sum with {', '.join(names)}."
        self.log.note("added", sentence, round=round, participants=names)
        follows = "next" in details and round + 1 in joined.gate.rounds
        return Answer({"shares": shares, **({"begun": sums.begun(round + 1, details["next"])} if follows else {})})

    def _got_model(
        self, joined: Joined, head: Mapping[str, Any], tensors: Tensors, details: Mapping[str, Any]
    ) -> Answer:
        """The model of a run that has ended stays here, with what it is worth on the samples that are held back."""
        row = tensors["model"]
        if joined.federation.declared.traits.replicated:
            joined.replica.step(head["round"], whole(details["heard"], "heard"), str(details["log"]))
            row = joined.federation.shown(joined.replica.state)["model"]
        joined.gate.check_state({"model": row})
        here: dict[str, float] = {}
        if len(joined.federation.client_tests[joined.gate.client]):
            everybody = Members(torch.tensor([joined.gate.client]), {})
            measured = measure_clients(joined.federation, Measuring(head["round"], {"model": row}), everybody)
            here = {name: float(value[0]) for name, value in measured.items()}
        common = CommonModel(joined.charter, row, whole(head["round"], "round"), {**head["facts"], "here": here})
        self.states.keep_common(common)
        self.log.note(
            "model",
            f"The model of {common.rounds:,} rounds is here{common.judged}. `fedgen site model {self.file.path} --out "
            "FOLDER` writes it.",
            run=joined.charter.run,
        )
        return Answer({})

    def _client_state(self, run: str, details: Mapping[str, Any]) -> Tensors:
        """What the method keeps for this client."""
        state = self.states.take(run, details.get("token"))
        return {name: value for name, value in state.items() if name != START}

    def _answered(
        self,
        joined: Joined,
        sent: SentAnswer,
        answer: Answer,
        oldest: int,
        beside: Tensors | None = None,
        **details: Any,
    ) -> Answer:
        """The answer, after it was written down.  beside: stays here with it."""
        self.states.give(sent, answer, beside or {}, oldest if joined.gate.noisy else sent.round)
        if size := len(answer.message):
            details |= {"bytes": size, "sha256": hashlib.sha256(answer.message).hexdigest()}
            self.log.note("sent", f"Round {sent.round}: {size:,} bytes sent.", round=sent.round, **details)
        return answer

    # Gossip.

    def _trains(self, joined: Joined, sent: SentAnswer, details: Mapping[str, Any], oldest: int) -> Answer:
        """The first half of a round: the model is sealed for the neighbours, and stays here otherwise."""
        gate = joined.gate
        receivers, _ = gate.neighbours(sent.round)
        if sorted(whole(receiver, "receiver") for receiver in details["receivers"]) != receivers:
            raise Refused(f"round {sent.round}: {receivers} hear this peer, and not {details['receivers']}")
        sent = replace(sent, spent=gate.spent(sent.round, ()))
        gate.admit(sent)
        mailbox = Mailbox(joined.peer, joined.charter, private_key(self.file.key))
        trained, keys, message = mailbox.train(self._peer_state(joined, details), sent.round, receivers)
        sent = replace(sent, spent=gate.spent(sent.round, (), trained.report.noisy_steps))
        gate.admit(sent)
        reply = {**keys, **gate.beside(trained.report)}
        before = {} if details.get("token") is None else {BEFORE: torch.tensor(details["token"])}
        names = [joined.charter.offer.names[receiver] for receiver in receivers]
        return self._answered(joined, sent, Answer(reply, message), oldest, {**trained.kept, **before}, receivers=names)

    def _merges(
        self, joined: Joined, sent: SentAnswer, bodies: Tensors, details: Mapping[str, Any], oldest: int
    ) -> Answer:
        """The second half: what the neighbours sent is opened and merged."""
        trained = self.states.last_answer(sent.run, "peer trains", sent.round)
        if trained is None:
            raise Malformed(f"this peer has not trained in round {sent.round}")
        before = self._peer_state(joined, {"token": int(trained.pop(BEFORE))} if BEFORE in trained else {})
        _, mixing = joined.gate.neighbours(sent.round)
        mailbox = Mailbox(joined.peer, joined.charter, private_key(self.file.key))
        after, reply = mailbox.merge(before, trained, sent.round, details["sent"], bodies, mixing)
        reply["token"] = self.states.keep(sent, after.tensors(), oldest)
        self.log.note("merged", f"Round {sent.round}: {reply['merged']} models merged.", round=sent.round, **reply)
        return self._answered(joined, sent, Answer(reply), oldest)

    def _peer_state(self, joined: Joined, details: Mapping[str, Any]) -> PeerState:
        """What this peer had after its last round."""
        tensors = self.states.take(joined.charter.run, details.get("token"))
        return PeerState.of(tensors) if tensors else joined.peer.first()

    def _measured(self, joined: Joined, sent: SentAnswer, measuring: Measuring, details: Mapping[str, Any]) -> Answer:
        sent = replace(sent, spent=EXACT)
        joined.gate.admit(sent)
        if joined.gate.gossips:
            peer_state = self._peer_state(joined, details)
            state = peer_state.client_state
            measuring = Measuring(measuring.round, joined.peer.together(peer_state.state))
        else:
            state = self._client_state(sent.run, details)
        metrics = measure_clients(joined.federation, measuring, Members(torch.tensor([joined.gate.client]), state))
        round = measuring.round
        words = ", ".join(f"{name} {value[0]:.4g}" for name, value in metrics.items())
        self.log.note("judged", f"Judged before round {round}: {words}.", round=round, told=[*metrics])
        if joined.gate.secure:
            numbers, facts = judgement_of(joined.gate, metrics)
            judged = self._answered(joined, sent, Answer(facts), round, {NUMBERS: numbers})
            return joined.sums.masked(round, judged, numbers, details)
        return self._answered(joined, sent, Answer({}, bundle({}, metrics)), round)
