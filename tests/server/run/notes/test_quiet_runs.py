"""Ordinary experiments give no warning, and common mistakes show in a script's output."""

import pytest
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

import fedgen
from fedgen.basics.notes import Topic
from fedgen.server.run.notes.after_training import how_to_resume

X, Y = map(torch.tensor, load_digits(return_X_y=True))
X = (X.float() / 16 - 0.3) / 0.38
ONE_STEP = {"steps": 1, "optimizer": {"lr": 0.3}}
SKEWED = {"partition": {"name": "dirichlet", "alpha": 0.3}}
GOSSIP = {"federation": {"mode": "gossip", "rounds": 10}, "gossip": {"topology": "complete", "seed_agreement": True}}


def experiment(data=None, rounds=10, cohort=1.0, **tables):
    samples = {"train": TensorDataset(X[:1400], Y[:1400]), "test": TensorDataset(X[1400:], Y[1400:])}
    usual = {"model": mlp, "federation": {"rounds": rounds, "cohort": cohort, "evaluate_every": 5}}
    return fedgen.Experiment(
        data=samples | {"clients": 10, "partition": "iid"} | (data or {}),
        runtime={"backend": "serial"},
        tracking={"report": False},
        **usual | tables,
    )


def mlp():
    return nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))


def with_softmax():
    return nn.Sequential(*mlp(), nn.Softmax(1))


def with_log_softmax():
    return nn.Sequential(*mlp(), nn.LogSoftmax(1))


class LayerScale(nn.Module):
    def __init__(self):
        super().__init__()
        self.block = nn.Sequential(nn.LayerNorm(64), nn.Linear(64, 64))
        self.head = nn.Linear(64, 10)

    def forward(self, x):
        return self.head(x + 1e-9 * self.block(x))


class Cached(nn.Linear):
    def __init__(self):
        super().__init__(64, 10)
        self.is_ready = False

    def forward(self, x):
        self.is_ready = True
        return super().forward(x)


class Unregistered(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = [nn.Linear(64, 32)]
        self.head = nn.Linear(32, 10)

    def forward(self, x):
        return self.head(self.layers[0](x).relu())


def clipped_mean(updates, trim_radius=1.0):
    return (updates * (trim_radius / updates.norm(dim=1, keepdim=True)).clamp_max(1)).mean(0)


def not_finite(honest):
    return honest.mean(0) / (0 * honest.std(0))


def without_step(model, loader, context):
    for x, y in loader:
        cross_entropy(model(x), y).backward()


def with_own_rate(model, loader, context):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for x, y in loader:
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()


def attacked(rule, clients, attack, **aggregation):
    return {"aggregation": {"rule": rule, **aggregation}, "byzantine": {"clients": clients, "attack": attack}}


CORRECT = {
    "one client per round": {"data": {"clients": 100}, "cohort": 1, "rounds": 30},
    "shards": {"data": {"clients": 100, "partition": "shards"}, "cohort": 0.1, "training": {"epochs": 5}},
    "local test sets": {"data": {"client_test": 0.25}, "training": {"method": "ditto"}},
    "log-probabilities": {"model": {"name": with_log_softmax, "loss": nn.NLLLoss()}},
    "log-probabilities as logits": {"model": {"name": with_log_softmax, "loss": nn.CrossEntropyLoss()}},
    "probabilities with the built-in loss": {"model": with_softmax},
    "layer scale": {"model": LayerScale},
    "a cache in an attribute": {"model": Cached},
    "a hyperparameter of a rule": {"aggregation": {"rule": clipped_mean}},
    "the mean as a baseline": attacked("mean", 2, "alie", f=2),
    "no attackers": attacked("trimmed_mean", 0, "gaussian"),
    "no attack": attacked("multi_krum", 3, "none"),
    "a test of admission": attacked("median", 2, "garbage"),
    "sampled attackers": {"data": {"clients": 100}, "cohort": 20, **attacked("geometric_median", 20, "label_flip")},
    "an attack in gossip": GOSSIP | attacked("median", 2, "sign_flip"),
    # These are near the limits of the warnings on outcomes.
    "slow learning": {"training": {"optimizer": {"lr": 0.01}}},
    "a high rate": {"data": SKEWED, "training": {"optimizer": {"lr": 1.0}}},
    "overfitting": {"data": {"train": TensorDataset(X[:50], Y[:50]), "clients": 2}, "training": {"epochs": 50}},
    "nearly half are attackers": {"rounds": 30, "training": ONE_STEP, **attacked("median", 4, "label_flip")},
}

MISTAKES = {
    "softmax before cross-entropy": ({"model": {"name": with_softmax, "loss": nn.CrossEntropyLoss()}}, "softmax, or"),
    "logits for NLL": ({"model": {"name": mlp, "loss": nn.NLLLoss()}, "rounds": 1}, "expects log-probabilities"),
    "layers in a list": ({"model": Unregistered}, "neither trained nor sent"),
    "no optimiser step": ({"training": {"fit": without_step}}, "never changed"),
    "an ignored rate": ({"training": {"fit": with_own_rate, "optimizer": {"lr": 0.001}}}, "has no effect"),
    "attackers are unset": ({"byzantine": {"attack": "alie"}}, "has no effect"),
    "an attack gives NaN": (attacked("median", 2, not_finite), "all its updates were rejected"),
    "an attack gives NaN in gossip": (GOSSIP | attacked("median", 2, not_finite), "all its updates were rejected"),
    "Adam at SGD's rate": (
        {"data": SKEWED, "training": {"optimizer": {"name": "adam", "lr": 1.0}}},
        "lower training.optimizer.lr",
    ),
}


@pytest.mark.ci
@pytest.mark.parametrize("name", CORRECT)
def test_a_correct_experiment_gives_no_warning(name, tmp_path):
    result = fedgen.run(experiment(**CORRECT[name]), tmp_path, progress=False)
    assert (result.state, result.warnings) == ("completed", ())


@pytest.mark.ci
@pytest.mark.release(unless=["logits for NLL", "attackers are unset", "Adam at SGD's rate"])
@pytest.mark.parametrize("name", MISTAKES)
def test_a_mistake_is_shown_once(name, tmp_path, capsys):
    tables, words = MISTAKES[name]
    result = fedgen.run(experiment(**tables), tmp_path)
    assert sum(words in line for line in capsys.readouterr().err.splitlines()) == 1
    assert any(words in warning and warning.topic for warning in result.warnings)


@pytest.mark.ci
@pytest.mark.parametrize(("cohort", "words"), [(1, "1 of 10 clients"), (1.0, "10 of 10 clients")])
def test_the_first_line_has_the_cohort(cohort, words, tmp_path, capsys):
    fedgen.run(experiment(cohort=cohort, rounds=1), tmp_path)
    assert f", {words} per round" in capsys.readouterr().err


@pytest.mark.ci
def test_a_copy_remembers_whether_the_attackers_were_set(caplog):
    for byzantine in ({"clients": 0}, {}):
        fedgen.check(experiment(byzantine=byzantine).replace(byzantine={"attack": "alie"}))
        assert [record.topic for record in caplog.records] == ([] if byzantine else [Topic.NO_EFFECT])


@pytest.mark.release
@pytest.mark.parametrize(
    "columns", [{"byzantine.attack": ["none", "sign_flip"]}, {"byzantine.clients": [0, 2]}], ids=["attack", "clients"]
)
def test_a_tuned_sweep_of_rules_by_attacks_is_quiet(columns, tmp_path, caplog, empty_pdfs):
    base = experiment(training=ONE_STEP, byzantine={"clients": 2, "attack": "sign_flip"})
    rate = "training.optimizer.lr"
    grid = {"aggregation.rule": ["mean", "trimmed_mean"], **columns, rate: [1e-5, 0.3]}
    study = fedgen.sweep(base, out=tmp_path, grid=grid, select={"over": [rate]}, runs_at_once=1)
    assert any(run.warnings for run in study.runs)
    assert (study.warnings, caplog.messages) == ((), [])
    assert "Warning" not in str(study) + study.page.read_text().partition("</header>")[0]
    rows = [line for line in (tmp_path / "paper.tex").read_text().splitlines() if line.startswith("trimmed mean")]
    assert ["textsuperscript" in row for row in rows] == [False]


def test_the_run_of_a_study_gives_no_advice_on_resuming_it_alone(tmp_path):
    folder = tmp_path / "runs" / "a"
    assert "resume" in how_to_resume(folder, "stopped", "")
    (tmp_path / "study.json").write_text("{}")
    assert [how_to_resume(folder, state, "why") for state in ("stopped", "failed")] == ["", "why"]
