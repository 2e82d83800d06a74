"""A site's state folder: offers, run manifests, stored answers, private models and the log."""

import hashlib
import json
from base64 import b64decode
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cached_property
from math import isfinite
from pathlib import Path
from secrets import token_bytes
from typing import Any

from cryptography.hazmat.primitives.asymmetric import ec
from safetensors import safe_open
from safetensors.torch import save
from torch import Tensor

from fedgen.basics.json_types import Json
from fedgen.clients.cohort import ExchangeInputs
from fedgen.errors import FedgenError, PicklableException, SettingError, suggest
from fedgen.federation import Federation
from fedgen.files.atomic import atomic_path
from fedgen.files.shared.outages import exists, list_folder
from fedgen.files.tensor_reading import read_tensors
from fedgen.files.toml_json import read_json
from fedgen.parameters import Tensors, canonical
from fedgen.plugins.sites.client.keys import public_keys_of
from fedgen.plugins.sites.client.ledger import ACCEPTED, EARLIER, FILE, SentAnswer, SiteLedger
from fedgen.plugins.sites.client.offer import SHOWN_DIGITS, Offer, Refused, RunManifest
from fedgen.plugins.sites.client.request import Answer
from fedgen.wire import bundle, unbundle

OFFERS, RUNS, ANSWERS = "offers", "runs", "answers"
"""The folders of offers, of runs and of a run's answers. `ACCEPTED` has an empty file per accepted experiment."""

DATA, RESET, SECRET = "data.sha256", "begins-anew", "secret"

COMMON = "common.model"
"""The safetensors file with the final model of a run."""

SENT, EPSILON = "sent", "epsilon"
"""Files of a run from before the ledger existed: the number of updates sent, and the run's target epsilon."""

SHIFT = 1 << 20
"""The offset of the round in a token, because setup rounds are negative."""

TOKEN_DIGEST_BITS = 40
"""The number of bits of the request digest that follow the round in a token."""

SIZE_BYTES = 8
"""The size of the length prefix of a stored answer."""


@dataclass(frozen=True)
class CommonModel:
    """The global model that the server distributes after a run.

    `facts` has "metrics" from the server, "here" with the metrics on this site's held-out samples, and "privacy" in the
    format of a model card.
    """

    manifest: RunManifest
    row: Tensor
    rounds: int
    facts: Mapping[str, Any]

    @property
    def metrics_text(self) -> str:
        """The metrics at this site and elsewhere, formatted as the end of a sentence."""
        here, at_server = self.facts.get("here") or {}, self.facts.get("metrics") or {}
        shown = [f"{name} {value:.4g}" for name, value in here.items()]
        of_all_sites = {name: at_server[f"client_{name}"] for name in here if f"client_{name}" in at_server}
        known = of_all_sites or {name: at_server.get(name) for name in here or at_server}
        others = [f"{name} {value:.4g}" for name, value in known.items() if isinstance(value, float | int)]
        parts = [f"{', '.join(shown)} on this site's held-out samples" if shown else "", ""]
        parts[1] = f"{', '.join(others)} {'for all' if of_all_sites else 'at the server'}" if others else ""
        return "".join(f"{mark} {part}" for mark, part in zip(":,", filter(None, parts), strict=False))


@dataclass(frozen=True)
class StateFolder:
    """The state folder of one site."""

    home: Path

    @cached_property
    def ledger(self) -> SiteLedger:
        return SiteLedger(self.home / FILE)

    def make_private(self) -> None:
        """Create the folder, or close an existing one, so that only its owner can enter it."""
        with suppress(OSError):  # a file system without modes; the first write reports any other fault
            self.home.mkdir(0o700, parents=True, exist_ok=True)
            self.home.chmod(0o700)

    def secret(self) -> bytes:
        """Return the site's persistent random secret, which is never sent."""
        path = self.home / SECRET
        if not exists(path):
            _write(path, token_bytes(32))
        return path.read_bytes()

    # Experiments.

    def store_offer(self, offer: Offer) -> Path:
        """Store an offer, and return the file that an operator reads. Raises Refused if the shown digits collide."""
        path = self.home / OFFERS / f"{offer.digest[:SHOWN_DIGITS]}.toml"
        record = path.with_suffix(".json")
        if not exists(record):
            _write(path, offer.experiment.encode())
            _write(record, json.dumps(offer.record()).encode())
        elif _offer(record).digest != offer.digest:
            raise Refused(f"another experiment begins with the digits {path.stem}, too; change its name")
        record.touch()  # `fedgen site check` uses the newest
        return path

    def newest_offer(self) -> Offer | None:
        offers = sorted(list_folder(self.home / OFFERS, "*.json"), key=lambda path: path.stat().st_mtime)
        return _offer(offers[-1]) if offers else None

    def is_accepted(self, digest: str) -> bool:
        """Return whether an operator has accepted the experiment with this full digest."""
        for path in list_folder(self.home / ACCEPTED, "?" * SHOWN_DIGITS):  # earlier versions stored only these digits
            record = self.home / OFFERS / f"{path.name}.json"
            if exists(record):
                _write(path.with_name(_offer(record).digest), b"")
            path.unlink()
        return exists(self.home / ACCEPTED / digest)

    def accept(self, digits: str) -> str:
        """Accept the offer whose digest begins with `digits`, and return its digest. Raises SettingError."""
        digest = self.known_offer(digits).digest
        _write(self.home / ACCEPTED / digest, b"")
        self.ledger.add(SentAnswer(ACCEPTED, digest))
        return digest

    def known_offer(self, digits: str) -> Offer:
        """Return the offer whose digest begins with `digits`, at least `SHOWN_DIGITS` of them. Raises SettingError."""
        known = [*map(_offer, list_folder(self.home / OFFERS, "*.json"))]
        for offer in known:
            if len(digits) >= SHOWN_DIGITS and offer.digest.startswith(digits):
                return offer
        shown = [offer.digest[:SHOWN_DIGITS] for offer in known]
        raise SettingError(f"no experiment {digits!r} was offered; {suggest(digits, shown)}")

    def last_accepted(self, besides: str) -> Offer | None:
        """Return the offer that was accepted last, ignoring the one with the digest `besides`."""
        accepted = [answer.offer for answer in self.ledger.answers() if answer.kind == ACCEPTED]
        records = [self.home / OFFERS / f"{digest[:SHOWN_DIGITS]}.json" for digest in accepted if digest != besides]
        known = [record for record in records if exists(record)]
        return _offer(known[-1]) if known else None

    def join(self, manifest: RunManifest, data: str) -> None:
        """Store the manifest of a run and the hash of the samples, `data`. Raises Refused if that has changed.

        Hashes under different preparations are not compared, because whether two scalings give the same samples depends
        on the rows.
        """
        folder = self.home / RUNS / manifest.run
        hash_file = folder / DATA
        preparations = (RunManifest.of(read_json(path)).offer.preparation for path in list_folder(folder, "*.json"))
        comparable = exists(hash_file) and {*map(json.dumps, preparations)} <= {json.dumps(manifest.offer.preparation)}
        if comparable and hash_file.read_text("utf-8") != data and not exists(self.home / RESET):
            raise Refused("its data have changed since the run began; restore them there, or start a new run")
        _write(folder / f"{manifest.digest}.json", json.dumps(manifest.record()).encode())
        _write(hash_file, data.encode())

    def manifest(self, digest: str) -> RunManifest | None:
        """Return the stored manifest with this digest, if the site has ever joined its run."""
        paths = [path for path in list_folder(self.home / RUNS, "*/*.json") if path.stem == digest]
        return RunManifest.of(read_json(paths[0])) if paths else None

    def reported_label_counts(self, manifest: RunManifest, client: int) -> list[int] | None:
        """Return the label counts with which the site joined this run before, under the same schema."""
        before = (RunManifest.of(read_json(path)) for path in list_folder(self.home / RUNS / manifest.run, "*.json"))
        matching = (
            each.held
            for each in before
            if (each.offer.form, each.offer.names) == (manifest.offer.form, manifest.offer.names)
        )
        return next(([*counts[client]] for counts in matching if counts), None)

    def legacy_epsilon(self) -> float:
        """Return the total epsilon of the noisy runs that have no entries in the ledger."""
        in_ledger = {answer.run for answer in self.ledger.answers() if answer.kind == EARLIER}
        runs = [path.parent for path in list_folder(self.home / RUNS, f"*/{SENT}") if path.parent.name not in in_ledger]
        epsilons = [float((run / EPSILON).read_text()) for run in runs]
        return sum(epsilon for epsilon in epsilons if isfinite(epsilon))

    def sent_earlier(self, manifest: RunManifest) -> int:
        """Return how many updates of this run predate the ledger and still have to be entered.

        The result is 0 if they were sent for another experiment, of which only the epsilon is known.
        """
        folder = self.home / RUNS / manifest.run
        known = any((answer.kind, answer.run) == (EARLIER, manifest.run) for answer in self.ledger.answers())
        if known or not exists(folder / SENT):
            return 0
        same = all(RunManifest.of(read_json(path)).offer == manifest.offer for path in list_folder(folder, "*.json"))
        return int((folder / SENT).read_text()) if same else 0

    def peers(self) -> dict[str, ec.EllipticCurvePublicKey]:
        """Return the first public key that the server named for each site."""
        paths = sorted(list_folder(self.home / RUNS, "*/*.json"), key=lambda path: path.stat().st_mtime, reverse=True)
        manifests = [RunManifest.of(read_json(path)) for path in paths]
        keys_by_run = [public_keys_of(each.offer.names, each.keys) for each in manifests if each.keys]
        return {name: key for keys in keys_by_run for name, key in keys.items()}

    # Answers, each of which is computed once.

    def answer(self, sent: SentAnswer) -> tuple[Answer, Tensors] | None:
        """Return a stored answer and the tensors kept with it, if it is both on disk and in the ledger."""
        path = self._answer(sent)
        known = {(each.kind, each.run, each.request) for each in self.ledger.answers()}
        if not exists(path) or (sent.kind, sent.run, sent.request) not in known:
            return None
        content = path.read_bytes()
        begin = SIZE_BYTES + int.from_bytes(content[:SIZE_BYTES], "little")
        reply, kept = unbundle(content[SIZE_BYTES:begin])
        return Answer(reply, content[begin:]), kept

    def last_answer(self, run: str, kind: str, round: int) -> Tensors | None:
        """Return the tensors kept with the last answer of this kind in a round."""
        sent = [each for each in self.ledger.answers() if (each.run, each.kind, each.round) == (run, kind, round)]
        last = self.answer(sent[-1]) if sent else None
        return None if last is None else last[1]

    def store_answer(self, sent: SentAnswer, answer: Answer, kept: Tensors, keep_from: int) -> None:
        """Store an answer and charge it before it is sent. Delete the stored answers of rounds before `keep_from`."""
        path = self._answer(sent)
        head = bundle(answer.reply, kept)
        _write(path, len(head).to_bytes(SIZE_BYTES, "little"), head, answer.message)
        self.ledger.add(sent)
        for other in path.parent.iterdir():
            if int(other.name.partition(".")[0]) < keep_from:
                other.unlink()

    def _answer(self, sent: SentAnswer) -> Path:
        return self.home / RUNS / sent.run / ANSWERS / f"{sent.round}.{sent.request}"

    # Client states, which the server refers to by a token and never sees.

    def load_state(self, run: str, token: int | None) -> Tensors:
        """Load the state of a token, or an empty state for None. Raises Refused if it is lost."""
        if token is None:
            return {}
        path = self._state(run, token)
        if exists(path):
            return {name: canonical(value) for name, value in read_tensors(path).items()}
        if exists(self.home / RESET):
            return {}
        raise Refused(
            f"this site's state after round {round_of(token)} is lost; `fedgen site reset` lets it start again"
        )

    def store_common_model(self, model: CommonModel) -> None:
        facts = {"rounds": str(model.rounds), "facts": json.dumps(model.facts)}
        _write(self.home / RUNS / model.manifest.run / COMMON, save({"model": model.row.contiguous()}, facts))

    def common_model(self) -> CommonModel | None:
        """Return the newest global model, unless a later run has left a model of this site's own."""
        files = sorted(list_folder(self.home / RUNS, f"*/{COMMON}"), key=lambda path: path.stat().st_mtime)
        own_model_times = [path.stat().st_mtime for path in list_folder(self.home / RUNS, "*/*.safetensors")]
        if not files or max(own_model_times, default=0.0) > files[-1].stat().st_mtime:
            return None
        with safe_open(files[-1], "pt") as file:
            metadata = file.metadata()
            row = canonical(file.get_tensor("model"))
        return CommonModel(
            self._manifest_of(files[-1].parent), row, int(metadata["rounds"]), json.loads(metadata["facts"])
        )

    def newest_run(self) -> tuple[RunManifest, int] | None:
        """Return the manifest and the last token of the run that stored a state most recently."""
        files = sorted(list_folder(self.home / RUNS, "*/*.safetensors"), key=lambda path: path.stat().st_mtime)
        if not files:
            return None
        run = files[-1].parent
        latest_first = [int(path.stem) for path in reversed(files) if path.parent == run]
        return self._manifest_of(run), max(latest_first, key=round_of)

    @staticmethod
    def _manifest_of(run: Path) -> RunManifest:
        """Return the manifest with which the run was joined last."""
        return RunManifest.of(read_json(max(list_folder(run, "*.json"), key=lambda path: path.stat().st_mtime)))

    def store_state(self, sent: SentAnswer, state: Tensors, oldest: int) -> int | None:
        """Store the state after an answer, and return its token, or None if the state is empty.

        States that the server's oldest checkpoint, of round `oldest`, no longer needs are deleted.
        """
        if not state:
            return None
        token = (sent.round + SHIFT << TOKEN_DIGEST_BITS) + int(sent.request[: TOKEN_DIGEST_BITS // 4], 16)
        _write(self._state(sent.run, token), save({name: value.contiguous() for name, value in state.items()}))
        (self.home / RESET).unlink(missing_ok=True)
        before = [kept for kept in self._tokens(sent.run) if round_of(kept) < oldest]
        for old in before:
            if round_of(old) < max(map(round_of, before)):
                self._state(sent.run, old).unlink()
        return token

    def reset(self) -> int:
        """Delete all stored states and answers, and return the number of runs that had states."""
        runs = [path for path in list_folder(self.home / RUNS, "*") if self._tokens(path.name)]
        for path in list_folder(self.home / RUNS, f"*/{ANSWERS}/*"):
            path.unlink()
        for path in runs:
            for token in self._tokens(path.name):
                self._state(path.name, token).unlink()
        _write(self.home / RESET, b"")
        return len(runs)

    def _tokens(self, run: str) -> list[int]:
        return [int(path.stem) for path in list_folder(self.home / RUNS / run, "*.safetensors")]

    def _state(self, run: str, token: int) -> Path:
        return self.home / RUNS / run / f"{token}.safetensors"


def round_of(token: int) -> int:
    """Return the round after which a state was stored. Earlier versions used the round itself as the token."""
    return token if token < 1 << TOKEN_DIGEST_BITS else (token >> TOKEN_DIGEST_BITS) - SHIFT


def _offer(path: Path) -> Offer:
    return Offer.of(read_json(path))


def _write(path: Path, *parts: bytes) -> None:
    with atomic_path(path, synced=True) as scratch, scratch.open("wb") as file:
        file.writelines(parts)


class LogBehind(PicklableException, Exception):
    """The site has `received` a different number of bytes of the update log than the server assumes."""

    def __init__(self, received: int) -> None:
        super().__init__(f"the log was received up to byte {received}")
        self.received = received


@dataclass
class SiteReplica:
    """A site's copy of the state. It has applied `received` bytes of the update log, whose SHA-256 is `log`."""

    federation: Federation
    state: Tensors
    received: int = 0
    log: hashlib._Hash = field(default_factory=hashlib.sha256)

    @classmethod
    def begin(cls, federation: Federation) -> SiteReplica:
        return cls(federation, federation.method.initial_state(0))

    def step(self, round: int, received: int, entries: str) -> ExchangeInputs:
        """Apply `entries`, the base64 log from byte `received` on, and return the server's broadcast of this round.

        Raises LogBehind if an earlier part is missing, and FedgenError if the log leads to other weights than it
        records.
        """
        if received != self.received:
            raise LogBehind(self.received)
        log = self.federation.method.log()
        if log is None:
            raise FedgenError("the method has no log")
        new_bytes = b64decode(entries)
        header, _ = log.added(self.state)
        with_header = new_bytes if not received else header + new_bytes
        for _, state in log.replayed(self.state, with_header, None) if new_bytes else ():
            self.state = state
        self.received += len(new_bytes)
        self.log.update(new_bytes)
        return ExchangeInputs(round, self.federation.method.broadcast(self.state, round))


LOG_FILE = "log.jsonl"


@dataclass(frozen=True)
class SiteLog:
    """The site's event log: a JSON Lines file, and a function that prints each event as a sentence."""

    path: Path
    say: Callable[[str], None] = print

    def note(self, event: str, sentence: str, **details: Json) -> None:
        """Record an event. Call this before the action that it describes."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        now = datetime.now(UTC).isoformat(timespec="seconds")
        with self.path.open("a", encoding="utf-8") as file:
            file.write(json.dumps({"time": now, "event": event, **details}) + "\n")
        self.say(sentence)
