"""SPSA with the user's own module and loss: it needs no gradient, and says when it has made a model worse."""

import pytest
import torch
from messages import missing
from plain_fedavg import notes_of, plain_fedavg
from plain_methods import CLASSES, batches, experiment_of, negated_reward, watching_graphs
from torch import nn
from torch.nn.functional import cross_entropy

import fedgen
from fedgen.federation import Federation
from fedgen.models.inspection.last_layer import LastLayer


def spsa(net, lr=0.01, samples=None, rounds=2, **training):
    training |= {"method": "spsa", "optimizer": {"lr": lr}}
    federation = {"rounds": rounds, "evaluate_every": rounds}
    return experiment_of(*(samples or batches((4,))), model={"name": net}, training=training, federation=federation)


def error_rate(model, batch):
    return (model(batch[0]).argmax(1) != batch[1]).float().mean()


def errors(model, batch):
    return (model(batch[0]).argmax(1) != batch[1]).sum()


def with_accuracy(model, batch):
    return {"loss": error_rate(model, batch).numpy()[()], "outputs": model(batch[0]), "targets": batch[1]}


@pytest.mark.ci
@pytest.mark.release(unless=["with_accuracy"])
@pytest.mark.parametrize("compute_loss", [None, error_rate, errors, negated_reward, with_accuracy])
def test_no_pass_records_a_graph(compute_loss, tmp_path):
    graphs = []
    net = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, CLASSES))
    with nn.modules.module.register_module_forward_pre_hook(lambda *_: graphs.append(torch.is_grad_enabled())):
        result = fedgen.run(spsa(net, compute_loss=compute_loss), tmp_path)
    assert result.state == "completed"
    assert set(graphs) == {False}


@pytest.mark.ci
@pytest.mark.parametrize("trained", ["all", "head", "biases", "lora"])
def test_trials_of_the_last_and_the_frozen_layers_record_no_graph(trained, tmp_path):
    net = nn.Sequential(nn.Linear(4, 1024), nn.Linear(1024, 1024), nn.Tanh(), nn.Linear(1024, CLASSES))
    experiment = spsa(net).replace(model={"trained": trained})
    with watching_graphs() as graphs:
        fedgen.run(experiment, tmp_path)
    assert set(graphs) == {False}
    if trained == "head":
        assert Federation(experiment).learner.model.frozen.calls


class Doubled(torch.autograd.Function):
    @staticmethod
    def forward(context, x):
        return 2 * x


def written_into(net, x):
    outputs = torch.zeros(len(x), 6)
    outputs[:, :4] = net.first(net.second(x))
    return outputs


ENDINGS = {
    "sum": lambda net, x: net.first(x) + net.second(x),
    "uneven sum": lambda net, x: net.first(x).relu_() + net.second(x),
    "detached": lambda net, x: net.first(x).tanh() + net.second(x).detach(),
    "no_grad": lambda net, x: net.first(x).tanh() + torch.no_grad()(net.second)(x),
    "shape only": lambda net, x: net.first(x).tanh().tanh() + torch.zeros_like(net.second(x)),
    "mask": lambda net, x: net.first(x).tanh().tanh() * (net.second(x) > 0),
    "function": lambda net, x: Doubled.apply(net.first(net.second(x))),
    "functional": lambda net, x: net.second(x) @ net.first.weight.T,
    "slice": written_into,
    "attention": lambda net, x: net.attention(*[net.first(x)[None]] * 3)[0][0],
}


class Ending(nn.Module):
    def __init__(self, name):
        super().__init__()
        self.name = name
        self.attention = nn.MultiheadAttention(4, 2, batch_first=True)
        self.first = nn.Linear(4, 4)
        self.second = nn.Linear(4, 4)
        self.unused = nn.Linear(4, 4)

    def forward(self, x):
        return ENDINGS[self.name](self, x)


@pytest.mark.parametrize("weightless", [False, True])
@pytest.mark.parametrize("name", ENDINGS)
def test_the_last_layer_is_the_one_that_autograd_finds(name, weightless):
    x = torch.ones(2, 4)
    expected = LastLayer(x, weightless=weightless)(Ending(name))
    assert weightless or "unused.weight" not in expected
    assert LastLayer(x, weightless=weightless, with_autograd=False)(Ending(name)) == expected


def test_a_method_with_gradients_refuses_a_float():
    experiment = experiment_of(*batches((4,)), model={"name": nn.Linear(4, CLASSES)})
    with pytest.raises(fedgen.SettingError, match="without a gradient"):
        Federation(experiment.replace(training={"compute_loss": negated_reward}))


@pytest.mark.parametrize(("last", "scale"), [(nn.Sigmoid(), "probabilities"), (nn.Identity(), "logits")])
def test_small_logits_are_told_from_probabilities_without_a_graph(last, scale):
    def compute_loss(model, batch):
        outputs = model(batch[0])[:, 0]
        return {"loss": outputs.mean(), "outputs": outputs, "targets": batch[1] % 2}

    layer = nn.Linear(4, 1)
    layer.load_state_dict({"weight": torch.full((1, 4), 0.01), "bias": torch.tensor([0.3])})
    model = Federation(spsa(nn.Sequential(layer, last), compute_loss=compute_loss)).learner.model
    assert model.findings.form.scale == scale


def test_the_ignored_target_is_found_without_a_graph():
    def compute_loss(model, batch):
        outputs = model(batch[0])
        return {"loss": cross_entropy(outputs, batch[1], ignore_index=1), "outputs": outputs, "targets": batch[1]}

    assert Federation(spsa(nn.Linear(4, CLASSES), compute_loss=compute_loss)).learner.model.findings.padding == 1


@pytest.mark.ci
@pytest.mark.parametrize(
    ("steps", "lr", "facts"), [(0, 0.01, []), (300, 0.2, ["worse than the given"]), (300, 20.0, ["diverged"])]
)
def test_a_run_that_harms_the_given_model_advises_a_lower_rate(steps, lr, facts, tmp_path):
    torch.manual_seed(0)
    clients = [(torch.randn(30, 4), torch.arange(30) % CLASSES) for _ in range(2)]
    pooled = [*map(torch.cat, zip(*clients, strict=True))]
    net = plain_fedavg(nn.Linear(4, CLASSES), [pooled], rounds=1, epochs=steps)
    result = fedgen.run(spsa(net, lr, (clients, pooled), rounds=10), tmp_path)
    assert (result.metrics["loss"] > result.initial_metrics["loss"]) == bool(facts)
    assert ("lower training.optimizer.lr" in result.message) == bool(facts)
    assert not missing(result.message, *facts)


@pytest.mark.release
def test_a_long_run_that_diverges_is_not_told_to_take_more_steps(tmp_path):
    result = fedgen.run(spsa("mlp", 5.0, rounds=100).replace(model={"hidden": [16, 16]}), tmp_path)
    assert not missing(result.message, "diverged", "lower training.optimizer.lr")
    assert "more steps" not in result.message


@pytest.mark.ci
@pytest.mark.parametrize("is_measured", [False, True])
def test_batch_norm_without_statistics_is_noted(is_measured, tmp_path):
    net = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, CLASSES))
    if is_measured:
        net(torch.randn(8, 4))
    assert ("BatchNorm" in notes_of(fedgen.run(spsa(net), tmp_path))) != is_measured
