"""A site denies by default: its table has every setting, part and parameter, and refuses all else by name."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, get_args

import pytest
from malicious import hospital, offer_of, offered, once, patients
from pydantic import BaseModel

from fedgen import Experiment, registry
from fedgen.plugins.sites.client import policy
from fedgen.plugins.sites.client.policy import UNUSED, Policy
from fedgen.server.experiment_file import dump
from fedgen.settings.allowlist import TABLE
from fedgen.settings.choice import Named, PartKind, Section
from fedgen.settings.idle import SIMULATED
from fedgen.settings.parsing import parse_experiment


def kind_in(*annotations: Any) -> str:
    """Of the parts that a field names, if it names some."""
    kinds = (each.kind if isinstance(each, PartKind | Named) else kind_in(*get_args(each)) for each in annotations)
    return next(filter(None, kinds), "")


def keys_of(name: str, model: type[BaseModel]) -> Iterator[tuple[str, str]]:
    for key, field in model.model_fields.items():
        kind = "model" if (name, key) == ("model", "name") else kind_in(field.annotation, *field.metadata)
        if not kind and isinstance(field.annotation, type) and issubclass(field.annotation, Section):
            yield from keys_of(f"{name}.{key}", field.annotation)
        elif key != "params":
            yield f"{name}.{key}", kind


def everything() -> Iterator[tuple[str, str]]:
    """(name of the row, kind of the parts that it names) of all that an offer can have."""
    for section, field in Experiment.model_fields.items():
        if section not in UNUSED:
            yield from keys_of(section, field.annotation)  # type: ignore[arg-type]
    yield "engine auto", ""
    for kind in registry.HOMES.keys() - {"observer"}:  # which only [tracking] names
        for name, member in registry.members(kind).items():
            if member.__module__.startswith("fedgen."):
                yield f"{kind} {name}", ""
                yield from keys_of(f"{kind} {name}", registry.parameters(member)) if isinstance(member, type) else ()


READERS = {
    "dataset encoded.dataset": "dataset",
    "dataset encoded.encoder": "encoder",
    "dataset text.encoder": "text_encoder",
    **{f"dataset {name}.tokenizer": "tokenizer" for name in ("chat", "corpus", "tokenised")},
}
"""Parameters that name a component as plain text."""


@pytest.mark.ci
def test_the_table_classifies_every_setting_component_and_parameter() -> None:
    """A new one needs a `classification` on its class, or a row in fedgen/settings/allowlist.py."""
    assert dict(everything()) | READERS == {name: row.kind for name, row in TABLE.items()}


def test_sites_accept_no_component_of_a_simulation() -> None:
    kinds = ("dataset", "partition", "feature_skew", "attack", "compression", "selection", "distribution")
    parts = [(kind, name) for kind in kinds for name in registry.places(kind)]
    accepted = [name for kind, name in parts if TABLE[f"{kind} {name}"].always.holds(name)]
    assert accepted == ["sites", "iid", "none", "none", "none", "uniform", "none"]


def test_simulation_settings_are_accepted_only_at_their_defaults() -> None:
    assert not [path for path in SIMULATED if not TABLE[path].kind and TABLE[path].always.holds(object())]


@pytest.mark.parametrize("name", ["training.proximal", "optimizer sgd", "optimizer sgd.momentum", "federation.stop.on"])
def test_an_unclassified_setting_is_refused_by_name(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    site, offer = hospital(tmp_path, patients(40)), offer_of(tmp_path)
    assert "samples" in offered(site, offer).reply
    monkeypatch.setattr(policy, "TABLE", {key: row for key, row in TABLE.items() if key != name})
    refusal = offered(site, offer).reply["refused"]
    assert name.split()[-1].split(".")[-1] in refusal
    assert "this version of fedgen" in refusal


PER_SAMPLE = {"epsilon": 1.0, "unit": "sample"}
GGEUR = {"name": "ggeur", "epsilon": 1.0, "clip": 5.0}

REFUSED: dict[str, dict[str, Any]] = {
    'byzantine.attack = "sign_flip" is refused at a site': {"byzantine": {"clients": [1], "attack": "sign_flip"}},
    "faults.loss = 0.5 is refused at a site": {"training": {"method": "spsa"}, "faults": {"loss": 0.5}},
    'data.feature_skew = "noise" is refused at a site': {"data": {"feature_skew": "noise"}},
    'privacy.noise = "repeatable" is refused at a site': {"privacy": {**PER_SAMPLE, "noise": "repeatable"}},
    "model.revision is refused at a site": {"model": {"name": "models/mine"}},
    'class_weights = "balanced" is refused under a sample-level epsilon': {
        "privacy": PER_SAMPLE,
        "model": {"class_weights": "balanced"},
    },
    "privacy.clip = 1e-44 is refused under a sample-level epsilon": {"privacy": {**PER_SAMPLE, "clip": 1e-44}},
    "training.wrappers.epsilon is refused under a sample-level epsilon": {
        "privacy": PER_SAMPLE,
        "training": {"wrappers": ["ggeur"]},
    },
    'aggregation.rule = "median" is refused with privacy.sums': {
        "privacy": {"sums": "secure"},
        "aggregation": {"rule": "median"},
    },
    "data.client_test = 0.2 is refused with privacy.release": {
        "privacy": {"release": "local"},
        "data": {"client_test": 0.2},
    },
    'wrappers = "ggeur" is refused with privacy.release': {
        "privacy": {"release": "local"},
        "training": {"wrappers": [GGEUR]},
    },
}


@pytest.mark.parametrize("reason", REFUSED)
def test_a_protection_refuses_what_would_break_it(reason: str, tmp_path: Path) -> None:
    offer = offer_of(tmp_path)
    changed = replace(offer, experiment=dump(parse_experiment(offer.experiment).replace(**REFUSED[reason])))
    assert reason in offered(hospital(tmp_path, patients(40)), changed).reply["refused"]


@pytest.mark.parametrize("kind", ["encoder", "text_encoder", "tokenizer"])
def test_a_reader_from_the_hub_needs_a_pinned_revision(kind: str) -> None:
    def refusals(**revision: str) -> list[str]:
        return [*Policy(frozenset()).of_part(kind, kind, {"name": "somebody/model", **revision})]

    assert not refusals(revision="a" * 40)
    for unpinned in (refusals(), refusals(revision="main")):
        assert "could change after it was accepted" in unpinned[0]


def test_protections_follow_from_the_file_of_the_site_and_the_experiment(tmp_path: Path) -> None:
    def protections(tables: dict[str, Any], **allow: Any) -> set[str]:
        return {*Policy.of(Experiment(**tables), hospital(tmp_path, [], **allow).file.keys.allow).protections}

    assert protections({}) == {"groups"}
    assert protections({}, epsilon=1.0) == {"epsilon"}
    assert protections({"privacy": {**PER_SAMPLE, "sums": "secure"}}, smallest_group=1) == {"epsilon", "secure"}
    assert protections({"privacy": {"release": "local"}}) == {"groups", "local"}
    assert protections(once("question", epsilon=1.0)) == {"groups", "epsilon"}
