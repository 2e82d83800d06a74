"""A site opens no file that the server names, and its consent page and model card show what its ledger enforces."""

import json
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from malicious import Run, given, hospital, offer_of, offered, page, patients

from fedgen.data.language.texts import Tokens
from fedgen.plugins.sites.client.request import model_request
from fedgen.plugins.sites.export import export_own_model

PRIVATE: dict[str, Any] = {"federation": {"rounds": 1}, "training": {"steps": 1}}
PER_SAMPLE = {"epsilon": 1.0, "unit": "sample"}


@pytest.mark.covering_set
@pytest.mark.parametrize("section", ["gossip", "federation"])
@pytest.mark.parametrize("topology", ['"file"', '{ name = "file" }', '{ name = "file", path = "g.txt", edges = [] }'])
def test_no_key_names_the_file_of_a_graph(section: str, topology: str, tmp_path: Path) -> None:
    offer = offer_of(tmp_path, federation={"mode": "gossip", "rounds": 1}, gossip={"topology": "complete"})
    text = re.sub(r"(?m)^topology = .*\n", "", offer.experiment)
    text = text.replace(f"[{section}]\n", f"[{section}]\ntopology = {topology}\n")
    refusal = offered(hospital(tmp_path, patients(40)), replace(offer, experiment=text)).reply["refused"]
    assert "gossip.topology is a file" in refusal


@pytest.mark.parametrize(
    ("name", "parameters", "reason"),
    [
        *((name, {"revision": "a" * 64}, "is a file") for name in ("/models/a", "../a", "a/../../b", "~/a")),
        ("transformers", {"folder": "inside"}, "could change after it was accepted"),
    ],
)
def test_a_reader_is_pinned_and_below_the_working_folder(
    name: str, parameters: dict[str, str], reason: str, tmp_path: Path
) -> None:
    offer = offer_of(tmp_path)
    intake = Tokens(column="text", label="outcome", reading=2, tokenizer=name, length=4, parameters=parameters)
    preparation = {**offer.preparation, "intake": {"kind": intake.name, **intake.record()}}
    answer = offered(hospital(tmp_path, patients(40)), replace(offer, columns={}, preparation=preparation))
    assert reason in answer.reply["refused"]


@pytest.mark.release
def test_the_page_states_the_limit_of_a_run(tmp_path: Path) -> None:
    def page_with(budget: float, **allow: float) -> dict[str, str]:
        offer = offer_of(tmp_path, **PRIVATE, privacy={**PER_SAMPLE, "epsilon_budget": budget})
        return page(hospital(tmp_path, patients(40), **allow), offer)

    assert "(epsilon 4," in page_with(4.0)["What protects it"]
    assert "spends its epsilon again" in page_with(4.0)["What it costs"]
    assert "can spend up to 4." in page_with(4.0, epsilon=9.0)["What it costs"]
    assert page_with(1000.0)["What protects it"].startswith("Almost nothing")


@pytest.mark.ci
def test_the_card_counts_all_runs_and_takes_the_servers_names_as_text(tmp_path: Path) -> None:
    site = hospital(tmp_path, patients(40))
    Run(site, offer_of(tmp_path, **PRIVATE)).row(0)
    run = Run(site, offer_of(tmp_path, **PRIVATE, privacy=PER_SAMPLE), "b")
    image = "![a[b]](https://example.invalid/a.png)"
    metrics = {"own_accuracy": 0.99, "Own accuracy": 0.99, image: 0.5}
    given(run.ask(model_request(1, torch.zeros_like(run.row(0)), {"metrics": metrics})))
    folder = export_own_model(site, tmp_path / "model")
    card = json.loads((folder / "card.json").read_text())
    assert (card["privacy"], [*card["metrics"]]) == ("none", [image])
    assert r"!\[a\[b]](" in (folder / "README.md").read_text()
