"""Custom losses, metrics, optimisers and schedules: their settings, and the notes on what does not train."""

import pytest
import torch
from messages import missing
from plain_fedavg import assert_same_state, cross_entropy_of, experiment_of, notes_of, plain_fedavg, samples
from torch import nn
from torch.nn import functional

import fedgen
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes

CLIENTS, TEST = samples()


def linear(inputs=4):
    torch.manual_seed(0)
    return nn.Linear(inputs, 3)


def notes_before(net, **tables):
    return "\n".join(notes(Federation(experiment_of(net, CLIENTS, TEST, **tables))))


class Cosine(nn.Module):
    def __init__(self):
        super().__init__()
        self.log_scale = nn.Parameter(torch.zeros(()))

    def forward(self, outputs, targets):
        return functional.cross_entropy(self.log_scale.exp() * outputs, targets, reduction="none")


@pytest.mark.ci
def test_the_parameters_of_a_loss_get_a_note_and_no_gradient(run_in):
    criterion = Cosine()
    training = {"compute_loss": lambda model, batch: criterion(model(batch[0]), batch[1]).mean()}
    result = run_in(experiment_of(linear(), CLIENTS, TEST, training=training))
    assert not missing(notes_of(result), "'criterion.log_scale'", "outside the model")
    assert criterion.log_scale.grad is None
    assert not missing(notes_before(linear(), model={"loss": criterion}), "log_scale'", "outside the model")


@pytest.mark.ci
def test_a_penalty_on_the_scripts_module_gets_a_note():
    net = linear()
    training = {"compute_loss": lambda model, batch: cross_entropy_of(model, batch) + net.weight.abs().sum()}
    assert "'net.weight'" in notes_before(net, training=training)


@pytest.mark.ci
def test_layers_in_a_plain_list_get_a_note():
    class Listed(nn.Linear):
        def __init__(self):
            super().__init__(4, 3)
            self.blocks = [nn.Linear(4, 4)]

        def forward(self, x):
            return super().forward(self.blocks[0](x))

    assert "'blocks[0].weight'" in notes_before(Listed())


@pytest.mark.ci
def test_the_input_of_a_gradient_penalty_is_no_parameter():
    def compute_loss(model, batch):
        loss = cross_entropy_of(model, [x := batch[0].requires_grad_(), batch[1]])
        return loss + torch.autograd.grad(loss, x, create_graph=True)[0].square().sum() if model.training else loss

    assert "outside" not in notes_before(linear(), training={"compute_loss": compute_loss})


@pytest.mark.parametrize("training", [{}, {"fit": lambda model, loader, context: None}])
def test_a_parameter_group_by_identity_gets_a_note(training):
    net = linear()

    def groups(parameters):
        return torch.optim.SGD([{"params": parameters[:1]}, {"params": [p for p in parameters if p is net.bias]}], 0.1)

    found = notes_before(net, training={"optimizer": groups, **training})
    assert not missing(found, "group 1 is empty", "leaves out 'bias'", "copies")


@pytest.mark.ci
def test_a_training_step_that_is_not_called_gets_a_note():
    class Lightning(nn.Linear):
        def training_step(self, batch, number):
            return cross_entropy_of(self, batch)

    assert not missing(notes_before(Lightning(4, 3)), "training_step", "training.compute_loss")
    training = {"compute_loss": lambda model, batch: model.training_step(batch, 0)}
    assert "training_step" not in notes_before(Lightning(4, 3), training=training)


@pytest.mark.ci
@pytest.mark.parametrize(("outputs", "expected"), [(1, (torch.float32, (1,))), (2, (torch.int64, ()))])
def test_a_loop_gets_a_column_of_labels_as_it_is_or_with_a_note(outputs, expected, run_in):
    seen = set()

    def fit(model, loader, context):
        seen.update((y.dtype, y.shape[1:]) for _, y in loader)

    *clients, test = [(x, (y[:, None] > 0).float()) for x, y in (*CLIENTS, TEST)]
    result = run_in(experiment_of(nn.Linear(4, outputs), clients, test, training={"fit": fit}))
    assert seen == {expected}
    assert ("gets each target as int64[]" in notes_of(result)) == (outputs == 2)


class Heads(nn.Module):
    """Uses its second head for batches of odd size if it `routes`, and otherwise never."""

    def __init__(self, routes):
        super().__init__()
        self.heads, self.routes = nn.ModuleList([nn.Linear(4, 3), nn.Linear(4, 3)]), routes

    def forward(self, x):
        return self.heads[len(x) % 2 if self.routes else 0](x)


def decaying(parameters):
    return torch.optim.Adam(parameters, lr=0.01, weight_decay=1e-4)


@pytest.mark.ci
@pytest.mark.parametrize(("engine", "routes"), [("auto", True), ("sequential", False), ("vmap", False)])
def test_an_optimiser_of_torch_skips_a_parameter_without_a_gradient(engine, routes, run_in):
    net = Heads(routes)
    result = run_in(experiment_of(net, CLIENTS, TEST, training={"optimizer": decaying, "engine": engine}))
    assert_same_state(result.model(), plain_fedavg(net, CLIENTS, optimizer=decaying))
    assert "weight decay" not in notes_of(result)


@pytest.mark.ci
def test_dp_sgd_skips_it_too(run_in):
    net = Heads(routes=False)
    tables = {"training": {"optimizer": decaying, "batch_size": 4}, "privacy": {"epsilon": 5.0, "unit": "sample"}}
    assert_same_state(run_in(experiment_of(net, CLIENTS, TEST, **tables)).model().heads[1], net.heads[1])


@pytest.mark.ci
def test_fedrep_skips_it_too(run_in):
    net = nn.Sequential(nn.Linear(4, 4), Heads(routes=False))
    result = run_in(experiment_of(net, CLIENTS, TEST, training={"optimizer": decaying, "method": "fedrep"}))
    assert_same_state(result.model()[1].heads[1], net[1].heads[1])


@pytest.mark.ci
def test_a_kept_optimiser_starts_each_parameter_at_its_first_gradient(run_in):
    net, (x, y) = Heads(routes=True), samples(sizes=(7,))[0][0]
    clients = [(x[:1].expand(7, -1), y[:1].expand(7))]  # the batches of 4 and 3 do not depend on the shuffling

    def momentum(parameters):
        return torch.optim.SGD(parameters, lr=0.1, momentum=0.9, dampening=0.5)

    training = {"optimizer": momentum, "keep_optimizer": True, "batch_size": 4, "epochs": 1}
    result = run_in(experiment_of(net, clients, TEST, training=training))
    optimizer = momentum(net.parameters())
    for size in (4, 3, 4, 3):
        optimizer.zero_grad()
        cross_entropy_of(net, [each[:size] for each in clients[0]]).backward()
        optimizer.step()
    assert_same_state(result.model(), net)


@pytest.mark.ci
def test_a_built_in_optimiser_decays_it_with_a_note(run_in):
    net = Heads(routes=False)
    result = run_in(experiment_of(net, CLIENTS, TEST, training={"optimizer": {"name": "sgd", "weight_decay": 0.5}}))
    assert (result.model().heads[1].weight - net.heads[1].weight).abs().max() > 0.01
    assert "weight decay" in notes_of(result)


def focal(outputs, targets, gamma: float = 0.0):
    losses = functional.cross_entropy(outputs, targets, reduction="none")
    return (1 - (-losses).exp()) ** gamma * losses


class Focal(nn.Module):
    def __init__(self, gamma=0.0):
        super().__init__()
        self.gamma = gamma

    def forward(self, outputs, targets):
        return focal(outputs, targets, self.gamma)


def top(outputs, targets, k=1):
    return (outputs.topk(k).indices == targets[:, None]).any(1).float()


top.lower_is_better = False
WEIGHTS = {"weight": [1.0, 2.0, 4.0], "label_smoothing": 0.1}


@pytest.mark.ci
@pytest.mark.parametrize(
    ("setting", "loss"),
    [
        ({"name": focal, "gamma": 2.0}, Focal(2.0)),
        ({"name": Focal, "gamma": 2.0}, Focal(2.0)),
        (
            {"name": "torch.nn:CrossEntropyLoss", **WEIGHTS},
            nn.CrossEntropyLoss(torch.tensor([1.0, 2, 4]), label_smoothing=0.1),
        ),
    ],
)
def test_a_loss_takes_settings(setting, loss, run_in):
    result = run_in(experiment_of(linear(), CLIENTS, TEST, model={"loss": setting}))
    assert_same_state(
        result.model(), plain_fedavg(linear(), CLIENTS, lambda net, batch: loss(net(batch[0]), batch[1]).mean())
    )


@pytest.mark.release
def test_a_setting_of_the_loss_can_be_swept(tmp_path):
    experiment = experiment_of(linear(), CLIENTS, TEST, model={"loss": focal})
    fedgen.sweep(experiment, grid={"model.loss.gamma": [0.0, 2.0]}, out=tmp_path / "study", runs_at_once=1)
    for gamma, folder in zip((0.0, 2.0), sorted((tmp_path / "study" / "runs").iterdir()), strict=True):
        result = fedgen.Result.open(folder)
        assert result.metrics["loss"] == pytest.approx(focal(result.model()(TEST[0]), TEST[1], gamma).mean().item())


def scaled_batch(items, scale=1.0):
    x, y = torch.utils.data.default_collate(items)
    return scale * x, y


def with_outputs(model, batch):
    return {"loss": cross_entropy_of(model, batch), "outputs": model(batch[0]), "targets": batch[1]}


@pytest.mark.ci
@pytest.mark.parametrize("has_task", [False, True])
def test_metrics_and_collate_take_settings(has_task, run_in):
    task = {"training": {"compute_loss": with_outputs}, "data": {"collate": {"name": scaled_batch, "scale": -2.0}}}
    metrics = [{"name": top, "k": 2}, {"name": top, "k": 3}]
    result = run_in(experiment_of(linear(), CLIENTS, TEST, model={"metrics": metrics}, **(task if has_task else {})))
    outputs = result.model()(TEST[0] * (-2 if has_task else 1))
    assert result.metrics[f"{__name__}:top_k_2"] == pytest.approx(top(outputs, TEST[1], 2).mean().item())
    assert result.metrics[f"{__name__}:top_k_3"] == 1
    assert result.metrics["loss"] == pytest.approx(functional.cross_entropy(outputs, TEST[1]).item())


@pytest.mark.parametrize(
    ("loss", "facts"),
    [
        ({"name": focal, "gama": 1.0}, ["model.loss.gama", "'gamma'"]),
        ({"name": focal, "gamma": "2"}, ["model.loss.gamma", "float"]),
        ({"name": Focal, "gama": 1.0}, ["model.loss", "gama", "gamma"]),
        ({"name": nn.CrossEntropyLoss, "gamma": 1.0}, ["model.loss", "gamma"]),
        ({"name": "cross_entropy", "gamma": 1.0}, ["model.loss", "gamma"]),
    ],
)
def test_an_unknown_setting_of_a_loss_is_refused(loss, facts):
    with pytest.raises(fedgen.SettingError) as error:
        Federation(experiment_of(linear(), CLIENTS, TEST, model={"loss": loss}))
    assert not missing(str(error.value), *facts)


def falling(round, planned_rounds, power=1):
    return (1 - round / planned_rounds) ** power


@pytest.mark.ci
def test_a_schedule_may_be_a_function_of_the_round(run_in):
    result = run_in(experiment_of(linear(), CLIENTS, TEST, training={"schedule": {"name": falling, "power": 2}}))
    assert_same_state(result.model(), plain_fedavg(linear(), CLIENTS, schedule=lambda round: (1, 0.25)[round]))


@pytest.mark.parametrize(
    ("schedule", "fact"), [(torch.optim.lr_scheduler.StepLR, "training.fit"), (lambda round: -1, "-1.0 for round 0")]
)
def test_other_schedules_are_refused(schedule, fact):
    with pytest.raises(fedgen.SettingError, match=fact):
        Federation(experiment_of(linear(), CLIENTS, TEST, training={"schedule": schedule}))


def texts(count):
    tokens = torch.randint(1, 5, (count, 7), generator=torch.Generator().manual_seed(count))
    return (tokens * (torch.arange(7) < torch.linspace(2, 7, count)[:, None]),)


def ignoring(model, batch):
    logits, targets = model(batch[0][:, :-1]), batch[0][:, 1:]
    loss = functional.cross_entropy(logits.transpose(1, 2), targets, ignore_index=0)
    return {"loss": loss, "outputs": logits, "targets": targets, "tokens": (targets != 0).sum()}


def masking(model, batch):
    result = ignoring(model, batch)
    losses = functional.cross_entropy(result["outputs"].transpose(1, 2), result["targets"], reduction="none")
    return result | {"loss": losses[result["targets"] != 0].mean()}


@pytest.mark.ci
@pytest.mark.parametrize(
    ("compute_loss", "ignored", "is_left_out", "note"),
    [
        (ignoring, "auto", True, "leave out the target 0"),
        (ignoring, "none", False, ""),
        (masking, "auto", False, "set model.ignored_target"),
        (masking, 0, True, ""),
    ],
)
def test_padding_can_be_left_out_and_the_loss_weighted_by_tokens(compute_loss, ignored, is_left_out, note, run_in):
    torch.manual_seed(0)
    model = {"metrics": ["perplexity"], "ignored_target": ignored}
    training = {"compute_loss": compute_loss, "batch_weight": "tokens", "batch_size": 4}
    result = run_in(experiment_of(nn.Embedding(5, 5), [texts(8), texts(6)], texts(10), model=model, training=training))
    loss = ignoring(result.model(), texts(10))["loss"]
    assert result.metrics["loss"] == pytest.approx(loss.item(), rel=1e-5)
    assert (result.metrics["perplexity"] == pytest.approx(loss.exp().item(), rel=1e-5)) == is_left_out
    assert note in notes_of(result)
    assert ("padding" in notes_of(result)) == bool(note)


@pytest.mark.ci
def test_the_ignore_index_of_another_loss_does_not_count():
    def compute_loss(model, batch):
        other = functional.cross_entropy(model(batch[0]), 2 - batch[1], ignore_index=0)
        return with_outputs(model, batch) | {"loss": other}

    assert "padding" not in notes_before(linear(), training={"compute_loss": compute_loss})


def test_a_batch_weight_must_be_a_scalar_of_the_result():
    with pytest.raises(fedgen.SettingError, match="batch_weight = 'tokens'"):
        notes_before(linear(), training={"compute_loss": with_outputs, "batch_weight": "tokens"})


@pytest.mark.ci
def test_a_requested_accuracy_that_cannot_be_computed_gets_a_note():
    training = {"compute_loss": cross_entropy_of}
    assert "accuracy cannot be computed" in notes_before(linear(), training=training, model={"metrics": ["accuracy"]})
    assert "accuracy" not in notes_before(linear(), training=training)


@pytest.mark.ci
def test_a_resumed_run_does_not_take_the_default_accuracy_for_a_request(tiny, tmp_path):
    for rounds in (1, 2):
        experiment = tiny(training={"compute_loss": cross_entropy_of}, federation={"rounds": rounds})
        fedgen.run(experiment, tmp_path / "run", resume=True)
    assert "accuracy cannot be computed" not in (tmp_path / "run/events.jsonl").read_text()


@pytest.mark.ci
def test_a_requested_metric_of_a_gan_gets_a_note(tiny):
    gan = {"name": "gan", "networks": "mlp", "metrics": ["auc"]}
    assert "'auc' cannot be computed" in " ".join(notes(Federation(tiny(model=gan, training={"method": "fedsyn"}))))


@pytest.mark.release
@pytest.mark.needs("ray")
def test_local_ray_workers_have_the_scripts_import_path(tmp_path, monkeypatch, run_in):
    (library := tmp_path / "library").mkdir()
    (library / "lab_on_the_path.py").write_text("import torch\n\nclass Net(torch.nn.Linear):\n    pass\n")
    monkeypatch.syspath_prepend(library)
    from lab_on_the_path import Net

    experiment = experiment_of(Net(4, 3), CLIENTS, TEST)
    on_ray = experiment.replace(runtime={"backend": "ray", "workers": 1})
    assert run_in(on_ray, "ray").sha256 == run_in(experiment).sha256
