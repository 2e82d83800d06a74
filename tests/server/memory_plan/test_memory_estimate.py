"""The memory plan against the peak of the mock GPU, the host's refusal, and the advice when memory runs out."""

from unittest.mock import patch

import pytest
import torch
from data_path_cases import GOSSIP, experiment, method, rule
from forked_group import forking
from simulated_cluster import OneGpuCluster, simulate
from torch.utils._python_dispatch import _get_current_dispatch_mode
from tracer import Tracer, planned_gpu_bytes

from fedgen import Observer, RunFailed, SettingError, run
from fedgen.federation import Federation
from fedgen.machine.device import OutOfMemory
from fedgen.privacy import dp_sgd
from fedgen.server.cli import main
from fedgen.server.experiment_file import dump
from fedgen.server.memory_plan.cluster_plan import check_needs
from fedgen.server.memory_plan.round_memory import Use, WorkerMemory, assumed_broadcast
from fedgen.server.pools.pool import Node
from fedgen.server.run.loop_choice import loop_of
from fedgen.server.run.memory_report import with_memory_advice

COMMON = {
    "model": {"name": "mlp", "hidden": [300, 300]},
    "data": {"clients": 6},
    "training": {"device": "cuda"},
    "federation": {"rounds": 2},
    "aggregation": {"slice": 1 << 15},
}
SPSA = [method("spsa"), {"training": {"steps": None}}]
CASES = {"mean": [], "krum": [rule("krum")], "gossip": [GOSSIP], "scaffold": [method("scaffold")], "spsa": SPSA}
COLLECTIVE, SERIAL = {"transport": "collective", "workers": 2}, {"backend": "serial"}
OBJECT_STORE = {"transport": "object_store", "workers": 2}


def highest_peak(rank):
    return max(rank.link.gather("peak", _get_current_dispatch_mode().cuda.peak))


def measured_peak(chosen, folder, monkeypatch):
    simulate(monkeypatch, OneGpuCluster, nodes=OBJECT_STORE["workers"])
    groups, peaks = forking(monkeypatch.setattr), []

    class Reading(Observer):
        def round(self, record):
            peaks.append(groups[0].call(highest_peak) if groups else tracer.cuda.peak)

    with Tracer() as tracer:
        run(chosen, folder, observers=[Reading()])
    return peaks[-1]


@pytest.mark.release
@pytest.mark.parametrize("runtime", [COLLECTIVE, OBJECT_STORE, SERIAL], ids=["collective", "object_store", "serial"])
@pytest.mark.parametrize("case", CASES)
def test_check_is_within_a_quarter_of_the_measured_peak(case, runtime, tmp_path, monkeypatch, capsys):
    chosen = experiment([COMMON, *CASES[case]], **runtime)
    (tmp_path / "e.toml").write_text(dump(chosen))
    with Tracer():
        assert main(["run", str(tmp_path / "e.toml"), "--check"]) == 0
    planned = planned_gpu_bytes(capsys.readouterr().out)
    assert planned == pytest.approx(measured_peak(chosen, tmp_path / "run", monkeypatch), rel=0.25)


@pytest.mark.release
def test_spsa_needs_no_more_on_a_rank_than_in_one_process(tmp_path, monkeypatch):
    changes = [COMMON, *SPSA, {"data": {"clients": 2}}]
    alone = measured_peak(experiment(changes, **SERIAL), tmp_path / "alone", monkeypatch)
    assert measured_peak(experiment(changes, **COLLECTIVE), tmp_path / "ranks", monkeypatch) < 1.01 * alone


@pytest.mark.ci
def test_the_hosts_plan_omits_what_it_does_not_count(tmp_path, capsys):
    (tmp_path / "e.toml").write_text(dump(experiment([COMMON], **OBJECT_STORE)))
    assert main(["run", str(tmp_path / "e.toml"), "--check"]) == 0
    plan = capsys.readouterr().out.partition("plan for the host")[2]
    assert "object store" in plan
    assert " 0 B" not in plan


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_client_state_beyond_the_hosts_memory_is_refused(device):
    tables = {"data": {"clients": 200}, "federation": {"rounds": 50, "cohort": 4}, "training": {"device": device}}
    federation = Federation(experiment([method("scaffold"), tables], transport="collective"), on_host=True)
    state, state_bytes = federation.method.initial_state(0), 200 * 4 * federation.method.layout.size
    check_needs(federation, state, 0, [Node(name, name, 1, state_bytes, 0) for name in "ab"])
    with pytest.raises(SettingError, match="node a needs at least"):
        check_needs(federation, state, 0, [Node(name, name, 1, state_bytes // 2, 0) for name in "ab"])


@pytest.mark.ci
def test_the_plan_of_dp_sgd_covers_narrow_batches_of_which_more_fit_at_once(tiny, run_in, monkeypatch):
    """With room for 150 gradients, two batches of up to 75 samples are computed at once, but a wider one alone."""
    chosen = tiny(
        data={"clients": 4}, training={"batch_size": 64, "steps": 4}, privacy={"epsilon": 5.0, "unit": "sample"}
    )
    federation = Federation(chosen)
    monkeypatch.setattr(dp_sgd, "MOST_NUMBERS", 150 * federation.learner.model.parameters.size)
    planned = WorkerMemory(federation, {}, assumed_broadcast(federation), workers=0).device()
    with patch.object(dp_sgd, "clipping_factors", wraps=dp_sgd.clipping_factors) as clipping:
        run_in(chosen)
    largest_bytes = max(call.args[0].nbytes for call in clipping.call_args_list)
    assert planned[Use.SAMPLE_GRADIENTS] == pytest.approx(2 * largest_bytes, rel=0.1)  # the CPU holds two copies


NO_HOST_MEMORY = RuntimeError("DefaultCPUAllocator: can't allocate memory")


@pytest.mark.parametrize(
    ("changes", "error", "named", "omitted"),
    [
        ([rule("median")], OutOfMemory(1), ["runtime.workers", "federation.cohort", "object_store"], ["batch_size"]),
        ([GOSSIP], OutOfMemory(), ["runtime.workers", "data.clients"], ["cohort", "training.block"]),
        ([{"training": {"block": 8, "batch_size": 4}}], OutOfMemory(), ["training.block", "batch_size"], []),
        ([rule("median"), {"aggregation": {"slice": 1 << 20}}], OutOfMemory(), ["aggregation.slice"], []),
        ([method("scaffold")], NO_HOST_MEMORY, ["client state", "add nodes"], ["batch_size", "slice"]),
    ],
)
def test_the_advice_names_what_takes_the_memory(changes, error, named, omitted):
    chosen = experiment([COMMON, {"data": {"clients": 16}, "training": {"batch_size": 1}}, *changes], **COLLECTIVE)
    message = with_memory_advice(str(error), error, Federation(chosen, on_host=True), loop_of(chosen), 2)
    assert all(words in message for words in named), message
    assert not any(words in message for words in omitted), message


@pytest.mark.ci
def test_a_rank_without_memory_ends_the_run_at_once_with_advice(gpu, tmp_path, monkeypatch):
    def lacking(*arguments):
        raise torch.OutOfMemoryError("CUDA out of memory.")

    forking(monkeypatch.setattr)
    monkeypatch.setattr("fedgen.server.pools.collective.rank_link.RankLink._copied_to", lacking)
    chosen = experiment([COMMON, rule("median")], **COLLECTIVE)
    with pytest.raises(RunFailed, match=r"out of memory.*updates .*raise runtime\.workers"):
        run(chosen, tmp_path)
    assert "retried" not in (tmp_path / "events.jsonl").read_text()
