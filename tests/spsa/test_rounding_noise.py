"""The default eps suits the precision and what is trained, and a note says when rounding noise dominates."""

import tomllib

import numpy as np
import pytest
import torch
from torch import nn

import fedgen
from fedgen.federation import Federation
from fedgen.server.store.logs import read_lines
from fedgen.spsa.rounding_noise import NoiseEstimate, estimate_noise

MLP = {"name": "mlp", "hidden": [64, 64, 64]}
LORA = {"name": "lora", "rank": 8, "alpha": 16.0}


@pytest.fixture
def build_experiment(tiny):
    def build(model=MLP, precision="float32", eps="auto", **tables):
        method = {"name": "spsa", "eps": eps, "code": "float32"}
        training = {"method": method, "steps": None, "precision": precision, "optimizer": {"lr": 0.01}}
        return tiny(model=model, training=training, **tables)

    return build


def read_eps_notes(result):
    events = read_lines(result.folder / "events.jsonl")
    return [event["reason"] for event in events if event["event"] == "note" and "method.eps" in event["reason"]]


def build_wide_network():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 8192), nn.Linear(8192, 4), nn.Linear(4, 10))


@pytest.mark.parametrize(
    ("model", "precision", "eps"),
    [
        (MLP, "float32", 0.001),
        (MLP | {"trained": LORA}, "float32", 0.001),
        (MLP, "bf16", 0.0081),
        (MLP | {"trained": LORA}, "bf16", 0.02),
        (MLP | {"trained": LORA, "frozen_dtype": "bfloat16"}, "float32", 0.02),
        (MLP | {"trained": LORA | {"alpha": 64.0}}, "bf16", 0.005),
        (MLP | {"trained": "biases"}, "bf16", 0.065),
        ({"name": build_wide_network, "trained": {"name": "names", "patterns": ["2.*"]}}, "bf16", 0.001),
    ],
    ids=["float32", "float32 lora", "bf16", "bf16 lora", "frozen", "large alpha", "biases", "wide"],
)
def test_the_default_eps_moves_the_outputs_of_a_layer_by_the_same_amount(build_experiment, model, precision, eps):
    federation = Federation(build_experiment(model, precision))
    assert federation.method.eps == federation.experiment.training.method.params["eps"] == eps


@pytest.mark.ci
def test_a_run_resumes_and_replays_with_the_eps_that_it_has_stored(build_experiment, run_in, monkeypatch):
    whole = run_in(build_experiment(precision="bf16", eps=0.001, federation={"rounds": 3}), "whole")
    with monkeypatch.context() as patch:
        patch.setattr("fedgen.spsa.parameters.choose_eps", lambda trainer: 0.001)  # the earlier default
        begun = run_in(build_experiment(precision="bf16"))
    assert tomllib.loads((begun.folder / "resolved.toml").read_text())["training"]["method"]["eps"] == 0.001
    assert fedgen.resume(begun.folder, rounds=3).sha256 == whole.sha256
    assert fedgen.replay(begun.folder).confirmed


@pytest.mark.ci
def test_a_study_continues_with_the_earlier_default(build_experiment, tmp_path):
    first = fedgen.sweep(build_experiment(precision="bf16", eps=0.001), seeds=[0], out=tmp_path / "study")
    fedgen.sweep(build_experiment(precision="bf16"), seeds=[0, 1], out=first.folder)
    resolved_files = list(first.folder.glob("runs/*/resolved.toml"))
    assert [tomllib.loads(file.read_text())["training"]["method"]["eps"] for file in resolved_files] == [0.001] * 2


def test_the_estimate_separates_known_noise_from_the_signal():
    generator = np.random.default_rng(0)
    derivatives = generator.normal(scale=2.0, size=(5000, 1))
    errors = generator.normal(scale=3.0, size=(5000, 2))
    estimate = NoiseEstimate.from_pairs(derivatives + errors)
    assert (estimate.signal, estimate.noise) == pytest.approx((2.0, 3.0), rel=0.05)


@pytest.mark.ci
def test_the_default_measures_signal_where_a_small_eps_measures_noise(build_experiment):
    def estimate_ratio(eps):
        federation = Federation(build_experiment(MLP | {"trained": LORA}, "bf16", eps))
        return estimate_noise(federation, federation.method).ratio

    assert estimate_ratio("auto") < 0.5
    assert estimate_ratio(1e-5) > 1


@pytest.mark.ci
@pytest.mark.parametrize("mode", ["star", "gossip"])
def test_a_note_names_an_eps_that_drowns_in_rounding_and_the_trial_changes_nothing(
    build_experiment, mode, run_in, monkeypatch
):
    experiment = build_experiment(precision="bf16", eps=1e-6, federation={"mode": mode})
    result = run_in(experiment)
    (note,) = read_eps_notes(result)
    assert "training.method.eps = 1e-06" in note
    assert not read_eps_notes(run_in(build_experiment(precision="bf16", federation={"mode": mode}), "default"))
    monkeypatch.setattr("fedgen.spsa.star_loop.needs_noise_trial", lambda federation: False)
    assert run_in(experiment, "without trial").sha256 == result.sha256


@pytest.mark.ci
@pytest.mark.needs("hub")
def test_a_peft_object_in_bfloat16_gets_the_eps_of_adapters(build_experiment):
    peft = pytest.importorskip("peft", reason="make test TIER=ci runs this test")

    class Network(nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(64, 10, dtype=torch.bfloat16)

        def forward(self, x):
            return self.layer(x.flatten(1).bfloat16()).float()

    module = peft.get_peft_model(Network(), peft.LoraConfig(r=8, lora_alpha=16, target_modules=["layer"]))
    assert Federation(build_experiment({"name": module})).method.eps == 0.02
