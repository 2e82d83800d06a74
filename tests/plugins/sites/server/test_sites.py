"""Real participants come to the model of the simulation, bit for bit, whoever dies meanwhile."""

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import sites
import torch
from cases import in_ci
from messages import missing
from site_runs import (
    CASES,
    Joining,
    events,
    experiment,
    joined,  # noqa: F401
    played,
)
from sites import MemoryTransport

from fedgen import Experiment, Observer, Result, audit, export, replay, resume, run, sample
from fedgen.errors import FedgenError, SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.federation.notes.data_summary import summarise_data
from fedgen.parameters import Layout
from fedgen.plugins.sites.client.request import Answer, Request
from fedgen.plugins.sites.export import export_own_model
from fedgen.plugins.sites.server import answers as waits
from fedgen.plugins.sites.server import participation
from fedgen.plugins.sites.server.deployment import CrossSilo
from fedgen.server.exports.export_model import predict
from fedgen.server.run.loop_choice import check_federation
from fedgen.server.run.result import RunFailed
from fedgen.server.store import checkpoint
from fedgen.server.study.execution.concurrency import count_concurrent_runs
from fedgen.server.study.execution.process_loop import RunJob, run_job
from fedgen.wire import encode, unbundle

pytestmark = pytest.mark.usefixtures("brief_features")


@pytest.mark.ci
@pytest.mark.release(unless=["ggeur", "spsa"])
@pytest.mark.parametrize("case", in_ci(CASES, *(CASES.keys() - {"servergen"})))
def test_sites_reach_the_model_of_the_simulation(case: str, joined: Joining, tmp_path: Path) -> None:
    asked = experiment(**CASES[case])
    # Under a robust rule, sites report the median loss. A simulation does so for the metric of early stopping.
    simulated = asked.replace(federation={"stop": {"on": "train_loss"}}) if case == "median" else asked
    expected = run(simulated, tmp_path / "simulated")
    joined(sites.shared_out(asked, tmp_path))
    found = played(asked, tmp_path, sites.sites_file(tmp_path))
    assert found.sha256 == expected.sha256
    own = {name: value for name, value in expected.metrics.items() if name.startswith("train_")}
    assert own.items() <= found.metrics.items()


@pytest.mark.release
@pytest.mark.parametrize("rule", ["fltrust", "learned_weights"])
def test_a_server_may_learn_from_samples_of_its_own(rule: str, joined: Joining, tmp_path: Path) -> None:
    asked = experiment(aggregation={"rule": {"name": rule, "root_samples": 32}})
    joined(sites.shared_out(experiment(), tmp_path))
    with pytest.raises(SettingError, match="root_samples = 32"):
        played(asked, tmp_path, sites.sites_file(tmp_path))
    found = played(asked, tmp_path, sites.sites_file(tmp_path, validation="digits"))
    assert found.metrics.keys() >= {"accuracy", "validation_accuracy"}


@pytest.mark.release
def test_samples_for_validation_are_the_servers_own(joined: Joining, tmp_path: Path) -> None:
    asked = experiment(data={"validation": 0.2}, federation={"rounds": 1, "stop": {"on": "validation_loss"}})
    joined(sites.shared_out(experiment(), tmp_path))
    with pytest.raises(SettingError, match=r"'validation_loss'.*validation.*--sites"):
        played(asked, tmp_path, sites.sites_file(tmp_path))
    found = played(asked, tmp_path, sites.sites_file(tmp_path, validation="digits"))
    assert "validation_loss" in found.metrics
    assert not missing(events(tmp_path / "sites", "note")[-1]["reason"], "for validation", "--sites")


@pytest.mark.ci
def test_an_answer_that_comes_twice_counts_once(joined: Joining, tmp_path: Path) -> None:
    asked = experiment()
    expected = run(asked, tmp_path / "simulated")
    transport = joined(sites.shared_out(asked, tmp_path))
    usual = transport.ask

    def ask(*request: Any) -> Any:
        for name, answer in usual(*request):
            yield from [(name, answer)] * (2 if name == "bern" else 1)

    transport.ask = ask  # type: ignore[method-assign]
    assert played(asked, tmp_path, sites.sites_file(tmp_path)).sha256 == expected.sha256


@pytest.mark.ci
def test_another_version_is_named_before_the_first_round(joined: Joining, tmp_path: Path) -> None:
    transport = joined(sites.shared_out(experiment(), tmp_path))
    response = {"format": 0, "fedgen": "0.0.1", "torch": torch.__version__, "samples": 9, "tested": 0}
    transport.sites["bern"].answer = lambda common, own: Answer(response)  # type: ignore[method-assign]
    with pytest.raises(FedgenError, match=r"bern.*0\.0\.1 \(protocol 0\).*server"):
        played(experiment(), tmp_path, sites.sites_file(tmp_path))


@pytest.mark.release
def test_a_rule_combines_shared_directions_as_in_the_simulation(joined: Joining, tmp_path: Path) -> None:
    training = {"method": {"name": "spsa", "shared": True, "samples": 4, "measure_lr": False}, "steps": None}
    asked = experiment(training=training, **CASES["median"])
    joined(sites.shared_out(asked, tmp_path))
    assert played(asked, tmp_path, sites.sites_file(tmp_path)).sha256 == run(asked, tmp_path / "simulated").sha256


@pytest.mark.ci
def test_spsa_keeps_the_formula_at_sites_and_says_so(joined: Joining, tmp_path: Path) -> None:
    asked = experiment(training={"method": "spsa", "steps": None})
    joined(sites.shared_out(asked, tmp_path))
    found = played(asked, tmp_path, sites.sites_file(tmp_path))
    assert found.sha256 == run(experiment(**CASES["spsa"]), tmp_path / "simulated").sha256
    assert "does not measure its learning rate" in (found.folder / "events.jsonl").read_text()


@pytest.mark.ci
def test_spsa_sends_no_model(joined: Joining, tmp_path: Path) -> None:
    asked = experiment(training={"method": "spsa", "steps": None}, federation={"rounds": 6})
    transport = joined(sites.shared_out(asked, tmp_path))
    sizes = []
    usual = transport.answered

    def answered(name: str, request: Request) -> Answer | str:
        sizes.append(len(request.common) + len(request.details_text))
        return usual(name, request)

    transport.answered = answered  # type: ignore[method-assign]
    played(asked, tmp_path, sites.sites_file(tmp_path))
    assert max(sizes[-9:]) < 500


@pytest.mark.ci
@pytest.mark.parametrize("name", ["scaffold", "ditto", "spsa"])
def test_a_run_resumes_after_server_and_sites_have_died(name: str, joined: Joining, tmp_path: Path) -> None:
    asked = experiment(**CASES[name])
    expected = run(asked.replace(federation={"rounds": 5}), tmp_path / "simulated")
    joined(sites.shared_out(asked, tmp_path))
    played(asked, tmp_path, sites.sites_file(tmp_path))
    joined(MemoryTransport({name: sites.site(tmp_path, name) for name in sites.NAMES}))  # new processes, old folders
    assert resume(tmp_path / "sites", rounds=5).sha256 == expected.sha256


def without_chur_until_round_2(transport: MemoryTransport) -> MemoryTransport:
    transport.away = {"chur"}
    usual = transport.answered

    def answered(name: str, request: Request) -> Answer | str:
        if unbundle(request.common)[0].get("round") == 2:
            transport.away = set()
        return usual(name, request)

    transport.answered = answered  # type: ignore[method-assign]
    return transport


@pytest.mark.ci
@pytest.mark.parametrize("name", ["scaffold", "ditto"])
def test_a_site_may_join_after_the_run_has_begun(name: str, joined: Joining, tmp_path: Path) -> None:
    """It is named from the start, so that nobody has to accept the experiment again."""
    asked = experiment(**CASES[name], federation={"rounds": 4})
    transport = without_chur_until_round_2(joined(sites.shared_out(asked, tmp_path)))
    found = played(asked, tmp_path, sites.sites_file(tmp_path, later=["chur"]))
    assert [record.clients.admitted for record in found.records] == [2, 2, 2, 3]
    transport.away = {"bern"}
    again = asked.replace(runtime={"sites": str(sites.sites_file(tmp_path, later=["chur"], join_timeout_s=0.1))})
    with pytest.raises(FedgenError, match="not every site has joined within join_timeout_s"):
        run(again, tmp_path / "again")


@pytest.mark.release
def test_a_late_site_is_evaluated_with_the_others(joined: Joining, tmp_path: Path) -> None:
    asked = experiment(data={"client_test": 0.2}, federation={"rounds": 4})
    without_chur_until_round_2(joined(sites.shared_out(asked, tmp_path)))
    assert played(asked, tmp_path, sites.sites_file(tmp_path, later=["chur"])).metrics["client_loss_judged"] == 3


@pytest.mark.release
def test_a_late_site_gets_the_model_when_it_connects(joined: Joining, tmp_path: Path) -> None:
    transport = joined(sites.shared_out(experiment(), tmp_path))
    usual = transport.answered

    def answered(name: str, request: Request) -> Answer | str:
        gone = name == "chur" and unbundle(request.common)[0].get("kind") == "model"
        return "no answer within 5 s" if gone else usual(name, request)

    transport.answered = answered  # type: ignore[method-assign]
    played(experiment(), tmp_path, sites.sites_file(tmp_path))
    (note,) = [line for line in events(tmp_path / "sites", "note") if "chur did not get the model" in line["reason"]]
    assert f"`fedgen resume {tmp_path / 'sites'}`" in note["reason"]
    assert transport.sites["chur"].states.common_model() is None
    transport.answered = usual  # type: ignore[method-assign]
    result = resume(tmp_path / "sites")
    assert torch.equal(sites.common_of(transport, "chur").row, sites.common_of(transport, "bern").row)
    assert result.rounds == 3


@pytest.mark.release
@pytest.mark.parametrize("partition", ["iid", "dirichlet"])
def test_a_late_site_replays_the_log_of_directional_derivatives(
    partition: str, joined: Joining, tmp_path: Path
) -> None:
    """It compares hashes with the others in every round; with as many samples as they have, so does the simulation."""
    method = {"name": "spsa", "hash_every": 1, "measure_lr": False}
    asked = experiment(
        data={"partition": partition}, training={"method": method, "steps": None}, federation={"rounds": 6}
    )
    without_chur_until_round_2(joined(sites.shared_out(asked, tmp_path)))
    found = played(asked, tmp_path, sites.sites_file(tmp_path, later=["chur"]))
    assert [record.clients.admitted for record in found.records] == [2, 2, 2, 3, 3, 3]
    if partition == "iid":
        simulated = run(asked.replace(faults={"newcomers": [3]}), tmp_path / "simulated")
        assert found.sha256 == simulated.sha256


@pytest.mark.ci
def test_client_state_never_leaves_its_site(joined: Joining, tmp_path: Path) -> None:
    asked = experiment(**CASES["ditto"])
    joined(sites.shared_out(asked, tmp_path))
    played(asked, tmp_path, sites.sites_file(tmp_path))
    kept = checkpoint.load_newest(tmp_path / "sites")
    assert kept is not None
    assert {name: value.numel() for name, value in kept[0].clients.take(torch.tensor([0])).items()} == {"token": 1}


BEFORE = 3
"""Requests up to the end of the first round: offer, charter, update."""


def lost(transport: MemoryTransport, name: str, answers: Callable[[Request], Answer | str]) -> None:
    """From the second round on, a participant answers otherwise."""
    site = transport.sites[name]
    usual, count = site.answer, 0

    def answer(common: bytes, own: Any) -> Any:
        nonlocal count
        count += 1
        return answers(Request(common, own)) if count > BEFORE else usual(common, own)

    site.answer = answer  # type: ignore[method-assign]


LOST: dict[str, tuple[Callable[[Request], Answer | str], str, str]] = {
    "silent": (lambda _: "no answer within 5 s", "failed", "no answer within 5 s"),
    "an error of Flower": (lambda _: "Node Unavailable (3)", "failed", "Node Unavailable"),
    "it refuses": (lambda _: Answer({"refused": "another version"}), "failed", "another version"),
    "it fails": (lambda _: Answer({"failed": "an error at the site"}), "failed", "an error at the site"),
    "nothing": (lambda _: Answer({}), "rejected", "lacks the metadata of an update"),
    "no row": (lambda _: Answer({"token": None, "metrics": {}, "noisy_steps": 0}), "rejected", "has no header"),
    "odd metrics": (
        lambda _: Answer({"token": None, "metrics": [1], "noisy_steps": 0}),
        "rejected",
        "lacks the metadata",
    ),
    "odd token": (lambda _: Answer({"token": "x", "metrics": {}, "noisy_steps": 0}), "rejected", "lacks the metadata"),
}


@pytest.mark.release
@pytest.mark.parametrize(("answers", "event", "reason"), LOST.values(), ids=LOST)
def test_a_lost_participant_costs_its_update_and_no_round(
    answers: Any, event: str, reason: str, joined: Joining, tmp_path: Path
) -> None:
    asked = experiment()
    lost(joined(sites.shared_out(asked, tmp_path)), "bern", answers)
    found = played(asked, tmp_path, sites.sites_file(tmp_path))
    assert [record.clients.admitted for record in found.records][-1] == 2
    logged = events(tmp_path / "sites", event)
    assert {(each["client"], each["name"]) for each in logged} == {(1, "bern")}
    assert reason in logged[0]["reason"]


@pytest.mark.ci
def test_an_answer_of_another_round_or_client_is_rejected(joined: Joining, tmp_path: Path) -> None:
    asked = experiment()
    transport = joined(sites.shared_out(asked, tmp_path))
    site = transport.sites["chur"]
    usual = site.answer
    old: list[Answer] = []

    def answer(common: bytes, own: Any) -> Answer:
        found = usual(common, own)
        if found.message:
            old.append(found)
        return old[0] if found.message else found

    site.answer = answer  # type: ignore[method-assign]
    played(asked, tmp_path, sites.sites_file(tmp_path))
    assert {each["reason"] for each in events(tmp_path / "sites", "rejected")} == {
        "message is of round '0', expected '1'",
        "message is of round '0', expected '2'",
    }


@pytest.mark.ci
def test_a_silent_site_is_not_waited_for_until_it_answers_again(joined: Joining, tmp_path: Path) -> None:
    asked = experiment(federation={"rounds": 4})
    transport = joined(sites.shared_out(asked, tmp_path))
    usual = transport.answered

    def answered(name: str, request: Request) -> Answer | str:
        first = unbundle(request.common)[0].get("round") == 1
        return "no answer within 5 s" if name == "bern" and first else usual(name, request)

    transport.answered = answered  # type: ignore[method-assign]
    played(asked, tmp_path, sites.sites_file(tmp_path))
    assert [sorted(waited) for waited in transport.waited[-4:-1]] == [[*sites.NAMES], ["basel", "chur"], [*sites.NAMES]]


@pytest.mark.ci
def test_a_round_with_too_few_updates_is_skipped(joined: Joining, tmp_path: Path) -> None:
    asked = experiment()
    transport = joined(sites.shared_out(asked, tmp_path))
    for name in ("bern", "chur"):
        lost(transport, name, lambda _: "no answer within 5 s")
    found = played(asked, tmp_path, sites.sites_file(tmp_path, fewest=2))
    assert [record.skipped for record in found.records] == [False, True, True]
    assert (
        events(tmp_path / "sites", "skipped")[0]["reason"] == "1 updates were admitted, and federation.min_clients = 2"
    )


@pytest.mark.release
def test_a_run_without_sites_fails_and_resumes_later(joined: Joining, tmp_path: Path) -> None:
    asked = experiment()
    expected = run(asked, tmp_path / "simulated")
    transport = joined(sites.shared_out(asked, tmp_path))
    for name in sites.NAMES:
        lost(transport, name, lambda _: "no answer within 5 s")
    with pytest.raises(RunFailed, match=r"3 clients failed; client 0.* 5 s.*fedgen resume"):
        played(asked, tmp_path, sites.sites_file(tmp_path))
    joined(MemoryTransport({name: sites.site(tmp_path, name) for name in sites.NAMES}))
    assert resume(tmp_path / "sites").sha256 == expected.sha256


@pytest.mark.ci
def test_a_site_cannot_set_the_servers_metrics(joined: Joining, tmp_path: Path) -> None:
    asked = experiment()
    transport = joined(sites.shared_out(asked, tmp_path))
    usual = transport.answered

    def answered(name: str, request: Request) -> Answer | str:
        found = usual(name, request)
        if isinstance(found, Answer) and "metrics" in found.reply:
            return replace(found, reply={**found.reply, "metrics": {"accuracy": ["F32", 1.0]}})
        return found

    transport.answered = answered  # type: ignore[method-assign]
    assert played(asked, tmp_path, sites.sites_file(tmp_path)).metrics["accuracy"] < 1


@pytest.mark.ci
def test_every_site_evaluates_the_model_on_its_own_samples(joined: Joining, tmp_path: Path) -> None:
    asked = experiment(data={"client_test": 0.2}, tracking={"report": True})
    transport = joined(sites.shared_out(asked, tmp_path))
    found = played(asked, tmp_path, sites.sites_file(tmp_path))
    assert 0 < found.metrics["client_accuracy"] <= 1
    lines = (tmp_path / "sites" / "clients.csv").read_text().splitlines()
    assert [line.rpartition(",")[2] for line in lines[1:]] == [*sites.NAMES]
    assert transport.sites["basel"].log.path.read_text().count('"judged"') == 3


@pytest.mark.ci
def test_a_row_of_another_length_is_rejected(joined: Joining, tmp_path: Path) -> None:
    asked = experiment()
    response = {"token": None, "metrics": {}, "noisy_steps": 0}
    row = encode(torch.zeros(3), 1.0, Layout({"w": (3,)}), 1, 1)
    lost(joined(sites.shared_out(asked, tmp_path)), "bern", lambda _: Answer(response, row))
    played(asked, tmp_path, sites.sites_file(tmp_path))
    assert "message has no tensor" in events(tmp_path / "sites", "rejected")[0]["reason"]


@pytest.mark.ci
def test_a_study_runs_on_sites_one_run_at_a_time(joined: Joining, tmp_path: Path) -> None:
    asked = experiment(federation={"rounds": 2})
    joined(sites.shared_out(asked, tmp_path))
    with_sites = asked.replace(runtime={"sites": str(sites.sites_file(tmp_path))})
    assert count_concurrent_runs(4, with_sites, 2) == 1
    connection = SimpleNamespace(send=lambda said: None)
    for rule in ("mean", "median"):
        changed = {"aggregation": {"rule": rule}}
        job = RunJob(rule, tmp_path / "study" / rule, with_sites.replace(**changed), ())
        assert run_job(job, connection).state == "completed"  # type: ignore[arg-type]
        expected = run(asked.replace(**changed), tmp_path / rule)
        assert Result.open(job.folder).sha256 == expected.sha256


@pytest.mark.release
def test_the_report_shows_what_sites_have_reported(joined: Joining, tmp_path: Path) -> None:
    asked = experiment(tracking={"report": True})
    transport = joined(sites.shared_out(asked, tmp_path))
    transport.sites["bern"] = sites.site(tmp_path, "bern")  # tells no label counts
    played(asked, tmp_path, sites.sites_file(tmp_path))
    partition = json.loads((tmp_path / "sites" / "partition.json").read_text())
    assert sum(partition["samples"]) == 1437
    assert partition["owners"] == [*sites.NAMES]
    page = (tmp_path / "sites" / "report.html").read_text()
    assert "cannot be understood" not in page
    assert "bern" in page


@pytest.mark.ci
@pytest.mark.parametrize("training", [{}, {"method": "spsa", "steps": None}], ids=["sgd", "spsa"])
def test_every_site_gets_the_final_model(training: dict[str, Any], joined: Joining, tmp_path: Path) -> None:
    asked = experiment(training=training, data={"client_test": 0.2}, federation={"rounds": 2})
    transport = joined(sites.shared_out(asked, tmp_path))
    found = played(asked, tmp_path, sites.sites_file(tmp_path))
    samples = np.load(tmp_path / "bern.npz")["x"][:5]
    expected = predict(found.folder, samples).probabilities
    for name, site in transport.sites.items():
        folder = export_own_model(site, tmp_path / f"{name}-model")
        assert np.array_equal(predict(folder, samples).probabilities, expected)
        card = json.loads((folder / "card.json").read_text())
        assert 0 <= card["metrics"]["own_accuracy"] <= 1
        assert card["data"]["training"] == sum(sites.common_of(transport, name).manifest.counts)
        assert card["metrics"]["accuracy"] == found.metrics["accuracy"]
        assert "on this site's held-out samples" in site.states.common_model().metrics_text


@pytest.mark.ci
def test_a_server_may_keep_the_model(joined: Joining, tmp_path: Path) -> None:
    asked = experiment(federation={"rounds": 1})
    transport = joined(sites.shared_out(asked, tmp_path))
    played(asked, tmp_path, sites.sites_file(tmp_path, hand_on=False))
    with pytest.raises(SettingError, match="once a server has distributed one"):
        export_own_model(transport.sites["bern"], tmp_path / "model")


@pytest.mark.ci
@pytest.mark.parametrize("method", ["ditto", "fedrep"])
def test_a_participant_can_use_its_personal_model(method: str, joined: Joining, tmp_path: Path) -> None:
    asked = experiment(training={"method": method}, data={"client_test": 0.2}, federation={"rounds": 1})
    transport = joined(sites.shared_out(asked, tmp_path))
    run(asked, tmp_path / "simulated")
    played(asked, tmp_path, sites.sites_file(tmp_path))
    folder = export_own_model(transport.sites["bern"], tmp_path / "model")
    samples = np.load(tmp_path / "bern.npz")["x"][:5]
    assert predict(folder, samples).probabilities.shape == (5, 10)


@pytest.mark.release
@pytest.mark.parametrize("noisy", [True, False])
def test_the_card_of_a_personal_model_has_the_guarantee_of_its_site(
    noisy: bool, joined: Joining, tmp_path: Path
) -> None:
    """Of the noise in its own steps; that of the server is in the common model alone."""
    privacy = {"epsilon": 8.0, "unit": "sample" if noisy else "participant"}
    asked = experiment(training={"method": "ditto"}, federation={"rounds": 1}, privacy=privacy)
    transport = joined(sites.shared_out(asked, tmp_path))
    played(asked, tmp_path, sites.sites_file(tmp_path))
    folder = export_own_model(transport.sites["bern"], tmp_path / "model")
    promised = json.loads((folder / "card.json").read_text())["privacy"]
    if noisy:
        assert promised["epsilon"]["sample"] == pytest.approx(8, rel=0.01)
        assert "epsilon is 8 for every sample" in (folder / "README.md").read_text()
    else:
        assert promised == "none"


@pytest.mark.release
def test_a_model_that_stays_with_its_participant_is_not_mistaken_for_the_common_one(
    joined: Joining, tmp_path: Path
) -> None:
    asked = experiment(training={"method": "ditto"}, federation={"rounds": 1})
    joined(sites.shared_out(asked, tmp_path))
    played(asked, tmp_path, sites.sites_file(tmp_path))
    with pytest.raises(SettingError, match="fedgen site model"):
        export(tmp_path / "sites", tmp_path / "model", client="bern")
    gossip = asked.replace(training={"method": "sgd"}, federation={"mode": "gossip"}, gossip={"topology": "complete"})
    run(gossip.replace(runtime={"sites": str(tmp_path / "sites.toml")}), tmp_path / "gossip")
    with pytest.raises(SettingError, match="fedgen site model"):
        predict(tmp_path / "gossip", np.zeros((1, 8, 8), np.float32))


@pytest.mark.release
@pytest.mark.parametrize("method", ["fedsyn", "servergen"])
def test_the_server_can_use_a_generator(method: str, joined: Joining, tmp_path: Path) -> None:
    model = {"name": "gan", "networks": {"name": "gaussian_residual", "channels": 2}, "latent": 4}
    asked = experiment(**CASES[method] | {"model": model}, federation={"rounds": 1})
    joined(sites.shared_out(asked, tmp_path))
    played(asked, tmp_path, sites.sites_file(tmp_path))
    drawn = sample(tmp_path / "sites", 5, labels=3)
    assert (drawn.x.shape[0], drawn.y.tolist()) == (5, [3] * 5)
    folder = export(tmp_path / "sites", tmp_path / "generator")
    assert sample(folder, 5, labels=3).x.tolist() == drawn.x.tolist()
    assert not missing((folder / "README.md").read_text(), "could not be tested", "at the sites")
    with pytest.raises(SettingError, match="these stay at the sites"):
        audit(tmp_path / "sites")


@pytest.mark.release
def test_the_log_of_participants_can_be_replayed(joined: Joining, tmp_path: Path) -> None:
    asked = experiment(**CASES["spsa"])
    joined(sites.shared_out(asked, tmp_path))
    found = played(asked, tmp_path, sites.sites_file(tmp_path))
    again = replay(tmp_path / "sites")
    assert (again.sha256, again.confirmed) == (found.sha256, True)


@pytest.mark.ci
def test_awaited_sites_are_listed_by_reason(joined: Joining, tmp_path: Path) -> None:
    joined(sites.shared_out(experiment(), tmp_path)).away = {"chur", "basel"}
    with pytest.raises(FedgenError, match=r"\(basel, chur: not connected\)"):
        played(experiment(), tmp_path, sites.sites_file(tmp_path, join_timeout_s=0.001))


@pytest.mark.ci
def test_all_refusing_sites_are_named_at_once(joined: Joining, tmp_path: Path) -> None:
    transport = joined(sites.shared_out(experiment(), tmp_path))
    transport.sites["basel"] = sites.site(tmp_path, "basel", {"most_rounds": 1})
    transport.sites["chur"] = sites.site(tmp_path, "chur", {"methods": ["scaffold"]})
    with pytest.raises(FedgenError, match=r"(?s)basel.*most_rounds.*chur"):
        played(experiment(), tmp_path, sites.sites_file(tmp_path))


SIMULATED: dict[str, dict[str, dict[str, Any]]] = {
    "faults.churn": {"faults": {"churn": 0.1}},
    "faults.loss": {"faults": {"loss": 0.1}, "federation": {"mode": "gossip"}},
    "gossip.clock": {"gossip": {"clock": "events"}},
    "virtual_time.delay": {"virtual_time": {"delay": [0, 2]}},
    "byzantine.per_neighbour": {"byzantine": {"per_neighbour": True, "attack": "sign_flip", "clients": 1}},
}


@pytest.mark.parametrize("key", SIMULATED)
def test_simulation_only_settings_are_refused_with_advice_to_remove_them(key: str, tmp_path: Path) -> None:
    tables = {**SIMULATED[key], "runtime": {"sites": str(sites.sites_file(tmp_path))}}
    with pytest.raises(SettingError) as caught:
        experiment(**tables)
    message = str(caught.value)
    assert f"{key} = " in message
    assert " no effect outside simulations; leave " in message
    assert message.endswith(f"{key} out with --sites")


@pytest.mark.ci
def test_a_simulated_run_with_faults_resumes_without_sites(tmp_path: Path) -> None:
    run(experiment(faults={"churn": 0.1}, training={"method": "spsa", "steps": None}), tmp_path / "simulated")
    with pytest.raises(SettingError, match="has simulated clients; leave --sites out"):
        resume(tmp_path / "simulated", overrides={"runtime.sites": str(sites.sites_file(tmp_path))})


def plan(asked):
    return CrossSilo().plan(asked, Federation)


@pytest.mark.ci
def test_a_note_on_workers_names_nothing_that_was_not_set(tmp_path: Path) -> None:
    given = {"workers": 2, "block_timeout_s": 5.0, "sites": str(sites.sites_file(tmp_path))}
    asked, made = plan(experiment(runtime={"backend": "auto", **given}))
    output = "\n".join(CrossSilo().notes(made(asked)))
    assert "runtime.workers = 2" in output
    assert not missing(output, "with --sites", "leave workers")
    assert "answer_timeout_s" in output
    assert "runtime.backend" not in output


@pytest.mark.ci
def test_a_note_says_that_ray_is_not_used(tmp_path: Path) -> None:
    """As --chaos asks for it, too."""
    asked, made = plan(experiment(runtime={"backend": "ray", "sites": str(sites.sites_file(tmp_path))}))
    assert not missing("\n".join(notes(made(asked))).replace('"', "'"), "runtime.backend = 'ray'", "with --sites")


def wards(folder: Path, **test: str) -> Path:
    """The server's file; it judges on a table whose categories are read off the data."""
    rows = "".join(f"{'ABC'[row % 3]},{row % 7},{'home' if row % 2 else 'ward'}\n" for row in range(60))
    sites.write(folder / "test.csv", f"ward,days,outcome\n{rows}")
    table = ", ".join(sites.lines({"name": "table", "path": "test.csv", **test}))
    path = sites.sites_file(folder)
    return sites.write(path, path.read_text().replace('test = "digits"', f"test = {{ {table} }}"))


@pytest.mark.ci
def test_the_table_of_the_server_has_no_training_samples(joined: Joining, tmp_path: Path) -> None:
    file, titles = wards(tmp_path), []
    rows = (tmp_path / "test.csv").read_text()
    for name in sites.NAMES:
        sites.write(tmp_path / f"{name}.csv", rows)
    joined(MemoryTransport({name: sites.site(tmp_path, name, data=f"{name}.csv") for name in sites.NAMES}))
    watching = Observer()
    watching.start = lambda plan: titles.extend(plan.data[:2])
    run(experiment(federation={"rounds": 1}, runtime={"sites": str(file)}), tmp_path / "sites", observers=[watching])
    sizes = ", ".join(f"{name} (60)" for name in sites.NAMES)
    assert titles == [f"test: 3 sites with 180 training samples: {sizes}", "60 test samples at the server"]


@pytest.mark.ci
def test_a_check_shows_no_sizes_for_the_sites_that_it_has_not_asked(tmp_path: Path) -> None:
    asked, build = plan(experiment(runtime={"sites": str(wards(tmp_path))}))
    assert summarise_data(build(asked))[0] == f"test: 3 sites: {', '.join(sites.NAMES)}"


@pytest.mark.ci
def test_a_simulation_on_the_sites_tables_equals_their_run(joined: Joining, tmp_path: Path) -> None:
    """The names are not in alphabetical order, and the 8 is no code for a missing value."""
    names = ["site_2", "site_10", "site_1"]
    for place, name in enumerate([*names, "test"]):
        rows = "".join(f"{2 << row % 3},{(row + place) % 11 / 4},{row % 2}\n" for row in range(40 + place))
        sites.write(tmp_path / f"{name}.csv", f"memory,load,outcome\n{rows}")
    table = {
        "name": "table",
        "path": [str(tmp_path / f"{name}.csv") for name in names],
        "test": str(tmp_path / "test.csv"),
    }
    asked = experiment(data={"dataset": table, "partition": "natural", "validation": 0.0, "standardise": False})
    file = sites.sites_file(tmp_path, names=names)
    sites.write(file, file.read_text().replace('test = "digits"', 'test = { name = "table", path = "test.csv" }'))
    joined(MemoryTransport({name: sites.site(tmp_path, name, data=f"{name}.csv") for name in names}))
    assert played(asked, tmp_path, file).sha256 == run(asked, tmp_path / "simulated").sha256


@pytest.mark.ci
def test_the_error_of_marginals_says_where_sites_declare_their_schema(tmp_path: Path) -> None:
    private = experiment(training={"method": {"name": "marginals", "noise": "each"}, "steps": None})
    place = r'test = \{ name = "table", path = "\.\.\.", schema = "\.\.\." \} in the file of --sites'
    for file, pattern in (
        (
            wards(tmp_path / "table"),
            rf"the schema of 'ward', 'days' and 'outcome' was inferred from the data.* name it as {place}",
        ),
        (
            sites.sites_file(tmp_path),
            r'the data set is not one; set test = \{ name = "table", path = "\.\.\." \} in the file of',
        ),
    ):
        with pytest.raises(SettingError, match=pattern) as caught:
            plan(private.replace(runtime={"sites": str(file)}))
        assert "data.dataset" not in str(caught.value)


@pytest.mark.release
def test_a_resumed_run_says_which_sites_it_waits_for(
    joined: Joining, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waits, "QUIET_S", 0.0)
    joined(sites.shared_out(experiment(), tmp_path))
    played(experiment(federation={"min_clients": 3}), tmp_path, sites.sites_file(tmp_path))
    transport = joined(MemoryTransport({name: sites.site(tmp_path, name) for name in sites.NAMES}))
    usual, statuses = transport.ask, []

    def ask(requests: Any, timeout_s: float, check: Callable[[], None], slow: Any = ()) -> Any:
        transport.away = {"chur"} if "waiting" not in "".join(statuses) else set()
        for answer in usual(requests, timeout_s, check, slow):
            check()
            yield answer

    class Watching(Observer):
        def doing(self, what: str) -> None:
            statuses.append(what)
            if what:
                transport.away = set()

    transport.ask = ask  # type: ignore[method-assign]
    resume(tmp_path / "sites", rounds=4, observers=[Watching()])
    messages = [what for what in statuses if what]
    assert messages[0] == "waiting for chur: not connected"
    assert messages[1].startswith("waiting for basel, bern, chur")
    assert statuses[-1] == ""


@pytest.mark.ci
def test_a_check_does_not_refuse_batch_norm_while_sample_counts_are_unknown(tmp_path: Path) -> None:
    normed = experiment(model={"norm": "batch"}, runtime={"sites": str(sites.sites_file(tmp_path))})
    asked, made = plan(normed)
    assert made(asked).learner.model.smallest_batch == 2


@pytest.mark.ci
def test_a_site_with_a_single_sample_gets_a_remedy(joined: Joining, tmp_path: Path) -> None:
    joined(sites.shared_out(experiment(), tmp_path))
    held = np.load(tmp_path / "bern.npz")
    np.savez(tmp_path / "bern.npz", x=held["x"][:1], y=held["y"][:1])
    with pytest.raises(SettingError, match=r"no more: 1.*names.*--sites"):
        played(experiment(model={"norm": "batch"}), tmp_path, sites.sites_file(tmp_path))


@pytest.mark.release
def test_a_missing_best_round_says_where_to_name_validation_samples(joined: Joining, tmp_path: Path) -> None:
    joined(sites.shared_out(experiment(), tmp_path))
    found = played(experiment(federation={"rounds": 1}), tmp_path, sites.sites_file(tmp_path))
    with pytest.raises(SettingError, match=r"best round.*validation.*--sites"):
        predict(found.folder, np.zeros((1, 8, 8), np.float32), best=True)


COUNTED: dict[str, dict[str, dict[str, Any]]] = {
    "cohort": {"federation": {"cohort": 5}, "data": {"clients": 10}},
    "torus": {"federation": {"mode": "gossip"}, "gossip": {"topology": "torus"}, "data": {"clients": 9}},
}


@pytest.mark.parametrize("tables", COUNTED.values(), ids=COUNTED)
def test_the_number_of_clients_is_that_of_the_names(tables: dict[str, dict[str, Any]], tmp_path: Path) -> None:
    asked = experiment(**tables, runtime={"sites": str(sites.sites_file(tmp_path))})
    with pytest.raises(SettingError, match=r"data.clients = 3.*names.* --"):
        begun(asked)


def begun(asked: Experiment) -> Federation:
    """As `fedgen run --check` does."""
    asked, made = plan(asked)
    return check_federation(asked, make=made)


@pytest.mark.ci
def test_no_site_is_asked_before_the_server_has_passed_its_checks(joined: Joining, tmp_path: Path) -> None:
    transport = joined(sites.shared_out(experiment(), tmp_path))
    with pytest.raises(SettingError, match="'torus' needs a number of peers"):
        played(experiment(**COUNTED["torus"]), tmp_path, sites.sites_file(tmp_path))
    assert transport.asked == 0


@pytest.mark.release
def test_the_server_reads_its_own_samples_once(
    joined: Joining, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    joined(sites.shared_out(experiment(), tmp_path))
    monkeypatch.setattr(participation, "own_samples", read := Mock(side_effect=participation.own_samples))
    played(experiment(federation={"rounds": 1}), tmp_path, sites.sites_file(tmp_path))
    read.assert_called_once()
