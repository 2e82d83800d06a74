"""Personalised models are scored, tuned and reported on their clients' own samples, and weak comparisons say so."""

import copy
import re

import pytest
import torch
from studies import play_here
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

from fedgen import Experiment, FedgenError, run, stress, sweep
from fedgen.federation import Federation
from fedgen.server.early_stopping import select_round

pytestmark = pytest.mark.usefixtures("empty_pdfs")

SIZES = {"train": (40, 40, 40), "validation": (10, 20, 30), "test": (30, 10, 20)}


def samples(count, client, seed):
    """The clients disagree on the label, so that no global model serves them all."""
    x = torch.randn(count, 4, generator=torch.Generator().manual_seed(10 * seed + client))
    return TensorDataset(x, (x[:, client] > 0).long())


DATA = {
    role: [samples(count, client, seed) for client, count in enumerate(sizes)]
    for seed, (role, sizes) in enumerate(SIZES.items())
}


def net():
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))


def experiment(data=DATA, model=net, federation=(), **training):
    return Experiment(
        data=data,
        model={"name": model},
        training={"batch_size": 10, "optimizer": {"lr": 0.5}, **training},
        federation={"rounds": 3, "cohort": 1.0, **dict(federation)},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )


def train(model, loader, context):
    optimizer = context.optimizer(model)
    for x, y in loader:
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()


def keeping(model, loader, context):
    train(model, loader, context)
    context.personal_model = copy.deepcopy(model)


@pytest.fixture(autouse=True)
def in_this_process(monkeypatch):
    play_here(monkeypatch)


def texts_of(study):
    typeset = (study.folder / "paper.tex").read_text().partition(r"\caption")[2]
    return str(study), (study.folder / "compare.html").read_text(), typeset


@pytest.mark.ci
@pytest.mark.release(unless=["training0"])
@pytest.mark.parametrize("training", [{"method": "ditto"}, {"method": "fedrep"}, {"method": "local"}, {"fit": keeping}])
def test_own_models_are_scored_on_own_samples_as_in_plain_torch(training, run_in):
    result = run_in(experiment(**training))
    for role, prefix in (("test", ""), ("validation", "validation_")):
        losses = torch.tensor(
            [
                cross_entropy(result.model(client=client)(data.tensors[0]), data.tensors[1]).item()
                for client, data in enumerate(DATA[role])
            ]
        )
        sizes = torch.tensor(SIZES[role])
        assert result.metrics[f"{prefix}client_loss"] == pytest.approx(losses.mean().item(), abs=1e-5)
        weighted = (losses * sizes).sum() / sizes.sum()
        assert result.metrics[f"{prefix}client_sample_weighted_loss"] == pytest.approx(weighted.item(), abs=1e-5)
    assert result.message == ""
    assert result.best is None or result.best.by == "validation_client_sample_weighted_accuracy"


@pytest.mark.release
def test_a_client_may_lack_validation_or_test_samples(run_in):
    data = {"train": DATA["train"], "validation": {0: DATA["validation"][0]}, "test": {2: DATA["test"][2]}}
    result = run_in(experiment(data, method="ditto"))
    for name, client, role in (("validation_client_loss", 0, "validation"), ("client_loss", 2, "test")):
        x, y = DATA[role][client].tensors
        assert result.metrics[name] == pytest.approx(cross_entropy(result.model(client=client)(x), y).item(), abs=1e-5)


@pytest.mark.ci
def test_early_stopping_follows_the_personal_models(run_in):
    frozen = {"rounds": 4, "server_optimizer": {"lr": 1e-30}, "stop": {"on": "validation_loss", "patience": 1}}
    assert run_in(experiment(federation=frozen), "global").rounds == 2
    assert run_in(experiment(federation=frozen, method="ditto", optimizer={"lr": 0.05}), "own").rounds == 4


def test_reports_choose_the_round_by_the_metric_of_the_best_model():
    weighted = "validation_client_sample_weighted_accuracy"
    values = {"client_accuracy": (0.7, 0.8), "validation_client_accuracy": (0.6, 0.5), weighted: (0.5, 0.6)}
    histories = {name: [*enumerate(each)] for name, each in values.items()}
    chosen = select_round("client_accuracy", histories, dict.fromkeys(values, False))
    assert (chosen.by, chosen.round, chosen.value) == (weighted, 1, 0.8)


def test_pooled_validation_samples_go_to_clients_of_their_class(tiny):
    data = {"partition": {"name": "classes", "per_client": 2}, "client_test": 0.2}
    federation = Federation(tiny(data=data, training={"method": "ditto"}))
    assert torch.equal(torch.cat(federation.client_validation).sort().values, federation.validation_indices)
    for numbers, shard in zip(federation.client_validation, federation.shards, strict=True):
        assert {*federation.dataset.y[numbers].tolist()} <= {*federation.dataset.y[shard].tolist()}


def test_validation_samples_get_the_feature_skew_of_their_client(tiny):
    federation = Federation(tiny(data={"feature_skew": "noise", "client_test": 0.2}))
    skewed, plain = federation.validation_of(11), federation.samples_at(federation.client_validation[11])
    assert not torch.equal(skewed[0], plain[0])
    assert torch.equal(skewed[1], plain[1])


@pytest.mark.ci
def test_models_without_noise_choose_nothing_in_a_private_run(tiny, run_in):
    privacy = {"release": {"name": "local", "clip": 1.0, "multiplier": 1.0}}
    result = run_in(tiny(data={"client_test": 0.2}, training={"method": "ditto"}, privacy=privacy))
    assert result.best.by == "validation_accuracy"


@pytest.mark.release
def test_personalise_adapts_a_copy_of_the_new_global_model(run_in):
    def shift(model, loader, context):
        model[2].bias.data[0] += context.client + (context.personal_model is None)
        context.state["discarded"] = 1

    plain, adapted = run_in(experiment(fit=keeping), "plain"), run_in(experiment(fit=keeping, personalise=shift))
    assert (adapted.sha256, adapted.client_sha256) == (plain.sha256, plain.client_sha256)
    losses = [
        cross_entropy(plain.model()(data.tensors[0]) + torch.tensor([client, 0]), data.tensors[1]).item()
        for client, data in enumerate(DATA["test"])
    ]
    assert adapted.metrics["client_loss"] == pytest.approx(sum(losses) / 3, abs=1e-5)


@pytest.mark.ci
def test_personalise_must_work_in_place(run_in):
    with pytest.raises(FedgenError, match=r"training\.personalise returned a Sequential"):
        run_in(experiment(personalise=lambda model, loader, context: model))


@pytest.mark.release
def test_local_training_evaluates_in_proportion_to_its_clients(tmp_path):
    def evaluated(clients):
        counts = []

        def compute_loss(model, batch):
            counts.append(0 if model.training else len(batch[1]))
            return cross_entropy(model(batch[0]), batch[1])

        data = {role: [samples(4, 0, seed) for seed in range(clients)] for role in ("train", "test")}
        asked = experiment(data, federation={"rounds": 1}, method="local", compute_loss=compute_loss)
        folder = run(asked, tmp_path / str(clients)).folder
        return sum(counts), "random sample of 10 of the" in (folder / "events.jsonl").read_text()

    (few, few_noted), (many, many_noted) = evaluated(10), evaluated(40)
    assert many < 5 * few
    assert (few_noted, many_noted) == (False, True)


@pytest.mark.release
def test_a_study_leads_with_own_models_and_tunes_them(tmp_path):
    cases = [{"label": "FedAvg"}, *({"label": "tuned", "federation.finetune_steps": steps} for steps in (1, 20))]
    select = {"on": "validation_accuracy", "over": ["federation.finetune_steps"]}
    study = sweep(experiment(), out=tmp_path, list=cases, select=select, seeds=1)
    assert study.table().metrics == ("client_accuracy",)
    assert study.table().rows[1].runs[0].config["federation"]["finetune_steps"] == 20
    assert "client sample weighted accuracy (%)" in str(study)
    assert "client sample weighted accuracy" in (tmp_path / "paper.tex").read_text()
    for text in texts_of(study):
        assert "own model (the global one if it has none) is scored on its own test set" in text
        assert re.search("largest that was tried|at an end of its grid", text)
    assert "the global model on the common test set" in study.write("accuracy").read_text()


@pytest.mark.release
def test_a_tie_is_reported(tmp_path):
    pooled = {"train": DATA["train"], "test": DATA["test"][0]}
    key = "training.method.strength"
    select = {"on": "validation_accuracy", "over": [key]}
    study = sweep(experiment(pooled, method="ditto"), out=tmp_path, grid={key: [0.1, 1.0]}, select=select, seeds=1)
    assert all(re.search(r"\btie\b", text) for text in texts_of(study))


@pytest.mark.release
@pytest.mark.parametrize("is_instance", [True, False])
def test_seeds_that_share_their_initial_weights_are_reported(is_instance, tmp_path):
    study = sweep(experiment(model=net() if is_instance else net), out=tmp_path, seeds=2)
    assert ["share their initial weights" in text for text in texts_of(study)] == [is_instance] * 3


def own_mean(model, replies, context):
    states = [reply.model.state_dict() for reply in replies]
    model.load_state_dict({name: sum(state[name] for state in states) / len(states) for name in states[0]})


@pytest.mark.release
def test_a_setting_without_effect_is_reported(tmp_path):
    study = sweep(experiment(server=own_mean), out=tmp_path, grid={"aggregation.rule": ["mean", "median"]}, seeds=1)
    assert all("has no effect, as training.server overwrote" in text for text in texts_of(study))


@pytest.mark.release
def test_a_stress_test_does_not_blame_a_discarded_rule(tiny, tmp_path):
    asked = tiny(training={"server": own_mean}, byzantine={"clients": 1}, federation={"cohort": 1.0})
    result = stress(asked, rules=["median"], attacks=[{"name": "sign_flip", "scale": 50.0}], out=tmp_path)
    assert result.verdict("median").untested
    assert "has no effect" in result.conclusion("median")


@pytest.mark.release
def test_a_private_stress_test_on_validation_data_scores_the_global_model(tiny, tmp_path):
    privacy = {"release": {"name": "local", "clip": 1.0, "multiplier": 0.01}}
    tables = {"data": {"client_test": 0.2}, "training": {"method": "ditto"}, "byzantine": {"clients": 1}}
    asked = tiny(**tables, privacy=privacy, federation={"cohort": 1.0})
    result = stress(asked, rules=["median"], attacks=["sign_flip"], split="validation", out=tmp_path)
    assert result.metric == "validation_accuracy"
