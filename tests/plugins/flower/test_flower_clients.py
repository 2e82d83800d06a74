"""The method "flower": an unchanged ClientApp trains the clients."""

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, Error, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from paths import ROOT
from safetensors.torch import load_file

import fedgen
from fedgen.federation import Federation

modern, idle, unnamed = ClientApp(), ClientApp(), ClientApp()


def step_of(context, config):
    """Grows with the client's number and with the rounds that it remembers."""
    seen = context.state.setdefault("history", MetricRecord({"rounds": []}))
    seen["rounds"] = [*seen["rounds"], config["server-round"]]
    return context.run_config["step"] * (1 + context.node_config["partition-id"]) * sum(seen["rounds"])


@modern.train()
def train(message, context):
    step = step_of(context, message.content["config"]) + message.content["config"]["shift"]
    arrays = {name: value + step for name, value in message.content["arrays"].to_torch_state_dict().items()}
    metrics = MetricRecord({"num-examples": 1 + 2 * context.node_config["partition-id"]})
    return Message(RecordDict({"arrays": ArrayRecord(arrays), "metrics": metrics}), reply_to=message)


@unnamed.train()
def replies_with_a_list(message, context):
    reply = train(message, context)
    reply.content["arrays"] = ArrayRecord(reply.content["arrays"].to_numpy_ndarrays())
    return reply


@idle.train()
def forgets_the_metrics(message, context):
    return Message(RecordDict({"arrays": message.content["arrays"]}), reply_to=message)


partial = ClientApp()


@partial.train()
def replies_with_the_weights(message, context):
    if context.node_config["partition-id"] == 1:
        return Message(Error(0, "no data"), reply_to=message)
    weights = {"weight": message.content["arrays"].to_torch_state_dict()["weight"] * 0 + context.run_config["step"]}
    metrics = MetricRecord({"num-examples": 1, "group": int(message.metadata.group_id)})
    metrics[f"only_of_{context.node_id}"] = 1.0
    return Message(RecordDict({"arrays": ArrayRecord(weights), "metrics": metrics}), reply_to=message)


class Client(NumPyClient):
    def __init__(self, context):
        self.own = context

    def fit(self, parameters, config):
        step = step_of(self.own, config)
        return [array + step for array in parameters], 1 + 2 * self.own.node_config["partition-id"], {}


def client_fn(context):
    return Client(context).to_client()


legacy = ClientApp(client_fn)


class SendsMore(NumPyClient):
    def fit(self, parameters, config):
        return [*parameters, np.ones(2)], 1, {}


longer = ClientApp(lambda context: SendsMore().to_client())


def experiment(app="modern", step=0.125, **tables):
    method = {"name": "flower", "app": f"{__name__}:{app}", "run_config": {"step": step}, "config": {"shift": 0.0}}
    base = {
        "data": {"clients": 2},
        "model": {"name": "logistic"},
        "training": {"method": method},
        "federation": {"rounds": 2},
        "runtime": {"backend": "serial"},
        "tracking": {"report": False},
    }
    if "gossip" not in tables:
        base["federation"]["cohort"] = 1.0
    return fedgen.Experiment(**{name: base.get(name, {}) | tables.get(name, {}) for name in base | tables})


@pytest.mark.ci
@pytest.mark.parametrize("app", ["modern", "legacy", "unnamed"])
def test_updates_are_weighted_by_num_examples_and_state_is_kept(app, run_in):
    start, end = (
        load_file(run_in(experiment(app, step), str(step)).folder / "model.safetensors") for step in (0.0, 0.125)
    )
    expected = 0.125 * (1 * 1 + 3 * 2) / 4 * (1 + 3)
    torch.testing.assert_close({name: value - expected for name, value in end.items()}, start)


@pytest.mark.ci
def test_an_app_object_gives_the_run_of_its_import_path(run_in):
    by_path = experiment()
    method = {"name": "flower", **by_path.training.method.params, "app": modern}
    result = run_in(experiment(training={"method": method}), "object")
    assert result.sha256 == run_in(by_path, "path").sha256
    assert "does not mention" not in " ".join(result.warnings)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"byzantine": {"attack": "label_flip", "clients": 1}}, "poisons training data"),
        ({"privacy": {"epsilon": 5.0, "unit": "sample"}}, "'flower': .* every sample inside your code"),
        ({"aggregation": {"rule": "fltrust"}}, "trains on the server's samples"),
        ({"data": {"partition": "iid"}}, "loads and divides its own training data"),
        ({"training": {"batch_size": 8}}, "has its own training loop"),
        ({"virtual_time": {"step_s": 1.0}}, "step_s .* cannot count the steps"),
        ({"federation": {"selection": "power_of_choice"}}, "power_of_choice.* cannot compute losses"),
        ({"federation": {"selection": "by_size"}}, "by_size.* how many samples"),
        ({"app": "client_fn"}, "is not a flwr.clientapp.ClientApp"),
        ({"app": "longer"}, "replied with 3 arrays, and the model has 2"),
        ({"step": {"size": 1.0}}, "reads 'step' from its run config.*run_config"),
        ({"app": "idle"}, "a MetricRecord with 'num-examples'"),
    ],
)
def test_settings_that_cannot_reach_the_app_are_refused(arguments, message, run_in):
    with pytest.raises(fedgen.FedgenError, match=message):
        run_in(experiment(**arguments))


@pytest.mark.release
def test_the_clock_ignores_the_partition_that_the_app_does_not_use(run_in):
    result = run_in(experiment(virtual_time={"deadline_s": 1.5}))
    assert [(record.simulated_s, record.clients.late) for record in result.records] == [(1, 0), (2, 0)]


@pytest.mark.release
def test_the_example_learns_under_attack(tmp_path):
    assert fedgen.run(ROOT / "examples/flower_client.toml", tmp_path / "run").metrics["accuracy"] > 0.8


@pytest.mark.release
def test_the_report_omits_the_partition_that_the_app_does_not_use(run_in):
    page = run_in(experiment(tracking={"report": True})).report.read_text()
    assert "Each client" in page
    assert "Data partition" not in page
    assert ">samples<" not in page


def line():
    x = torch.randn(40, 3, generator=torch.Generator().manual_seed(0))
    return torch.utils.data.TensorDataset(x, x.sum(1))


@pytest.mark.ci
@pytest.mark.parametrize("data", [{"dataset": f"{__name__}:line"}, {"dataset": [line(), line()]}])
def test_a_partition_that_would_follow_from_the_data_is_not_refused(data, run_in):
    regression = experiment(data=data, model={"loss": "mean_squared_error"})
    with pytest.raises(fedgen.SettingError, match=r"data\.partition"):
        run_in(regression.replace(data={"partition": "iid"}))
    assert run_in(regression).state == "completed"


def half_frozen():
    module = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))
    module[1].bias.requires_grad_(False)
    return module


@pytest.mark.release
def test_an_app_that_changes_a_frozen_parameter_fails_the_run(run_in):
    with pytest.raises(fedgen.FedgenError, match=r"modern' changed the frozen parameter '1\.bias'"):
        run_in(experiment(model={"name": half_frozen}))


def numbers():
    x = torch.linspace(-1, 1, 240).view(80, 3)
    return torch.utils.data.TensorDataset(x, x.sum(1))


def with_buffer():
    module = torch.nn.Linear(3, 1)
    module.register_buffer("centre", torch.zeros(1))
    return module


@pytest.mark.release
def test_partial_replies_errors_and_metrics_with_more_clients_than_samples(run_in):
    model = {"name": with_buffer, "loss": "mean_squared_error", "metrics": []}
    result = run_in(experiment("partial", data={"dataset": numbers, "clients": 70}, model=model))
    assert [(each.clients.failed, each.metrics["train_group"]) for each in result.records] == [(1, 1), (1, 2)]
    torch.testing.assert_close(load_file(result.folder / "model.safetensors")["weight"], torch.full((1, 3), 0.125))
    assert "the buffers centre are discarded" in (result.folder / "events.jsonl").read_text()


@pytest.mark.release
def test_notes_name_unread_keys_and_the_evaluation_that_is_not_run():
    unread = "".join(reversed("etar_daernu"))  # no loaded test module may mention it
    method = {"name": "flower", "app": f"{__name__}:legacy", "run_config": {"step": 1.0, "solver": {unread: 0.1}}}
    keys, evaluation = Federation(experiment(training={"method": method})).method.notes()
    assert f"mention solver.{unread} of" in keys
    assert "no evaluate messages" in evaluation
