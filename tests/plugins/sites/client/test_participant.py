"""A participant decides for itself: what it takes part in, what it tells, what it runs."""

import json
import re
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import sites
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from messages import missing
from paths import ROOT

from fedgen import Experiment
from fedgen.clients.cohort import ExchangeInputs
from fedgen.clients.evaluate import StateToEvaluate
from fedgen.errors import SettingError
from fedgen.plugins.sites.client.check import check
from fedgen.plugins.sites.client.offer import Offer, RunManifest
from fedgen.plugins.sites.client.request import evaluation_request, training_request
from fedgen.plugins.sites.client.samples import on_site_device
from fedgen.plugins.sites.client.site import Site
from fedgen.plugins.sites.client.site_file import SiteFile
from fedgen.plugins.sites.server.agreement import for_sites, offer_of, own_samples
from fedgen.plugins.sites.server.sites_file import SitesFile, begin_study
from fedgen.server.cli import main
from fedgen.wire import Malformed, bundle, unbundle


@cache
def digits(**tables: str) -> Offer:
    """What is offered for an experiment on digits; tables: as JSON."""
    experiment = Experiment(
        **{"model": {"name": "logistic"}, **{name: json.loads(table) for name, table in tables.items()}}
    )
    file = SitesFile(Path("sites.toml"), keys())
    asked = for_sites(experiment, file)
    return offer_of(asked, own_samples(asked, file))


def keys(**given: Any) -> Any:
    from fedgen.plugins.sites.server.sites_file import SitesKeys

    return SitesKeys.model_validate({"names": [*sites.NAMES], "test": "digits", **given})


@pytest.fixture
def site(tmp_path: Path) -> Callable[..., Site]:
    random = np.random.default_rng(0)
    np.savez(tmp_path / "basel.npz", x=random.random((9, 8, 8)).astype(np.float32), y=np.arange(9))
    return lambda **allow: sites.site(tmp_path, "basel", allow)


def asked(offer: Offer) -> bytes:
    return bundle({"kind": "offer", "offer": offer.record()}, {})


@pytest.mark.ci
def test_a_site_reports_only_its_number_of_samples(site: Callable[..., Site]) -> None:
    response = site().answer(asked(digits()), {"client": 0}).reply
    assert response.keys() == {"format", "fedgen", "torch", "samples", "tested"}
    assert (response["samples"], response["tested"]) == (9, 0)
    assert site(tell=["label_counts"]).answer(asked(digits()), {"client": 0}).reply["held"] == [1] * 9 + [0]


REFUSED = {
    "method": ({"methods": ["scaffold"]}, {}, "'sgd' is not among allow.methods (scaffold)"),
    "rounds": ({"most_rounds": 9}, {}, "federation.rounds = 100 is above allow.most_rounds = 9"),
    "few": ({"fewest_participants": 4}, {}, "3 participants are fewer than allow.fewest_participants = 4"),
    "epsilon": ({"epsilon": 2.0}, {}, "does not guarantee a sample-level epsilon of 2 or less"),
    "noise of the server": ({"epsilon": 9.0}, {"privacy": '{"epsilon": 8.0}'}, "does not guarantee a sample-level"),
    "all at once": ({"methods": [], "most_rounds": 1}, {}, "allow.methods (none); federation.rounds"),
}


@pytest.mark.parametrize(("allow", "tables", "reason"), REFUSED.values(), ids=REFUSED)
def test_a_site_refuses_what_its_file_does_not_allow(
    allow: Any, tables: Any, reason: str, site: Callable[..., Site], tmp_path: Path
) -> None:
    assert reason in site(**allow).answer(asked(digits(**tables)), {"client": 0}).reply["refused"]
    (line,) = (tmp_path / "basel.state" / "log.jsonl").read_text().splitlines()
    assert json.loads(line)["event"] == "refused"


@pytest.mark.parametrize("key", ["model.name", "training.method", "model.loss", "training.optimizer", "model.metrics"])
def test_a_site_imports_nothing_that_a_server_names(key: str, site: Callable[..., Site], tmp_path: Path) -> None:
    (tmp_path / "trap.py").write_text(f"open({str(tmp_path / 'sprung')!r}, 'w')\nclass Trap: pass\n")
    section, _, name = key.partition(".")
    value = '["trap:Trap"]' if name == "metrics" else '"trap:Trap"'
    text = f"[{section}]\n{name} = {value}\n"
    response = site().answer(asked(replace(digits(), experiment=text)), {"client": 0}).reply
    assert "custom code, trap:Trap" in response["refused"]
    assert not (tmp_path / "sprung").exists()


def test_a_site_runs_components_that_an_operator_has_installed_and_allowed(
    site: Callable[..., Site], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before, _, after = digits().experiment.partition("[model]\n")
    own = '[model]\nname = "installed_here:Net"\ninputs = 64\noutputs = 10\n'
    offer = replace(digits(), experiment=before + own + after[after.index("\n[") :])
    allowing = site(parts=["installed_here:Net"])
    refused = allowing.answer(asked(offer), {"client": 0}).reply["refused"]
    assert not missing(refused, "allow.parts", "installed_here:Net", "install")
    net = "from torch import nn\n\n\nclass Net(nn.Sequential):\n    def __init__(self, inputs, outputs):\n"
    layers = "        super().__init__(nn.Flatten(), nn.Linear(inputs, outputs))\n"
    (tmp_path / "installed_here.py").write_text(net + layers)
    monkeypatch.syspath_prepend(str(tmp_path))
    assert "joined" in allowing.answer(manifest(offer), {"client": 0}).reply


def test_a_site_reads_no_file_that_a_server_names(site: Callable[..., Site]) -> None:
    offer = replace(digits(), experiment='[model]\nweights = "/etc/passwd"\n')
    assert "reads none" in site().answer(asked(offer), {"client": 0}).reply["refused"]


def test_an_operator_accepts_an_experiment_first(site: Callable[..., Site], tmp_path: Path) -> None:
    careful = site(experiments="ask")
    offer = digits()
    for _ in range(3):
        assert "waiting" in careful.answer(asked(offer), {"client": 0}).reply
    assert len(careful.log.path.read_text().splitlines()) == 1  # said once
    assert (tmp_path / "basel.state" / "offers" / f"{offer.digest[:16]}.toml").read_text() == offer.experiment
    assert careful.states.accept(offer.digest[:16]) == offer.digest
    assert careful.answer(asked(offer), {"client": 0}).reply["samples"] == 9
    other = replace(offer, experiment=offer.experiment.replace("rounds = 100", "rounds = 101"))
    assert "waiting" in careful.answer(asked(other), {"client": 0}).reply


def manifest(offer: Offer, **changes: Any) -> bytes:
    agreed = RunManifest(offer, "a" * 32, (9, 5, 5), (0, 0, 0), **changes)
    return bundle({"kind": "charter", "charter": agreed.record()}, {})


@pytest.mark.ci
def test_data_that_changed_during_a_run_are_refused(site: Callable[..., Site], tmp_path: Path) -> None:
    offer = digits()
    assert "joined" in site().answer(manifest(offer), {"client": 0}).reply
    np.savez(tmp_path / "basel.npz", x=np.zeros((9, 8, 8), np.float32), y=np.arange(9))
    changed = site()
    assert "data have changed" in changed.answer(manifest(offer), {"client": 0}).reply["refused"]
    changed.states.reset()
    assert "joined" in changed.answer(manifest(offer), {"client": 0}).reply


def test_an_error_that_quotes_samples_stays_in_the_log(site: Callable[..., Site], tmp_path: Path) -> None:
    np.savez(tmp_path / "basel.npz", x=np.zeros((9, 8, 8), np.float32), y=np.arange(9) + 5)
    there = site()
    assert there.answer(asked(digits()), {"client": 0}).reply == {"failed": "an error at the site; its log says which"}
    assert not missing(there.log.path.read_text(), "'10'", "none of the classes")


@pytest.mark.release
@settings(max_examples=50, deadline=None)
@given(st.binary(max_size=200), st.dictionaries(st.text(max_size=5), st.none() | st.integers() | st.text(max_size=5)))
def test_a_site_answers_any_request(tmp_path_factory: pytest.TempPathFactory, body: bytes, own: Any) -> None:
    folder = tmp_path_factory.mktemp("site")
    path = sites.write(folder / "basel.toml", 'data = "none.csv"\n')
    there = Site(SiteFile.read(path), say=lambda sentence: None)
    for request in (body, bundle({"kind": "train", "round": 0}, {}), bundle({"kind": "offer", "offer": own}, {})):
        response = there.answer(request, own).reply
        assert response.keys() <= {"refused", "failed", "unknown"}


@given(st.binary(max_size=300))
@settings(max_examples=100)
def test_bytes_that_are_not_a_bundle_are_malformed(body: bytes) -> None:
    with pytest.raises(Malformed):
        unbundle(body)


@settings(max_examples=30, deadline=None)
@given(st.integers(0, 400), st.binary(min_size=1, max_size=4))
def test_a_damaged_bundle_is_malformed_or_has_its_shapes(place: int, other: bytes) -> None:
    whole = bundle({"round": 3}, {"w": torch.arange(6.0).view(2, 3), "empty": torch.empty(0), "yes": torch.ones(1) > 0})
    damaged = whole[:place] + other + whole[place + len(other) :]
    try:
        _, tensors = unbundle(damaged)
    except Malformed:
        return
    assert all(isinstance(value, torch.Tensor) for value in tensors.values())


def test_a_bundle_round_trips_bit_for_bit() -> None:
    tensors = {
        "half": torch.tensor([1.5, float("nan")], dtype=torch.float16),
        "b": torch.tensor(True),
        "t": torch.arange(6).view(2, 3).T,
    }
    value, found = unbundle(bundle({"a": [1, None]}, tensors))
    assert value == {"a": [1, None]}
    for name, tensor in tensors.items():
        assert found[name].dtype == tensor.dtype
        assert torch.equal(found[name].nan_to_num(), tensor.nan_to_num())


SERVER = {
    "byzantine": ({"byzantine": {"clients": 1, "attack": "ipm"}}, "byzantine.clients = 1 have no effect outside sim"),
    "faults": (
        {"faults": {"churn": 0.1}, "training": {"method": "spsa"}},
        "faults.churn = 0.1 has no effect outside sim",
    ),
    "virtual time": ({"federation": {"mode": "gossip"}, "gossip": {"clock": "events"}}, 'gossip.clock = "events"'),
    "noise": ({"privacy": {"epsilon": 1.0, "noise": "repeatable"}}, 'privacy.noise = "repeatable"'),
}


@pytest.mark.parametrize(("tables", "named"), SERVER.values(), ids=SERVER)
def test_simulation_only_settings_are_refused_by_name(tables: Any, named: str) -> None:
    with pytest.raises(SettingError, match=named):
        for_sites(Experiment(**tables), SitesFile(Path("sites.toml"), keys()))


def test_all_participants_take_part_unless_the_experiment_says_otherwise() -> None:
    file = SitesFile(Path("sites.toml"), keys(fewest=2))
    assert for_sites(Experiment(), file).cohort_size == 3
    assert for_sites(Experiment(), file).federation.min_clients == 2
    assert for_sites(Experiment(federation={"cohort": 2, "min_clients": 1}), file).cohort_size == 2


@pytest.mark.ci
def test_a_site_sends_no_more_than_the_experiment_asks_for(site: Callable[..., Site]) -> None:
    offer = digits(federation='{"rounds": 2}')
    there = site()
    there.answer(manifest(offer), {"client": 0})
    agreed = RunManifest(offer, "a" * 32, (9, 5, 5), (0, 0, 0)).digest
    joined = there._joined_run(agreed, 0)
    assert joined is not None
    method = joined.federation.method
    own = {"client": 0, "charter": agreed}

    def reply_to_round(round: int) -> Any:
        return there.answer(
            training_request(ExchangeInputs(round, method.broadcast(method.initial_state(0), round))), own
        ).reply

    assert "metrics" in reply_to_round(0)
    assert not missing(reply_to_round(2)["refused"], "round 2 ", "2 rounds")
    assert not missing(reply_to_round(-1)["refused"], "round -1 ", "2 rounds")
    assert "metrics" in reply_to_round(1)


def test_noise_that_the_site_adds_gives_a_guarantee(site: Callable[..., Site]) -> None:
    offer = digits(privacy='{"epsilon": 8.0, "unit": "sample"}', aggregation='{"weights": "equal"}')
    assert site(epsilon=9.0).answer(asked(offer), {"client": 0}).reply["samples"] == 9


@pytest.mark.ci
def test_the_privacy_cost_of_all_runs_together_is_limited(site: Callable[..., Site]) -> None:
    tables = {"privacy": '{"epsilon": 8.0, "unit": "sample"}', "federation": '{"rounds": 1}'}
    offer = digits(**tables, aggregation='{"weights": "equal"}')
    there = site(epsilon=15.0)
    for run in ("a", "b"):
        agreed = RunManifest(offer, run * 32, (9, 5, 5), (0, 0, 0))
        there.answer(bundle({"kind": "charter", "charter": agreed.record()}, {}), {"client": 0})
        joined = there._joined_run(agreed.digest, 0)
        assert joined is not None
        method = joined.federation.method
        inputs = ExchangeInputs(0, method.broadcast(method.initial_state(0), 0))
        assert "token" in there.answer(training_request(inputs), {"client": 0, "charter": agreed.digest}).reply
        assert (
            "joined" in there.answer(bundle({"kind": "charter", "charter": agreed.record()}, {}), {"client": 0}).reply
        )
    refused = there.answer(asked(offer), {"client": 0}).reply["refused"]
    assert not missing(refused, "epsilon of 12.3", "15.9")


def test_an_operators_corrections_apply_at_once(site: Callable[..., Site], tmp_path: Path) -> None:
    there = site(fewest_participants=4)
    assert "fewest_participants = 4" in there.answer(asked(digits()), {"client": 0}).reply["refused"]
    site(fewest_participants=3)
    assert there.answer(asked(digits()), {"client": 0}).reply["samples"] == 9
    np.savez(tmp_path / "basel.npz", x=np.zeros((7, 8, 8), np.float32), y=np.arange(7))
    assert there.answer(asked(digits()), {"client": 0}).reply["samples"] == 7


@pytest.mark.ci
def test_a_participant_checks_its_data_without_a_network(tmp_path: Path) -> None:
    patients = ROOT / "examples" / "patients.csv"
    file = SitesFile(tmp_path / "sites.toml", keys(test={"name": "table", "path": str(patients)}))
    asked = for_sites(Experiment(model={"name": "logistic"}, data={"standardise": True}), file)
    offer = offer_of(asked, own_samples(asked, file))
    head, *rows = patients.read_text().splitlines()
    place = head.split(",").index("age")
    cells = [row.split(",") for row in rows]
    months = [[*row[:place], str(12 * float(row[place])), *row[place + 1 :]] for row in cells]
    sites.write(tmp_path / "basel.csv", "\n".join([head, *map(",".join, months)]))
    there = sites.site(tmp_path, "basel", data="basel.csv")
    assert "The first experiment" in " ".join(check(there))
    there.states.store_offer(offer)
    output = " ".join(check(there))
    assert f"{len(rows):,} training samples, 0 held out for evaluation." in output
    assert re.search("column 'age': .* is it in another unit?", output)
    assert "it would send" in output
    assert re.search("column +read as +values +empty +becomes", output)
    assert re.search(r"ward +category +kidney \d+ %", output)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("outside", "factor", "words"),
    [
        ("refuse", 0.01, "all numbers are below 2.4, and the schema declares 0 to 120. Is it in another unit"),
        ("clip", 12.0, "became the nearest number in its range; the schema declares 0 to 120: correct their unit"),
    ],
)
def test_units_are_compared_with_a_schema_too(outside: str, factor: float, words: str, tmp_path: Path) -> None:
    wards = 'ward = { type = "category", categories = ["day"], outside = "other" }'
    schema = f"""label = "sick"
    [columns]
    age = {{ type = "number", range = [0, 120], outside = "{outside}" }}
    {wards}
    sick = {{ type = "yes/no" }}"""
    sites.write(tmp_path / "people.toml", schema)
    rows = [f"{20 + row},{('day', 'heart')[row % 2]},{('no', 'yes')[row // 2 % 2]}" for row in range(40)]
    sites.write(tmp_path / "test.csv", "\n".join(["age,ward,sick", *rows]))
    test = {"name": "table", "path": str(tmp_path / "test.csv"), "schema": str(tmp_path / "people.toml")}
    file = SitesFile(tmp_path / "sites.toml", keys(test=test))
    asked = for_sites(Experiment(model={"name": "logistic"}, data={"standardise": True}), file)
    there = sites.site(tmp_path, "basel", data="basel.csv")
    others = [f"{factor * (20 + row)},Herz,{('no', 'yes')[row // 2 % 2]}" for row in range(40)]
    sites.write(tmp_path / "basel.csv", "\n".join(["age,ward,sick", *others]))
    there.states.store_offer(offer_of(asked, own_samples(asked, file)))
    output = " ".join(check(there))
    assert re.search(words, output)
    assert not missing(output, "'ward'", "40 of 40", "'other'", "'Herz' is 'day'")


@pytest.mark.ci
def test_site_check_also_checks_the_certificate_and_the_key(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = str(tmp_path / "basel.toml")
    assert main(["site", "init", file]) == 0
    sites.write(tmp_path / "data.csv", "x,y\n1,2\n")
    assert main(["site", "check", file]) == 2
    assert f"{tmp_path / 'ca.crt'} has no certificate; " in capsys.readouterr().err
    begin_study(tmp_path / "study", [])
    (tmp_path / "study" / "ca.crt").rename(tmp_path / "ca.crt")
    assert main(["site", "check", file]) == 0
    (tmp_path / "basel.key").unlink()
    assert main(["site", "check", file]) == 2
    assert f"{tmp_path / 'basel.key'} has no private key; " in capsys.readouterr().err


@pytest.mark.ci
def test_a_target_epsilon_keeps_losses_at_the_site(site: Callable[..., Site]) -> None:
    offer = digits(privacy='{"epsilon": 8.0, "unit": "sample"}', aggregation='{"weights": "equal"}')
    there = site()
    there.answer(manifest(offer), {"client": 0})
    agreed = RunManifest(offer, "a" * 32, (9, 5, 5), (0, 0, 0)).digest
    joined = there._joined_run(agreed, 0)
    assert joined is not None
    method = joined.federation.method
    state = method.initial_state(0)
    own = {"client": 0, "charter": agreed}
    response = there.answer(training_request(ExchangeInputs(0, method.broadcast(state, 0))), own).reply
    assert response["metrics"] == {}
    assert (
        "would break the privacy guarantee"
        in there.answer(evaluation_request(StateToEvaluate(1, state)), own).reply["refused"]
    )


def test_a_missing_gpu_is_reported_before_the_first_round(tmp_path: Path) -> None:
    if torch.cuda.is_available():
        pytest.skip("there is one")
    np.savez(tmp_path / "basel.npz", x=np.zeros((9, 8, 8), np.float32), y=np.arange(9))
    there = sites.site(tmp_path, "basel", device="cuda")
    assert "failed" in there.answer(asked(digits()), {"client": 0}).reply
    with pytest.raises(SettingError, match='device = "cuda": expected a GPU'):
        [*check(there)]


def test_a_gpu_takes_an_engine_that_can_use_it(site: Callable[..., Site], monkeypatch: pytest.MonkeyPatch) -> None:
    experiment = Experiment(training={"engine": "stacked"})
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr("fedgen.machine.device.missing_kernels", lambda index: "")
    assert on_site_device(experiment, site().file.keys.model_copy(update={"device": "auto"})).training.engine == "auto"


def test_missing_server_samples_are_named_by_their_key_in_the_sites_file(tmp_path: Path) -> None:
    file = SitesFile(tmp_path / "sites.toml", keys(test={"name": "table", "path": "tests.csv", "label": "y"}))
    with pytest.raises(SettingError) as refused:
        own_samples(for_sites(Experiment(), file), file)
    assert not missing(str(refused.value), "test.path = 'tests.csv'", f"beside {file.path}")
