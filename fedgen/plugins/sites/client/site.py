"""A site: it validates the server's requests and answers those that its policy allows."""

import hashlib
from collections.abc import Callable, Mapping
from typing import Any

import torch

from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.federation.data.client_split import ClientSplit
from fedgen.federation.samples import Loaded
from fedgen.machine.products import with_plain_products
from fedgen.plugins.sites.client.gate import Gate
from fedgen.plugins.sites.client.joined import JoinedRun
from fedgen.plugins.sites.client.keys import fingerprint, key_mismatch, private_key, public_key, public_keys_of
from fedgen.plugins.sites.client.ledger import EXACT, FORM, SentAnswer, total_costs
from fedgen.plugins.sites.client.offer import (
    SHOWN_DIGITS,
    AnsweredBefore,
    Offer,
    Refused,
    RunManifest,
    Waiting,
    check_budget,
    check_manifest,
    digest_of,
    requested_costs,
    require_int,
    reveals_labels,
    validate_offer,
)
from fedgen.plugins.sites.client.outlet import Failed, Outlet, SiteOutput
from fedgen.plugins.sites.client.policy import Policy
from fedgen.plugins.sites.client.request import (
    LABEL_COUNTS,
    MANIFEST,
    RECEIVED_LOG_BYTES,
    Answer,
    parse_agreement,
    parse_request,
    version_mismatch,
    versions,
)
from fedgen.plugins.sites.client.samples import SiteSamples, on_site_device
from fedgen.plugins.sites.client.secure_aggregation import COMMON
from fedgen.plugins.sites.client.site_file import SiteFile
from fedgen.plugins.sites.client.states import LOG_FILE, LogBehind, SiteLog, StateFolder
from fedgen.settings.experiment import Experiment
from fedgen.wire import Malformed


class Site:
    """Answers requests one at a time, independently of the transport."""

    def __init__(self, file: SiteFile, say: Callable[[str], None] = print) -> None:
        self.file = file
        self.states = StateFolder(file.state)
        self.states.make_private()
        self.log = SiteLog(file.state / LOG_FILE, say)
        self._samples: tuple[tuple[object, ...], SiteSamples] | None = None
        self._joined: JoinedRun | None = None
        self._last_note = ""

    def answer(self, common: bytes, details: Mapping[str, Any]) -> Answer:
        """Return the answer to a request. Refusals and errors become replies, not exceptions."""
        try:
            if "format" in details and (other := version_mismatch(details, "the server", self.file.name)):
                raise Refused(other)
            kind, head, tensors = parse_request(common)
            client = require_int(details.get("client"), "client")

            # The offer and the run manifest come before a run.
            if kind in ("offer", MANIFEST):  # the operator may have corrected the site file meanwhile
                self.file = SiteFile.read(self.file.path)
            if kind == "offer":
                return self._answer_offer(parse_agreement(head, Offer), client)
            if kind == MANIFEST:
                return Answer({"joined": self._join(parse_agreement(head, RunManifest), client).digest, **versions()})

            # Any other request belongs to a run. If this site does not know it, the server sends its manifest.
            joined = self._joined_run(str(details[MANIFEST]), client)
            if joined is None:
                return Answer({"unknown": details[MANIFEST]})
            return joined.answer(kind, head, tensors, {**details, COMMON: hashlib.sha256(common).hexdigest()})
        except LogBehind as behind:
            # The server repeats the request with the part of the update log that the site lacks.
            return Answer({RECEIVED_LOG_BYTES: behind.received})
        except Waiting as waiting:
            # The server asks again and again while it waits, so the reason is logged only when it changes.
            if str(waiting) != self._last_note:
                self.log.note("waits", str(waiting), experiment=waiting.digest)
            self._last_note = str(waiting)
            return Answer({"waiting": waiting.reply})
        except (Refused, Malformed) as refusal:
            self._samples = None  # the next request reads the data again
            self.log.note("refused", f"Refused: {refusal}", reason=str(refusal))
            repeated = {"answered_before": True} if isinstance(refusal, AnsweredBefore) else {}
            return Answer({"refused": str(refusal), **repeated})
        except Exception as error:
            raise_if_bug()
            return self._report_failure(
                str(error) if isinstance(error, FedgenError | Failed) else format_exception(error)
            )

    def _report_failure(self, reason: str) -> Answer:
        """Log the reason but do not send it, because it may quote samples. The next request reads the data again."""
        self._samples = None
        if reason != self._last_note:
            self.log.note("failed", f"Failed: {reason}", reason=reason)
        self._last_note = reason
        return Answer({"failed": "an error at the site; its log says which"})

    def _answer_offer(self, offer: Offer, client: int) -> Answer:
        """Answer an offer with the number of samples and, if allowed, the label counts."""
        experiment = self._check_offer(offer, client)
        allow = self.file.keys.allow
        if allow.epsilon is not None:
            before = total_costs(self.states.ledger.answers())
            check_budget(before, requested_costs(experiment), self.states.legacy_epsilon(), allow)
        answer = self._describe_data(offer, experiment)
        self.log.note(
            "offered",
            f"Experiment {offer.digest[:SHOWN_DIGITS]} of {', '.join(offer.names)}: {answer.reply['samples']} "
            f"samples here will train. Sent to the server: {', '.join(answer.reply)}.",
            experiment=offer.digest,
            client=client,
            reply={**answer.reply},
        )
        return answer

    def _tells_label_counts(self, samples: SiteSamples) -> bool:
        return self.file.keys.allow.reveals_labels and samples.dataset.kind == "classes"

    def _describe_data(self, offer: Offer, experiment: Experiment) -> Answer:
        """Read the file through the outlet, and report that it matches the offer and how many samples it has."""
        allow = self.file.keys.allow

        def compute() -> SiteOutput:
            samples = self.samples_for(offer, experiment)
            counts = {"samples": len(samples.training), "tested": len(samples.test)}
            reply: dict[str, Any] = {**versions(), "torch": torch.__version__, **counts}
            if self._tells_label_counts(samples):
                reply[LABEL_COUNTS] = samples.label_counts
            return SiteOutput(Answer(reply), EXACT if LABEL_COUNTS in reply else ())

        self.file.check_data()
        if allow.epsilon is not None:
            self.states.ledger.add_once(SentAnswer(FORM, "", request=offer.form))
        entry = SentAnswer("offer", offer.digest, request=digest_of({"data": str(self.file.data_stamp)}))
        return self._outlet(experiment).release(entry, compute).answer

    def _outlet(self, experiment: Experiment) -> Outlet:
        return Outlet(self.states, Policy.of(experiment, self.file.keys.allow).noisy)

    def _check_offer(self, offer: Offer, client: int) -> Experiment:
        """Return the experiment if the policy and the operator allow it. Raises Refused or Waiting."""
        experiment = validate_offer(offer, self.file)
        if offer.names[client : client + 1] != (self.file.name,) or client < 0:
            raise Refused(f"client {client} is not {self.file.name}")
        accepted = self.states.is_accepted(offer.digest)
        path = self.states.store_offer(offer)
        self._outlet(experiment).check_running(offer.digest)
        if not accepted and (self.file.keys.allow.experiments == "ask" or self._reads_differently(offer)):
            digits = offer.digest[:SHOWN_DIGITS]
            raise Waiting(
                offer.digest,
                f"experiment {digits} waits for this site's operator: `fedgen site check {self.file.path}` explains "
                f"it, {path} has its settings, and `fedgen site accept {self.file.path} {digits}` allows it",
            )
        return on_site_device(experiment, self.file.keys)

    def _reads_differently(self, offer: Offer) -> bool:
        """Return whether, under `allow.epsilon`, the offer reads the file in a new way.

        Whether a file matches a schema is an exact answer: by narrowing a range step by step, a server would find the
        largest value.
        """
        forms = {entry.request for entry in self.states.ledger.answers() if entry.kind == FORM}
        return self.file.keys.allow.epsilon is not None and bool(forms) and offer.form not in forms

    def samples_for(self, offer: Offer, experiment: Experiment) -> SiteSamples:
        """Return the site's samples as the offer specifies them. They are cached until the file changes."""
        self.file.check_data()
        cache_key = offer.digest, self.file.data_stamp, self.file.keys.allow
        if self._samples is None or self._samples[0] != cache_key:
            with with_plain_products():  # a run requires embeddings with the bits that it began with
                self._samples = cache_key, SiteSamples.read(offer, experiment, self.file, self.states)
        return self._samples[1]

    def gate_for(self, federation: Federation, client: int) -> Gate:
        keys = self.file.keys
        return Gate(
            federation, client, keys.allow, self.states.ledger, self.states.legacy_epsilon, keys.peers is not None
        )

    def _join(self, manifest: RunManifest, client: int) -> JoinedRun:
        """Validate a run manifest, and build the client side of the method."""
        offer = manifest.offer
        experiment = self._check_offer(offer, client)
        self._describe_data(offer, experiment)
        samples = self.samples_for(offer, experiment)
        entry = SentAnswer(MANIFEST, offer.digest, manifest.run)
        allow = self.file.keys.allow
        tells_counts = self._tells_label_counts(samples)
        label_counts = samples.label_counts if tells_counts else self.states.reported_label_counts(manifest, client)
        check_manifest(manifest, experiment.end_to_end_encrypted, client, label_counts)
        if manifest.keys:
            self._check_peers(manifest)
        class_counts = None if manifest.held is None else torch.tensor(manifest.held)
        counts = torch.tensor(manifest.counts)
        client_split = ClientSplit.of_client(
            client, samples.training, samples.test, counts, class_counts, client in manifest.later
        )
        built: list[Federation] = []

        def build() -> SiteOutput:  # reads rows, as the model is tried on the first samples
            built.append(Federation(experiment, Loaded.of(samples.dataset), client_split))
            return SiteOutput(Answer({}))

        self._outlet(experiment).release(entry, build)
        if not allow.reveals_labels and reveals_labels(built[0]):
            raise Refused(
                "the method first sends the label counts; add label_counts to allow.tell, or set an epsilon for these "
                "statistics in the experiment"
            )
        gate = self.gate_for(built[0], client)
        if count := self.states.sent_earlier(manifest):
            self.states.ledger.add(*gate.sent_earlier(manifest, count))
        gate.check_plan(manifest.run)
        self.states.join(manifest, samples.dataset.sha256)
        self._joined = JoinedRun(manifest, manifest.digest, gate, self.file, self.states, self.log)
        self.log.note("joined", f"Joined run {manifest.run} as client {client}.", run=manifest.run)
        if experiment.training.engine == "native" != built[0].engine:
            self.log.note("engine", built[0].engine_reason, run=manifest.run)
        return self._joined

    def _check_peers(self, manifest: RunManifest) -> None:
        """Raise Refused if the server names other keys for the peers than this site knows."""
        keys = public_keys_of(manifest.offer.names, manifest.keys)
        files = self.file.keys.peers
        if files is None:
            known = self.states.peers()
            shown = ", ".join(f"{name} {fingerprint(key)}" for name, key in keys.items())
            self.log.note("peers", f"Keys of peers, as the server names them: {shown}.", keys=[*manifest.keys])
        else:
            known = {path.stem: public_key(path) for path in map(self.file.beside, files)}
        known[self.file.name] = private_key(self.file.key).public_key()
        if files is not None and (missing := sorted(keys.keys() - known.keys())):
            raise Refused(f"the keys of peers here lack {missing[0]}; add {missing[0]}.pub to peers")
        if wrong := key_mismatch(keys, known):
            raise Refused(wrong)

    def _joined_run(self, digest: str, client: int) -> JoinedRun | None:
        """Return the run with this manifest digest, joining it again if an earlier process had joined it."""
        joined = self._joined
        asked_for = digest, client, self.file.keys.allow
        if joined is None or (joined.digest, joined.gate.client, joined.gate.allow) != asked_for:
            manifest = self.states.manifest(digest)
            if manifest is None:
                return None
            self._join(manifest, client)
        return self._joined
