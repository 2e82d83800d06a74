"""SPSA's default learning rate, which clients measure before the first step."""

from math import sqrt

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import fedgen
from fedgen.federation import Federation
from fedgen.server.migrations import corrections
from fedgen.server.store.logs import read_events, read_rounds
from fedgen.spsa import rate_exchange, rate_revision
from fedgen.spsa.byte_codes import CODES
from fedgen.spsa.default_rate import TRANSFORMER_RATE, MeasuredRate
from fedgen.spsa.gossip.commutative_step import normalise
from fedgen.spsa.rate_measurement import RadiusRequest, find_radius, report_radius
from fedgen.spsa.replica import Replica, SpsaMessages

RATE = MeasuredRate(lr=0.5, max_step=0.01, radius=0.1, loss=1.0, directions=4)


@pytest.fixture
def build(tiny):
    def build_experiment(method=None, training=None, **tables):
        method = {"name": "spsa", **(method or {})}
        return tiny(training={"method": method, "steps": None, **(training or {})}, **tables)

    return build_experiment


def read_measurement(result):
    (event,) = (event for event in read_events(result.folder) if "rate" in event)
    return event


def build_regression(scale, rounds=40, **federation):
    """A linear model that starts at zero, so that its grid is much smaller than large targets need."""
    x = torch.randn(600, 4, generator=torch.Generator().manual_seed(0))
    y = scale * x.sum(1, keepdim=True)
    model = nn.Linear(4, 1, bias=False)
    nn.init.constant_(model.weight, scale * 1e-3)
    return fedgen.Experiment(
        data={"train": [TensorDataset(x[k:400:5], y[k:400:5]) for k in range(5)], "test": TensorDataset(x, y)},
        model={"name": model, "loss": nn.MSELoss(), "metrics": ["r_squared"]},
        training={"method": {"name": "spsa", "eps": scale * 1e-2}},
        federation={"rounds": rounds, "evaluate_every": rounds, **federation},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )


def test_the_radius_of_a_loss_that_levels_off_is_twice_that_of_an_eighth():
    loss, radius = find_radius(lambda size: 1 + min(size**2, 0.2))
    assert (loss, radius) == (1, pytest.approx(2 * sqrt(1 / 8), rel=0.1))


@pytest.mark.parametrize(("derivative", "step_size"), [(0.001, 0.5 * 0.001), (100.0, 0.01)])
def test_a_step_has_the_smaller_of_both_rates_times_the_schedule(build, derivative, step_size):
    experiment = build({"code": "float32"}, {"schedule": {"name": "cosine", "rounds": 2}})
    recipe = Federation(experiment).method.recipe.with_rate(RATE)
    replica = Replica.from_initial(recipe, torch.zeros(5))
    replica.apply(1, SpsaMessages(np.array([0]), np.array([[derivative]], np.float32)))
    assert replica.weights.abs().tolist() == pytest.approx([step_size / 2] * 5, rel=1e-3)


def test_senders_of_commutative_steps_normalise_by_their_own_history(build):
    recipe = Federation(build({"commutative": True})).method.recipe.with_rate(RATE)
    scaled, moments = normalise(recipe, np.array([[0.001], [-7.0], [0.0]]), np.array([[0, 0], [1, 1.0], [0, 0]]))
    assert (recipe.lr(0) * scaled[:, 0]).tolist() == pytest.approx([0.5 * 0.001, -7 * 0.01 * sqrt(4 / 25), 0])
    assert moments[1].tolist() == [2, 25]


@pytest.mark.ci
@pytest.mark.parametrize("precision", ["float32", "bf16"])
def test_measuring_in_place_leaves_the_weights_unchanged(precision):
    federation = Federation(build_regression(100.0).replace(training={"engine": "sequential", "precision": precision}))
    method = federation.method
    weights = method.probe.load(method.initial_state(0)["model"])
    before = Replica.from_initial(method.recipe, weights.clone())
    _, radius = report_radius(federation, RadiusRequest(weights, batch_count=8), client=0)
    assert radius == pytest.approx(100 / sqrt(2), rel=0.3)
    assert radius > before.grid.limit
    assert torch.equal(Replica.from_initial(method.recipe, weights).weights, before.weights)


@pytest.mark.ci
@pytest.mark.release(unless=["0.01-star"])
@pytest.mark.parametrize("mode", ["star", "gossip"])
@pytest.mark.parametrize("scale", [0.01, 100.0])
def test_the_default_rate_suits_any_scale_and_the_log_replays_it(scale, mode, tmp_path):
    result = fedgen.run(build_regression(scale, mode=mode), tmp_path / "run")
    assert result.metrics["loss"] < 0.1 * result.initial_metrics["loss"]
    assert fedgen.replay(result.folder).confirmed


@pytest.mark.ci
def test_the_rate_is_shown_and_its_bytes_count_once(build, tmp_path, capsys):
    measured = fedgen.run(build(), tmp_path / "measured")
    assert f"at most {read_measurement(measured)['rate']['lr']:g}" in capsys.readouterr().err
    given = fedgen.run(build(training={"optimizer": {"lr": 0.1}}), tmp_path / "given")
    assert not any("rate" in event for event in read_events(given.folder))
    records = zip(read_rounds(measured.folder), read_rounds(given.folder), strict=True)
    extra_bytes = [(one.bytes.up - other.bytes.up, one.bytes.down - other.bytes.down) for one, other in records]
    assert extra_bytes == [(8 * 8, 8 * 12), (0, 0)]


@pytest.mark.ci
@pytest.mark.parametrize("attack", [{"name": "constant", "value": 127.0}, "sign_flip", "garbage", "alie"], ids=str)
def test_a_minority_of_attackers_cannot_choose_the_rate(build, attack, tmp_path):
    honest = read_measurement(fedgen.run(build(), tmp_path / "honest"))
    attacked = read_measurement(fedgen.run(build(byzantine={"clients": 3, "attack": attack}), tmp_path / "attacked"))
    assert len(attacked["clients"]) == 10
    assert attacked["rate"]["radius"] == pytest.approx(honest["rate"]["radius"], rel=0.5)


@pytest.mark.ci
def test_a_majority_of_attackers_can(build, tmp_path):
    byzantine = {"clients": 7, "attack": {"name": "constant", "value": 3.0}}
    rate = read_measurement(fedgen.run(build(byzantine=byzantine), tmp_path / "run"))["rate"]
    assert (rate["loss"], rate["radius"]) == (3, 3)


def negative_loss(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1]) - 10


def flat_loss(model, batch):
    return 1 + 0 * model(batch[0]).sum()


@pytest.mark.ci
@pytest.mark.parametrize("loss", [negative_loss, flat_loss])
def test_a_negative_or_flat_loss_keeps_the_formula_and_says_so(build, loss, tmp_path):
    result = fedgen.run(build(training={"compute_loss": loss}), tmp_path / "run")
    formula = Federation(build({"measure_lr": False})).experiment.training.optimizer.params["lr"]
    assert read_measurement(result)["rate"]["lr"] == formula
    assert any(f"{formula:g}" in warning and "training.optimizer.lr" in warning for warning in result.warnings)
    assert fedgen.replay(result.folder).confirmed


@pytest.mark.release
def test_a_resumed_run_keeps_its_rate_and_a_study_starts_again(build, tmp_path):
    short = fedgen.run(build(), tmp_path / "run")
    rate = read_measurement(short)["rate"]
    longer = fedgen.resume(short.folder, rounds=8)
    assert read_measurement(longer)["rate"] == rate
    assert any("fewer rounds" in str(event.get("reason")) for event in read_events(longer.folder))
    assert fedgen.replay(longer.folder).confirmed

    whole = fedgen.run(build(federation={"rounds": 8}), tmp_path / "whole")
    assert read_measurement(whole)["rate"]["max_step"] == pytest.approx(rate["max_step"] / 2, rel=0.05)
    for rounds in (2, 8):
        experiment = build(federation={"rounds": rounds})
        study = fedgen.sweep(experiment, out=tmp_path / "study", grid={"training.batch_size": [16]}, runs_at_once=1)
    assert [fedgen.Result.open(run.folder).sha256 for run in study.runs if not run.earlier] == [whole.sha256]


@pytest.mark.ci
def test_a_newcomer_gets_the_rate_before_the_log_has_a_step(build, tmp_path):
    experiment = build(faults={"newcomers": [1], "loss": 0.99})
    events = read_events(fedgen.run(experiment, tmp_path / "run").folder)
    assert [event["log_bytes"] for event in events if event["event"] == "newcomers"] == [0]


@pytest.mark.ci
def test_lost_reports_are_sent_again_so_that_attackers_gain_no_majority(build, tmp_path):
    def run(name, **tables):
        byzantine = {"clients": 3, "attack": {"name": "constant", "value": 100.0}}
        return fedgen.run(build(byzantine=byzantine, **tables), tmp_path / name)

    faults = {"loss": 0.6, "late": 0.3}
    lossy = run("lossy", faults=faults)
    assert read_measurement(lossy)["rate"] == read_measurement(run("reliable"))["rate"]
    given = run("given", faults=faults, training={"optimizer": {"lr": 0.1}})
    assert lossy.records[0].bytes.up - given.records[0].bytes.up > 8 * len(read_measurement(lossy)["clients"])


def test_an_infinite_derivative_does_not_silence_its_sender(build):
    recipe = Federation(build({"commutative": True})).method.recipe.with_rate(RATE)
    scaled, moments = normalise(recipe, np.array([[np.inf], [np.nan]]), np.array([[1, 4.0], [1, 4.0]]))
    assert (scaled.tolist(), moments.tolist()) == ([[0], [0]], [[2, 2], [2, 2]])


def build_classification(scale, method=None, wrappers=(), rounds=30, **tables):
    """A linear classifier that starts from the same function at every scale of the inputs."""
    x = torch.randn(300, 4, generator=torch.Generator().manual_seed(0))
    y = (x.sum(1) > 0).long()
    model = nn.Linear(4, 2, bias=False)
    model.weight.data = torch.tensor([[0.2, 0, 0, 0], [0, 0, 0, -0.2]]) / (1 if wrappers else scale)
    clients = [TensorDataset(scale * x[k:200:4], y[k:200:4]) for k in range(4)]
    return fedgen.Experiment(
        data={"train": clients, "test": TensorDataset(scale * x[200:], y[200:])},
        model=model,
        training={"method": {"name": "spsa", "hash_every": 2, **(method or {})}, "wrappers": [*wrappers]},
        federation={"rounds": rounds, "evaluate_every": rounds, **tables.pop("federation", {})},
        runtime={"backend": "serial", "checkpoint_every": 2},
        tracking={"report": False},
        **tables,
    )


NORMALISING = [{"name": "ggeur", "normalise": True, "start": "none"}]
CODES_AND_WRAPPERS = {
    **{code: {"method": {"code": code}} for code in CODES},
    "ggeur": {"wrappers": [{"name": "ggeur", "start": "none"}]},
    "normalising ggeur": {"wrappers": NORMALISING},
}


@pytest.mark.ci
@pytest.mark.release(unless=["int8-0.01", "float32-1.0", "normalising ggeur-0.01"])
@pytest.mark.parametrize("scale", [0.01, 1.0, 100.0])
@pytest.mark.parametrize("case", CODES_AND_WRAPPERS)
def test_every_code_and_wrapper_learns_at_any_scale(case, scale, tmp_path):
    experiment = build_classification(scale, **CODES_AND_WRAPPERS[case])
    assert fedgen.run(experiment, tmp_path / "run").metrics["accuracy"] > 0.85


def run_with_faulty_rate(experiment, folder, monkeypatch):
    """Run as version 0.6 did."""
    with monkeypatch.context() as patch:
        for module in (rate_exchange, rate_revision):
            patch.setattr(module, "is_rate_of_signs", lambda method, rate: False)
            patch.setattr(module, "normalises_samples", lambda federation: False)
        patch.setattr(rate_exchange, "RadiusRequest", lambda start, count, *others: RadiusRequest(start, count))
        patch.setattr(corrections, "CORRECTIONS", ())
        return fedgen.run(experiment, folder)


@pytest.mark.ci
def test_a_stored_run_of_signs_resumes_with_the_correction_and_replays_exactly(tmp_path, monkeypatch):
    experiment = build_classification(100.0, {"code": "sign"}, faults={"newcomers": [30]})
    stored = run_with_faulty_rate(experiment, tmp_path / "run", monkeypatch)
    assert stored.metrics["accuracy"] < 0.7
    resumed = fedgen.resume(stored.folder, rounds=60)
    assert resumed.metrics["accuracy"] > 0.85
    assert any('code = "sign"' in warning for warning in resumed.warnings)
    assert fedgen.replay(stored.folder, step=29).sha256 == stored.sha256
    fedgen.resume(stored.folder, rounds=62)
    replayed = fedgen.replay(stored.folder)
    assert (replayed.confirmed, replayed.rounds) == (True, 62)


@pytest.mark.ci
def test_a_stored_run_of_normalised_embeddings_measures_its_rate_again(tmp_path, monkeypatch):
    stored = run_with_faulty_rate(build_classification(100.0, wrappers=NORMALISING), tmp_path / "run", monkeypatch)
    assert stored.metrics["accuracy"] < 0.7
    resumed = fedgen.resume(stored.folder, rounds=60)
    assert resumed.metrics["accuracy"] > 0.85
    assert any("GGEUR" in warning for warning in resumed.warnings)
    assert [event["round"] for event in read_events(stored.folder) if "rate" in event] == [0, 30]


def build_transformer():
    transformers = pytest.importorskip("transformers", reason="make test TIER=ci runs this test")
    sizes = {"dim": 8, "n_layers": 1, "n_heads": 1, "hidden_dim": 8, "max_position_embeddings": 4}
    config = transformers.DistilBertConfig(vocab_size=8, **sizes)
    return transformers.DistilBertForSequenceClassification(config)


@pytest.mark.release(unless=["two-layers"])
@pytest.mark.needs("hub")
@pytest.mark.parametrize(
    ("trained", "is_limited"),
    [("head", False), ({"name": "names", "patterns": ["*classifier*"]}, False), ("biases", True)],
    ids=["head", "two-layers", "biases"],
)
def test_only_the_head_of_a_transformer_has_no_limit(trained, is_limited, tmp_path):
    x = torch.randint(1, 8, (40, 4), generator=torch.Generator().manual_seed(0))
    samples = TensorDataset(x, x[:, 0] % 2)
    experiment = fedgen.Experiment(
        data={"train": [samples, samples], "test": samples},
        model={"name": build_transformer(), "trained": trained},
        training={"method": "spsa"},
        federation={"rounds": 1},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    rate = read_measurement(fedgen.run(experiment, tmp_path / "run"))["rate"]
    assert (rate["lr"] <= 2 * TRANSFORMER_RATE) == is_limited


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("mode", ["star", "gossip"])
@pytest.mark.parametrize("lr", ["auto", 0.05])
def test_a_run_that_gets_more_rounds_replays_its_earlier_cosine(build, mode, lr, tmp_path):
    experiment = build(training={"schedule": "cosine", "optimizer": {"lr": lr}}, federation={"rounds": 4, "mode": mode})
    first = fedgen.run(experiment, tmp_path / "run")
    second = fedgen.resume(first.folder, rounds=6)
    longest = experiment.replace(federation={"rounds": 8})
    third = fedgen.resume(first.folder, experiment=longest)
    assert len({first.sha256, second.sha256, third.sha256}) == 3
    assert fedgen.replay(first.folder).sha256 == third.sha256
    assert fedgen.run(longest, first.folder, resume=True).sha256 == third.sha256


@pytest.mark.ci
def test_a_resume_cannot_change_the_earlier_rounds_on_which_the_log_depends(build, tmp_path):
    result = fedgen.run(build(training={"schedule": "cosine"}, federation={"rounds": 4}), tmp_path / "run")
    with pytest.raises(fedgen.SettingError, match=r"federation\.earlier_rounds"):
        fedgen.resume(result.folder, rounds=6, overrides={"federation.earlier_rounds": [2]})
