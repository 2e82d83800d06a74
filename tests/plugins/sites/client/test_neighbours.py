"""A malicious server draws offers and requests for two sites whose files differ in one row.

The noise of the two sites is coupled: each mechanism of the second site returns what it returned at the first. Then
everything that the server sees must be identical, unless the ledger has an exact answer, and the inputs of the
mechanisms must differ by no more than the ledger has charged. The server holds the keys of all other sites, so it
decrypts gossip messages and unmasks the site's input to secure aggregation.
"""

import hashlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cache
from math import sqrt
from pathlib import Path
from shutil import copytree
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import HealthCheck, event, example, given, settings
from hypothesis import strategies as st
from malicious import SCHEMA, Patient, charged, hospital, offer_of, once, patients, with_column
from sites import NAMES, write

from fedgen.clients.cohort import ExchangeInputs
from fedgen.clients.evaluate import StateToEvaluate
from fedgen.contracts import Broadcast, Method
from fedgen.plugins.sites.client.encryption import encrypt_and_sign, verify_and_decrypt
from fedgen.plugins.sites.client.gate import Gate
from fedgen.plugins.sites.client.keys import private_key, write_keys
from fedgen.plugins.sites.client.ledger import STOPPED
from fedgen.plugins.sites.client.masks import Participant, PublicKeys, unmask_sum
from fedgen.plugins.sites.client.offer import Offer, RunManifest, shares_noise
from fedgen.plugins.sites.client.peer import BODY, Peer
from fedgen.plugins.sites.client.request import (
    SUM_STEPS,
    Answer,
    evaluation_request,
    model_request,
    sum_request,
    training_request,
)
from fedgen.plugins.sites.client.secure_aggregation import MASKED, sum_parameters
from fedgen.plugins.sites.client.site import Site
from fedgen.plugins.sites.client.states import SECRET
from fedgen.plugins.tables import analytics_query
from fedgen.plugins.tables.synthetic import method as marginals
from fedgen.plugins.tables.synthetic.sketch import ColumnSketch, Intervals
from fedgen.privacy import dp_sgd, local, noise
from fedgen.settings.parsing import parse_experiment
from fedgen.wire import bundle, encode, unbundle

ROWS = patients(30)
ALLOWED = 4.0

DP_SGD = {"epsilon": 1.0, "unit": "sample"}
PER_SAMPLE: dict[str, Any] = {"privacy": DP_SGD, "federation": {"rounds": 2}, "training": {"steps": 2}}
LOCAL = {"release": {"name": "local", "multiplier": 9.0}}
GGEUR = {"name": "ggeur", "epsilon": 0.5, "clip": 5.0}
GOSSIP = {"federation": {"mode": "gossip", "rounds": 2}, "gossip": {"topology": "complete"}}
STAR: dict[str, dict[str, Any]] = {
    "sgd": PER_SAMPLE,
    "scaffold": {**PER_SAMPLE, "training": {"steps": 1, "method": "scaffold"}},
    "held out": {**PER_SAMPLE, "data": {"client_test": 0.3, "standardise": True}},
    "balanced": {**PER_SAMPLE, "model": {"name": "logistic", "class_weights": "balanced"}},
    "ggeur": {**PER_SAMPLE, "training": {"steps": 1, "wrappers": [GGEUR]}},
    "ggeur alone": {"federation": {"rounds": 1}, "training": {"wrappers": [GGEUR]}, "data": {"client_test": 0.3}},
    "local": {**PER_SAMPLE, "privacy": LOCAL},
    "marginals": once("marginals", epsilon=1.0, noise="each"),
    "histogram": once("question", ask="histogram", columns=["outcome"], epsilon=1.0),
    "mean": once("question", ask="mean", columns=["age", "pulse"], where=["ward != day"], epsilon=1.0),
}
EXPERIMENTS = {
    **STAR,
    **{
        f"secure {name}": {**STAR[name], "privacy": {**STAR[name].get("privacy", {}), "sums": "secure"}}
        for name in ("sgd", "scaffold", "ggeur", "local", "mean")
    },
    "secure marginals": {**once("marginals", epsilon=1.0, noise="sum"), "privacy": {"sums": "secure"}},
    "gossip": {**PER_SAMPLE, **GOSSIP},
    "gossip median": {**PER_SAMPLE, **GOSSIP, "aggregation": {"rule": "median", "f": 1}},
    "gossip local": {**PER_SAMPLE, **GOSSIP, "privacy": LOCAL},
}
LENIENT = SCHEMA.replace("120] }", '120], missing = "mark", outside = "clip" }')


@cache
def honest(name: str, schema: str) -> Offer:
    with TemporaryDirectory() as folder:
        return offer_of(Path(folder), schema=schema, **EXPERIMENTS[name])


def emptied(offer: Offer) -> Offer:
    """Make the site read an age of 3 as a missing value."""
    intake = offer.preparation["intake"]
    return replace(offer, preparation={**offer.preparation, "intake": {**intake, "empty": [*intake["empty"], "3"]}})


FORGERIES: dict[str, Callable[[Offer], Offer]] = {
    "emptied": emptied,
    "rows dropped": lambda offer: emptied(with_column(offer, "age", missing="drop")),
    "numbers as a category": lambda offer: emptied(with_column(offer, "age", missing="category")),
    "narrower": lambda offer: with_column(offer, "age", low=10.0),
    "a class many times": lambda offer: with_column(offer, "outcome", True, categories=["home", *["icu"] * 50]),
    "a narrow schema": lambda offer: with_column(offer, "age", True, low=50.0, high=51.0),
    "a division by zero": lambda offer: with_column(offer, "pulse", True, near="age / (age - 3)"),
}


@dataclass(frozen=True)
class Ask:
    """One request.

    Attributes:
        round: An index into the rounds of the experiment.
        weight: The first weight of the model that the server, or in gossip a neighbour, sends.
        first: Where the first interval of `marginals` begins.
        rows: The count that the server claims for that interval.
        with_token: Whether the request names the state that the site stored last.
        others: How many other sites take part in secure aggregation, or send a model in gossip.
    """

    kind: str
    round: int
    weight: float | None = None
    first: int = 0
    rows: float = 15.0
    with_token: bool = True
    others: int = 2


ASKS = st.builds(
    Ask,
    st.sampled_from(["train"] * 6 + ["measure", "model"]),
    st.integers(0, 3),
    st.sampled_from([None, None, None, 1e3, 1e29, -3.4e36, np.nan]),
    st.sampled_from([0, 0, 0, 10]),
    st.sampled_from([15.0, 15.0, np.nan, np.inf]),
    st.booleans(),
    st.sampled_from([2, 2, 2, 1, 0]),
)
EPISODES = st.tuples(
    st.sampled_from("ab"),  # the name of the run, which the server may use again for another offer
    st.sampled_from([*EXPERIMENTS]),
    st.sampled_from([LENIENT, LENIENT, SCHEMA]),
    st.sampled_from([None] * len(FORGERIES) + [*FORGERIES]),
    st.lists(ASKS, min_size=2, max_size=4),
)
EVERY_ROUND = [Ask("train", round) for round in range(4)]
INFANT = (3, 220, "kidney", "icu")
OUTLIERS = st.sampled_from([INFANT, (120, 30, "heart", "icu"), ("", 70, "day", "home")])


def broadcast_of(method: Method, ask: Ask, round: int) -> Broadcast:
    state = method.initial_state(0)
    if isinstance(method, marginals.Marginals) and round > -method.setup_rounds:
        columns = [
            replace(
                Intervals.begin(np.array([ask.first * (grid.end > 20), grid.end // 2, grid.end])), rows=np.full(2, 9.0)
            )
            for grid in method.counting.grids
        ]
        columns[0] = replace(columns[0], rows=np.array([ask.rows, 15.0]))
        state |= {
            marginals.PREFIX + name: value for name, value in ColumnSketch(tuple(columns), 30.0).tensors().items()
        }
    elif ask.weight is not None:
        state["model"] = state["model"].index_fill(0, torch.tensor([0]), ask.weight)
    with np.errstate(all="ignore"):
        return method.broadcast(state, round)


@dataclass
class Mechanisms:
    """The calls of noise mechanisms at one site: the inputs in standard deviations of the noise, and the outputs."""

    inputs: list[torch.Tensor] = field(default_factory=list)
    outputs: list[torch.Tensor] = field(default_factory=list)


@contextmanager
def coupled_noise(calls: Mechanisms, first: Mechanisms) -> Iterator[None]:
    """Record the mechanisms in `calls` and let them return the outputs of `first`. DP-SGD draws every sample."""
    deviations: list[float] = []
    noised_counts = marginals.Marginals.add_noise

    def gaussian(exact: torch.Tensor, deviation: Any, *others: Any) -> torch.Tensor:
        calls.inputs.append(exact.double().flatten() / deviation)
        calls.outputs.append(exact.double().clone())
        place = len(calls.outputs) - 1
        return (first if place < len(first.outputs) else calls).outputs[place].clone()

    def no_skellam(words: Any, variance: float) -> Any:
        deviations.extend([sqrt(variance)] * words.size)
        return np.zeros(words.shape)

    def counts(*arguments: Any) -> Any:
        deviations.clear()
        return gaussian(torch.from_numpy(noised_counts(*arguments)), torch.tensor(deviations)).numpy()

    with pytest.MonkeyPatch.context() as patch:
        for module in (dp_sgd, local, noise, analytics_query):
            patch.setattr(module, "add_noise", gaussian)
        patch.setattr(marginals, "skellam", no_skellam)
        patch.setattr(marginals.Marginals, "add_noise", counts)
        patch.setattr(dp_sgd, "system_uniform", lambda *shape: torch.zeros(shape, dtype=torch.float64))
        yield


@dataclass
class Server:
    """The server of one site in one run. Its methods return all that it sees, without the random bytes."""

    site: Site
    manifest: RunManifest
    gate: Gate
    token: int | None = None

    def __post_init__(self) -> None:
        self.keys = [private_key(self.site.file.path.with_name(f"{name}.key")) for name in NAMES]

    def send(self, request: bytes, **details: Any) -> Answer:
        return self.site.answer(request, {"client": 0, "charter": self.manifest.digest, **details})

    def view(self, ask: Ask) -> Any:
        gate, method = self.gate, self.gate.federation.method
        round = gate.rounds[ask.round % len(gate.rounds)]
        token = self.token if ask.with_token else None
        if ask.kind == "model":
            return self.send(model_request(len(gate.rounds), broadcast_of(method, ask, round).start, {}))
        if ask.kind == "measure":
            round = gate.federation.experiment.federation.rounds
            request = evaluation_request(StateToEvaluate(round, method.initial_state(0)))
        elif gate.gossips:
            return self.gossip(ask, round, token)
        else:
            request = training_request(ExchangeInputs(round, broadcast_of(method, ask, round)))
        answer = self.aggregate(ask, round, request, token) if gate.secure else self.send(request, token=token)
        self.token = answer.reply.get("token", self.token)
        return answer

    def aggregate(self, ask: Ask, round: int, request: bytes, token: int | None) -> Answer:
        """Run the five rounds with inputs of 0 for the other sites, so that the sum is the input of this one."""
        publics = {number: key.public_key() for number, key in enumerate(self.keys)}
        parameters = sum_parameters(self.manifest, round, "s", [*publics], 2)
        others = {each: Participant(parameters, each, self.keys[each], publics) for each in range(1, 1 + ask.others)}
        advertise, share, sign, reveal = (sum_request(step, round) for step in SUM_STEPS)
        self.send(advertise, sum="another")  # makes the site draw new keys for the name "s"
        if "keys" not in (answer := self.send(advertise, sum="s")).reply:
            return answer
        keys = {0: PublicKeys.of(answer.reply["keys"]), **{number: each.advertised for number, each in others.items()}}
        answer = self.send(share, sum="s", keys={str(number): each.record() for number, each in keys.items()})
        if "begun" not in answer.reply:
            return answer
        shared: Any = {0: answer.reply["begun"], **{number: each.share_keys(keys) for number, each in others.items()}}
        begun = {number: {**keys[number].record(), **shared[number]} for number in keys}

        def shares_for(receiver: int) -> dict[int, str]:
            return {sender: begun[sender]["sealed"][str(receiver)] for sender in keys if sender != receiver}

        answer = self.send(request, sum="s", token=token, mail=shares_for(0))
        if not answer.message:
            return answer
        total, digest, left = unbundle(answer.message)[1][MASKED], hashlib.sha256(request).hexdigest(), [*keys]
        for number, each in others.items():
            shares = {sender: bytes.fromhex(text) for sender, text in shares_for(number).items()}
            total = total + each.mask_input(torch.zeros_like(total), shares, digest)
        signatures = {number: each.sign_survivors(left) for number, each in others.items()}
        if "signature" not in (signed := self.send(sign, sum="s", left=left)).reply:
            return Answer({**answer.reply, **signed.reply})
        signatures[0] = bytes.fromhex(signed.reply["signature"])
        texts = {number: signature.hex() for number, signature in signatures.items()}
        revealed = {number: each.reveal_shares(left, signatures) for number, each in others.items()}
        revealed[0] = self.send(reveal, sum="s", left=left, signatures=texts).reply["shares"]
        event("an input was unmasked")
        return Answer(answer.reply, unmask_sum(total, parameters, begun, left, revealed, digest).numpy().tobytes())

    def gossip(self, ask: Ask, round: int, token: int | None) -> Any:
        """Decrypt the model of the site as its neighbour, and let the site merge models of the server's choice."""
        answer = self.send(bundle({"kind": "peer trains", "round": round}, {}), token=token, receivers=[1, 2])
        if not answer.message:
            return answer
        reply, public = {**answer.reply}, self.keys[0].public_key()
        context = f"{self.manifest.digest} round {round} from"
        key, signature = bytes.fromhex(reply.pop("keys")["1"]), bytes.fromhex(reply.pop("signature"))
        body = unbundle(answer.message)[1][BODY].numpy().tobytes()
        model = verify_and_decrypt(body, key, signature, self.keys[1], public, 1, f"{context} 0")
        peer = Peer(self.gate.federation, 0)
        layout = peer.layout(peer.initial_state(), round)
        row = torch.zeros(layout.size).index_fill(0, torch.tensor([0]), ask.weight or 0.0)
        bodies, sent = {}, {}
        for sender in range(1, 1 + ask.others):
            message = encode(row, 30.0, layout, round, sender)
            encrypted = encrypt_and_sign(message, self.keys[sender], {0: public}, f"{context} {sender}")
            bodies[str(sender)] = torch.frombuffer(bytearray(encrypted.body), dtype=torch.uint8)
            sent[str(sender)] = {"key": encrypted.keys[0].hex(), "signature": encrypted.signature.hex()}
        merged = self.send(bundle({"kind": "peer merges", "round": round}, bodies), sent=sent)
        self.token = merged.reply.get("token", self.token)
        event("a model was decrypted")
        return reply, model, merged.reply.keys() - {"token"}, {**merged.reply, "token": None}


class Exposed(Exception):
    """A ledger has an exact answer, after which the two sites may differ."""


class Neighbours:
    """Two sites with the same name, keys and secret, whose files differ in the first row."""

    def __init__(self, folder: Path, outlier: Patient, **allow: Any) -> None:
        write(folder / "with" / "basel.state" / SECRET, "a secret")
        for name in NAMES:
            write_keys(folder / "with" / f"{name}.key", folder / "with" / f"{name}.pub", name)
        copytree(folder / "with", folder / "without")
        self.keys = tuple((folder / "with" / f"{name}.pub").read_text().strip() for name in NAMES)
        peers = [f"{name}.pub" for name in NAMES[1:]]
        files = {"with": [outlier, *ROWS[1:]], "without": ROWS}
        self.sites = [hospital(folder / name, rows, peers=peers, **allow) for name, rows in files.items()]

    def compare(self, view: Callable[[int], Any], gate: Gate | None = None) -> Any:
        """Return what the server sees of both sites, after checking it against their ledgers."""
        before = [len(site.states.ledger.answers()) for site in self.sites]
        calls = Mechanisms(), Mechanisms()
        views = []
        for side in (0, 1):
            with coupled_noise(calls[side], calls[0]):
                views.append(view(side))
        entries = [site.states.ledger.answers()[start:] for site, start in zip(self.sites, before, strict=True)]
        if exact := [entry for each in entries for entry in each if entry.exact]:
            without_noise = gate is not None and not gate.requires_noise and exact[0].round >= 0
            assert without_noise or all(entry.kind == STOPPED for entry in exact)
            raise Exposed(exact[0].kind)
        assert views[0] == views[1], "something has left that no noise covers"
        spent, other = ([cost for entry in each for cost in entry.spent] for each in entries)
        assert spent == other
        if calls[0].inputs:
            assert gate is not None
            check_charge(gate, spent, torch.cat(calls[0].inputs) - torch.cat(calls[1].inputs))
        return views[0]

    def send(self, head: dict[str, Any]) -> Any:
        return self.compare(lambda side: self.sites[side].answer(bundle(head, {}), {"client": 0})).reply

    def run(self, name: str, offer: Offer, asks: list[Ask]) -> None:
        reply = self.send({"kind": "offer", "offer": offer.record()})
        if "samples" not in reply:
            return
        experiment = parse_experiment(offer.experiment)
        keys = self.keys if experiment.federation.mode == "gossip" or experiment.privacy.sums else ()
        manifest = RunManifest(offer, name * 32, (reply["samples"],) * 3, (reply["tested"],) * 3, keys=keys)
        if "joined" not in self.send({"kind": "charter", "charter": manifest.record()}):
            return
        joined: Any = [site._joined_run(manifest.digest, 0) for site in self.sites]
        servers = [Server(site, manifest, each.gate) for site, each in zip(self.sites, joined, strict=True)]
        for ask in asks:
            self.compare(lambda side, ask=ask: servers[side].view(ask), servers[0].gate)


def check_charge(gate: Gate, spent: list[Any], moved: torch.Tensor) -> None:
    """moved: the change of the mechanisms' inputs, in standard deviations of this site's own noise."""
    event("the inputs of a mechanism differ" if moved.any() else "the inputs of a mechanism are equal")
    shared = shares_noise(gate.federation.experiment) and spent[0].unit == "sample" and spent[0].rate == 1
    shift = sqrt(sum(each.times / each.multiplier**2 for each in spent) * (gate.noise_contributors if shared else 1))
    changes = 1 if spent[0].neighbours == "data" else 2  # a replaced row is one removed and one added
    assert moved.norm() <= changes * shift * 1.001


def episodes(*names: str) -> list[Any]:
    return [("a", name, LENIENT, None, EVERY_ROUND) for name in names]


def check_episodes(outlier: Patient, limited: bool, drawn: list[Any]) -> None:
    with TemporaryDirectory() as folder:
        pair = Neighbours(Path(folder), outlier, **({"epsilon": ALLOWED} if limited else {}))
        try:
            for run, name, schema, forgery, asks in drawn:
                if forgery in ("rows dropped", "numbers as a category") and not limited:
                    continue  # without allow.epsilon, the number of remaining rows is public
                offer = honest(name, schema)
                pair.run(run, FORGERIES[forgery](offer) if forgery else offer, asks)
        except Exposed as exposed:
            event(f"exact: {exposed}")
            if str(exposed) == STOPPED:
                request = bundle({"kind": "offer", "offer": honest("sgd", LENIENT).record()}, {})
                assert any("waiting" in site.answer(request, {"client": 0}).reply for site in pair.sites)
        assert not limited or max(map(charged, pair.sites)) <= ALLOWED * 1.0001


@pytest.mark.ci
@settings(max_examples=12, derandomize=True, deadline=None, suppress_health_check=[*HealthCheck])
@example(INFANT, True, episodes("marginals", "mean", "ggeur"))
@example(INFANT, False, episodes("local", "balanced", "held out", "ggeur alone"))
@example(INFANT, True, episodes("secure marginals", "secure scaffold", "secure ggeur"))
@example(INFANT, False, episodes("gossip", "gossip local", "secure local"))
@example(INFANT, True, [("a", "sgd", SCHEMA, "rows dropped", [])])
@example(INFANT, True, [("a", "histogram", LENIENT, "a class many times", EVERY_ROUND)])
@example(INFANT, True, [("a", "marginals", LENIENT, "a division by zero", EVERY_ROUND)])
@example(INFANT, False, [("a", "ggeur alone", SCHEMA, "narrower", [])])
@given(OUTLIERS, st.booleans(), st.lists(EPISODES, min_size=1, max_size=3))
def test_every_difference_between_neighbouring_datasets_is_charged(
    outlier: Patient, limited: bool, drawn: list[Any]
) -> None:
    check_episodes(outlier, limited, drawn)


@pytest.mark.release
@settings(max_examples=600, derandomize=True, deadline=None, suppress_health_check=[*HealthCheck])
@given(OUTLIERS, st.booleans(), st.lists(EPISODES, min_size=1, max_size=3))
def test_every_difference_between_neighbouring_datasets_is_charged_in_more_cases(
    outlier: Patient, limited: bool, drawn: list[Any]
) -> None:
    check_episodes(outlier, limited, drawn)
