"""The claims of the threat model in docs/reference/threat-model.md, each against the attack that would break it."""

import json
from dataclasses import dataclass, replace
from itertools import product
from math import ceil
from pathlib import Path
from types import SimpleNamespace
from typing import Any, get_args

import numpy as np
import pytest
import sites
import torch
from malicious import (
    SCHEMA,
    Declined,
    Run,
    Sum,
    charged,
    given,
    hospital,
    network,
    offer_of,
    offered,
    once,
    page,
    patients,
    with_column,
    write_rows,
)
from messages import missing
from site_runs import joined  # noqa: F401

import fedgen
from fedgen.contracts import Block, Broadcast, Inbox, Update
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.methods.sgd import LocalSgd
from fedgen.parameters import Tensors
from fedgen.plugins.sites.client import check, samples
from fedgen.plugins.sites.client.keys import key_mismatch, public_key, write_keys
from fedgen.plugins.sites.client.ledger import STOPPED
from fedgen.plugins.sites.client.outlet import Outlet
from fedgen.plugins.sites.client.request import (
    CONSISTENCY_CHECK,
    SHARE_KEYS,
    UNMASKING,
    Answer,
    model_request,
    sum_request,
)
from fedgen.plugins.sites.export import export_own_model
from fedgen.plugins.tables.analytics_query import Frequencies
from fedgen.plugins.tables.schema import Column, Missing
from fedgen.plugins.tables.synthetic.method import PREFIX
from fedgen.plugins.tables.synthetic.sketch import ColumnSketch, Intervals
from fedgen.server.experiment_file import dump
from fedgen.settings.parsing import parse_experiment
from fedgen.version import PROTOCOL, PROTOCOLS, __version__

SECURE = {"sums": "secure"}
DP_SGD: dict[str, Any] = {
    "privacy": {"epsilon": 1.0, "unit": "sample"},
    "federation": {"rounds": 2},
    "training": {"steps": 1},
}
GGEUR: dict[str, Any] = {"training": {"wrappers": [{"name": "ggeur", "epsilon": 1.0, "clip": 5.0}]}}
LOCAL: dict[str, Any] = {**DP_SGD, "privacy": {"release": {"name": "local", "multiplier": 20.0}}}


def refusal(answer: Answer) -> str:
    return str(answer.reply["refused"])


# Secure aggregation.


@pytest.mark.ci
@pytest.mark.parametrize("count", [3, 6, 9])
def test_two_different_survivor_lists_unmask_nobody(count: int, tmp_path: Path) -> None:
    """Some are to open the list of all, and the others a list without them."""
    names = [f"site{number}" for number in range(count)]
    offer = offer_of(tmp_path, names, privacy=SECURE)
    begun = Sum([Run(site, offer, keys=True) for site in network(tmp_path, names)], 0)
    everybody = [*range(count)]
    many, few = everybody[: begun.terms.threshold], everybody[begun.terms.threshold :]
    of_all, of_many = begun.signatures(everybody, few), begun.signatures(many, many)
    with pytest.raises(Declined, match="signed another list"):
        begun.step(many[0], CONSISTENCY_CHECK, left=everybody)
    with pytest.raises(Declined, match="have signed, and"):
        begun.step(few[0], UNMASKING, left=everybody, signatures=of_all)
    with pytest.raises(Declined, match="has not signed the same list"):
        begun.step(few[0], UNMASKING, left=everybody, signatures=of_all | of_many)
    shares = begun.step(many[0], UNMASKING, left=many, signatures=of_many)["shares"]
    assert {key: sorted(map(int, of)) for key, of in shares.items()} == {"own": many, "pairs": few}


def test_the_threshold_is_that_of_the_paper() -> None:
    """Bonawitz et al. 2017 tolerate ceil(n / 3) - 1 colluding sites, which is none for n <= 3."""
    threshold = fedgen.Experiment(privacy=SECURE).min_clients_of
    assert [threshold(n) for n in (2, 3, 4, 5, 6, 7, 9, 12, 100)] == [2, 2, 3, 4, 5, 5, 7, 9, 67]
    assert all(2 * threshold(n) > n + ceil(n / 3) - 1 for n in range(2, 200))  # theorem 6.5


@pytest.mark.ci
def test_no_round_of_a_sum_can_be_skipped(tmp_path: Path) -> None:
    offer = offer_of(tmp_path, privacy=SECURE)
    runs = [Run(site, offer, keys=True) for site in network(tmp_path)]
    assert "advertised no keys" in refusal(runs[0].ask(sum_request(SHARE_KEYS, 0), sum="s", keys={}))
    assert "advertised no keys" in refusal(runs[0].ask(runs[0].request(0)))
    begun = Sum(runs, 0)
    with pytest.raises(Declined, match="has not signed that list"):
        begun.step(0, UNMASKING, left=[0, 1, 2], signatures=begun.signatures([0, 1, 2], [1, 2]))
    assert torch.equal(begun.opened(), runs[0].input(0) + runs[1].input(0) + runs[2].input(0))


@pytest.mark.ci
def test_signatures_of_an_earlier_attempt_unmask_nothing(tmp_path: Path) -> None:
    """The server chooses the name of a sum, and may use one again after the sites have drawn new keys."""
    offer = offer_of(tmp_path, privacy=SECURE)
    runs = [Run(site, offer, keys=True) for site in network(tmp_path)]
    everybody = [0, 1, 2]
    earlier = Sum(runs, 0, "first").signatures(everybody, [1, 2])
    Sum(runs, 0, "second")
    again = Sum(runs, 0, "first")
    with pytest.raises(Declined, match="has not signed the same list"):
        again.step(0, UNMASKING, left=everybody, signatures=again.signatures(everybody, [0]) | earlier)


@pytest.mark.ci
def test_sites_with_different_experiments_cannot_be_summed(tmp_path: Path) -> None:
    """The others would be asked about rows that they do not have."""
    offers = [offer_of(tmp_path, privacy=SECURE, **once("question", where=where)) for where in ([], ["age > 110"])]
    runs = [Run(site, offers[number > 0], keys=True) for number, site in enumerate(network(tmp_path))]
    with pytest.raises(Declined, match="signed the same keys"):
        Sum(runs, -1)


@pytest.mark.ci
@pytest.mark.parametrize("second_run", "ab")
def test_a_site_refuses_a_second_different_input_for_a_round(second_run: str, tmp_path: Path) -> None:
    """With another state of one site, two sums would differ by its update; it is never asked to open them."""
    offer = offer_of(tmp_path, privacy=SECURE, training={"method": "scaffold", "steps": 1})
    hospitals = network(tmp_path)

    def round_one(name: str, changed: dict[int, Any]) -> torch.Tensor:
        runs = [Run(site, offer, name, keys=True) for site in hospitals]
        tokens = {member: {"token": answer.reply["token"]} for member, answer in Sum(runs, 0).answers.items()}
        return Sum(runs, 1, details=tokens | changed).opened(asked=[1, 2])

    first = round_one("a", {})
    assert torch.equal(round_one("c", {}), first)
    with pytest.raises(Declined, match=r"another input.*round 1"):
        round_one(second_run, {0: {}})


@pytest.mark.ci
def test_new_noise_counts_as_a_different_input(tmp_path: Path) -> None:
    offer = offer_of(tmp_path, **{**DP_SGD, "privacy": {**DP_SGD["privacy"], **SECURE}})
    hospitals = network(tmp_path)
    Sum([Run(site, offer, "a", keys=True) for site in hospitals], 0)
    with pytest.raises(Declined, match="has sent another input"):
        Sum([Run(site, offer, "b", keys=True) for site in hospitals], 0)
    for site in hospitals:
        site.states.accept(offer.digest)
    Sum([Run(site, offer, "b", keys=True) for site in hospitals], 0)


@pytest.mark.ci
def test_the_minimum_size_of_a_sum_is_stated_and_enforced(tmp_path: Path) -> None:
    names = [f"site{number}" for number in range(12)]
    offer = offer_of(tmp_path, names, privacy=SECURE, federation={"cohort": 3})
    site = hospital(tmp_path, patients(40), "site0")
    assert not missing(page(site, offer)["What protects it"], "sum of 2 or more", "3 sites")
    careful = hospital(tmp_path, patients(40), "site0", fewest_participants=3)
    reason = refusal(offered(careful, offer))
    assert "would reveal a sum of 2 sites" in reason
    assert "allow.fewest_participants = 2" in reason  # `sites ask` has no cohort


@pytest.mark.ci
@pytest.mark.parametrize(("fewest", "helpers"), [(2, 1), (3, 2)])
def test_the_page_says_how_many_colluders_reveal_an_answer(fewest: int, helpers: int, tmp_path: Path) -> None:
    offer = offer_of(tmp_path, privacy=SECURE, federation={"min_clients": fewest})
    assert f"unless {helpers} or more of them" in page(hospital(tmp_path, patients(40)), offer)["What protects it"]


@pytest.mark.ci
def test_noise_of_unknown_peers_is_not_counted(tmp_path: Path) -> None:
    offer = offer_of(tmp_path, privacy=SECURE, **once("question", epsilon=1.0))
    assert "name their keys in `peers`" in refusal(offered(hospital(tmp_path, patients(40), epsilon=1.0), offer))
    strangers = [hospital(tmp_path / "open", patients(40), name) for name in sites.NAMES]
    for hospitals, epsilon in ((strangers, 1.47), (network(tmp_path, epsilon=1.0), 1.0)):
        Sum([Run(site, offer, keys=True) for site in hospitals], -1)
        assert charged(hospitals[0]) == pytest.approx(epsilon, abs=0.01)
        assert f"(epsilon {charged(hospitals[0]):.3g}," in page(hospitals[0], offer)["What protects it"]


def test_a_key_is_remembered_under_every_spelling_of_its_name(tmp_path: Path) -> None:
    for name in "ab":
        write_keys(tmp_path / f"{name}.key", tmp_path / f"{name}.pub", name)
    old, new = (public_key(tmp_path / f"{name}.pub") for name in "ab")
    assert "another key of Bern" in key_mismatch({"Bern": new}, {"bern": old})
    assert not key_mismatch({"Bern": old}, {"bern": old})


# What the server supplies is checked before a row is read.


@pytest.fixture
def unread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(samples, "read_labelled", lambda *arguments: pytest.fail("rows were read"))


INTERVALS: dict[str, tuple[list[int], list[float]]] = {
    "begin late": ([30, 121], [np.nan]),
    "fall": ([0, 60, 30, 121], [np.nan] * 3),
    "have infinite rows": ([0, 60, 121], [np.inf, 1.0]),
}


@pytest.mark.ci
@pytest.mark.parametrize(("edges", "rows"), INTERVALS.values(), ids=INTERVALS)
def test_intervals_cover_every_value(edges: list[int], rows: list[float], tmp_path: Path) -> None:
    site = hospital(tmp_path, patients(40), epsilon=1.0)
    run = Run(site, offer_of(tmp_path, **once("marginals", epsilon=1.0, noise="each")))
    ages = replace(Intervals.begin(np.array(edges)), rows=np.array(rows))
    sketch = ColumnSketch((ages, *run.method.counting.begin().columns[1:]), 40.0)  # type: ignore[attr-defined]
    request = run.request(-3, **{PREFIX + name: value for name, value in sketch.tensors().items()})
    assert "first value and increase" in refusal(run.ask(request))


@pytest.mark.ci
@pytest.mark.parametrize(("column", "missing"), [*product(["age", "ward"], get_args(Missing))])
def test_no_row_is_left_out_under_an_epsilon(column: str, missing: str, tmp_path: Path) -> None:
    site = hospital(tmp_path, [("", 70, "", "icu"), *patients(39)], epsilon=1.0)
    gaps = SCHEMA.replace("120] }", '120], missing = "mark" }').replace(
        '"kidney"] }', '"kidney"], missing = "category" }'
    )
    offer = with_column(offer_of(tmp_path, schema=gaps, **DP_SGD), column, missing=missing)
    reply = offered(site, offer).reply
    keeps = (column, missing) in (("age", "mark"), ("ward", "category"), ("ward", "refuse"))
    assert reply.get("samples") == (40 if keeps else None)
    assert keeps or "refused" in reply or missing == "refuse"


@pytest.mark.usefixtures("unread")
@pytest.mark.parametrize(
    ("column", "keys", "reason"),
    [
        ("outcome", {"categories": ["home", *["icu"] * 9]}, "other categories than the classes"),
        ("outcome", {"categories": ["home"]}, "other categories than the classes"),
        ("ward", {"categories": ["day", "day", "heart"]}, "other columns or categories"),
        ("age", {"features": [1]}, "other columns or categories"),
        ("age", {"high": -1.0}, "no finite range"),
    ],
)
def test_the_schema_is_that_of_the_file(column: str, keys: Any, reason: str, tmp_path: Path) -> None:
    offer = offer_of(tmp_path, **once("question", ask="histogram", columns=[column], epsilon=1.0))
    assert reason in refusal(offered(hospital(tmp_path, patients(40)), with_column(offer, column, True, **keys)))


@pytest.mark.usefixtures("unread")
@pytest.mark.parametrize("deviation", [0.0, 1e-37, -1.0])
def test_no_scaling_overflows_for_one_person(deviation: float, tmp_path: Path) -> None:
    offer = offer_of(tmp_path, data={"standardise": True})
    scaling = {**offer.preparation["scaling"], "deviation": [deviation] * 5}
    scaled = replace(offer, preparation={**offer.preparation, "scaling": scaling})
    assert "the scaling has" in refusal(offered(hospital(tmp_path, patients(40)), scaled))
    in_model = {**offer.preparation, "scaling": None, "model_scaling": {"inputs": scaling}}
    assert "a scaling of its own" in refusal(
        offered(hospital(tmp_path, patients(40)), replace(offer, preparation=in_model))
    )


def test_a_row_counts_once_in_a_histogram() -> None:
    frequencies = Frequencies(Column("outcome", "target", "category", categories=("home", "icu", "icu")))
    assert frequencies.sums({"outcome": np.array(["icu", "home", "icu"])}).tolist() == [1, 2, 0, 0]


# The one exit.


@pytest.mark.ci
@pytest.mark.parametrize("tables", [{"data": {"client_test": 0.2}}, {"federation": {"mode": "gossip", "rounds": 2}}])
def test_rows_are_read_only_inside_the_outlet(
    tables: dict[str, Any],
    joined: Any,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    inside: list[str] = []
    readers = set()
    release = Outlet.release

    def released(outlet: Outlet, entry: Any, *arguments: Any) -> Any:
        inside.append(entry.kind)
        try:
            return release(outlet, entry, *arguments)
        finally:
            inside.pop()

    def watch(owner: Any, name: str) -> None:
        usual = getattr(owner, name)

        def watched(*arguments: Any) -> Any:
            readers.add(inside[-1] if inside else name)
            return usual(*arguments)

        monkeypatch.setattr(owner, name, watched)

    monkeypatch.setattr(Outlet, "release", released)
    for owner, name in ((samples, "read_labelled"), (Federation, "block"), (Federation, "local_test_samples")):
        watch(owner, name)
    joined(sites.shared_out(fedgen.Experiment(data={"clients": 3}), tmp_path))
    gossips = "federation" in tables
    more = {"gossip": {"topology": "complete"}} if gossips else {"federation": {"rounds": 2}}
    runtime = {"sites": str(sites.sites_file(tmp_path))}
    fedgen.run(fedgen.Experiment(**tables, **more, runtime=runtime, tracking={"report": False}), tmp_path / "run")
    assert readers == ({"offer", "peer trains"} if gossips else {"offer", "train", "measure", "model"})


@pytest.mark.ci
def test_the_reply_beside_a_masked_update_is_independent_of_the_rows(tmp_path: Path) -> None:
    """A token that depends on a hash of the samples would let the server check a guess of one row."""
    privacy = {**DP_SGD["privacy"], **SECURE}
    offer = offer_of(tmp_path, **{**DP_SGD, "privacy": privacy, "training": {"method": "scaffold", "steps": 1}})
    hospitals = network(tmp_path)
    replies = []
    for name, first in (("a", (3, 220, "kidney", "icu")), ("b", (50, 70, "day", "home"))):
        write_rows(hospitals[0].file.data, [first, *patients(39)])
        replies.append(Sum([Run(site, offer, name, keys=True) for site in hospitals], 0).answers[0].reply)
        for site in hospitals:
            site.states.accept(offer.digest)
    assert replies[0]["token"] is not None
    assert replies[0] == replies[1]


@pytest.mark.ci
@pytest.mark.parametrize("ward", ["day", "kidney"])
def test_joining_does_not_reveal_whether_two_readings_of_the_file_agree(ward: str, tmp_path: Path) -> None:
    """Both scalings give the same samples exactly if nobody is in the ward "kidney"."""
    site = hospital(tmp_path, [(50, 70, ward, "icu"), *patients(39)], epsilon=9.0)
    offer = offer_of(tmp_path, data={"standardise": True}, **DP_SGD)
    for deviation in (1.0, 2.0, 1.0):
        scaling = {**offer.preparation["scaling"], "mean": [0.0] * 5, "deviation": [1.0] * 4 + [deviation]}
        assert Run(site, replace(offer, preparation={**offer.preparation, "scaling": scaling})).gate.requires_noise


@pytest.mark.ci
def test_a_failure_stops_every_experiment_until_an_operator_accepts(tmp_path: Path) -> None:
    site = hospital(tmp_path, [(130, 70, "day", "icu"), *patients(39)], epsilon=9.0)
    offer, other = (offer_of(tmp_path, experiment={"name": name}, **DP_SGD) for name in "ab")
    assert "failed" in offered(site, offer).reply
    assert [entry.exact for entry in site.states.ledger.answers() if entry.kind == STOPPED] == [True]
    site = hospital(tmp_path, patients(40), epsilon=9.0)  # a new process, with a corrected file
    for each in (offer, other):
        assert "a failure has stopped it" in offered(site, each).reply["waiting"]
    assert "learned of 1 failure" in page(site, offer)["What it costs"]
    site.states.accept(other.digest)
    assert ["samples" in offered(site, each).reply for each in (offer, other)] == [False, True]
    site.states.accept(offer.digest)
    assert "samples" in offered(site, offer).reply


@pytest.mark.ci
def test_a_failure_in_a_round_stops_the_run(tmp_path: Path) -> None:
    tables = {**DP_SGD, "training": {"steps": 2, "optimizer": {"lr": 1e60}}}
    run = Run(hospital(tmp_path, patients(40)), offer_of(tmp_path, **tables))
    assert [next(iter(run.ask(run.request(round)).reply)) for round in (0, 1)] == ["failed", "waiting"]


@pytest.mark.ci
def test_a_failure_stops_an_experiment_with_noise_only_on_statistics(tmp_path: Path) -> None:
    site = hospital(tmp_path, [(130, 70, "day", "icu"), *patients(39)])
    offer = offer_of(tmp_path, **GGEUR)
    assert [next(iter(offered(site, offer).reply)) for _ in range(2)] == ["failed", "waiting"]


@pytest.mark.ci
def test_an_operator_must_accept_every_new_way_to_read_the_file(tmp_path: Path) -> None:
    """Else the server would narrow a range until the file does not fit."""
    site = hospital(tmp_path, patients(40), epsilon=9.0)
    assert "samples" in offered(site, offer_of(tmp_path, **DP_SGD)).reply
    assert "samples" in offered(site, offer_of(tmp_path, data={"standardise": True}, **DP_SGD)).reply
    narrower = offer_of(tmp_path, schema=SCHEMA.replace("120", "119"), **DP_SGD)
    assert "waiting" in offered(site, narrower).reply
    site.states.accept(narrower.digest)
    assert "samples" in offered(site, narrower).reply


@pytest.mark.ci
def test_local_noise_covers_everything_that_is_sent(tmp_path: Path) -> None:
    run = Run(hospital(tmp_path, [(115, 70, "day", "icu"), *patients(39)]), offer_of(tmp_path, **LOCAL))
    assert given(run.ask(run.request(0))).reply["metrics"] == {}
    model = run.method.initial_state(0)["model"]
    for weight in (-3.4e36, np.nan):
        assert "not finite, or beyond" in refusal(run.ask(run.request(1, model=torch.full_like(model, weight))))
    federation = run.gate.federation
    context = federation.mechanism_context(torch.tensor([0]), torch.ones(1), run.method.layout, 0)
    assert federation.privacy_mechanism.sent(torch.tensor([[np.nan, -np.inf, 3e38]]), context).isfinite().all()


@pytest.mark.ci
@pytest.mark.parametrize("tables", [DP_SGD, GGEUR], ids=["dp-sgd", "ggeur"])
def test_rows_are_held_out_by_a_secret_of_the_site(tables: dict[str, Any], tmp_path: Path) -> None:
    offer = offer_of(tmp_path, data={"client_test": 0.5}, **tables)
    homes = [tmp_path / name for name in "aab"]
    shards = [Run(hospital(home, patients(100)), offer).gate.federation.shards[0].tolist() for home in homes]
    assert shards[0] == shards[1] != shards[2]
    assert len({*shards[0]}) == 50


@dataclass(frozen=True, kw_only=True)
class OwnLoop(LocalSgd):
    """Sends the mean of its samples, and takes no step of the trainer."""

    def client_update(self, broadcast: Broadcast, block: Block) -> Update:
        return Update(block.x.flatten(1).mean(1, keepdim=True) + 0 * block.start, block.counts.double())


@dataclass(frozen=True, kw_only=True)
class OwnMean(LocalSgd):
    """Averages the updates by itself."""

    def broadcast(self, state: Tensors, round: int) -> Broadcast:
        return replace(super().broadcast(state, round), reduce="derive")

    def server_update(self, state: Tensors, inbox: Inbox, round: int) -> Tensors:
        assert inbox.updates is not None
        return {**state, "model": state["model"] + inbox.updates.collect().mean(0)}


@pytest.mark.ci
def test_a_site_sends_nothing_that_lacks_the_required_noise(tmp_path: Path) -> None:
    part = f"{__name__}:OwnLoop"
    offer = offer_of(tmp_path, **{**DP_SGD, "training": {"method": part}})
    run = Run(hospital(tmp_path, patients(40), parts=[part]), offer)
    assert run.ask(run.request(0)) == Answer({"failed": "an error at the site; its log says which"})
    assert "its method has added none" in run.site.log.path.read_text()


@pytest.mark.ci
@pytest.mark.parametrize(
    ("method", "unit", "mode"),
    [(OwnLoop, "sample", "star"), (OwnLoop, "sample", "gossip"), (OwnMean, "participant", "star")],
)
def test_a_simulation_fails_if_a_round_is_not_charged(method: type, unit: str, mode: str, tmp_path: Path) -> None:
    experiment = fedgen.Experiment(
        data={"clients": 10},
        training={"method": method},
        federation={"rounds": 2, "mode": mode, **({"cohort": 1.0} if mode == "star" else {})},
        privacy={"epsilon": 0.1, "unit": unit},
        runtime={"backend": "serial"},
    )
    with pytest.raises(FedgenError, match=r"privacy\.epsilon = 0\.1.*bypassed"):
        fedgen.run(experiment, tmp_path / "run")
    assert fedgen.Result.open(tmp_path / "run").rounds == 0


# Small groups.


@pytest.mark.ci
@pytest.mark.parametrize(
    ("question", "rows"),
    [
        ({"ask": "histogram", "columns": ["ward"]}, slice(None)),
        ({"ask": "count", "where": ["age < 90"]}, slice(1)),
        ({"ask": "mean", "columns": ["age"], "where": ["ward != kidney"]}, slice(1)),
        ({"ask": "correlation", "columns": ["age", "pulse"], "where": ["age < 90"]}, slice(1)),
    ],
)
def test_one_question_reveals_no_small_group(question: dict[str, Any], rows: slice, tmp_path: Path) -> None:
    """Not even by what is missing from the number of all rows."""
    site = hospital(tmp_path, [(91, 210, "kidney", "icu"), *patients(99)])
    answer = Run(site, offer_of(tmp_path, **once("question", **question))).row(-1)[rows]
    assert 100 - answer.sum() >= 10
    assert answer.sum() > 40 or question["ask"] == "count"


@pytest.mark.ci
@pytest.mark.parametrize(
    ("ages", "pulses", "ask"),
    [
        ((90, 120), (30, 220), "mean"),  # all other ages are clipped to 90
        ((90, 91), (30, 220), "mean"),  # counts the rows above 90
        ((90, 120), (30, 220), "correlation"),
        ((49, 50), (200, 201), "correlation"),  # one cell of the 2 x 2 table has a single row
    ],
)
def test_a_narrow_range_isolates_no_row(ages: Any, pulses: Any, ask: str, tmp_path: Path) -> None:
    rows = [(91, 210, "day", "icu"), *[(30, 210, "day", "icu")] * 20, *patients(79)]
    offer = offer_of(tmp_path, **once("question", ask=ask, columns=["age", "pulse"]))
    site = hospital(tmp_path, rows)
    assert Run(site, offer).row(-1)[0] == 100
    for column, (low, high) in (("age", ages), ("pulse", pulses)):
        offer = with_column(offer, column, True, low=float(low), high=float(high))
    sums = Run(site, offer, "b").row(-1)
    assert not (sums[::2] if ask == "mean" else sums).any()
    assert ask != "mean" or sums[1] == 100


@pytest.mark.parametrize("noise", [{"epsilon": 1e9}, {"epsilon": 1.0, "delta": 0.99}])
def test_weak_noise_does_not_waive_the_minimum_group_size(noise: dict[str, float], tmp_path: Path) -> None:
    offer = offer_of(tmp_path, **once("question", **noise))
    assert "would not hide a group of one" in refusal(offered(hospital(tmp_path, patients(40)), offer))


# What is shown.


@pytest.mark.ci
def test_the_page_says_which_answers_have_no_noise(tmp_path: Path) -> None:
    site = hospital(tmp_path, patients(40))
    wrapper = {"name": "ggeur", "epsilon": 1.0, "clip": 5.0}
    partly = page(site, offer_of(tmp_path, training={"wrappers": [wrapper]}, federation={"rounds": 20}))
    assert partly["What protects it"].startswith("Noise covers only 1 of the 21 answers (epsilon 1,")
    weak = page(site, offer_of(tmp_path, **once("marginals", epsilon=1e6, noise="each")))
    assert weak["What protects it"].startswith("Almost nothing")
    assert "The training loss" not in page(site, offer_of(tmp_path, **LOCAL))["What leaves this site"]


@pytest.mark.ci
def test_the_page_counts_metrics_among_the_answers_without_noise(tmp_path: Path) -> None:
    """The site is not in the cohort of the only round, but judges the model."""
    wrapper = {"name": "ggeur", "epsilon": 1.0, "clip": 5.0}
    tables = {"data": {"client_test": 0.2}, "federation": {"rounds": 1, "cohort": 1}}
    offer = offer_of(tmp_path, training={"wrappers": [wrapper]}, **tables)
    for name in sites.NAMES:
        protection = page(hospital(tmp_path, patients(40), name), offer)["What protects it"]
        assert protection.startswith("Noise covers only 1 of the")


@pytest.mark.release
def test_a_large_delta_does_not_make_weak_noise_a_protection(tmp_path: Path) -> None:
    offer = offer_of(tmp_path, **{**DP_SGD, "privacy": {**DP_SGD["privacy"], "delta": 0.99}})
    assert page(hospital(tmp_path, patients(40)), offer)["What protects it"].startswith("Almost nothing")


@pytest.mark.ci
@pytest.mark.parametrize("noisy", [False, True])
def test_the_card_has_the_epsilon_of_the_ledger(noisy: bool, tmp_path: Path) -> None:
    site = hospital(tmp_path, patients(40))
    run = Run(site, offer_of(tmp_path, **(DP_SGD if noisy else {})))
    run.row(0)
    claim: Any = {"privacy": {"epsilon": {"sample": 0.1}, "delta": 1e-5}}
    given(run.ask(model_request(1, torch.zeros(run.method.layout.size), claim)))
    folder = export_own_model(site, tmp_path / "model")
    privacy = json.loads((folder / "card.json").read_text())["privacy"]
    assert privacy["epsilon"] == {"sample": pytest.approx(charged(site))} if noisy else privacy == "none"
    (line,) = (line for line in (folder / "README.md").read_text().splitlines() if "epsilon is 0.1 " in line)
    assert line.startswith("- The server says")


def test_a_check_downloads_no_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hub = SimpleNamespace(try_to_load_from_cache=lambda *names, revision: None)
    monkeypatch.setattr(check, "package", lambda name: hub)
    offer = offer_of(tmp_path)
    model = {"name": "somebody/model", "revision": "a" * 40}
    named = replace(offer, experiment=dump(parse_experiment(offer.experiment).replace(model=model)))
    with pytest.raises(FedgenError, match=r"'somebody/model'.*this machine"):
        check.check_models_are_here(hospital(tmp_path, patients(40)), named)


# Versions.


@pytest.mark.ci
def test_a_version_mismatch_names_both_versions(joined: Any, tmp_path: Path) -> None:
    site = hospital(tmp_path, patients(40))
    message = refusal(site.answer(b"", {"client": 0, "format": PROTOCOL + 1, "fedgen": "9.0.0"}))
    assert message.startswith(
        f"the server has fedgen 9.0.0 (protocol {PROTOCOL + 1}), and basel has fedgen {__version__}"
    )
    transport = joined(sites.MemoryTransport(dict.fromkeys(sites.NAMES, site)))
    transport.answered = lambda name, request: Answer({"format": 2, "fedgen": "0.1.0", "samples": 40, "tested": 0})
    with pytest.raises(
        FedgenError, match=rf"basel has fedgen 0.1.0 \(protocol 2\), and the server has fedgen {__version__}"
    ):
        fedgen.run(fedgen.Experiment(runtime={"sites": str(sites.sites_file(tmp_path))}), tmp_path / "run")
    assert len({*PROTOCOLS.values()}) == len(PROTOCOLS)
