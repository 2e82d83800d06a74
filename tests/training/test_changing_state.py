"""What training changes without a gradient reaches the global model, or a note or an error says that it does not."""

import copy
import re

import pytest
import torch
from messages import missing
from plain_fedavg import assert_same_state, cross_entropy_of, experiment_of, notes_of, plain_fedavg, samples
from torch import nn

import fedgen
from fedgen.federation import Federation

CLIENTS, TEST = samples()


class Centred(nn.Module):
    """Tracks the mean of its inputs, in one of several ways."""

    def __init__(self, how="in place"):
        super().__init__()
        self.linear, self.how = nn.Linear(4, 3), how
        self.key = {"running": "running_centre", "covariance": "covariance"}.get(how, "centre")
        self.register_buffer(self.key, torch.zeros(4, dtype=torch.float64 if how == "double" else torch.float32))

    def forward(self, x):
        centre = getattr(self, self.key)
        if self.training or self.how == "always":
            if self.how in ("replaced", "running"):
                setattr(self, self.key, 0.5 * centre - 0.5 * x.mean(0))
            else:
                centre.lerp_(-x.mean(0).to(centre), 0.5)
        return self.linear(x + getattr(self, self.key).float())


class MeanTeacher(nn.Module):
    """The teacher starts equal to its student, so that it changes only after a step."""

    def __init__(self, replaces=False):
        super().__init__()
        self.student, self.replaces = nn.Linear(4, 3), replaces
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)

    def forward(self, x):
        if not self.training:
            return self.teacher(x)
        for average, weight in zip(self.teacher.parameters(), self.student.parameters(), strict=True):
            if self.replaces:
                average.data = average.lerp(weight.data, 0.5)
            else:
                average.data.lerp_(weight.data, 0.5)
        return self.student(x)


class Observer(nn.Module):
    """Like a quantisation observer: infinite initial values, and an integer that belongs to them."""

    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(4, 3)
        self.register_buffer("lowest", torch.tensor([torch.inf, 1e30]))
        self.register_buffer("unseen", torch.tensor(-torch.inf))
        self.register_buffer("zero_point", torch.tensor(0))

    def forward(self, x):
        if self.training:
            self.lowest.copy_(torch.minimum(self.lowest, torch.stack([x.relu().min(), x.min()])))
            self.zero_point.copy_((-10 * self.lowest[1]).round())
        return self.linear(x + self.zero_point / 10)


class Periodic(nn.Linear):
    """Updates its centre in every tenth step."""

    def __init__(self):
        super().__init__(4, 3)
        self.register_buffer("centre", torch.zeros(4))
        self.register_buffer("steps", torch.tensor(0))

    def forward(self, x):
        if self.training and self.steps.add_(1) % 10 == 0:
            self.centre.copy_(x.mean(0))
        return super().forward(x - self.centre)


MODULES = {
    **{
        how: lambda how=how: Centred(how)
        for how in ("in place", "replaced", "running", "double", "covariance", "always")
    },
    "teacher": MeanTeacher,
    "replaced teacher": lambda: MeanTeacher(replaces=True),
    "observer": Observer,
}


def make(name):
    torch.manual_seed(0)
    return MODULES[name]()


def fit(model, loader, context):
    optimizer = context.optimizer(model)
    for _ in range(context.epochs):
        for batch in loader:
            optimizer.zero_grad()
            cross_entropy_of(model, batch).backward()
            optimizer.step()


PATHS = {
    "engine": {},
    "reference": {"engine": "reference"},
    "compute_loss": {"compute_loss": cross_entropy_of},
    "fit": {"fit": fit},
}


@pytest.mark.ci
@pytest.mark.release(unless=["teacher-compute_loss"])
@pytest.mark.parametrize(
    ("name", "path"),
    [
        *((name, "engine") for name in MODULES),
        *((name, path) for name in ("teacher", "observer") for path in [*PATHS][1:]),
    ],
)
def test_the_run_equals_fedavg_of_the_state_dict(name, path, run_in):
    net = make(name)
    result = run_in(experiment_of(net, CLIENTS, TEST, training=PATHS[path]))
    expected = plain_fedavg(net, CLIENTS)
    assert_same_state(result.model(), expected)
    assert result.metrics["loss"] == pytest.approx(cross_entropy_of(expected, TEST).item(), rel=1e-4)


@pytest.mark.ci
def test_a_module_that_counts_its_steps_gets_a_longer_trial(run_in):
    net = Periodic()
    result = run_in(experiment_of(net, CLIENTS, TEST, training={"epochs": 6}))
    assert_same_state(result.model(), plain_fedavg(net, CLIENTS, epochs=6))
    assert result.model().centre.all()


@pytest.mark.ci
def test_secure_aggregation_tells_zero_from_an_infinite_initial_value(run_in):
    trained = run_in(experiment_of(make("observer"), CLIENTS, TEST, privacy={"sums": "secure"})).model()
    assert (trained.lowest[0].item(), trained.unseen.item()) == pytest.approx((0, -torch.inf), abs=1e-5)


def test_an_integer_that_the_trial_leaves_unchanged_goes_with_its_layer():
    net = make("in place")
    net.register_buffer("zero_point", torch.tensor(0))
    net.register_buffer("mask", torch.ones(5, 5, dtype=torch.bool))
    assert Federation(experiment_of(net, CLIENTS, TEST)).learner.model.layout.statistics == {"centre", "zero_point"}


@pytest.mark.ci
def test_fedrep_refuses_a_teacher_as_its_head(run_in):
    with pytest.raises(fedgen.SettingError, match="last layer"):
        run_in(experiment_of(make("teacher"), CLIENTS, TEST, training={"method": "fedrep"}))


@pytest.mark.ci
def test_debug_mode_aggregates_them_without_a_trial(tmp_path):
    net = make("teacher")
    assert_same_state(
        fedgen.run(experiment_of(net, CLIENTS, TEST), tmp_path / "run", debug=True).model(), plain_fedavg(net, CLIENTS)
    )


@pytest.mark.release
def test_a_resumed_run_and_two_processes_give_the_same_hash(run_in):
    experiment = experiment_of(make("teacher"), CLIENTS, TEST, training={"block": 1})
    whole = run_in(experiment, "whole")
    half = run_in(experiment.replace(federation={"rounds": 1}), "half")
    assert fedgen.resume(half.folder, experiment=experiment).sha256 == whole.sha256
    assert run_in(experiment.replace(runtime={"backend": "processes", "workers": 2}), "two").sha256 == whole.sha256


@pytest.mark.ci
def test_the_model_of_a_peer_has_them_too(run_in):
    tables = {"federation": {"mode": "gossip"}, "gossip": {"topology": "complete"}, "training": PATHS["compute_loss"]}
    result = run_in(experiment_of(make("observer"), CLIENTS, TEST, **tables))
    peer = result.model(client=1)
    assert peer.lowest[1] < 0 < peer.zero_point
    assert peer.unseen == -torch.inf


@pytest.mark.ci
def test_a_robust_rule_takes_their_median(run_in):
    clients = [*CLIENTS[:2], (CLIENTS[2][0] + 100, CLIENTS[2][1])]
    tables = {"aggregation": {"rule": "median", "f": 1}, "federation": {"rounds": 1}}
    centre = run_in(experiment_of(make("in place"), clients, TEST, **tables)).model().centre
    torch.testing.assert_close(centre, torch.stack([-0.75 * x.mean(0) for x, _ in clients]).median(0).values)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("tables", "reason"),
    [
        ({"privacy": {"epsilon": 100.0}, "data": {"client_test": 0.0}}, "differential privacy"),
        ({"model": {"local_tensors": ["teacher.*"]}}, "model.local_tensors"),
    ],
)
def test_tensors_that_stay_with_the_client_get_a_note(tables, reason, run_in):
    net = make("teacher")
    result = run_in(experiment_of(net, CLIENTS, TEST, **tables))
    assert torch.equal(result.model().teacher.weight, net.teacher.weight)
    assert not missing(notes_of(result), "'teacher.weight'", "stay with each client", reason)


@pytest.mark.release
def test_a_client_keeps_its_local_tensors_between_rounds(run_in):
    net = make("in place")
    result = run_in(experiment_of(net, CLIENTS[:1], TEST, model={"local_tensors": ["centre"]}))
    assert_same_state(result.model().linear, plain_fedavg(net, CLIENTS[:1]).linear)


@pytest.mark.ci
def test_running_statistics_can_be_local_and_spectral_vectors_always_are():
    net = nn.Sequential(nn.utils.parametrizations.spectral_norm(nn.Linear(4, 3)), nn.BatchNorm1d(3))
    names = {"local_tensors": ["*running_var"], "aggregated_tensors": ["*._u"]}
    model = Federation(experiment_of(net, CLIENTS, TEST, model=names)).learner.model
    assert model.layout.statistics == {"1.running_mean"}
    assert {name.rpartition(".")[2] for name in model.client_buffers} == {
        "_u",
        "_v",
        "running_var",
        "num_batches_tracked",
    }


@pytest.mark.parametrize(("pattern", "advice"), [("center", "'centre'"), ("linear.wieght", "linear.weight")])
def test_a_name_that_matches_no_such_tensor_is_refused(pattern, advice):
    with pytest.raises(fedgen.SettingError) as error:
        Federation(experiment_of(make("in place"), CLIENTS, TEST, model={"local_tensors": [pattern]}))
    assert not missing(str(error.value), "model.local_tensors", pattern, advice)


class Late(nn.Module):
    """Changes something only on batches larger than those of the trial."""

    def __init__(self, what):
        super().__init__()
        self.linear, self.what, self.calls = nn.Linear(4, 3), what, 0
        self.register_buffer("buffer", torch.zeros(()))
        self.frozen = nn.Parameter(torch.zeros(()), requires_grad=False)

    def forward(self, x):
        if self.training and len(x) > 10 and x.isfinite().all():
            if self.what == "calls":
                self.calls += 1
            else:
                getattr(self, self.what).data += 1
        return self.linear(x + self.calls + self.buffer + self.frozen)


@pytest.mark.ci
@pytest.mark.release(unless=["frozen-reference"])
@pytest.mark.parametrize("path", ["engine", "reference", "fit"])
@pytest.mark.parametrize("what", ["buffer", "frozen"])
def test_a_change_that_the_trial_misses_ends_the_run_with_a_setting_that_helps(what, path, run_in):
    net = Late(what)
    with pytest.raises(fedgen.FedgenError, match=f"changed the .*'{what}'.*model.aggregated_tensors"):
        run_in(experiment_of(net, CLIENTS, TEST, training=PATHS[path]))
    listed = experiment_of(net, CLIENTS, TEST, training=PATHS[path], model={"aggregated_tensors": [what]})
    assert_same_state(run_in(listed, "listed").model(), plain_fedavg(net, CLIENTS))


@pytest.mark.ci
@pytest.mark.parametrize("path", ["engine", "compute_loss"])
def test_an_attribute_that_the_trial_misses_reaches_no_other_client(path, run_in):
    net = Late("calls")
    result = run_in(experiment_of(net, CLIENTS, TEST, training=PATHS[path]))
    assert_same_state(result.model(), plain_fedavg(net, CLIENTS))
    assert "attribute 'calls'" in notes_of(result)


class Counting(nn.Linear):
    def __init__(self):
        super().__init__(4, 3)
        self.steps = 0
        self.register_buffer("count", torch.tensor(0))

    def forward(self, x):
        self.steps += 1
        self.count += 1
        return super().forward(x)


@pytest.mark.ci
def test_a_step_counter_gets_a_note(run_in):
    notes = notes_of(run_in(experiment_of(Counting(), CLIENTS, TEST)))
    assert not missing(notes, "attribute 'steps'", "'count' stay with each client")


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.gru, self.norm = nn.GRU(1, 3, batch_first=True), nn.BatchNorm1d(3)
        self.head = nn.utils.spectral_norm(nn.Linear(3, 3))

    def forward(self, x):
        return self.head(self.norm(self.gru(x[..., None])[0][:, -1]))


@pytest.mark.ci
def test_the_layers_of_torch_get_no_note(run_in):
    assert not re.search("attribute|buffer", notes_of(run_in(experiment_of(Recurrent(), CLIENTS, TEST))))


class Growing(nn.Linear):
    def __init__(self):
        super().__init__(4, 3)
        self.register_buffer("ranges", torch.zeros(0))

    def forward(self, x):
        self.ranges = x.detach().amax(0)
        return super().forward(x)


def test_a_buffer_that_changes_its_shape_is_refused_before_the_run():
    with pytest.raises(fedgen.SettingError, match=r"'ranges' from \[0\] to \[4\]; call the module once"):
        Federation(experiment_of(Growing(), CLIENTS, TEST))


class OnDigits(nn.Linear):
    def __init__(self):
        super().__init__(64, 10)
        self.register_buffer("centre", torch.zeros(64))

    def forward(self, x):
        if self.training:
            self.centre.lerp_(x.flatten(1).mean(0), 0.5)
        return super().forward(x.flatten(1) - self.centre)


@pytest.mark.ci
def test_a_run_from_before_the_setting_resumes_with_its_buffers_on_the_clients(tiny, run_in):
    model = {"name": OnDigits, "aggregate_changes": False}
    whole = run_in(tiny(model=model, federation={"rounds": 3}), "whole")
    assert not whole.model().centre.any()
    folder = run_in(tiny(model=model), "old").folder
    for path in folder.glob("*.toml"):
        path.write_text(path.read_text().replace("aggregate_changes = false\n", ""))
    assert fedgen.resume(folder, rounds=3).sha256 == whole.sha256


class Constrained(nn.Linear):
    """Limits the norms of its weights in every pass, as EEGNet and `nn.Embedding(max_norm=...)` do."""

    def __init__(self, replaces):
        super().__init__(4, 3)
        self.replaces = replaces

    def forward(self, x):
        if self.replaces:
            self.weight.data = self.weight.data.renorm(2, 0, 0.1)
        else:
            self.weight.data.renorm_(2, 0, 0.1)
        return super().forward(x)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("replaces", "training"),
    [
        (False, {}),
        (False, PATHS["compute_loss"]),
        (True, {}),
        (True, {"optimizer": {"name": torch.optim.SGD, "lr": 0.1}}),
    ],
)
def test_a_constraint_on_trained_weights_acts_in_training_and_not_on_the_global_model(replaces, training, run_in):
    torch.manual_seed(0)
    net = Constrained(replaces)
    result = run_in(experiment_of(net, CLIENTS, TEST, training=training))
    assert_same_state(result.model(), plain_fedavg(net, CLIENTS))


@pytest.mark.release
def test_a_teacher_whose_batch_norm_is_frozen_gets_a_note_with_a_setting_that_helps(run_in):
    torch.manual_seed(0)
    net = MeanTeacher()
    net.student = nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3))
    net.teacher = copy.deepcopy(net.student).requires_grad_(False)

    def consistency(model, batch):
        return cross_entropy_of(model, batch) + (model(batch[0]) - model.teacher(batch[0])).square().mean()

    experiment = experiment_of(net, CLIENTS, TEST, training={"compute_loss": consistency})
    assert not missing(notes_of(run_in(experiment)), "'teacher.1'", "model.frozen_statistics = false")
    result = run_in(experiment.replace(model={"frozen_statistics": False}), "measured")
    assert "frozen_statistics" not in notes_of(result)
    assert_same_state(result.model(), plain_fedavg(net, CLIENTS, consistency))


@pytest.mark.ci
def test_a_loop_that_names_the_module_of_the_script_gets_a_note(run_in):
    net = nn.Linear(4, 3)

    def penalised(model, loader, context):
        net.weight.abs().sum().backward()
        fit(model, loader, context)

    result = run_in(experiment_of(net, CLIENTS, TEST, training={"fit": penalised}))
    assert not missing(notes_of(result), "training.fit", "'net.weight'")
    assert not notes_of(run_in(experiment_of(net, CLIENTS, TEST, training={"fit": fit}), "plain"))


def test_the_refusal_of_a_loss_with_state_names_the_loss():
    centred = Centred()

    def loss(model, batch):
        centred(batch[0])
        return cross_entropy_of(model, (batch[0] + centred.centre, batch[1]))

    with pytest.raises(fedgen.SettingError, match="not in the loss"):
        Federation(experiment_of(nn.Linear(4, 3), CLIENTS, TEST, training={"compute_loss": loss}))
