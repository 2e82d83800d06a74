"""Client state stays on the GPU of a run in one process if it has room, and that changes no result."""

import pytest
import torch
from tracer import Tracer

from fedgen import Observer, resume, run
from fedgen.server.memory_plan import client_placement
from fedgen.server.store.per_client import client_store
from fedgen.training.engines.sequential import Sequential

pytestmark = pytest.mark.ci

QSGD = {"name": "qsgd", "levels": 63, "bucket": 128}
CASES = {
    "auto": {"federation": {"cohort": 1.0}, "aggregation": {"rule": "auto"}},
    "recipe": {"federation": {"mode": "gossip"}, "training": {"method": "exact_diffusion", "compression": QSGD}},
    "root": {"training": {"method": "scaffold"}, "aggregation": {"rule": "fltrust"}},
    "personal": {"training": {"method": "ditto"}, "data": {"client_test": 0.2}},
}
MODEL_SIZE = 75 * 1000 + 10


@pytest.fixture
def on_gpu(tiny):
    def make(case, rounds=3):
        base = {"data": {"clients": 8}, "training": {"device": "cuda", "engine": "sequential"}}
        base["federation"] = {"rounds": rounds}
        tables = {name: base.get(name, {}) | CASES[case].get(name, {}) for name in base | CASES[case]}
        return tiny(model={"name": "mlp", "hidden": [1000]}, **tables)

    return make


def outcome(result):
    return result.sha256, result.client_sha256, result.metrics


def counted_run(experiment, folder):
    """Return the outcome of a run, and the models that its second round has copied."""
    totals = []

    class Counting(Observer):
        def round(self, record):
            totals.append(counts.models(MODEL_SIZE))

    with Tracer() as tracer, tracer.counting() as counts:
        result = run(experiment.replace(runtime={"checkpoint_every": 10}), folder, observers=[Counting()])
    return outcome(result), totals[1] - totals[0]


@pytest.mark.release
@pytest.mark.parametrize(("case", "most"), [("auto", 2), ("recipe", 13), ("root", 4), ("personal", 1)])
def test_a_round_copies_less_than_half_as_much_with_the_same_result(case, most, on_gpu, tmp_path, monkeypatch):
    with_room, copies = counted_run(on_gpu(case), tmp_path / "room")
    monkeypatch.setattr(client_placement, "spare_gpu_bytes", lambda: 0)
    without_room, all_copies = counted_run(on_gpu(case), tmp_path / "full")
    assert with_room == without_room
    assert copies <= min(most, all_copies / 2)


@pytest.mark.release
@pytest.mark.parametrize("in_memory_bytes", [0, client_store.IN_MEMORY_BYTES], ids=["files", "checkpoint"])
def test_state_on_the_gpu_is_saved_and_resumed(in_memory_bytes, on_gpu, gpu, tmp_path, monkeypatch):
    expected = outcome(run(on_gpu("personal", rounds=5), tmp_path / "whole"))
    monkeypatch.setattr(client_store, "IN_MEMORY_BYTES", in_memory_bytes)
    run(on_gpu("personal", rounds=2), tmp_path / "run")
    assert outcome(resume(tmp_path / "run", rounds=5)) == expected


@pytest.mark.parametrize("cause", ["another process", "out of memory"])
def test_state_leaves_a_gpu_that_gets_full(cause, on_gpu, tmp_path, monkeypatch):
    expected, _ = counted_run(on_gpu("auto", rounds=4), tmp_path / "whole")
    train, allocated = Sequential.train, []

    def fail_once(*arguments):
        monkeypatch.setattr(Sequential, "train", train)
        raise torch.OutOfMemoryError("CUDA out of memory.")

    class Filling(Observer):
        def round(self, record):
            allocated.append(tracer.cuda.allocated)
            if record.round == 1 and cause == "out of memory":
                monkeypatch.setattr(Sequential, "train", fail_once)
            elif record.round == 1:
                tracer.cuda.capacity = tracer.cuda.peak + 4 * MODEL_SIZE

    with Tracer() as tracer:
        result = run(on_gpu("auto", rounds=4), tmp_path / "run", observers=[Filling()])
    assert outcome(result) == expected
    assert allocated[1] - allocated[3] >= 7 * 4 * MODEL_SIZE
    assert '"memory"' not in (result.folder / "events.jsonl").read_text(), "no fewer clients train at once"
