"""The memory plan against torch's CUDA allocator, and runs on a GPU with too little memory."""

import re

import pytest
import torch
from messages import missing
from on_gpus import completed, events, python
from torch import nn
from tracer import planned_gpu_bytes

import fedgen
from fedgen.machine.memory import without_garbage_collection
from fedgen.server.cli import main
from fedgen.server.experiment_file import dump
from fedgen.server.run.memory_report import WORKSPACE_BYTES


class Transformer(nn.Module):
    def __init__(self):
        super().__init__()
        layer = nn.TransformerEncoderLayer(128, 4, 256, dropout=0, batch_first=True)
        self.embedding, self.layers, self.head = nn.Linear(2, 128), nn.TransformerEncoder(layer, 2), nn.Linear(128, 10)

    def forward(self, x):
        return self.head(self.layers(self.embedding(x.reshape(-1, 32, 2))).mean(1))


LARGE = {"name": "mlp", "hidden": [1024, 1024]}
ALIE = {"attack": "alie", "clients": 4}


def private(model, batch_size, clients=4):
    return {
        "data": {"clients": clients},
        "model": model,
        "training": {"steps": 1, "batch_size": batch_size},
        "federation": {"rounds": 1},
        "privacy": {"epsilon": 5.0, "unit": "sample"},
    }


PLANNED = {
    "default": {"model": {"name": "mlp"}},
    "mean": {},
    "adam": {"training": {"optimizer": "adam"}},
    "torch_adam": {"training": {"optimizer": "torch.optim:AdamW"}},
    "krum": {"aggregation": {"rule": "krum", "f": 4}},
    "median": {"aggregation": {"rule": "median", "f": 4}},
    "mean_under_attack": {"byzantine": ALIE},
    "auto_under_attack": {"aggregation": {"rule": "auto", "f": 4}, "byzantine": ALIE},
    "gossip": {"data": {"clients": 16}, "federation": {"mode": "gossip"}},
    "unequal_clients": {
        "data": {"clients": 12, "partition": "quantity"},
        "model": {"name": "mlp", "hidden": [700, 700]},
        "training": {"steps": None, "batch_size": 32},
    },
    "cnn": {"model": {"name": "cnn", "padding": 1}, "training": {"batch_size": 64}},
    "resnet": {"data": {"clients": 2}, "model": {"name": "resnet", "depth": 8}, "training": {"batch_size": 512}},
    "dp_sgd": private({"name": "mlp", "hidden": [512, 512]}, 64),
    "dp_sgd_mostly_noise": private(LARGE, 1, clients=6),
    "dp_sgd_convolutional": private({"name": "resnet", "depth": 8, "norm": "group"}, 128, clients=8),
    "dp_sgd_transformer": private({"name": f"{__name__}:Transformer"}, 32),
}
IN_CI = ("default", "mean", "auto_under_attack", "dp_sgd", "dp_sgd_convolutional")


@pytest.fixture
def large(tiny):
    """large(**tables) -> 24 clients that train an MLP of 1.1 million weights on the GPU, with some keys changed."""
    base = {"data": {"clients": 24}, "training": {"device": "cuda", "steps": 2}, "federation": {"cohort": 1.0}}

    def make(model=LARGE, **tables):
        return tiny(model=model, **{name: base.get(name, {}) | tables.get(name, {}) for name in base | tables})

    return make


@pytest.mark.ci
@pytest.mark.release(only=["auto_under_attack", "dp_sgd"])
@pytest.mark.parametrize(
    "name", [name if name in IN_CI else pytest.param(name, marks=pytest.mark.release) for name in PLANNED]
)
def test_the_plan_is_within_a_quarter_of_the_allocated_peak(name, large, run_in, tmp_path, capsys, request):
    experiment = large(**PLANNED[name])
    (tmp_path / "e.toml").write_text(dump(experiment))
    assert main(["run", str(tmp_path / "e.toml"), "--check"]) == 0
    planned = planned_gpu_bytes(capsys.readouterr().out)
    before = request.getfixturevalue("empty_gpu")
    run_in(experiment)
    allocated = torch.cuda.max_memory_allocated() - before
    print(f"planned {planned / 1e6:.0f} MB, allocated {allocated / 1e6:.0f} MB")  # for docs/benchmarks/gpu.md, with -rP
    assert 0.75 * allocated - WORKSPACE_BYTES <= planned <= 1.25 * allocated


@pytest.mark.ci
def test_a_finished_run_frees_its_cuda_graphs_without_a_garbage_collection(large, run_in, request):
    run_in(large(data={"clients": 4}), "first")  # torch's lazy imports leave reference cycles in a process's first run
    empty_gpu = request.getfixturevalue("empty_gpu")
    with without_garbage_collection():
        run_in(large(data={"clients": 4}))
        torch._C._cuda_clearCublasWorkspaces()
        assert torch.cuda.memory_allocated() - empty_gpu < 2e6  # the model has 4.5 MB


def memory_notes(result):
    return [event["reason"] for event in events(result) if event["event"] == "memory"]


@pytest.mark.ci
@pytest.mark.parametrize(
    ("tables", "megabytes"),
    [
        ({"data": {"clients": 12}, "training": {"optimizer": "adam", "batch_size": 8, "block": 12}}, 256),
        (private({"name": "mlp", "hidden": [512, 512]}, 32), 400),
    ],
    ids=["adam", "dp_sgd"],
)
def test_fewer_clients_at_once_fit(tables, megabytes, large, run_in, limit_gpu):
    limit_gpu(megabytes)
    assert memory_notes(completed(run_in(large(**tables))))


@pytest.mark.ci
def test_the_sum_of_a_block_needs_no_float64_copies_of_its_updates(large, run_in, limit_gpu):
    limit_gpu(180)
    completed(run_in(large(data={"clients": 12}, federation={"rounds": 1})))


@pytest.mark.ci
def test_a_model_that_does_not_fit_is_named(large, run_in, limit_gpu):
    limit_gpu(30)
    with pytest.raises(fedgen.FedgenError, match=r"too little memory for the model's weights \(68.\d MB\).*smaller"):
        run_in(large({"name": "mlp", "hidden": [4096, 4096]}))


@pytest.mark.ci
def test_the_advice_after_an_error_in_fit_omits_tiny_uses(tiny, run_in, limit_gpu):
    def fit(model, loader, context):
        torch.empty(2**30, device=context.device)

    limit_gpu(200)
    with pytest.raises(fedgen.RunFailed) as failure:
        run_in(tiny(model={"name": "mlp"}, training={"device": "cuda", "fit": fit}))
    assert not missing(str(failure.value), "too little memory", "training.fit")
    assert not re.search(r"\d [kM]B", str(failure.value))


WASTEFUL = """
import torch


class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(64, 10)

    def forward(self, x):
        x = x.flatten(1)
        if self.training and x.is_cuda:
            total = torch.cuda.get_device_properties(x.device).total_memory
            torch.cuda.set_per_process_memory_fraction(250 * 2**20 / total, x.device)
            x = x[:, :, None].repeat(1, 1, 2**13).mean(2)  # 2 MiB per sample
        return super().forward(x)
"""


@pytest.mark.ci
def test_resume_accepts_the_smaller_batch_that_the_advice_names(tiny, run_in, user_module, limit_gpu):
    user_module("wasteful", WASTEFUL)
    with pytest.raises(fedgen.RunFailed, match=r"lower training\.batch_size") as failure:
        run_in(
            tiny(data={"clients": 4}, model={"name": "wasteful:Net"}, training={"device": "cuda", "batch_size": 128})
        )
    completed(fedgen.resume(failure.value.result.folder, overrides={"training.batch_size": 4}))


ON_RAY = """
data = { clients = 8, partition = "iid" }
model = { name = "wasteful:Net" }
training = { device = "cuda", engine = "vmap", steps = 1, batch_size = 16, block = 8 }
federation = { rounds = 2, cohort = 1.0 }
aggregation = { rule = "median" }
runtime = { backend = "ray", workers = 1 }
"""


@pytest.mark.release
def test_a_ray_worker_recovers_without_tracebacks(tmp_path):
    (tmp_path / "wasteful.py").write_text(WASTEFUL)
    (tmp_path / "e.toml").write_text(ON_RAY)
    output = python(tmp_path, "-m", "fedgen.server", "run", "e.toml")
    assert "too little memory" in output
    assert "Unhandled error" not in output
