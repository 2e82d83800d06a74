"""training.device in gossip: models stay on a GPU, and graphs, weights and observations on the host."""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
import torch
from cases import in_ci
from scipy.sparse import csr_array
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from fedgen import registry
from fedgen.aggregation.base import BaseRule
from fedgen.aggregation.weight_variances import measure_variances
from fedgen.contracts import Aggregation, BatchedMerge, Context, Inboxes, MergeResult, Rows
from fedgen.machine.device import HOST, on_host
from fedgen.network.topology.graph import weighted_sums
from fedgen.parameters import Layout, Tensors
from fedgen.server.rounds.gossip.asynchronous.loop import VirtualTime
from fedgen.server.rounds.gossip.loop import Gossip
from fedgen.server.rounds.session import Session
from fedgen.server.run.result import Result
from fedgen.server.run.start import resume
from fedgen.server.store.checkpoint import load_newest
from fedgen.settings.experiment import Experiment
from fedgen.tracking.record import RoundRecord

RunIn = Callable[..., Result]
Tiny = Callable[..., Experiment]
Both = Callable[..., tuple[Result, Result]]

GOSSIP: dict[str, dict[str, Any]] = {
    "data": {"validation": 0.2},
    "training": {"block": 5},
    "federation": {"mode": "gossip"},
    "gossip": {"topology": {"name": "k_regular", "degree": 8}},
}
EVENTS = {"clock": "events", "protocol": "push_pull"}


def peers(**tables: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """The tables of `GOSSIP`, some keys of some of them changed."""
    return {name: GOSSIP.get(name, {}) | tables.get(name, {}) for name in GOSSIP | tables}


# tests/machine/test_device.py runs every part on its own in every test run.


@pytest.mark.release
@pytest.mark.parametrize(
    "rule", in_ci(sorted(set(registry.members("rule")) - {"fltrust", "learned_weights"}), "mean", "krum")
)
def test_rules_merge_on_the_gpu(rule: str, on_both: Both) -> None:
    on_both(**peers(aggregation={"f": 1, "rule": rule}))


@pytest.mark.ci
@pytest.mark.release(
    unless=["pretended-bucketing-median", "pretended-history-mean", "pretended-variance_correction-median"]
)
@pytest.mark.parametrize("rule", ["mean", "median"])
@pytest.mark.parametrize("wrapper", registry.members("rule_wrapper"))
def test_rule_wrappers_merge_on_the_gpu(wrapper: str, rule: str, on_both: Both) -> None:
    aggregation = {"f": 1, "rule": rule, "wrappers": [wrapper]}
    model = {"name": "mlp", "norm": "batch", "hidden": [8]}
    graph = {"topology": "complete"} if wrapper == "rare_inputs" else {}
    on_both(**peers(aggregation=aggregation, model=model, faults={"loss": 0.4}, gossip=graph))


@pytest.mark.release
@pytest.mark.parametrize("attack", in_ci(registry.members("attack"), "dissensus", "forged"))
def test_attacks_on_single_inboxes_run_on_the_gpu(attack: str, on_both: Both) -> None:
    byzantine = {"clients": 3, "attack": attack, "per_neighbour": attack != "none"}
    on_both(**peers(aggregation={"f": 1, "rule": "median"}, byzantine=byzantine))


@pytest.mark.release
@pytest.mark.parametrize("attack", in_ci(["alie", "forged", "free_rider", "sign_flip"], "alie", "free_rider"))
def test_attacks_on_what_peers_send_run_on_the_gpu(attack: str, on_both: Both) -> None:
    on_both(**peers(aggregation={"f": 1, "rule": "median"}, byzantine={"clients": 3, "attack": attack}))


VARIANTS: dict[str, dict[str, Any]] = {
    "churn": {"federation": {"mode": "gossip", "rounds": 6}, "faults": {"loss": 0.3, "churn": 0.2, "away": 2}},
    "liars answer": {
        "federation": {"mode": "gossip", "rounds": 6},
        "faults": {"churn": 0.2, "away": 2},
        "byzantine": {"clients": 4, "attack": "free_rider"},
    },
    "events": {"federation": {"mode": "gossip", "rounds": 20}, "gossip": {**GOSSIP["gossip"], **EVENTS}},
    "batch norm": {"model": {"name": "mlp", "norm": "batch", "hidden": [8]}},
    "momentum": {"training": {"block": 5, "wrappers": ["worker_momentum"], "keep_optimizer": True}},
    "server momentum": {"federation": {"mode": "gossip", "server_optimizer": {"name": "sgd", "momentum": 0.9}}},
    "memory": {"aggregation": {"f": 1, "rule": {"name": "centred_clipping", "centre": "last"}}},
    "report": {"tracking": {"report": True}, "byzantine": {"clients": 2, "attack": "ipm", "per_neighbour": True}},
    "paper": {"aggregation": {"wrappers": [{"name": "variance_correction", "policy": "paper"}]}},
}


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("variant", VARIANTS)
@pytest.mark.parametrize("rule", ["mean", "median"])
def test_gossip_runs_on_the_gpu(rule: str, variant: str, on_both: Both) -> None:
    tables = VARIANTS[variant]
    aggregation = {"rule": rule, "f": 1, **tables.get("aggregation", {})}
    here, there = on_both(**peers(**{**tables, "aggregation": aggregation}))
    if aggregation["rule"] == "median" and "wrappers" not in aggregation:  # sorts, and no sum has another order
        assert there.sha256 == here.sha256
        assert there.client_sha256 == here.client_sha256 or variant == "batch norm"  # a GPU packs the counters


@pytest.mark.ci
@pytest.mark.release(unless=["pretended-0-False"])
@pytest.mark.parametrize(("prototypes", "report"), [(0, False), (2, False), (0, True)])
def test_ggeur_floods_its_statistics_on_the_gpu(prototypes: int, report: bool, on_both: Both) -> None:
    wrapper = {"name": "ggeur", "prototypes": prototypes, "target": 20, "minimum_count": 2}
    training = {"block": 5, "wrappers": [wrapper]}
    on_both(**peers(training=training, tracking={"report": report}))


@dataclass(frozen=True, kw_only=True)
class WithNumpy(BaseRule):
    """The mean of an inbox and of the last one, by numpy, of one inbox or of many."""

    host: bool = True

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        mean = torch.from_numpy(updates.collect().numpy().mean(0))
        last = torch.from_numpy(context.memory.get("last", mean).numpy())
        return Aggregation((mean + last) / 2, memory={"last": mean})


@dataclass(frozen=True, kw_only=True)
class ManyWithNumpy(WithNumpy):
    """Many inboxes at once."""

    def batched(self) -> BatchedMerge | None:
        return BatchedMerge(self._observe, self._merge)

    def _observe(self, models: Tensor, layout: Layout) -> Tensors:
        return {"first": torch.from_numpy(models.numpy()[:, :1].copy())}

    def _merge(self, inboxes: Inboxes) -> MergeResult:
        last = inboxes.memory.get("last", inboxes.own).numpy()
        mean = torch.from_numpy((inboxes.weights @ inboxes.sent.numpy() + last).astype(np.float32) / 2)
        assert inboxes.seen["first"].device == HOST
        return MergeResult(mean, memory={"last": mean.clone()})


RESUMED: dict[str, dict[str, Any]] = {
    "rounds": {"aggregation": {"wrappers": ["variance_correction"]}},
    "memory": {"aggregation": {"f": 1, "rule": {"name": "centred_clipping", "centre": "last"}}},
    "host": {"aggregation": {"rule": "with_numpy"}},
    "host, at once": {"aggregation": {"rule": "many_with_numpy"}},
    "events": {"gossip": {**GOSSIP["gossip"], **EVENTS}, "aggregation": {"wrappers": ["delta_sum"]}},
    "inboxes": {
        "gossip": {**GOSSIP["gossip"], **EVENTS},
        "byzantine": {"clients": 3, "attack": "free_rider", "per_neighbour": True},
        "aggregation": {"wrappers": ["variance_correction"]},
    },
}


@pytest.mark.ci
@pytest.mark.release(unless=["rounds"])
@pytest.mark.parametrize("variant", RESUMED)
def test_peers_resume_from_a_checkpoint(
    variant: str, tiny: Tiny, run_in: RunIn, gpu: torch.device, registered: Callable[..., Any]
) -> None:
    registered("rule", "with_numpy")(WithNumpy)
    registered("rule", "many_with_numpy")(ManyWithNumpy)
    tables = peers(**RESUMED[variant])
    training = {**tables["training"], "engine": "sequential", "device": "cuda", "keep_optimizer": True}
    rounds = 16 if "gossip" in RESUMED[variant] else 4
    experiment = tiny(**{**tables, "training": training}).replace(federation={"rounds": rounds})
    whole = run_in(experiment, "whole")
    half = run_in(experiment.replace(federation={"rounds": rounds // 2}), "half")
    loaded = load_newest(half.folder)
    assert loaded is not None
    assert {each.device for each in loaded[0].tensors().values()} == {HOST}
    resumed = resume(half.folder, rounds=rounds)
    assert (resumed.sha256, resumed.client_sha256) == (whole.sha256, whole.client_sha256)


class Watch(TorchDispatchMode):
    """Counts the numbers of every copy from the pretended GPU to the host."""

    def __init__(self) -> None:
        super().__init__()
        self.counts: list[int] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        made = func(*args, **(kwargs or {}))
        if func.overloadpacket is torch.ops.aten._to_copy and args[0].device != HOST and made.device == HOST:
            self.counts.append(made.numel())
        return made


@pytest.mark.ci
@pytest.mark.release(unless=["aggregation1-events"])
@pytest.mark.parametrize("clock", ["rounds", "events"])
@pytest.mark.parametrize("aggregation", [{"wrappers": ["variance_correction"]}, {"rule": "krum", "f": 1}])
def test_no_model_is_copied_to_the_host_during_a_round(
    aggregation: dict[str, Any],
    clock: str,
    tiny: Tiny,
    run_in: RunIn,
    gpu: torch.device,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    watch, places = Watch(), []

    def watched(loop: Gossip, session: Session, evaluate: bool) -> RoundRecord:
        with nullcontext() if evaluate else watch:  # an evaluation copies numbers of every peer and sample
            record = original_run_round(loop, session, evaluate)
        places.append((session.run_state.state["model"].device, session.run_state.state["model"].shape[1]))
        return record

    chosen = VirtualTime if clock == "events" else Gossip
    original_run_round = chosen.run_round
    monkeypatch.setattr(chosen, "run_round", watched)
    tables = peers(aggregation=aggregation, gossip={**GOSSIP["gossip"], "clock": clock})
    federation = {**tables["federation"], "rounds": 20, "evaluate_every": 20}  # a peer trains for up to 12 ticks
    run_in(tiny(**{**tables, "training": {**tables["training"], "device": "cuda"}, "federation": federation}))
    assert {device for device, _ in places} == {gpu}
    assert 0 < max(watch.counts) < places[0][1]


def test_sparse_weighted_sums_are_the_same_on_the_gpu(gpu: torch.device) -> None:
    rows = torch.randn(9, 33, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    dense = np.random.default_rng(0).random((6, 9)) * (np.arange(54).reshape(6, 9) % 4 == 0)
    dense[2] = 0
    for weights in (csr_array(dense), csr_array((4, 9))):
        there = weighted_sums(weights, rows.to(gpu))
        assert there.device == gpu
        torch.testing.assert_close(on_host(there), weighted_sums(weights, rows))


def test_variances_are_the_same_on_the_gpu(gpu: torch.device) -> None:
    layout = Layout({"first": (4, 5), "bias": (4,), "second": (2, 4)})
    models = torch.randn(7, layout.size, generator=torch.Generator().manual_seed(0))
    for known in (layout, Layout({"bias": (4,)})):
        np.testing.assert_allclose(
            measure_variances(models.to(gpu), known), measure_variances(models, known), rtol=1e-5
        )
