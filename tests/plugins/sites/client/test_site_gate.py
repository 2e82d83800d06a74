"""A server that cheats: whatever it asks for, what leaves a participant follows from the accepted experiment."""

import json
import re
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from math import sqrt
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import sites
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from messages import missing
from site_runs import experiment, joined  # noqa: F401
from site_samples import write_samples
from sites import Asking, offer_to

from fedgen import Experiment, run
from fedgen.clients.cohort import ExchangeInputs
from fedgen.clients.evaluate import StateToEvaluate
from fedgen.contracts import PrivacyCost
from fedgen.errors import SettingError
from fedgen.parameters import Layout
from fedgen.plugins.sites.client.offer import Offer
from fedgen.plugins.sites.client.request import evaluation_request, training_request
from fedgen.plugins.sites.client.site import Site
from fedgen.privacy.accountant import compose_epsilon, multiplier_for
from fedgen.wire import bundle

NAMES = ("basel", "bern", "chur")
PRIVATE: dict[str, Any] = {"privacy": {"epsilon": 1.0, "unit": "sample"}, "training": {"steps": 1}}


@pytest.fixture
def site(tmp_path: Path) -> Callable[..., Site]:
    """site(allow, **keys) -> a new process of the same participant."""
    write_samples(tmp_path)
    return lambda allow=None, **keys: sites.site(tmp_path, "basel", allow, **keys)


def refused(answer: Any) -> str:
    assert answer.message == b""
    return str(answer.reply["refused"])


# Epsilon.


@cache
def private(rounds: int) -> Offer:
    return offer_to(NAMES, federation={"rounds": rounds}, **PRIVATE)


ACTIONS = st.tuples(
    st.sampled_from("ab"),  # the name of the run
    st.sampled_from([1, 2, 5]),  # rounds of its experiment
    st.integers(0, 4),  # the round that is asked for
    st.sampled_from([0.0, 1.0, 2.0]),  # from which model
    st.booleans(),  # whether the participant was killed before
)


@pytest.mark.release
@settings(max_examples=8, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(ACTIONS, min_size=4, max_size=12))
def test_no_server_gets_more_than_is_allowed(
    tmp_path_factory: pytest.TempPathFactory, actions: list[tuple[str, int, int, float, bool]]
) -> None:
    folder = tmp_path_factory.mktemp("site")
    write_samples(folder)
    there = sites.site(folder, "basel", {"epsilon": 1.5})
    given_answers: dict[Any, bytes] = {}
    taken: list[PrivacyCost] = []
    for run_name, rounds, round, start, killed in actions:
        if killed:
            there = sites.site(folder, "basel", {"epsilon": 1.5})
        server = Asking(there, private(rounds), run_name)
        if "refused" in server.reply:
            continue
        answer = server.train(round, start)
        if "refused" in answer.reply:
            continue
        request = run_name, rounds, round, start
        assert given_answers.setdefault(request, answer.message) == answer.message
        if len(given_answers) > len(taken):
            release = server.federation.privacy_mechanism
            taken.append(
                PrivacyCost("", release.multiplier, rate=release.rate, times=server.federation.dp_sgd_steps_per_round)
            )
    assert compose_epsilon(tuple(taken), 1e-5) <= 1.5 * 1.0001


@pytest.mark.ci
def test_an_answer_is_given_once_and_costs_once(site: Callable[..., Site], tmp_path: Path) -> None:
    """An answer is stored before it is sent, so a restarted site repeats it."""
    allow = {"epsilon": 1.0}
    first = Asking(site(allow), private(2)).train()
    lines = (tmp_path / "basel.state" / "ledger.jsonl").read_text().splitlines()
    for _ in range(3):
        assert Asking(site(allow), private(2)).train() == first
    assert (tmp_path / "basel.state" / "ledger.jsonl").read_text().splitlines() == lines
    assert json.loads(lines[-1])["spent"][0]["multiplier"] > 0


@pytest.mark.ci
@pytest.mark.usefixtures("tolerating_bugs")  # the damaged ledger raises a KeyError
def test_a_process_that_dies_while_it_writes_has_sent_nothing(site: Callable[..., Site], tmp_path: Path) -> None:
    allow = {"epsilon": 1.0}
    first = Asking(site(allow), private(2)).train()
    ledger = tmp_path / "basel.state" / "ledger.jsonl"
    whole = ledger.read_bytes()
    ledger.write_bytes(whole[:-20])
    again = Asking(site(allow), private(2)).train()
    assert again.message != first.message  # with new noise
    assert len(ledger.read_text().splitlines()) == len(whole.splitlines())
    ledger.write_bytes(whole.replace(b"spent", b"spend"))
    assert Asking(site(allow), private(2)).reply == {"failed": "an error at the site; its log says which"}
    assert "ledger.jsonl is damaged" in (tmp_path / "basel.state" / "log.jsonl").read_text()


@pytest.mark.ci
def test_nothing_without_noise_is_sent_under_an_epsilon(site: Callable[..., Site]) -> None:
    """Labels, losses and exact metrics are answers, too."""
    there = site({"epsilon": 1.0, "tell": ["label_counts"]})
    offer = private(2)
    response = there.answer(bundle({"kind": "offer", "offer": offer.record()}, {}), {"client": 0}).reply
    assert response.keys() == {"format", "fedgen", "torch", "samples", "tested"}
    assert Asking(there, offer).train().reply["metrics"] == {}
    plain = offer_to(NAMES, data={"client_test": 0.2})
    assert "does not guarantee a sample-level" in refused(Asking(there, plain).site.answer(asked(plain), {"client": 0}))
    weak = offer_to(NAMES, **{**PRIVATE, "privacy": {**PRIVATE["privacy"], "delta": 0.5}})
    assert "does not guarantee a sample-level" in refused(there.answer(asked(weak), {"client": 0}))


def asked(offer: Offer) -> bytes:
    return bundle({"kind": "offer", "offer": offer.record()}, {})


@pytest.mark.ci
def test_a_run_spends_the_budget_of_its_experiment(site: Callable[..., Site]) -> None:
    """Also where the participant has named no epsilon of its own."""
    server = Asking(site(), private(2))
    answers = [server.train(0, start=float(place)) for place in range(5)]
    assert ["token" in each.reply for each in answers] == [True, True, False, False, False]
    assert "the privacy budget of its experiment" in refused(answers[-1])


@pytest.mark.ci
def test_without_noise_the_number_of_answers_is_limited(site: Callable[..., Site]) -> None:
    """In a run, and over all names of runs; a person can allow as many again."""
    offer = offer_to(NAMES, federation={"rounds": 1}, training={"steps": 1})
    there = site()
    for run_name, most in zip("abcdef", (12, 12, 12, 12, 12, 0), strict=True):
        server = Asking(there, offer, run_name)
        replies = [server.train(0, ord(run_name) + place / 100).reply for place in range(most + 1)]
        assert ["token" in each for each in replies] == [True] * most + [False]
        assert not missing(replies[-1]["refused"], "requests to 'train'", "experiment with 1")
    assert "token" in server.train(0, ord("a")).reply  # which it has answered in another run
    there.states.accept(offer.digest[:16])
    assert "token" in server.train().reply


# Requests.


BROADCASTS: dict[str, tuple[dict[str, Any], str]] = {
    "phase": ({"phase": "ggeur.statistics"}, "'phase'"),
    "reduce": ({"reduce": "gather"}, "'reduce'"),
    "everyone": ({"everyone": True}, "'everyone'"),
    "values": ({"values": True}, "'values'"),
    "layout": ({"reply_layout": Layout({"weight": (10, 64)})}, "'expects'"),
    "tensors": ({"tensors": {"control": torch.zeros(650)}}, "no state 'control'"),
    "start": ({"start": torch.zeros(649)}, "no state 'model'"),
}


@pytest.mark.ci
@pytest.mark.parametrize(("changes", "reason"), BROADCASTS.values(), ids=BROADCASTS)
def test_a_broadcast_must_match_the_experiment(changes: Any, reason: str, site: Callable[..., Site]) -> None:
    server = Asking(site(), offer_to(NAMES, training={"steps": 1}))
    method = server.federation.method
    cast = replace(method.broadcast(method.initial_state(0), 0), **changes)
    assert reason in refused(server.site.answer(training_request(ExchangeInputs(0, cast)), server.own))


def test_noise_requires_finite_values(site: Callable[..., Site]) -> None:
    server = Asking(site(), private(2))
    assert "not finite, or beyond" in refused(server.train(0, start=np.inf))


@pytest.mark.ci
def test_rounds_outside_the_sites_cohorts_are_refused(site: Callable[..., Site]) -> None:
    server = Asking(site(), offer_to(NAMES, federation={"rounds": 9, "cohort": 1}, training={"steps": 1}))
    mine = [round for round in range(9) if 0 in torch.cat(server.federation.cohort(round, False))]
    assert 0 < len(mine) < 9
    replies = [server.train(round).reply for round in range(9)]
    assert [round for round in range(9) if "token" in replies[round]] == mine


@pytest.mark.ci
def test_the_model_is_evaluated_as_often_as_the_experiment_says(site: Callable[..., Site]) -> None:
    often = {"rounds": 5, "evaluate_every": 2}
    offer = offer_to(NAMES, federation=often, data={"client_test": 0.2}, training={"steps": 1})
    server = Asking(site(), offer, samples=24, tested=(6, 6, 6))
    state = server.federation.method.initial_state(0)
    replies = [
        server.site.answer(evaluation_request(StateToEvaluate(round, state)), server.own).reply for round in range(7)
    ]
    assert [round for round in range(7) if not replies[round]] == [2, 4, 5]


NUMBERS: dict[str, tuple[dict[str, Any], str]] = {
    "client": ({"client": 1}, "client 1 is not basel"),
    "no client": ({"client": True}, "not an integer"),
    "token": ({"token": "../../../basel"}, "token is '../../../basel', not an integer"),
    "half a token": ({"token": 0.5}, "not an integer"),
    "a token of nobody": ({"token": 7}, "this site's state after round 7 is lost"),
    "oldest": ({"oldest": "/"}, "oldest is '/', not an integer"),
}


@pytest.mark.ci
@pytest.mark.parametrize(("own", "reason"), NUMBERS.values(), ids=NUMBERS)
def test_numbers_from_the_server_are_validated(
    own: Any, reason: str, site: Callable[..., Site], tmp_path: Path
) -> None:
    server = Asking(site(), offer_to(NAMES, training={"steps": 1}))
    before = {*tmp_path.rglob("*")}
    assert reason in refused(server.train(own=own))
    assert {*tmp_path.rglob("*")} == before


@pytest.mark.ci
@pytest.mark.parametrize(
    "run_id", ["", "../../../../elsewhere", "A" * 32, "a" * 31, "a" * 33, "a" * 32 + "\n", "/tmp/" + "a" * 27]
)
def test_a_malformed_run_id_is_refused(run_id: str, site: Callable[..., Site], tmp_path: Path) -> None:
    server = Asking(site(), offer_to(NAMES))
    record = {**server.manifest.record(), "run": run_id}
    before = {*tmp_path.parent.rglob("*")}
    assert "String should match pattern" in refused(server.ask({"kind": "charter", "charter": record}))
    assert {*tmp_path.parent.rglob("*")} == before


# Experiments.


def rewritten(offer: Offer, before: str, after: str) -> Offer:
    text = offer.experiment.replace(before, after)
    assert text != offer.experiment
    return replace(offer, experiment=text)


def read_by(offer: Offer, **intake: Any) -> Offer:
    return replace(offer, preparation={**offer.preparation, "intake": intake})


EMBEDDED = {"kind": "embedded texts", "column": "text", "label": "label", "reading": 2, "factor": 1.0, "parameters": {}}
TOKENS = {"kind": "tokens of texts", "column": "text", "label": "label", "reading": 2, "length": 9}
ENCODED = {"kind": "encoded samples", "inner": {"kind": "arrays"}, "encoder": "trap:Trap", "parameters": {}}

OFFERS: dict[str, tuple[Callable[[Offer], Offer], str]] = {
    "a name twice": (lambda offer: replace(offer, names=("basel", "bern", "basel")), "each site needs a unique name"),
    "without this site": (lambda offer: replace(offer, names=("bern", "chur", "dorf")), "this site is called 'basel'"),
    "more names": (lambda offer: replace(offer, names=(*NAMES, "dorf")), "data.dataset does not name these sites"),
    "a simulation": (  # in which each participant would add a part of the noise
        lambda offer: replace(offer, experiment=re.sub("dataset = {.*?}", 'dataset = "digits"', offer.experiment)),
        "data.dataset does not name these sites",
    ),
    "a hidden line": (lambda offer: rewritten(offer, "[model]", "# harmless \r[model]"), "unprintable characters"),
    "a hidden name": (lambda offer: replace(offer, names=(*NAMES[:2], "chur\x1b[2K")), "unprintable characters"),
    "code that reads texts": (
        lambda offer: read_by(offer, **EMBEDDED, encoder="trap:Trap"),
        "custom code, trap:Tr",
    ),
    "code that encodes": (lambda offer: read_by(offer, **ENCODED), "custom code, trap:Trap"),
    "code inside of another": (
        lambda offer: read_by(
            offer, **{**ENCODED, "encoder": "patches", "inner": {**EMBEDDED, "encoder": "trap:Trap"}}
        ),
        "custom code, trap:Trap",
    ),
    "a file of words": (
        lambda offer: read_by(
            offer, **TOKENS, tokenizer="byte_pairs", parameters={"files": ["basel.csv:name"]}, learned=None
        ),
        "what the tokenizer 'byte_pairs' learns from is a file",
    ),
    "a folder": (
        lambda offer: read_by(offer, **TOKENS, tokenizer="transformers", parameters={"folder": "/home"}, learned=None),
        "folder = '/home' is a file",
    ),
    "a folder above": (
        lambda offer: rewritten(offer, 'name = "logistic"', 'name = "transformers"\nfolder = "models/../../keys"'),
        "folder = 'models/../../keys' is a file",
    ),
}


@pytest.mark.parametrize(("change", "reason"), OFFERS.values(), ids=OFFERS)
def test_invalid_offers_and_those_that_name_files_or_code_of_the_site_are_refused(
    change: Callable[[Offer], Offer], reason: str, site: Callable[..., Site], tmp_path: Path
) -> None:
    (tmp_path / "trap.py").write_text("raise SystemExit")
    assert reason in refused(site().answer(asked(change(offer_to(NAMES))), {"client": 0}))


@pytest.mark.ci
def test_an_operator_accepts_a_whole_experiment(site: Callable[..., Site], tmp_path: Path) -> None:
    """Another one with the digits that are shown is another one."""
    careful = site({"experiments": "ask"})
    offer = offer_to(NAMES)
    assert "waiting" in careful.answer(asked(offer), {"client": 0}).reply
    for digits in ("", offer.digest[:15], "0" * 16):
        with pytest.raises(SettingError, match="was offered"):
            careful.states.accept(digits)
    careful.states.accept(offer.digest[:16])
    assert [path.name for path in (tmp_path / "basel.state" / "accepted").iterdir()] == [offer.digest]
    stored = tmp_path / "basel.state" / "offers" / f"{offer.digest[:16]}.json"
    other = offer_to(NAMES, federation={"rounds": 7})
    stored.rename(stored.with_name(f"{other.digest[:16]}.json"))  # as if both began alike
    assert "another experiment begins with the digits" in refused(careful.answer(asked(other), {"client": 0}))


@pytest.mark.ci
def test_label_counts_that_the_site_did_not_report_are_refused(site: Callable[..., Site]) -> None:
    """With them, generators would say how frequent each label is here."""
    held = ((3,) * 10,) * 3
    assert "has not reported" in refused(Asking(site(), offer_to(NAMES), held=held).join())
    there = site({"tell": ["label_counts"]})
    assert there.answer(asked(offer_to(NAMES)), {"client": 0}).reply["held"] == [3] * 10
    assert "joined" in Asking(there, offer_to(NAMES), held=held).reply
    assert "has not reported" in refused(Asking(there, offer_to(NAMES), held=((4,) * 10,) * 3).join())


@pytest.mark.ci
def test_private_marginals_refuse_to_drop_rows_with_missing_values(site: Callable[..., Site], tmp_path: Path) -> None:
    """The server says which cells count as empty, and would learn how many there are of any."""
    table = {
        "name": "table",
        "path": str(sites.write(tmp_path / "test.csv", TABLE)),
    }
    method = {"name": "marginals", "epsilon": 1.0, "noise": "each"}
    sites.write(tmp_path / "schema.toml", SCHEMA)
    offer = offer_to(NAMES, {**table, "schema": str(tmp_path / "schema.toml")}, training={"method": method}, model={})
    assert "rows without 'ward' would be dropped" in refused(site({"epsilon": 1.0}).answer(asked(offer), {"client": 0}))


ROWS = [f"{'AB'[row % 2]},{row % 7},{'no' if row % 3 else 'yes'}" for row in range(60)]
TABLE = "\n".join(["ward,days,outcome", *ROWS])
SCHEMA = """
label = "outcome"
[columns.ward]
type = "category"
categories = ["A", "B"]
missing = "drop"
[columns.days]
type = "whole number"
range = [0, 9]
[columns.outcome]
type = "category"
categories = ["no", "yes"]
"""

# Noise of honest experiments.

HONEST: dict[str, dict[str, Any]] = {
    "marginals": {"training": {"method": {"name": "marginals", "epsilon": 2.0, "noise": "each"}}},
    "marginals in a secure sum": {
        "training": {"method": {"name": "marginals", "epsilon": 2.0}},
        "privacy": {"sums": "secure"},
    },
    "ggeur": {
        "privacy": {"epsilon": 2.0, "unit": "sample"},
        "training": {"wrappers": [{"name": "ggeur", "epsilon": 1.0, "clip": 5.0, "upload": "second_moment"}]},
    },
    "ditto": {"privacy": {"epsilon": 2.0, "unit": "sample"}, "training": {"method": "ditto"}},
    "cohort": {"privacy": {"epsilon": 2.0, "unit": "sample"}, "federation": {"rounds": 5, "cohort": 1}},
}


@pytest.mark.release
@pytest.mark.parametrize("name", HONEST)
def test_an_honest_run_gets_all_that_is_allowed(name: str, joined: Any, tmp_path: Path) -> None:
    post = joined(sites.shared_out(experiment(), tmp_path))
    keys = {}
    counts = name.startswith("marginals")
    if counts:
        keys = {"data": "test.csv"}
        sites.write(tmp_path / "test.csv", TABLE)
        sites.write(tmp_path / "schema.toml", SCHEMA.replace('missing = "drop"\n', ""))
    peers = [f"{each}.pub" for each in NAMES]
    post.sites = {each: sites.site(tmp_path, each, {"epsilon": 2.0}, peers=peers, **keys) for each in NAMES}
    path = sites.sites_file(tmp_path)
    if keys:
        table = 'test = {name = "table", path = "test.csv", schema = "schema.toml"}'
        sites.write(path, path.read_text().replace('test = "digits"', table))
    tables = {"federation": {"rounds": 2}, "model": {"name": "logistic"}} if not counts else {}
    tables |= HONEST[name]
    asked_for = Experiment(**tables, runtime={"sites": str(path)}, tracking={"report": False})
    found = run(asked_for, tmp_path / "sites")
    expected = 2.0
    if "secure" in name:  # two of three would have all of the noise, and all three are in the sum
        expected = compose_epsilon((PrivacyCost("sum", multiplier_for(2.0, 1e-5) * sqrt(3 / 2)),), 1e-5)
    assert (found.state, found.privacy["epsilon"]["sample"]) == ("completed", pytest.approx(expected, rel=0.01))


@pytest.mark.ci
@pytest.mark.parametrize(
    "tables",
    [
        {"training": {"wrappers": ["ggeur"]}},
        {"model": {"name": "gan", "networks": "gaussian_residual"}, "training": {"method": "fedsyn"}},
    ],
)
def test_exact_class_statistics_need_the_sites_permission(site: Callable[..., Site], tables: dict[str, Any]) -> None:
    def reply_of(tell: list[str], **more: Any) -> str:
        return str(site({"tell": tell}).answer(asked(offer_to(NAMES, **tables, **more)), {"client": 0}).reply)

    assert "exact class means" in reply_of(["label_counts"])
    assert "refused" not in reply_of(["label_counts", "class_statistics"])
    if "model" not in tables:  # the axes of a Gaussian start cannot be added up
        assert "exact class means" not in reply_of(["label_counts"], privacy={"sums": "secure"})
