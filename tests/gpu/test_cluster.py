"""A Ray cluster whose head, with the driver, has no GPU, and whose two other nodes have one each."""

import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import torch
from gpu_features import FEATURES, LARGE_MODELS, check_cpu_passes, check_gpu_memory, save_files
from on_gpus import X, Y, completed, custom, events, needs_two_gpus, net, process_without_gpu, seeing, train
from paths import HELPERS
from ports import free_port
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

import fedgen

pytestmark = [needs_two_gpus]


@contextmanager
def node(folder, address, variables, *arguments):
    """Run one Ray node. fedgen's `ray_start` keeps it from querying cloud metadata addresses."""
    command = [sys.executable, "-m", "fedgen.server.ray_start", "--block", f"--node-ip-address={address}"]
    command += ["--object-store-memory=200000000", *arguments]
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(HELPERS)]))
    # With Ray's default niceness, workers starve on a busy machine.
    variables = (
        {"RAY_AUTH_MODE": "disabled"}
        | os.environ
        | variables
        | {"PYTHONPATH": path, "PYTHONUNBUFFERED": "1", "RAY_worker_niceness": "0"}
    )
    log = Path(folder, f"{address}.log")
    with log.open("w") as output:
        process = subprocess.Popen(command, env=variables, stdout=output, stderr=subprocess.STDOUT)
    try:
        deadline = time.monotonic() + 180
        while "Ray runtime started" not in log.read_text():
            assert process.poll() is None, log.read_text()
            assert time.monotonic() < deadline, log.read_text()
            time.sleep(0.2)
        yield
    finally:
        process.terminate()
        process.wait()


@pytest.fixture(scope="module")
def on_head():
    """on_head(function) calls function(runtime) on the head, where `runtime` has the cluster's address."""
    port, token = free_port(), {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": os.urandom(16).hex()}
    address = f"127.0.0.2:{port}"

    def keep_workers():  # as in a sweep, since a new worker costs more than all of its runs
        from fedgen.server.pools.on_ray.ray_cluster import connect
        from fedgen.server.pools.on_ray.ray_workers import workers_kept

        del os.environ["EMULATED_GPUS"]  # which the helpers name, so that it would travel to the nodes
        sys.kept = ExitStack()
        sys.kept.callback(connect(address, 0).leave)
        sys.kept.enter_context(workers_kept())

    with ExitStack() as stack:
        folder = stack.enter_context(TemporaryDirectory(prefix="fg"))  # short, for Ray's sockets
        head = "--head", f"--port={port}", "--num-cpus=0", "--include-dashboard=false", f"--temp-dir={folder}/ray"
        stack.enter_context(node(folder, "127.0.0.2", token | seeing() | {"EMULATED_GPUS": "0"}, *head))
        for gpu in range(2):
            joining = "--num-cpus=1", f"--address={address}"
            stack.enter_context(node(folder, f"127.0.0.{3 + gpu}", token | seeing(gpu), *joining))
        call = stack.enter_context(process_without_gpu(**token))
        call(keep_workers)
        yield lambda function: call(function, {"backend": "ray", "address": address, "workers": 2})
        call(lambda: sys.kept.close())


COMMON = {
    "data": {"clients": 6, "partition": "iid"},
    "training": {"device": "cuda", "block": 3, "steps": 2, "batch_size": 16},
    "federation": {"rounds": 2, "cohort": 1.0, "evaluate_every": 1},
}
METHODS = {
    "fedsyn": {
        "model": {"name": "gan", "networks": {"name": "gaussian_residual", "channels": 4}, "latent": 8},
        "training": {"method": {"name": "fedsyn", "classifiers": ["knn"], "judged": 50}},
    },
    "ggeur": {"training": {"wrappers": [{"name": "ggeur", "target": 40, "start": "none"}]}},
    "gossip": {"federation": {"mode": "gossip"}, "aggregation": {"wrappers": ["variance_correction"]}},
    "flag": {"aggregation": {"rule": "flag", "f": 1}, "byzantine": {"attack": "alie", "clients": 1}},
    "spsa": {"training": {"method": {"name": "spsa", "eps": 0.01}, "steps": None, "optimizer": {"lr": 0.02}}},
}


def run_function(method, folder, has_report=False, **changes):
    """Return the function from a runtime to the folder of a run of the method that had all its workers."""
    tables = {"model": {"name": "mlp", "hidden": [8]}, "tracking": {"report": has_report}} | METHODS[method]
    tables = {name: COMMON.get(name, {}) | tables.get(name, {}) for name in COMMON | tables}

    def run(runtime):
        for attempt in range(3):  # on a busy machine, a run may begin before its second worker has started
            result = fedgen.run(fedgen.Experiment(**tables, runtime=runtime | changes), folder / str(attempt))
            counts = [event for event in events(result) if event["event"] == "workers" and "running" in event]
            if not counts or counts[-1]["running"] == counts[-1]["wanted"]:
                return completed(result).folder
        raise AssertionError("not all workers have started")

    return run


def list_report_items(result):
    file = result.folder / "exhibits.jsonl"  # which gossip and Flag do not write
    lines = file.read_text().splitlines() if file.exists() else []
    return [(item["round"], item["name"]) for item in map(json.loads, lines)]


@pytest.fixture(scope="module")
def on_one_gpu(tmp_path_factory):
    """on_one_gpu(method) returns the result of a run in this process."""

    @cache
    def run(method):
        run_in = run_function(method, tmp_path_factory.mktemp(method), has_report=True)
        return fedgen.Result.open(run_in({"backend": "serial"}))

    return run


@pytest.mark.ci
@pytest.mark.parametrize("transport", ["collective", "object_store"])
@pytest.mark.parametrize("method", METHODS)
def test_a_method_gives_the_result_and_the_report_of_one_gpu(method, transport, on_one_gpu, on_head, tmp_path):
    alone = on_one_gpu(method)
    result = fedgen.Result.open(on_head(run_function(method, tmp_path, has_report=True, transport=transport)))

    assert not [event for event in events(result) if event["event"] in ("retried", "exhibits_failed")]
    assert list_report_items(result) == list_report_items(alone)
    if transport == "collective":
        assert result.sha256 == alone.sha256
    else:  # the server's step runs on the head's CPU, which rounds differently
        saved, expected = (load_file(each.folder / "model.safetensors") for each in (result, alone))
        torch.testing.assert_close(saved, expected, rtol=1e-3, atol=1e-4)


@pytest.mark.ci
@pytest.mark.parametrize(
    "method", [name if name == "flag" else pytest.param(name, marks=pytest.mark.release) for name in METHODS]
)
def test_the_object_store_gives_one_hash_with_one_node_and_two(method, on_head, tmp_path):
    two, one = (on_head(run_function(method, tmp_path / str(workers), workers=workers)) for workers in (2, 1))
    assert fedgen.Result.open(one).sha256 == fedgen.Result.open(two).sha256


def loss_on_cluster(on_head, folder, tables, transport="object_store"):
    """Run the experiment of tables(), which is called on the head as the lines of a script would be."""

    def run(runtime):
        experiment = custom(**tables(), runtime=runtime | {"transport": transport})
        return completed(fedgen.run(experiment.replace(training={"block": 1}), folder / "cluster")).metrics["loss"]

    return on_head(run)


def keeping_bfloat16():
    def fit(model, loader, context):
        train(model, loader, context)
        context.state["logits"] = model(next(iter(loader))[0]).detach().mean(0)
        assert context.state["logits"].dtype == torch.bfloat16

    return {"training": {"precision": "bf16", "fit": fit}}


def module_with_bfloat16():
    class Mixed(nn.Module):
        def __init__(self):
            super().__init__()
            self.frozen, self.head = nn.Linear(8, 8).bfloat16().requires_grad_(False), nn.Linear(8, 2)

        def forward(self, x):
            return self.head(self.frozen(x.bfloat16()).float())

    torch.manual_seed(0)
    return {"model": {"name": Mixed()}}


def server_with_cuda():
    def server(model, replies, context):
        with torch.no_grad():
            model[0].bias += model(torch.randn(4, 8, device="cuda")).mean()

    return {"training": {"server": server}}


def compute_loss_with_cuda():
    return {"training": {"compute_loss": lambda model, batch: cross_entropy(model(batch[0].cuda()), batch[1].cuda())}}


def model_function_with_cuda():
    return {"model": {"name": lambda: net().cuda()}}


@pytest.mark.ci
@pytest.mark.release(
    unless=["keeping_bfloat16-object_store", "server_with_cuda-object_store", "server_with_cuda-collective"]
)
@pytest.mark.parametrize(
    ("tables", "transport"),
    [
        (keeping_bfloat16, "object_store"),
        (keeping_bfloat16, "collective"),
        (module_with_bfloat16, "object_store"),
        (server_with_cuda, "object_store"),
        (server_with_cuda, "collective"),
        (compute_loss_with_cuda, "object_store"),
        (model_function_with_cuda, "object_store"),
    ],
)
def test_custom_code_gives_the_loss_of_one_gpu(tables, transport, on_head, run_in, tmp_path):
    alone = completed(run_in(custom(**tables()))).metrics["loss"]
    assert loss_on_cluster(on_head, tmp_path, tables, transport) == pytest.approx(alone, abs=1e-4)


@pytest.mark.ci
@pytest.mark.release(only=["fit"])
@pytest.mark.parametrize("hook", ["fit", "compute_loss"])
def test_the_device_variable_of_the_head_works_or_is_explained(hook, on_head, tmp_path):
    def tables():
        device = "cuda" if torch.cuda.is_available() else "cpu"
        hooks = {
            "fit": lambda model, loader, context: train(model.to(device), loader, context),
            "compute_loss": lambda model, batch: cross_entropy(model(batch[0].to(device)), batch[1].to(device)),
        }
        return {"training": {hook: hooks[hook]}}

    try:
        outcome = loss_on_cluster(on_head, tmp_path, tables)
    except fedgen.FedgenError as error:
        outcome = str(error)
    assert isinstance(outcome, float) or ".device" in outcome


@pytest.mark.release
def test_the_head_passes_no_data_set_through_the_model(on_head, tmp_path):
    def tables():
        class Counting(nn.Linear):
            def forward(self, x):
                getattr(sys, "passed", []).append(len(x))  # only the head has the list
                return super().forward(x)

        sys.passed = []
        test = TensorDataset(X.repeat(50, 1), Y.repeat(50))
        return {"data": {"test": test}, "model": {"name": lambda: Counting(8, 2)}}

    loss_on_cluster(on_head, tmp_path, tables)
    assert on_head(lambda runtime: sum(sys.passed)) < 1000


@pytest.fixture(scope="module")
def files(tmp_path_factory, on_head):
    def end_workers(runtime):  # only a new worker begins to count its passes
        from fedgen.server.pools.on_ray.ray_workers import end_idle_workers

        end_idle_workers(sys.modules["ray"])

    on_head(end_workers)
    return save_files(tmp_path_factory.mktemp("models"))


@pytest.mark.release
@pytest.mark.parametrize(
    "feature",
    [name if name == "custom_encoder" else pytest.param(name, marks=pytest.mark.release) for name in FEATURES],
)
def test_a_cpu_gets_no_more_samples_in_a_larger_run(feature, files, on_head, tmp_path):
    on_head(partial(check_cpu_passes, feature, files, tmp_path))


@pytest.mark.release
@pytest.mark.parametrize("form", LARGE_MODELS)
def test_a_gpu_holds_a_pretrained_model_once(form, files, on_head, tmp_path):
    on_head(partial(check_gpu_memory, form, files, tmp_path))


@pytest.mark.ci
def test_a_nondeterministic_rule_gets_a_clear_note(on_head, tmp_path):
    def tables():
        return {"aggregation": {"rule": lambda updates, f: updates.mean(0) + 0 * updates.histc(4).sum()}}

    loss_on_cluster(on_head, tmp_path, tables, "collective")
    written = (tmp_path / "cluster/events.jsonl").read_text()
    [note] = [line for line in written.splitlines() if "deterministic GPU kernel" in line]
    assert "failed" not in note


@pytest.mark.ci
def test_a_kept_worker_forgets_the_notes_of_a_failed_run(on_head, tmp_path):
    def failing():
        def fit(model, loader, context):
            torch.ones(4, device=context.device).histc(4)
            raise ValueError("broken")

        return {"training": {"fit": fit}}

    with pytest.raises(fedgen.FedgenError, match="broken"):
        loss_on_cluster(on_head, tmp_path / "failed", failing)
    loss_on_cluster(on_head, tmp_path, dict)
    assert "deterministic GPU kernel" not in (tmp_path / "cluster/events.jsonl").read_text()
