"""training.device: what is on a GPU stays there, and what is of the host is brought to it."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pretended
import pytest
import torch
from cases import in_ci
from torch import Tensor

import fedgen.server.pools.on_ray.ray_cluster
import fedgen.server.run.backend
from fedgen import registry
from fedgen.aggregation.base import BaseRule
from fedgen.contracts import Aggregation, Context, Rows
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.machine.device import HOST, device_of, on_host
from fedgen.server.run.backend import backend_of
from fedgen.server.run.result import Result, RunFailed
from fedgen.server.run.start import resume, run
from fedgen.server.store.checkpoint import load_newest
from fedgen.settings.experiment import Experiment

RunIn = Callable[..., Result]
Tiny = Callable[..., Experiment]
Both = Callable[..., tuple[Result, Result]]


def test_the_mock_gpu_refuses_host_tensors(gpu: torch.device) -> None:
    there, here = torch.ones(3, device=gpu), torch.ones(3)
    assert there.device == gpu
    assert on_host(there).device == HOST
    with pytest.raises(RuntimeError, match="one device"):
        there + here
    with pytest.raises(RuntimeError, match="numpy"):
        there.numpy()
    there.add_(1)
    assert there.tolist() == [2, 2, 2]


STAR: dict[str, dict[str, Any]] = {
    "aggregation": {"f": 1},
    "byzantine": {"clients": 3},
    "federation": {"cohort": 8},
    "data": {"validation": 0.2},
}


@pytest.mark.ci
@pytest.mark.release(unless=["pretended-sgd-sequential", "pretended-sgd-reference", "pretended-adam-vmap"])
@pytest.mark.parametrize("engine", ["sequential", "vmap", "reference"])
@pytest.mark.parametrize("optimizer", ["sgd", "adam"])
def test_engines_and_optimizers_train_on_the_gpu(engine: str, optimizer: str, on_both: Both) -> None:
    chosen = {"name": optimizer, **({"momentum": 0.9} if optimizer == "sgd" else {})}
    training = {"engine": engine, "optimizer": chosen, "keep_optimizer": True, "clip_norm": 1.0, "proximal": 0.1}
    on_both(training={**training, "steps": 3})


@pytest.mark.ci
@pytest.mark.parametrize(
    "method",
    in_ci(
        sorted(set(registry.members("method")) - {"flower", "flower_app", "marginals", "question"}), "sgd", "scaffold"
    ),
)
def test_methods_run_on_the_gpu(method: str, on_both: Both) -> None:
    gan = {"name": "gan", "networks": {"name": "mlp", "hidden": [8]}, "augment": ["affine", "cutout"]}
    declared = registry.declared_class("method", method)
    model = gan if declared.traits.alternating else {"name": "mlp", "hidden": [8], "norm": "layer"}
    local = {"wrappers": ["worker_momentum"]} if declared.traits.gradients else {"steps": None}
    if method in ("local", "exact_diffusion"):  # which refuse that wrapper
        local = {}
    mode = "gossip" if method == "exact_diffusion" else "star"
    on_both(model=model, training={"method": method, **local}, federation={"mode": mode})


@pytest.mark.ci
@pytest.mark.release(unless=["pretended-scaffold-participant"])
@pytest.mark.parametrize("unit", ["participant", "sample"])
@pytest.mark.parametrize("method", in_ci(["scaffold", "servergen"], "scaffold"))
def test_noise_for_privacy_is_added_on_the_gpu(method: str, unit: str, on_both: Both) -> None:
    gan = {"name": "gan", "networks": {"name": "mlp", "hidden": [8]}}
    privacy = {"epsilon": 50.0, "unit": unit, "noise": "repeatable"}
    model = gan if method == "servergen" else {"name": "logistic"}
    evaluation = {"classifiers": ["knn"], "judged": 200} if method == "servergen" else {}
    on_both(model=model, training={"method": {"name": method, **evaluation}, "engine": "vmap"}, privacy=privacy)


@pytest.mark.ci
@pytest.mark.release(only=["pretended-adagrad", "pretended-sgd", "pretended-yogi"])
@pytest.mark.parametrize("optimizer", list(registry.members("server_optimizer")))
def test_server_optimizers_run_on_the_gpu(optimizer: str, on_both: Both) -> None:
    on_both(federation={"server_optimizer": optimizer})


@pytest.mark.ci
@pytest.mark.release(unless=["pretended-cge", "pretended-learned_weights"])
@pytest.mark.parametrize("rule", list(registry.members("rule")))
def test_rules_run_on_the_gpu(rule: str, on_both: Both) -> None:
    on_both(**(STAR | {"aggregation": {"f": 1, "rule": rule}}))


@dataclass(frozen=True, kw_only=True)
class WithNumpy(BaseRule):
    """The mean, by numpy; `host` is a field so that both can be tried."""

    host: bool = True

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        last = context.memory.get("last", context.reference * 0)
        mean = torch.from_numpy(updates.collect().numpy().mean(0)) + 0 * last
        return Aggregation(mean, memory={"last": mean})


@pytest.mark.ci
def test_a_host_rule_gets_copies_and_a_gpu_rule_may_not_use_numpy(
    tiny: Tiny, run_in: RunIn, on_both: Both, registered: Callable[..., Any]
) -> None:
    registered("rule", "with_numpy")(WithNumpy)
    on_both(aggregation={"rule": "with_numpy"})
    on_gpu = tiny(aggregation={"rule": {"name": "with_numpy", "host": False}}, training={"device": "cuda"})
    with pytest.raises(RunFailed, match="numpy"):
        run_in(on_gpu, "without")


@pytest.mark.ci
@pytest.mark.release(unless=["pretended-arc"])
@pytest.mark.parametrize("wrapper", sorted(set(registry.members("rule_wrapper")) - {"delta_sum"}))
def test_rule_wrappers_run_on_the_gpu(wrapper: str, on_both: Both) -> None:
    on_both(**(STAR | {"aggregation": {"f": 1, "rule": "median", "wrappers": [wrapper]}}))


CREATING: tuple[str, ...] = ("constrained_backdoor", "poisoned_fl")
CREATING += ("alie", "augmented", "backdoor", "forged", "free_rider", "gaussian", "label_flip", "mimic", "min_max")
"""Attacks that create tensors, gather rows, or change data or bytes; the others compute with what they are given."""


@pytest.mark.ci
@pytest.mark.release(unless=["pretended-label_flip"])
@pytest.mark.parametrize("attack", in_ci(registry.members("attack"), *CREATING))
def test_attacks_run_on_the_gpu(attack: str, on_both: Both) -> None:
    tables = STAR | {"aggregation": {"f": 1, "rule": "median"}, "byzantine": {"clients": 3, "attack": attack}}
    on_both(**tables)


@pytest.mark.release
def test_ggeur_runs_on_the_gpu(on_both: Both) -> None:
    wrapper = {"name": "ggeur", "prototypes": 2, "target": 20, "minimum_count": 2}
    on_both(training={"wrappers": [wrapper]}, tracking={"report": False})


@pytest.mark.ci
@pytest.mark.parametrize(
    "model", [{"name": "cnn", "padding": 1}, {"name": "mlp", "dropout": 0.1}, {"name": "mlp", "norm": "batch"}]
)
def test_models_run_on_the_gpu(model: dict[str, Any], on_both: Both) -> None:
    on_both(draws="dropout" in model, model=model)


@pytest.mark.ci
def test_checkpoints_hold_host_tensors_and_a_run_resumes_from_them(
    tiny: Tiny, run_in: RunIn, gpu: torch.device
) -> None:

    tables: dict[str, dict[str, Any]] = {
        "training": {"method": "scaffold", "engine": "sequential", "device": "cuda"},
        "federation": {"rounds": 2, "cohort": 4, "server_optimizer": "adam"},
    }
    whole = run_in(tiny(**tables | {"federation": {**tables["federation"], "rounds": 4}}), "whole")
    half = run_in(tiny(**tables), "half")
    loaded = load_newest(half.folder)
    assert loaded is not None
    assert {each.device for each in loaded[0].tensors().values()} == {HOST}
    assert resume(half.folder, rounds=4).sha256 == whole.sha256


@pytest.mark.ci
def test_samples_rows_and_models_are_on_the_device(tiny: Tiny, gpu: torch.device) -> None:
    federation = Federation(tiny(training={"device": "cuda"}))
    clients = federation.cohort(0, everyone=False)[0]
    state = federation.method.initial_state(0)
    block = federation.block(clients, state["model"], {}, 0)
    assert {each.device for each in (state["model"], block.start, block.x, block.y, block.mask)} == {gpu}
    assert {block.clients.device, block.counts.device} == {HOST}
    assert federation.evaluations[0].x.device == gpu
    assert federation.engine == "vmap"


@pytest.mark.ci
def test_replicas_begin_on_the_gpu_as_on_the_host(tiny: Tiny, gpu: torch.device) -> None:
    here, there = (Federation(tiny(training={"device": name})).method.initial_state(3) for name in ("cpu", "cuda"))
    assert torch.equal(here["model"], on_host(there["model"]))


@pytest.mark.skipif(torch.cuda.is_available(), reason="is of machines without a GPU")
def test_a_gpu_that_is_not_there_is_refused_with_the_fix(tiny: Tiny) -> None:
    with pytest.raises(SettingError, match=r'^training\.device = "cuda": .*torch sees none here.*"cpu"'):
        Federation(tiny(training={"device": "cuda"}))
    assert device_of("cpu") == HOST


@pytest.mark.ci
def test_the_stacked_engine_is_refused_on_a_gpu(tiny: Tiny, gpu: torch.device) -> None:
    with pytest.raises(SettingError, match=r'"stacked" .* training.device = "cuda.* on the CPU.*"auto"'):
        Federation(tiny(training={"device": "cuda", "engine": "stacked"}))


@pytest.mark.ci
def test_a_gpu_trains_the_clients_of_larger_models_at_once(tiny: Tiny, gpu: torch.device) -> None:
    model = {"name": "mlp", "hidden": [1000, 1000]}
    engines = [Federation(tiny(model=model, training={"device": device})).engine for device in ("cpu", "cuda")]
    assert engines == ["deferred", "vmap"]


@pytest.mark.ci
@pytest.mark.parametrize(("count", "clients", "name"), [(1, 8, "serial"), (2, 8, "ray"), (2, 1, "serial")])
def test_auto_has_a_worker_for_each_of_several_gpus(
    count: int, clients: int, name: str, tiny: Tiny, gpu: torch.device, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fedgen.server.run.backend, "gpus", lambda: count)
    tables = {"training": {"device": "cuda", "block": 4}, "federation": {"cohort": clients}}
    chosen = backend_of(Federation(tiny(**tables, runtime={"backend": "auto"})), environment={})
    assert chosen.name == name
    assert "GPU" in chosen.reason or clients == 1


@pytest.mark.ci
def test_auto_is_the_device_of_this_machine_and_is_recorded(
    tiny: Tiny, run_in: RunIn, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A run goes on where it began, also where another machine would choose otherwise."""
    result = run_in(tiny(training={"device": "auto"}), "auto")
    there = "cuda" if torch.cuda.is_available() else "cpu"
    assert f'device = "{there}"' in (result.folder / "resolved.toml").read_text()
    monkeypatch.setattr(torch.cuda, "is_available", lambda: there == "cpu")
    assert resume(result.folder, rounds=3).state == "completed"


@pytest.mark.release
@pytest.mark.parametrize("method", ["sgd", "spsa"])
def test_bfloat16_is_near_float32_and_is_not_it(method: str, tiny: Tiny, run_in: RunIn) -> None:
    """Weights change while they are cast: a copy of the first ones would measure no slopes, or old ones."""
    steps = {"steps": None, "batch_size": 100} if method == "spsa" else {}
    tables: dict[str, Any] = {"federation": {"rounds": 30, "cohort": 4, "evaluate_every": 30}}
    whole, half = (
        run_in(tiny(**tables, training={"method": method, "precision": precision, **steps}), precision)
        for precision in ("float32", "bf16")
    )
    assert half.sha256 != whole.sha256
    first = whole.records[0].metrics["train_loss"]
    last = whole.metrics["loss"]
    assert last < first
    assert half.metrics["loss"] == pytest.approx(last, abs=0.3 * (first - last))


@pytest.mark.ci
def test_the_stacked_engine_is_refused_for_bfloat16(tiny: Tiny) -> None:
    assert Federation(tiny(training={"precision": "bf16"})).engine != "stacked"
    with pytest.raises(SettingError, match=r'"stacked" .*training\.precision = "bf16".* in float32'):
        Federation(tiny(training={"precision": "bf16", "engine": "stacked"}))


@pytest.mark.release
@pytest.mark.parametrize("mode", in_ci(["star", "gossip"], "star"))
def test_workers_on_gpus_have_the_hash_of_one_process(
    mode: str,
    user_module: Callable[[str, str], Path],
    tiny: Tiny,
    two_gpus: None,
    tmp_path: Path,
) -> None:
    """Two workers on each of two GPUs."""
    user_module("pretending", pretended.IN_WORKERS)
    search_path = (str(tmp_path), str(Path(pretended.__file__).parent))
    tables: dict[str, Any] = {
        "data": {"dataset": "pretending:OnGpus"},
        "training": {"method": "scaffold" if mode == "star" else "sgd", "device": "cuda", "block": 2},
        "federation": {"mode": mode, **({"cohort": 8} if mode == "star" else {})},
        "aggregation": {"rule": "median", "f": 1},
    }
    alone = run(tiny(**tables, runtime={"backend": "serial"}), tmp_path / "alone", search_path=search_path)
    many = {"backend": "ray", "workers": 4, "workers_per_gpu": 2}
    spread = run(tiny(**tables, runtime=many), tmp_path / "spread", search_path=search_path)
    assert (spread.sha256, spread.client_sha256) == (alone.sha256, alone.client_sha256)
