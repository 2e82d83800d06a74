"""Published names are accepted where they mean one configuration, and explained where they do not."""

import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from references import starter

from fedgen import Experiment, aggregate, registry, run, sweep
from fedgen.basics.published_names import ADVICE, ALIASES, normalise
from fedgen.errors import SettingError
from fedgen.methods.sgd import LocalSgd
from fedgen.settings.parsing import parse_experiment
from fedgen.settings.presets import PRESETS
from fedgen.settings.sections import FederationSection

pytestmark = pytest.mark.usefixtures("empty_pdfs")

SERVER = "federation.server_optimizer"
SMALL = '[data]\nclients = 4\n[federation]\nrounds = 2\ncohort = 4\n[runtime]\nbackend = "serial"\n'


def with_keys(keys: dict[str, Any], text: str = "") -> Experiment:
    return parse_experiment(text, overrides=keys)


@pytest.mark.parametrize(
    ("name", "given", "implied"),
    [
        ("fedavg", {}, {}),
        ("FedAvg", {"aggregation.rule": "median", f"{SERVER}.lr": 0.5}, {}),
        ("fedprox", {"training.proximal": 0.1}, {}),
        ("fedavgm", {f"{SERVER}.momentum": 0.9}, {}),
        ("fed-adam", {}, {SERVER: "adam"}),
        ("fedadam", {f"{SERVER}.tau": 0.01}, {SERVER: "adam"}),
        ("fedadam", {SERVER: "adam"}, {}),
        ("fedyogi", {}, {SERVER: "yogi"}),
        ("fedadagrad", {}, {SERVER: "adagrad"}),
        ("dp_fedavg", {"privacy.epsilon": 4.0}, {}),
    ],
)
def test_a_published_method_is_its_spelled_out_configuration(
    name: str, given: dict[str, Any], implied: dict[str, Any]
) -> None:
    named, spelled_out = with_keys({"training.method": name, **given}), with_keys({**implied, **given})
    assert named == spelled_out
    assert named.identity == spelled_out.identity


@pytest.mark.parametrize(
    ("name", "given", "message"),
    [
        ("fedprox", {}, "(FedProx) needs the weight mu of its proximal term; set training.proximal"),
        ("fedavg", {"training.proximal": 0.1}, "has no proximal term, but training.proximal = 0.1"),
        ("fedavg", {SERVER: "adam"}, f'uses the server optimiser "sgd", but {SERVER} = "adam"'),
        ("fedadam", {SERVER: "sgd"}, f'uses the server optimiser "adam", but {SERVER} = "sgd"'),
        ("fedavgm", {}, f"set {SERVER}.momentum above 0"),
        ("fedavg", {f"{SERVER}.momentum": 0.9}, f"but {SERVER}.momentum = 0.9"),
        ("fedavg", {"federation.mode": "gossip"}, 'needs a server, but federation.mode = "gossip"'),
        ("dpfedavg", {}, "set privacy.epsilon"),
        ("dpfedavg", {"privacy.epsilon": 4.0, "privacy.unit": "sample"}, "needs client-level differential privacy"),
        ("fedprox", {"training.method.mu": 0.1}, "training.method.mu"),
    ],
)
def test_missing_and_conflicting_settings_are_refused(name: str, given: dict[str, Any], message: str) -> None:
    with pytest.raises(SettingError, match=re.escape(message)):
        with_keys({"training.method": name, **given})


def test_a_preset_replaces_the_default_server_optimizer_wherever_it_comes_from() -> None:
    adam = Experiment(federation={"server_optimizer": "adam", "rounds": 3})
    fedadam = {"method": "fedadam"}
    assert Experiment(federation={"rounds": 3}).replace(training=fedadam) == adam
    assert Experiment().replace(training=fedadam, federation={"rounds": 3}) == adam
    assert Experiment(training=fedadam, federation=FederationSection(rounds=3)) == adam
    started = with_keys({"training.method": "fedadam"}, starter())
    assert started.federation.server_optimizer == adam.federation.server_optimizer


@pytest.mark.release
def test_the_command_line_gives_the_hash_of_the_spelled_out_run(tmp_path: Path) -> None:
    """In a new process, names are checked before torch is imported."""
    file = tmp_path / "small.toml"
    file.write_text(SMALL)
    keys = ("training.method=fedadam", f"{SERVER}.tau=0.01", "aggregation.rule=cwmed", "model.loss=ce")
    command = [sys.executable, "-m", "fedgen.server", "run", str(file), "--out", str(tmp_path / "named"), "--json"]
    printed = subprocess.run([*command, *(f"--set={key}" for key in keys)], capture_output=True, text=True, check=True)
    spelled_out = with_keys({SERVER: {"name": "adam", "tau": 0.01}, "aggregation.rule": "median"}, SMALL)
    assert run(spelled_out, tmp_path / "spelled-out").sha256 in printed.stdout


@pytest.mark.release
def test_a_sweep_over_published_methods_keeps_them_apart(tmp_path: Path) -> None:
    file = tmp_path / "methods.toml"
    file.write_text(
        f'{SMALL}[sweep.grid]\n"training.method" = ["fedavg", "fedprox", "fedadam", "scaffold"]\n'
        '[[sweep.when]]\ncase = { "training.method" = "fedprox" }\nset = { "training.proximal" = 0.1 }\n'
    )
    study = sweep(file, out=tmp_path / "study", runs_at_once=1)
    assert len(study.runs) == 4
    table = str(study.table())
    assert all(title in table for title in ("FedAvg", "FedProx", "FedAdam", "SCAFFOLD")), table


def test_an_alias_is_stored_by_its_registered_name() -> None:
    named = Experiment(aggregation={"rule": {"name": "m-Krum", "select": 3}}, model={"metrics": ["ece"]})
    rule = {"name": "multi_krum", "select": 3}
    assert named == Experiment(aggregation={"rule": rule}, model={"metrics": ["calibration_error"]})
    rows = torch.arange(15.0).view(5, 3) ** 2
    assert torch.equal(aggregate(rows, "cwmed").aggregate, aggregate(rows, "median").aggregate)


def test_a_component_that_a_user_registers_takes_precedence(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(registry._MEMBERS["method"], "fedprox", LocalSgd)
    monkeypatch.setitem(registry._MEMBERS["rule"], "rfa", registry.find("rule", "mean"))
    experiment = Experiment(training={"method": "fedprox"}, aggregation={"rule": "rfa"})
    assert (experiment.training.method.name, experiment.aggregation.rule.name) == ("fedprox", "rfa")


@pytest.mark.parametrize(
    ("kind", "name", "advice"),
    [
        ("method", "FedSGD", "FedSGD is 'sgd' with training.epochs = 1"),
        ("method", "fedper", "choose from ditto, "),
        ("method", "fedsny", "did you mean 'fedsyn'?"),
        ("partition", "non-iid", "label skew is 'dirichlet', 'classes' or 'shards'"),
        ("dataset", "pacs", "name 'flwrlabs/pacs'"),
        ("dataset", "office_home", "name 'flwrlabs/office-home'"),
        ("dataset", "tiny_imagenet", "name 'zh-plus/tiny-imagenet'"),
    ],
)
def test_an_ambiguous_name_is_explained(kind: str, name: str, advice: str) -> None:
    with pytest.raises(SettingError) as raised:
        registry.find(kind, name)
    assert f"{kind} {name!r} is not known: {advice}" in str(raised.value)


def test_published_names_lead_to_registered_components() -> None:
    known = {name for kind in registry.HOMES for name in registry.places(kind)}
    assert not PRESETS.keys() & registry.places("method").keys()
    for kind, names in ALIASES.items():
        assert set(names.values()) <= registry.places(kind).keys()
    for kind, names in (*ALIASES.items(), *ADVICE.items()):
        assert not names.keys() & registry.places(kind).keys()
        assert all(name == normalise(name) for name in names)
    for kind, names in ADVICE.items():
        for name, advice in names.items():
            first, *others = re.findall(r"'(\w+)'", advice)
            assert first in registry.places(kind), (kind, name)
            assert set(others) <= known | {"gossip"}, (kind, name)
