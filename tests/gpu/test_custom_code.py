"""Ordinary GPU code in models, losses, data, `fit` and optimisers gives the results of the CPU."""

from collections import UserDict
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
import torch
from on_gpus import X, Y, completed, custom, data, needs_emulator, net, notes, train
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import fedgen
from fedgen.machine.random_generator import drawing_on_host
from fedgen.server.doctor.gpu import distance

CASES = {}
"""Name -> function that returns the tables of an experiment, as a script would write them for a device."""


def case(function):
    CASES[function.__name__] = function
    return function


@case
def batch_moved_in_compute_loss(device):
    def compute_loss(model, batch):
        return cross_entropy(model(batch[0].to(device)), batch[1].to(device))

    return {"training": {"compute_loss": compute_loss}}


@case
def criterion_with_weights_in_compute_loss(device):
    criterion = nn.CrossEntropyLoss(torch.tensor([1.0, 3.0])).to(device)
    return {"training": {"compute_loss": lambda model, batch: criterion(model(batch[0]), batch[1])}}


@case
def criterion_with_weights_as_loss(device):
    return {"model": {"name": net, "loss": nn.CrossEntropyLoss(torch.tensor([1.0, 3.0])).to(device)}}


@case
def tensor_made_in_forward(device):
    class Shifted(nn.Linear):
        def forward(self, x):
            return super().forward(x + torch.ones(8, device=device))

    return {"model": {"name": lambda: Shifted(8, 2)}}


@case
def plain_attribute(device):
    class Scaled(nn.Linear):
        def __init__(self):
            super().__init__(8, 2)
            self.scale = torch.full((8,), 0.5).to(device)

        def forward(self, x):
            return super().forward(x * self.scale)

    return {"model": {"name": Scaled}}


@case
def model_function_that_moves_its_module(device):
    return {"model": {"name": lambda: net().to(device)}}


@case
def data_parallel(device):
    torch.manual_seed(0)
    return {"model": {"name": nn.DataParallel(net().cuda(), [0]) if device == "cuda" else net()}}


@case
def data_on_the_device(device):
    return {"data": data(X.to(device), Y.to(device))}


@case
def data_on_the_device_with_compute_loss(device):
    return data_on_the_device(device) | batch_moved_in_compute_loss(device)


class DictBatch(dict):
    pass


@dataclass
class DataclassBatch:
    x: torch.Tensor
    y: torch.Tensor


def batches_in(container):
    def collate(samples):
        x, y = map(torch.stack, zip(*samples, strict=True))
        return container(x=x, y=y)

    def compute_loss(model, batch):
        fields = vars(batch) if container in (DataclassBatch, SimpleNamespace) else batch
        return cross_entropy(model(fields["x"]), fields["y"])

    return lambda device: {"data": {"collate": collate}, "training": {"compute_loss": compute_loss}}


CASES |= {
    f"batch_in_{kind.__name__}": batches_in(kind) for kind in (DictBatch, UserDict, DataclassBatch, SimpleNamespace)
}


@case
def fit_ends_on_the_host(device):
    def fit(model, loader, context):
        train(model.to(device), loader, context)
        model.cpu()

    return {"training": {"fit": fit}}


def fit_with_loader(**options):
    def fit(model, loader, context):
        train(model, DataLoader(loader.dataset, 16, **options), context)

    return lambda device: {"training": {"fit": fit}}


CASES |= {"pinned_loader": fit_with_loader(pin_memory=True), "loader_with_workers": fit_with_loader(num_workers=1)}


@case
def state_on_both_devices(device):
    def fit(model, loader, context):
        seen = sum(torch.bincount(y.cpu(), minlength=2) for _, y in loader).float()
        context.state["host"] = context.state.get("host", 0) + seen
        context.state["device"] = context.state.get("device", 0) + seen.to(device)
        train(model, loader, context)

    return {"training": {"fit": fit}}


class Tempered(nn.Module):
    def __init__(self):
        super().__init__()
        self.net, self.temperature = net(), nn.Parameter(torch.tensor(1.0))

    def forward(self, x):
        return self.net(x) / self.temperature


def optimizing(optimizer, only_on_gpu=None, **options):
    def tables(device):
        chosen = {"name": optimizer, "lr": 0.01, **options, **(only_on_gpu or {} if device == "cuda" else {})}
        return {"model": {"name": Tempered}, "training": {"optimizer": chosen, "keep_optimizer": True}}

    return tables


CASES |= {
    "scalar_with_adam": optimizing(torch.optim.Adam),
    "scalar_with_rmsprop": optimizing(torch.optim.RMSprop),
    "scalar_with_momentum": optimizing(torch.optim.SGD, momentum=0.9),
    "fused_optimizer": optimizing(torch.optim.AdamW, fused=True),
    "capturable_optimizer": optimizing(torch.optim.Adam, {"capturable": True}),
}


@case
def rule_selects_clients_by_a_mask(device):
    def rule(updates, f, clients):
        assert len(clients[updates.norm(dim=1) > 0]) == len(updates)
        return updates.mean(0)

    return {"aggregation": {"rule": rule}}


@pytest.mark.ci
@pytest.mark.filterwarnings("ignore:.*running without CUDA graph capture")
@pytest.mark.parametrize("name", CASES)
def test_the_gpu_gives_the_loss_of_the_cpu(name, run_in):
    cpu, gpu = (completed(run_in(custom(device, **CASES[name](device)), device)) for device in ("cpu", "cuda"))
    assert gpu.metrics["loss"] == pytest.approx(cpu.metrics["loss"], abs=1e-4)


@pytest.mark.ci
def test_fit_may_use_the_gpu_in_a_run_on_the_cpu(run_in):
    def fit_on(device):
        return {"fit": lambda model, loader, context: train(model.to(device), loader, context)}

    cpu, gpu = (completed(run_in(custom("cpu", training=fit_on(device)), device)) for device in ("cpu", "cuda"))
    assert gpu.metrics["loss"] == pytest.approx(cpu.metrics["loss"], abs=1e-4)


@pytest.mark.ci
def test_outputs_and_targets_may_be_on_different_devices(run_in):
    def compute_loss(model, batch):
        outputs = model(batch[0])
        return {"loss": cross_entropy(outputs, batch[1]), "outputs": outputs, "targets": batch[1].cpu()}

    cpu, gpu = (run_in(custom(device, training={"compute_loss": compute_loss}), device) for device in ("cpu", "cuda"))
    assert gpu.metrics["accuracy"] == pytest.approx(cpu.metrics["accuracy"])


@pytest.mark.ci
def test_an_error_about_two_devices_names_the_fix(run_in):
    def fit(model, loader, context):
        model(torch.zeros(1, 8))

    with pytest.raises(fedgen.FedgenError, match=r"context\.device"):
        run_in(custom(training={"fit": fit}))


@pytest.mark.ci
def test_the_trial_costs_a_few_batches(tiny, run_in):
    samples = []

    class Counting(nn.Linear):
        def forward(self, x):
            samples.append(len(x) * self.training)
            return super().forward(x.flatten(1)).tanh()

    training = {"device": "cuda", "batch_size": 256}
    completed(run_in(tiny(data={"clients": 4}, model={"name": lambda: Counting(64, 10)}, training=training)))
    assert sum(samples) <= 12 * 256


@pytest.mark.ci
@pytest.mark.release(only=["True"])
@needs_emulator
@pytest.mark.parametrize("has_compute_loss", [False, True])
def test_a_step_of_a_torch_optimizer_waits_no_more_than_a_plain_loop(has_compute_loss, run_in):
    """A plain loop waits twice, to copy x and y. The model has 20 parameter tensors."""
    from emulated_kernels import counters

    training = {"batch_size": 4, "optimizer": {"name": torch.optim.Adam, "lr": 0.01}}
    training |= batch_moved_in_compute_loss("cuda")["training"] if has_compute_loss else {}

    def deep():
        return nn.Sequential(*(nn.Linear(8, 8) for _ in range(9)), nn.Linear(8, 2))

    def waits(steps, name):
        samples = {"train": {"a": TensorDataset(X[: 4 * steps], Y[: 4 * steps])}}
        before = counters()["waits"]
        run_in(custom(data=samples, model={"name": deep}, training=training, federation={"rounds": 1}), name)
        return counters()["waits"] - before

    waits(4, "warm-up")
    assert (waits(12, "long") - waits(4, "short")) / 8 <= 2


@pytest.mark.ci
def test_a_module_on_the_gpu_gets_a_note_in_a_run_on_the_cpu(tiny, run_in):
    result = run_in(tiny(model={"name": nn.Sequential(nn.Flatten(), nn.Linear(64, 10)).cuda()}))
    assert sum("training.device" in note for note in notes(result)) == 1


@pytest.mark.ci
@needs_emulator
def test_bfloat16_leaves_the_loss_in_float32_on_both_devices(run_in):
    cpu, gpu = (run_in(custom(device, training={"precision": "bf16"}), device) for device in ("cpu", "cuda"))
    assert gpu.metrics["train_loss"] == pytest.approx(cpu.metrics["train_loss"], abs=2e-4)


@pytest.mark.release
@pytest.mark.usefixtures("brief_features")
def test_private_fedsyn_agrees_with_the_cpu_at_one_block_size(tiny, run_in):
    """The repeatable random numbers of DP-SGD depend on the blocks, and "auto" chooses larger ones for a GPU."""
    method = {"name": "fedsyn", "judged": 50, "classifiers": ["knn"]}
    tables = {
        "model": {"name": "gan", "latent": 8},
        "privacy": {"epsilon": 8.0, "unit": "sample", "noise": "repeatable"},
    }
    with drawing_on_host():
        cpu, gpu = (
            run_in(tiny(**tables, training={"device": device, "method": method, "block": 2}), device)
            for device in ("cpu", "cuda")
        )
    assert distance(gpu, cpu) < 1e-4
