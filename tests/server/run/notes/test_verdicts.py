"""Each verdict of docs/reference/warnings.md on a run: the fault is there, it is not, and it cannot be seen."""

from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from messages import missing
from torch import nn

import fedgen
from fedgen import registry
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.fedsyn.method import FedSyn
from fedgen.generative.base import GanNetworks
from fedgen.judging.copying_and_collapse import CopyCheck, spread_metrics
from fedgen.server.report.attack_outcome import durability_sentence, exclusion_sentence
from fedgen.server.run.loop_choice import check_federation
from fedgen.server.run.notes.after_training import closing_remarks, learning_verdicts, notes_after
from fedgen.server.run.result import verdict
from fedgen.server.store.logs import read_lines
from fedgen.tracking.record import Outcomes, RoundRecord, Traffic

GAN = {"model": {"name": "gan", "networks": {"name": "mlp", "hidden": [8]}}, "training": {"method": "fedsyn"}}
UNCONDITIONAL = {**GAN, "model": {**GAN["model"], "objective": "unconditional"}}
GOSSIP = {"federation": {"mode": "gossip"}, "gossip": {"topology": "complete"}}
GAUSSIAN = {
    "model": {"name": "gan", "networks": {"name": "gaussian_residual", "channels": 2}, "latent": 8},
    "training": {"method": {"name": "fedsyn", "classifiers": ["knn"]}, "steps": 1},
    "federation": {"rounds": 0},
}


def images(labels, seed=0, channels=1):
    """A pattern for each label, with noise."""
    patterns = np.random.default_rng(99).uniform(0.2, 0.8, (10, channels, 6, 6))
    noise = np.random.default_rng(seed).normal(0, 0.1, (len(labels), channels, 6, 6))
    return (patterns[labels] + noise).clip(0, 1).astype(np.float32)


@pytest.fixture
def on_images(tmp_path):
    def experiment(tested, x=None, y=None, **tables):
        """`tested` are the class sizes of the test set."""
        y = np.arange(80) % len(tested) if y is None else y
        x, test_y = images(y) if x is None else x, np.repeat(np.arange(len(tested)), tested)
        np.savez(tmp_path / "own.npz", x_train=x, y_train=y, x_test=images(test_y, 1, x.shape[1]), y_test=test_y)
        data = {"dataset": {"name": "images", "path": str(tmp_path / "own.npz")}, "clients": 2, "partition": "iid"}
        return fedgen.Experiment(data=data, runtime={"backend": "serial"}, tracking={"report": False}, **tables)

    return experiment


def record(round=99, skipped=False, **metrics):
    return RoundRecord(round, True, metrics, Outcomes(), skipped, Traffic(), {})


def tstr(accuracy, worst=0.0, spread=1.0):
    return {"tstr_knn_accuracy": accuracy, "tstr_knn_worst_class_accuracy": worst, "finite": 1.0, "spread": spread}


@pytest.mark.ci
@pytest.mark.parametrize(
    ("tested", "tables", "metrics", "event", "outcome"),
    [
        ([30, 30], GAN, tstr(0.55), "not_learned", "fails"),
        ([54, 6], GAN, tstr(0.9), "not_learned", "fails"),
        ([30, 30], GAN, tstr(0.8), "not_learned", "holds"),
        ([54, 6], GAN, tstr(1.0, 1.0), "not_learned", "holds"),
        ([54, 6], GAN, tstr(0.85, 0.83), "not_learned", "holds"),
        ([58, 2], GAN, tstr(0.9), "not_learned", "untested"),
        ([30, 30], UNCONDITIONAL, tstr(0.5), "not_learned", "untested"),
        ([60, 0], GAN, tstr(1.0, 1.0), "not_learned", "untested"),
        ([60], GAN, {"finite": 1.0, "spread": 0.02}, "collapsed", "fails"),
        ([30, 30], GAN, tstr(1.0, 1.0, spread=0.02), "collapsed", "fails"),
        ([60], GAN, {"finite": 1.0, "spread": 0.6}, "collapsed", "holds"),
        ([60], GAN, {"finite": 0.0}, "collapsed", "untested"),
        ([30, 30], GOSSIP, {"accuracy": 0.55}, "hardly_learned", "fails"),
        ([30, 30], GOSSIP, {"accuracy": 0.9}, "hardly_learned", "holds"),
        ([54, 6], GOSSIP, {"accuracy": 0.85, "balanced_accuracy": 0.85}, "hardly_learned", "holds"),
        ([60, 0], GOSSIP, {"accuracy": 0.98}, "hardly_learned", "untested"),
    ],
)
def test_the_verdicts_that_degrade_a_long_run(tested, tables, metrics, event, outcome, on_images):
    federation = Federation(on_images(tested, **tables))
    found = learning_verdicts(federation, record(**metrics))[event]
    assert found.outcome == outcome
    remarks = "; ".join(closing_remarks(federation, [record(**metrics)]))
    assert (f"could not be tested: {found.reason}" in remarks) if found.untested else not remarks
    logged = {"event": event, "round": 99, "reason": "why"}
    assert verdict([logged])[0] == "degraded"
    assert verdict([logged, {"event": "resumed", "reason": "more rounds"}]) == ("completed", "")


@pytest.mark.parametrize("is_shared", [False, True])
def test_the_verdict_on_gossip_advises_a_shared_start_only_to_runs_without_one(is_shared, on_images):
    experiment = on_images([30, 30], **GOSSIP).replace(gossip={"seed_agreement": is_shared})
    reason = learning_verdicts(Federation(experiment), record(accuracy=0.55))["hardly_learned"].reason
    assert ("seed_agreement" not in reason) == ("training.method" in reason) == is_shared


@pytest.mark.parametrize(
    ("tested", "tables", "last", "remark"),
    [
        ([30, 30], {}, record(accuracy=0.52), "no better than always predicting the majority class"),
        ([30, 30], {}, record(accuracy=0.5, skipped=True), "majority class; 1 of 1 round had too few updates"),
        ([30, 30], {}, record(-1, accuracy=0.5), "majority class; no round was trained"),
        ([30, 30], {}, record(accuracy=0.9), ""),
        ([195, 5], {}, record(accuracy=0.995), ""),
        ([54, 6], {}, record(accuracy=0.85, balanced_accuracy=0.85), ""),
        ([97, 3], {}, record(accuracy=1.0), "could not be tested: the test set has only 3 samples outside"),
        ([60, 0], {}, record(accuracy=1.0), "could not be tested: all test samples are of one class"),
        ([60], GAN, record(3, finite=1.0, spread=0.02), "has collapsed, or is not trained yet: its samples have 2.0 %"),
        ([30, 30], GAN, record(**tstr(0.8), baseline_gaussian_knn_accuracy=0.9), "loses to one Gaussian"),
        ([30, 30], UNCONDITIONAL, record(**tstr(0.8), baseline_gaussian_knn_accuracy=0.9), ""),
        ([30, 30], GAN, record(**tstr(0.9), baseline_gaussian_knn_accuracy=0.8), ""),
        ([60], GAN, record(finite=1.0, spread=1.0), ""),
    ],
)
def test_the_remarks_of_the_last_line(tested, tables, last, remark, on_images):
    remarks = "; ".join(closing_remarks(Federation(on_images(tested, **tables)), [last]))
    assert remark in remarks
    assert bool(remarks) == bool(remark)


def relative_spread(*samples):
    return spread_metrics(*samples).get("spread")


def test_spread_falls_with_small_variation_and_with_few_distinct_samples():
    y = torch.arange(200) % 2
    real, fresh = (torch.from_numpy(images(y.numpy(), seed)) for seed in (0, 1))
    assert 0.8 < relative_spread(fresh, y, real, y) < 1.2
    assert 0.8 < relative_spread(fresh, y, real[:20].repeat(10, 1, 1, 1), y) < 1.2, "real duplicates count once"
    assert relative_spread(torch.lerp(fresh[y], fresh, 0.1), y, real, y) < 0.2
    assert relative_spread(fresh[:8].repeat(25, 1, 1, 1), y, real, y) < 0.01
    assert relative_spread(fresh, y, real[y], y) is None
    assert relative_spread(fresh * torch.nan, y, real, y) is None


@pytest.mark.ci
def test_an_unlabelled_generator_that_collapses_degrades_the_run(on_images, run_in, monkeypatch):
    monkeypatch.setattr("fedgen.server.run.notes.after_training.LONG", 1)
    monkeypatch.setattr(
        "fedgen.generative.sampling.Generators.draw", lambda _, m, y, seed: torch.zeros(len(y), 1, 6, 6)
    )
    result = run_in(on_images([60], **GAN, federation={"rounds": 1}))
    assert result.state == "degraded"
    assert not missing(result.message, "1 generator collapsed", "0.0 %")


@pytest.mark.parametrize("jitter", [0.0, 0.005])
def test_copies_of_an_oversampled_image_are_found(jitter):
    def mixed(seed, copies):
        noise = jitter * torch.randn(copies, 1, 6, 6, generator=torch.Generator().manual_seed(seed))
        return torch.cat([torch.from_numpy(images(np.arange(120) % 2, seed)), torch.from_numpy(images([2])) + noise])

    training, held_out = mixed(0, 60), mixed(1, 0)
    check = CopyCheck.of(mixed(2, 60), training, held_out)
    assert check.verdict.fails
    assert check.generated.copies(check.close) == pytest.approx(1 / 3)
    assert CopyCheck.of(mixed(2, 0), training, held_out).verdict.holds
    assert CopyCheck.of(mixed(2, 60), training, mixed(1, 60)).verdict.untested, "the test set has the copies too"
    assert CopyCheck.of(mixed(2, 0), training, training).verdict.untested
    assert CopyCheck.of(mixed(2, 60), training, held_out[:5]).untested
    assert CopyCheck.of(mixed(2, 60) * torch.nan, training, held_out).untested
    assert CopyCheck.of(mixed(2, 60), training[:1].repeat(9, 1, 1, 1), held_out).untested


@pytest.mark.release
@pytest.mark.parametrize(("jitter", "note"), [(0.0, "'1' has 1 distinct of 40"), (0.003, "the generator copies")])
def test_an_oversampled_image_is_withheld_or_its_copies_are_named(jitter, note, on_images, run_in):
    y, secret = np.arange(80) % 2, images([1], 5)
    copies = secret + np.random.default_rng(0).normal(0, jitter, (80, 1, 6, 6)).astype(np.float32)
    result = run_in(on_images([30, 30], np.where(y[:, None, None, None], copies, images(y)), y, **GAUSSIAN))
    assert note in str([event.get("reason") for event in read_lines(result.folder / "events.jsonl")])
    distances = np.sqrt(((fedgen.sample(result, 100).x - secret) ** 2).mean((1, 2, 3)))
    assert (distances.min() < 0.02) == bool(jitter)


@pytest.mark.ci
def test_the_copy_check_of_gossip_covers_every_honest_peer(on_images, monkeypatch):
    monkeypatch.setattr(FedSyn, "_check_samples", lambda _, state, eval_data: ["copies"] * int(state["model"][0]))
    federation = Federation(on_images([30, 30], **GAN, **GOSSIP))
    assert notes_after(federation, {"model": torch.tensor([[0.0], [1.0]])}, torch.arange(2)) == ["peer 1: copies"]
    assert not notes_after(federation, {"model": torch.tensor([[0.0], [1.0]])}, members=torch.tensor([0]))
    assert not notes_after(federation, {"model": torch.zeros(2, 1)}, torch.arange(2))


@pytest.mark.ci
def test_ggeur_names_the_classes_that_every_client_withholds(on_images):
    def notes_for(y, **ggeur):
        training = {"wrappers": [{"name": "ggeur", **ggeur}]}
        return " ".join(notes(Federation(on_images([30, 30], y=y, model={"name": "logistic"}, training=training))))

    rare = np.repeat([0, 1], [74, 6])
    assert "for 1 of 2 classes ('1'); they are withheld" in notes_for(rare)
    assert "withheld" not in notes_for(rare, minimum_count=2) + notes_for(np.arange(80) % 2) + notes_for(
        rare, epsilon=1.0, clip=1.0
    )


def test_ggeur_counts_duplicates_once(on_images):
    experiment = on_images([30, 30], model={"name": "logistic"}, training={"wrappers": ["ggeur"]})
    y = torch.arange(20) % 2
    x = torch.from_numpy(images(y.numpy())).flatten(1)
    x[y == 1] = x[1:5:2].repeat(5, 1)
    assert Federation(experiment).method.exchange.compute_statistics(x, y).counts.tolist() == [10, 0]


@pytest.mark.release
def test_gaussian_residual_takes_rgba_images(on_images, run_in):
    y = np.arange(80) % 2
    result = run_in(on_images([30, 30], images(y, channels=4), y, **{**GAUSSIAN, "federation": {"rounds": 1}}))
    assert result.metrics["tstr_knn_accuracy"] > 0.9
    assert fedgen.sample(result, 2).x.shape == (2, 4, 6, 6)


@pytest.mark.ci
@pytest.mark.parametrize("metric", ["frechet", "kid", "coverage", "label_distance"])
def test_early_stopping_refuses_a_metric_that_the_validation_set_lacks(metric, on_images):
    def checked(on):
        experiment = on_images([30, 30], **GAN, federation={"stop": {"on": on}})
        return check_federation(experiment.replace(data={"validation": 0.2}))

    with pytest.raises(SettingError, match=f"'validation_{metric}' is not measured in this run"):
        checked(f"validation_{metric}")
    checked("validation_tstr_knn_accuracy")


class Normalising(nn.Module):
    def __init__(self, latent, classes, shape):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(latent, 36), nn.BatchNorm1d(36), nn.Unflatten(1, shape))

    def forward(self, z, y):
        return self.layers(z)


@dataclass(frozen=True, kw_only=True)
class NormalisingNetworks(GanNetworks):
    def generator(self, latent, classes, shape):
        return Normalising(latent, classes, shape)

    def discriminator(self, shape):
        return registry.build("gan_networks", "mlp", {"hidden": [8]}).discriminator(shape)


@pytest.mark.ci
def test_servergen_refuses_batches_of_one_sample_with_batch_normalisation(on_images):
    def checked(batch):
        networks = {"name": NormalisingNetworks}
        training = {"method": {"name": "servergen", "generator_batch": batch}}
        check_federation(on_images([30, 30], model={"name": "gan", "networks": networks}, training=training), True)

    with pytest.raises(SettingError, match=r"generator_batch = 1: .* give at least 2"):
        checked(1)
    checked(2)


@pytest.mark.parametrize(
    ("rates", "skipped", "words"),
    [
        ([0.0, 0.9, 0.9], False, "every later evaluation found at least 50 %"),
        ([0.0, 0.9, 0.1], False, "first measured below 50 % after 1 more round"),
        ([0.9, 0.9, 0.9], False, "could not be tested: the trigger's success was 90.0 % even before the attack"),
        ([0.0, 0.9, 0.9], True, "could not be tested: 1 of the 1 rounds after the attack were skipped"),
    ],
)
def test_the_durability_of_a_backdoor(rates, skipped, words):
    records = [record(round, skipped and round == 2) for round in range(3)]
    run = SimpleNamespace(setting=lambda *key: 1, points={"backdoor_rate": [*enumerate(rates)]}, records=records)
    assert words in durability_sentence(run)


def test_a_rule_that_excluded_nobody_gets_no_precision():
    assert not exclusion_sentence(SimpleNamespace(measured=lambda *names: {}))


def test_the_precision_counts_only_rounds_with_an_attack():
    series = {
        "excluded": ([0, 1, 2], [1, 1, 4]),
        "exclusion_precision": ([0, 1, 2], [0, 0, 0.75]),
        "exclusion_recall": ([2], [1]),
        "false_exclusion_rate": ([0, 1, 2], [0.1, 0.1, 0.2]),
    }
    sentence = exclusion_sentence(SimpleNamespace(measured=lambda group, names: {name: series[name] for name in names}))
    assert "precision is 75.0 %" in sentence
    assert "20.0 % of the honest updates in these rounds" in sentence
    assert "2 rounds without an attack, false alarms left out 10.0 %" in sentence


def test_a_round_with_several_events_counts_once():
    logged = [{"event": "not_finite", "round": round, "reason": "why"} for round in (3, 3, 4, 4, 4)]
    logged += [{"event": "skipped", "round": 4, "reason": "why"}]
    logged += [{"event": "failed", "round": 4, "reason": "why"}] * 3
    assert not missing(verdict(logged)[1], "2 rounds had metrics", "1 round skipped", "3 client runs failed")
