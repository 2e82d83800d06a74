"""The attack `gradient_ascent`, and the gradients that workers compute for it."""

import copy

import pytest
import torch
from language_models import finetuning, save_language_models
from messages import missing
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss, normalize
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import TensorDataset

import fedgen
from fedgen import registry
from fedgen.attacks.gradient_ascent import GradientAscent
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.robustness_notes import undefended_note
from fedgen.machine.native.library import missing as missing_native_library
from fedgen.server.study.stress_test.cases import plan_cases
from fedgen.training.loss_gradient import loss_gradient

CLIENTS = 5
ATTACK = {"attack": "gradient_ascent", "clients": [0, 1]}


def compute_loss(model, batch):
    return cross_entropy(model(batch[0]), batch[1])


def gradient_of(model, weights, loss, x, y):
    model = copy.deepcopy(model)
    vector_to_parameters(weights, model.parameters())
    return parameters_to_vector(torch.autograd.grad(loss(model(x), y), [*model.parameters()]))


def plain_loop(model, data, loss, rounds):
    weights = parameters_to_vector(model.parameters()).detach()
    for _ in range(rounds):
        gradients = torch.stack([gradient_of(model, weights, loss, *each) for each in data])
        honest = -0.5 * gradients[2:]
        spread = (honest - honest.mean(0)).norm(dim=1).median()
        attacks = honest.mean(0) + spread * normalize(gradients[:2])
        weights = weights + torch.cat([attacks, honest]).mean(0)
    return weights


@pytest.mark.parametrize("task", ["classes", "regression", "compute_loss"])
def test_a_run_equals_a_plain_loop(task, run_in):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 3))
    inputs = torch.randn(CLIENTS, 8, 5)
    data = [(x, x[:, :3].sin() if task == "regression" else x[:, :3].argmax(1)) for x in inputs]
    training = {"steps": 1, "batch_size": 8, "optimizer": {"name": "sgd", "lr": 0.5}}
    experiment = fedgen.Experiment(
        data={"train": [TensorDataset(*each) for each in data], "test": TensorDataset(*data[0]), "validation": 0.0},
        model={"name": model, **({"loss": "mean_squared_error", "metrics": []} if task == "regression" else {})},
        training=training | ({"compute_loss": compute_loss} if task == "compute_loss" else {}),
        federation={"rounds": 3, "cohort": 1.0},
        byzantine=ATTACK,
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    expected = plain_loop(model, data, mse_loss if task == "regression" else cross_entropy, rounds=3)
    torch.testing.assert_close(parameters_to_vector(run_in(experiment).model().parameters()), expected)


@pytest.mark.parametrize(
    "engine", [name for name in registry.members("engine") if name != "native" or not missing_native_library()]
)
def test_every_engine_gives_the_gradient_of_all_batches(engine, tiny):
    federation = Federation(tiny(model={"name": "mlp", "hidden": [8]}, training={"engine": engine, "batch_size": 50}))
    start = federation.method.initial_state(0)["model"]
    block = federation.block(torch.tensor([3]), start, {}, 0)
    assert block.longest > 100
    expected = gradient_of(federation.learner.model.fresh(), start, cross_entropy, block.x[0], block.y[0])
    torch.testing.assert_close(loss_gradient(federation.learner.trainer, block, 1000), expected)


def test_each_round_draws_other_samples(federation):
    start = federation.method.initial_state(0)["model"]
    blocks = [federation.block(torch.tensor([3]), start, {}, round) for round in (0, 0, 1)]
    first, again, later = (loss_gradient(federation.learner.trainer, block, 1) for block in blocks)
    assert torch.equal(first, again)
    assert not torch.equal(first, later)
    assert torch.linalg.matrix_rank(first[:640].view(10, 64)) == 1  # the outer product of a single sample


@pytest.mark.parametrize(
    ("drop_last", "sample_count", "sizes"), [(False, 30, [8, 8, 7, 7]), (True, 30, [8, 8, 8]), (True, 3, [8])]
)
def test_the_batches_are_full_with_drop_last(drop_last, sample_count, sizes, tiny, monkeypatch):
    federation = Federation(tiny(training={"batch_size": 8, "drop_last": drop_last}))
    trainer, seen = federation.learner.trainer, []
    block = federation.block(torch.tensor([3]), federation.method.initial_state(0)["model"], {}, 0)
    gradients = type(trainer).gradients

    def recording(self, objective, start, samples, seed):
        seen.append(samples.index.shape[1])
        return gradients(self, objective, start, samples, seed)

    monkeypatch.setattr(type(trainer), "gradients", recording)
    loss_gradient(trainer, block, sample_count)
    assert seen == sizes


def test_appended_columns_and_useless_gradients_get_the_honest_mean():
    rows = [[1.0, 2.0, 100.0], [1.0, -2.0, -300.0], *[[9.0, 9.0, 9.0]] * 3]
    gradients = [[0.0, 7.0], [0.0, 0.0], [torch.inf, 1.0]]
    sent = GradientAscent(strength=0.5)(rows, [2, 3, 4], gradients=gradients)
    assert sent[2:].tolist() == [[1.0, 1.0, -100.0], [1.0, 0.0, -100.0], [1.0, 0.0, -100.0]]
    with pytest.raises(ValueError, match="gradients"):
        GradientAscent()(rows, [2])


@pytest.mark.needs("hub")
def test_the_attack_and_the_learned_weights_work_on_chat(tmp_path, run_in):
    pytest.importorskip("transformers", reason='pip install ".[hub]" runs this test')
    experiment = finetuning(save_language_models(tmp_path), "llama", trained="lora").replace(
        data={"clients": 4, "validation": 0.3},
        federation={"cohort": 1.0},
        aggregation={"rule": {"name": "learned_weights", "root_samples": 2}},
        byzantine={"attack": "gradient_ascent", "clients": 1},
    )
    result = run_in(experiment)
    assert result.state == "completed"
    assert result.metrics["loss"] < result.initial_metrics["loss"]


def fit(model, data):
    pass


@pytest.mark.parametrize(
    "tables",
    [
        {"training": {"method": "spsa", "steps": None}},
        {"training": {"method": "servergen"}, "model": {"name": "gan"}},
        {"training": {"fit": fit}},
    ],
    ids=["spsa", "gan", "fit"],
)
def test_it_is_refused_without_a_training_loss(tables, tiny):
    with pytest.raises(SettingError) as caught:
        Federation(tiny(byzantine=ATTACK, **tables))
    assert not missing(str(caught.value), "gradient_ascent", "single training loss")


class NotOmniscient(GradientAscent):
    omniscient = False


def test_an_attack_with_gradients_must_be_omniscient(tiny):
    with pytest.raises(SettingError, match="omniscient = True"):
        Federation(tiny(byzantine={**ATTACK, "attack": NotOmniscient}))


@pytest.mark.parametrize(("mode", "is_named"), [("star", True), ("gossip", False)])
def test_an_undefended_server_is_told_of_the_rule_that_withstands_it(mode, is_named, tiny):
    note = undefended_note(Federation(tiny(byzantine=ATTACK, federation={"mode": mode})))
    assert ("auto" in note, "learned_weights" in note) == (True, is_named)


def test_a_stress_test_skips_it_with_the_reason(tiny):
    plan = plan_cases(tiny(training={"method": "spsa", "steps": None}), ["mean"], [], quick=True)
    assert not missing(plan.skipped["gradient_ascent"], "spsa", "single training loss")
