"""A server in memory that asks the product's own sites whatever it likes, and small tables for them."""

import hashlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import sites
import torch
from sites import NAMES

from fedgen.clients.cohort import ExchangeInputs
from fedgen.contracts import Broadcast
from fedgen.plugins.sites.client.check import try_offer
from fedgen.plugins.sites.client.consent import describe_offer
from fedgen.plugins.sites.client.ledger import composed_epsilon, total_costs
from fedgen.plugins.sites.client.masks import unmask_sum
from fedgen.plugins.sites.client.offer import Offer, RunManifest
from fedgen.plugins.sites.client.request import (
    ADVERTISE_KEYS,
    CONSISTENCY_CHECK,
    SHARE_KEYS,
    UNMASKING,
    Answer,
    sum_request,
    training_request,
)
from fedgen.plugins.sites.client.secure_aggregation import MASKED, NUMBERS, sum_parameters
from fedgen.plugins.sites.client.site import Site
from fedgen.wire import bundle, decode, unbundle

Patient = tuple[object, object, object, object]

SCHEMA = """
label = "outcome"
[columns]
age = { type = "whole number", range = [0, 120] }
pulse = { type = "whole number", range = [30, 220] }
ward = { type = "category", categories = ["day", "heart", "kidney"] }
outcome = { type = "category", categories = ["home", "icu"] }
"""


class Declined(Exception):
    """A site has refused, failed or is waiting; the text begins with which."""


def patients(count: int, seed: int = 0) -> list[Patient]:
    """Aged 20 to 79; none is in the ward "kidney"."""
    random = np.random.default_rng(seed)
    ages, pulses = random.integers(20, 80, count).tolist(), random.integers(50, 120, count).tolist()
    wards, outcomes = (random.choice(names, count).tolist() for names in (["day", "heart"], ["home", "icu"]))
    return [*zip(ages, pulses, wards, outcomes, strict=True)]


def write_rows(path: Path, rows: Sequence[Patient]) -> Path:
    return sites.write(path, "age,pulse,ward,outcome\n" + "".join(",".join(map(str, row)) + "\n" for row in rows))


def offer_of(folder: Path, names: Collection[str] = NAMES, schema: str = SCHEMA, **tables: Any) -> Offer:
    """As an honest server makes it."""
    files = {"path": write_rows(folder / "test.csv", patients(50, 9)), "schema": sites.write(folder / "s.toml", schema)}
    return sites.offer_to(names, {"name": "table", **{key: str(path) for key, path in files.items()}}, **tables)


def once(name: str, **parameters: Any) -> dict[str, Any]:
    """The tables of a method that trains no model."""
    return {"training": {"method": {"name": name, **parameters}}, "model": {}}


def with_column(offer: Offer, name: str, schema: bool = False, **keys: Any) -> Offer:
    """The offer with other keys of a column: in the way that the file is read, or in the schema that methods get."""

    def changed(table: Mapping[str, Any]) -> dict[str, Any]:
        return {**table, "columns": [{**each, **keys} if each["name"] == name else each for each in table["columns"]]}

    if schema:
        return replace(offer, columns=changed(offer.columns))
    return replace(offer, preparation={**offer.preparation, "intake": changed(offer.preparation["intake"])})


def hospital(folder: Path, rows: Sequence[Patient], name: str = "basel", peers: Any = None, **allow: Any) -> Site:
    write_rows(folder / f"{name}.csv", rows)
    return sites.site(folder, name, allow, data=f"{name}.csv", **({} if peers is None else {"peers": peers}))


def network(folder: Path, names: Sequence[str] = NAMES, **allow: Any) -> list[Site]:
    """Sites whose operators have exchanged their keys."""
    return [
        hospital(folder, patients(40, seed), name, [f"{other}.pub" for other in names if other != name], **allow)
        for seed, name in enumerate(names)
    ]


def given(answer: Answer) -> Answer:
    for key in answer.reply.keys() & {"refused", "failed", "waiting"}:
        raise Declined(f"{key}: {answer.reply[key]}")
    return answer


def offered(site: Site, offer: Offer) -> Answer:
    request = bundle({"kind": "offer", "offer": offer.record()}, {})
    return site.answer(request, {"client": offer.names.index(site.file.name)})


def page(site: Site, offer: Offer) -> dict[str, str]:
    return describe_offer(site, try_offer(site, offer))


def charged(site: Site) -> float:
    return composed_epsilon(total_costs(site.states.ledger.answers()), 1e-5)


class Run:
    """One site in a run. Raises Declined where it does not join."""

    def __init__(self, site: Site, offer: Offer, name: str = "a", keys: bool = False) -> None:
        reply = given(offered(site, offer)).reply
        folder, size = site.file.path.parent, len(offer.names)
        publics = tuple((folder / f"{each}.pub").read_text().strip() for each in offer.names) if keys else ()
        self.site = site
        self.number = offer.names.index(site.file.name)
        self.manifest = RunManifest(
            offer, name * 32, (reply["samples"],) * size, (reply["tested"],) * size, keys=publics
        )
        given(self.ask(bundle({"kind": "charter", "charter": self.manifest.record()}, {})))
        joined = site._joined_run(self.manifest.digest, self.number)
        assert joined is not None
        self.gate = joined.gate
        self.method = joined.federation.method

    def ask(self, request: bytes, **details: Any) -> Answer:
        return self.site.answer(request, {"client": self.number, "charter": self.manifest.digest, **details})

    def broadcast(self, round: int, **state: torch.Tensor) -> Broadcast:
        return self.method.broadcast({**self.method.initial_state(0), **state}, round)

    def request(self, round: int, **state: torch.Tensor) -> bytes:
        return training_request(ExchangeInputs(round, self.broadcast(round, **state)))

    def row(self, round: int, **state: torch.Tensor) -> torch.Tensor:
        message = given(self.ask(self.request(round, **state))).message
        return decode(message, self.broadcast(round, **state).reply_layout, round, self.number)[0]

    def input(self, round: int) -> torch.Tensor:
        """What the site has added to a secure sum, which no server has."""
        *_, last = (each for each in self.site.states.ledger.answers() if (each.kind, each.round) == ("train", round))
        stored = self.site.states.answer(last)
        assert stored is not None
        return stored[1][NUMBERS]


class Sum:
    """Rounds 0 to 2 of a secure sum, played honestly.  details: {member: what else it is told with the request}."""

    def __init__(self, runs: Sequence[Run], round: int, name: str = "s", details: Any = None) -> None:
        self.runs = {run.number: run for run in runs}
        self.round, self.name = round, name
        request = runs[0].request(round)
        self.request = hashlib.sha256(request).hexdigest()
        members = runs[0].gate.members(round)
        fewest = runs[0].gate.federation.experiment.min_clients_of(len(members))
        self.terms = sum_parameters(runs[0].manifest, round, name, members, fewest)
        keys = {str(member): self.step(member, ADVERTISE_KEYS)["keys"] for member in self.runs}
        self.begun = {m: {**keys[str(m)], **self.step(m, SHARE_KEYS, keys=keys)["begun"]} for m in self.runs}
        self.answers = {}
        for member, run in self.runs.items():
            mail = {str(other): self.begun[other]["sealed"][str(member)] for other in self.runs if other != member}
            self.answers[member] = given(run.ask(request, sum=name, mail=mail, **(details or {}).get(member, {})))

    def step(self, member: int, step: str, **details: Any) -> Mapping[str, Any]:
        return given(self.runs[member].ask(sum_request(step, self.round), sum=self.name, **details)).reply

    def signatures(self, left: list[int], signers: Collection[int]) -> dict[str, str]:
        return {str(member): self.step(member, CONSISTENCY_CHECK, left=left)["signature"] for member in signers}

    def opened(self, asked: Collection[int] | None = None) -> torch.Tensor:
        """The sum of all.  asked: in rounds 3 and 4."""
        left = sorted(self.runs)
        signatures = self.signatures(left, asked or left)
        shares = {m: self.step(m, UNMASKING, left=left, signatures=signatures)["shares"] for m in asked or left}
        total = torch.stack([unbundle(answer.message)[1][MASKED] for answer in self.answers.values()]).sum(0)
        return unmask_sum(total, self.terms, self.begun, left, shares, self.request)
