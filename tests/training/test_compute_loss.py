"""`training.compute_loss`: a task that fedgen does not interpret, compared with plain PyTorch."""

import copy
import json
from dataclasses import dataclass

import own_task
import pytest
import torch
from messages import missing
from safetensors.torch import load_file, save_file
from sklearn.metrics import accuracy_score, roc_auc_score
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss

import fedgen
from fedgen import Experiment, SettingError
from fedgen.custom.device_transfer import to_device
from fedgen.federation import Federation
from fedgen.methods.sgd import LocalSgd

TASK = {
    "data": {"dataset": "own_task:sites", "collate": "own_task:collate"},
    "model": {"name": "own_task:Net"},
    "training": {"compute_loss": "own_task:compute_loss", "batch_size": 8},
    "federation": {"rounds": 2, "cohort": 1.0},
    "runtime": {"backend": "serial"},
    "tracking": {"report": False},
}


def task(**tables):
    return Experiment(**{name: TASK.get(name, {}) | tables.get(name, {}) for name in TASK | tables})


def trained(result):
    net = own_task.Net()
    net.load_state_dict(load_file(result.folder / "model.safetensors"))
    return net.eval()


def plain_scores(net, samples, batch_size):
    with torch.no_grad():
        loader = torch.utils.data.DataLoader(samples, batch_size, collate_fn=own_task.collate)
        results = [own_task.compute_loss(net, batch) for batch in loader]
    scores = {
        name: sum(float(each[name]) * len(each["targets"]) for each in results) / len(samples)
        for name in ("loss", "spread")
    }
    outputs, targets = (torch.cat([each[name] for each in results]) for name in ("outputs", "targets"))
    return {**scores, "auc": roc_auc_score(targets, outputs), "accuracy": accuracy_score(targets, outputs > 0)}


@pytest.mark.ci
def test_training_and_its_metrics_are_those_of_plain_fedavg(run_in, tmp_path):
    torch.manual_seed(0)
    net, sites = own_task.Net(), own_task.sites()["train"].values()
    save_file(net.state_dict(), tmp_path / "start.safetensors")
    training = {"batch_size": 32, "optimizer": {"name": "sgd", "lr": 0.5, "momentum": 0.5}, "epochs": 2}
    result = run_in(task(model={"weights": str(tmp_path / "start.safetensors")}, training=training))
    shares = [len(site) / sum(map(len, sites)) for site in sites]
    for record in result.records:
        clients, spread = [copy.deepcopy(net) for _ in sites], 0
        for client, site, share in zip(clients, sites, shares, strict=True):
            optimizer = torch.optim.SGD(client.parameters(), 0.5, 0.5)
            for _ in range(2):
                optimizer.zero_grad()
                (step := own_task.compute_loss(client, own_task.collate(site)))["loss"].backward()
                optimizer.step()
                spread += share * step["spread"].item() / 2
        states = [client.state_dict() for client in clients]
        net.load_state_dict(
            {key: sum(share * each[key] for share, each in zip(shares, states, strict=True)) for key in states[0]}
        )
        assert record.metrics["train_spread"] == pytest.approx(spread, rel=1e-4)
    torch.testing.assert_close(trained(result).state_dict(), net.state_dict())


@pytest.mark.ci
def test_held_out_metrics_are_those_of_a_data_loader(run_in, monkeypatch):
    monkeypatch.setattr("fedgen.federation.components.BLOCK", 12)  # which is no multiple of the batch size
    result = run_in(task(model={"metrics": ["auc", "accuracy"]}, training={"batch_size": 5}))
    net, data = trained(result), own_task.sites()
    for prefix, samples in (("", data["test"]["west"] + data["test"]["north"]), ("validation_", data["validation"])):
        for name, value in plain_scores(net, samples, 5).items():
            assert result.metrics[prefix + name] == pytest.approx(value, rel=1e-5)
    of_clients = [plain_scores(net, samples, 5)["spread"] for samples in data["test"].values()]
    assert result.metrics["client_spread"] == pytest.approx(sum(of_clients) / 2, rel=1e-5)
    assert result.saved_metrics["spread"] == pytest.approx(result.metrics["spread"])


def fit(model, loader, context):
    assert loader.dataset[0]["name"].startswith("case")
    optimizer = context.optimizer(model)
    for batch in loader:
        optimizer.zero_grad()
        own_task.compute_loss(model, batch)["loss"].backward()
        optimizer.step()


@pytest.mark.ci
def test_fit_gets_the_collated_batches(run_in):
    own, built_in = run_in(task(training={"fit": fit}), "own"), run_in(task(), "built-in")
    torch.testing.assert_close(trained(own).state_dict(), trained(built_in).state_dict())


def digits_loss(model, batch):
    return {"loss": cross_entropy(outputs := model(batch[0]), batch[1]), "outputs": outputs, "targets": batch[1]}


@pytest.mark.ci
def test_built_in_data_and_models_agree_with_the_standard_path(tiny, run_in):
    attacked = {"byzantine": {"attack": "label_flip", "clients": 3}}
    own = run_in(tiny(training={"compute_loss": digits_loss}, **attacked), "own")
    assert own.metrics == pytest.approx(run_in(tiny(**attacked), "standard").metrics, rel=1e-5)
    with pytest.raises(SettingError, match=r"result\.model"):
        own.predict(torch.zeros(1, 1, 8, 8))


def large_loss(model, batch):
    return 100 + cross_entropy(model(batch[0]), batch[1])


@pytest.mark.ci
def test_a_custom_loss_is_not_compared_with_that_of_a_constant_prediction(tiny, run_in):
    assert run_in(tiny(training={"compute_loss": large_loss})).message == ""


@pytest.mark.release
@pytest.mark.parametrize(
    "tables",
    [
        {"training": {"method": "fedrep"}, "federation": {"finetune_steps": 1}},
        {"training": {"method": {"name": "spsa", "samples": 2}}},
        {"training": {"method": "scaffold", "compression": "qsgd"}},
        {"federation": {"selection": "power_of_choice", "cohort": 2}},
        {"privacy": {"epsilon": 8.0, "noise": "repeatable"}},
        {"aggregation": {"rule": {"name": "fltrust", "root_samples": 4}}, "tracking": {"report": True}},
    ],
    ids=lambda tables: json.dumps(tables)[:50],
)
def test_a_gpu_gives_the_results_of_the_host(tables, gpu, run_in):
    training = tables.get("training", {})
    here, there = (
        run_in(task(**tables | {"training": training | {"device": device}}), device) for device in ("cpu", "cuda")
    )
    assert here.state == there.state == "completed"
    assert here.records[0].metrics["loss"] != here.metrics["loss"]
    assert there.metrics == pytest.approx(here.metrics, rel=1e-3, abs=1e-3)


@dataclass
class Graph:
    device: object = None

    def to(self, device):
        return Graph(device)


def test_every_object_with_a_to_method_is_moved():
    moved = to_device({"graphs": [Graph()], "pair": (torch.ones(1), "text")}, torch.device("meta"))
    assert moved["graphs"] == [Graph(torch.device("meta"))]
    assert (moved["pair"][0].is_meta, moved["pair"][1]) == (True, "text")


def pooled():
    return own_task.records(0, 100)


@pytest.mark.ci
def test_a_partition_by_label_calls_the_label_function():
    data = {"dataset": pooled, "clients": 4, "partition": {"name": "classes", "per_client": 1}}
    federation = Federation(task(data=data | {"label": own_task.label}))
    for shard in federation.shards:
        assert len({pooled()[number]["ill"] for number in federation.dataset.x[shard].tolist()}) == 1
    assert not {*federation.dataset.x.tolist()} & {*federation.dataset.test_x.tolist()}
    with pytest.raises(SettingError, match=r"data\.label"):
        Federation(task(data=data))
    assert task(data={"dataset": pooled}).data.partition.name == "iid"


READ = []


class Counted(torch.utils.data.Dataset):
    offset = 0.0

    def __len__(self):
        return 1000

    def __getitem__(self, number):
        READ.append(number)
        return torch.full((2,), number / 1000 + self.offset)


def many_clients():
    return {"train": [Counted() for _ in range(200)], "test": torch.utils.data.Subset(Counted(), range(16))}


def reconstruction(model, batch):
    return mse_loss(model(batch), batch)


def linear():
    return nn.Linear(2, 2)


@pytest.mark.ci
def test_only_the_samples_of_batches_are_read_and_changed_data_are_refused(run_in, monkeypatch):
    data = {"dataset": many_clients, "collate": None, "validation": 0}
    training = {"compute_loss": reconstruction, "steps": 1}
    monkeypatch.setattr("fedgen.server.run.resuming.code_changes.CHEAP_S", 0)  # as for samples that are slow to read
    monkeypatch.setattr("fedgen.server.run.resuming.code_changes.TRIAL_S", 0)
    READ.clear()
    result = run_in(task(data=data, model={"name": linear}, training=training, federation={"cohort": 2}))
    assert len(READ) < 200
    monkeypatch.setattr(Counted, "offset", 1.0)
    with pytest.raises(SettingError, match="has changed"):
        fedgen.resume(result.folder, rounds=3)


def per_sample(model, batch):
    return model(batch["series"])[0]


def detached(model, batch):
    return own_task.compute_loss(model, batch)["loss"].detach()


def only_loss(model, batch):
    return own_task.compute_loss(model, batch)["loss"]


def prefixed(model, batch):
    return {"loss": only_loss(model, batch), "train_size": 1}


def failing(model, batch):
    return batch["image"]


@pytest.mark.ci
@pytest.mark.parametrize(
    ("tables", "facts"),
    [
        ({"training": {"compute_loss": per_sample}}, ["scalar", "[8]", ".mean()"]),
        ({"training": {"compute_loss": detached}}, ["without a gradient"]),
        ({"training": {"compute_loss": prefixed}}, ["train_size", "prefix"]),
        ({"training": {"compute_loss": failing}}, ["test_compute_loss.py:", "KeyError"]),
        ({"training": {"compute_loss": own_task.label}}, ["(model, batch)"]),
        ({"training": {"compute_loss": only_loss}, "model": {"metrics": ["auc"]}}, ["auc", "outputs"]),
        ({"data": {"collate": None}}, ["data.collate"]),
        ({"model": {"name": "mlp"}}, ["mlp", "module:Class"]),
        ({"data": {"client_test": 0.2}}, ["data.client_test", "test set for each client"]),
        ({"data": {"standardise": True}}, ["data.standardise", "compute_loss"]),
        ({"byzantine": {"attack": "label_flip", "clients": 1}}, ["label_flip", "compute_loss"]),
        ({"privacy": {"epsilon": 1.0, "unit": "sample"}}, ["privacy.unit", "compute_loss"]),
        ({"training": {"micro_batch_size": 2}}, ["micro_batch_size", "whole batch"]),
    ],
)
def test_unsupported_settings_are_refused_before_training(tables, facts, tmp_path):
    with pytest.raises(SettingError) as refusal:
        fedgen.run(task(**tables), tmp_path / "run")
    assert not missing(str(refusal.value), *facts)
    assert not (tmp_path / "run").exists()


def sometimes(model, batch):
    return {"loss": only_loss(model, batch), **({"full": 1.0} if len(batch["ill"]) == 8 else {})}


@dataclass(frozen=True, kw_only=True)
class ReadsSamples(LocalSgd):
    def client_update(self, broadcast, block):
        assert block.x is not None


@pytest.mark.ci
@pytest.mark.parametrize(
    ("training", "fact"), [({"compute_loss": sometimes}, "same scalars"), ({"method": ReadsSamples}, "block.x")]
)
def test_a_broken_contract_fails_the_run(training, fact, run_in):
    with pytest.raises(fedgen.RunFailed, match=fact):
        run_in(task(training=training))


@pytest.mark.ci
def test_a_model_in_double_precision_is_refused_before_training(run_in):
    with pytest.raises(SettingError, match=r"torch.float64.* call .float\(\)"):
        run_in(task(model={"name": own_task.Net().double()}))


@pytest.mark.release
def test_stress_runs_attacks_on_updates_and_refuses_those_on_samples(tmp_path):
    experiment = task(byzantine={"clients": 1})
    result = fedgen.stress(experiment, out=tmp_path / "stress", rules=["median"], attacks=["sign_flip"], quick=True)
    assert "sign_flip" in str(result)
    with pytest.raises(SettingError, match="label_flip does not apply"):
        fedgen.stress(experiment, out=tmp_path / "refused", attacks=["label_flip"])


@pytest.mark.parametrize("method", ["sgd", "spsa"])
@pytest.mark.parametrize(
    ("score", "scale"),
    [
        (lambda logits: logits.softmax(1)[:, 1], "probabilities"),
        (lambda logits: logits.sigmoid().double()[:, 1], "probabilities"),
        (lambda logits: logits.softmax(1).unbind(1)[1], "probabilities"),
        (lambda logits: logits.softmax(1)[:, [1]], "probabilities"),
        (lambda logits: (logits.softmax(1) * logits / 100 + 0.3)[:, 1], "logits"),
    ],
    ids=["softmax", "sigmoid", "unbind", "index", "hidden softmax"],
)
def test_a_selection_of_probabilities_is_not_taken_for_logits(method, score, scale):
    def compute_loss(model, batch):
        logits, targets = model(batch[0]), batch[1] % 2
        return {"loss": cross_entropy(logits, targets), "outputs": score(logits), "targets": targets}

    net = nn.Sequential(nn.Flatten(), nn.Linear(64, 2))
    experiment = Experiment(model={"name": net}, training={"compute_loss": compute_loss, "method": method})
    assert Federation(experiment).learner.model.findings.form.scale == scale
