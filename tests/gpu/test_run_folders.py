"""A GPU run resumes bit for bit, and its folder needs no GPU."""

import pytest
import torch
from on_gpus import completed, custom, notes, process_without_gpu, train
from paths import ROOT

import fedgen


@pytest.fixture(scope="module")
def without_gpu():
    with process_without_gpu() as call:
        yield call


@pytest.mark.ci
@pytest.mark.parametrize("rule", [{"rule": "auto"}, {"rule": "median", "wrappers": ["history"]}], ids=str)
def test_a_rule_with_a_memory_on_the_host_resumes(rule, tiny, run_in):
    tables = {"data": {"clients": 8}, "training": {"device": "cuda"}, "aggregation": {**rule, "f": 1}}
    whole, part = (run_in(tiny(**tables, federation={"rounds": n, "cohort": 1.0}), str(n)) for n in (3, 2))
    assert fedgen.resume(part.folder, rounds=3).sha256 == whole.sha256


def counting_fit(model, loader, context):
    context.state["host"] = context.state.get("host", 0) + torch.ones(2)
    context.state["gpu"] = context.state.get("gpu", 0) + torch.ones(2, device=context.device)
    train(model, loader, context)


@pytest.mark.ci
def test_client_state_keeps_its_devices_across_a_resume(run_in):
    experiment = custom(training={"fit": counting_fit})
    resumed = completed(fedgen.resume(run_in(experiment).folder, experiment=experiment, rounds=4))
    assert not [note for note in notes(resumed) if "has no effect" in note]


@pytest.mark.ci
@pytest.mark.release(unless=["auto"])
@pytest.mark.parametrize("device", ["cuda", "auto"])
def test_a_gpu_run_resumes_on_the_cpu_with_a_note(device, tiny, run_in, without_gpu):
    folder = run_in(tiny(training={"device": device, "method": "scaffold"})).folder

    def resume():
        result = completed(fedgen.resume(folder, rounds=3, overrides={"training.device": "cpu"}))
        return (result.folder / "events.jsonl").read_text()

    assert "hash" in without_gpu(resume)


@pytest.mark.ci
def test_a_cpu_run_resumes_on_the_gpu(tiny, run_in):
    folder = run_in(tiny(model={"name": "mlp"}, training={"method": "scaffold"})).folder
    completed(fedgen.resume(folder, rounds=3, overrides={"training.device": "cuda"}))


@pytest.mark.ci
@pytest.mark.usefixtures("brief_features")
def test_a_generator_is_sampled_and_exported(tiny, run_in, without_gpu, tmp_path):
    method = {"name": "fedsyn", "judged": 100, "classifiers": ["knn"]}
    model = {"name": "gan", "networks": {"name": "mlp", "hidden": [8]}, "latent": 8}
    folder = run_in(tiny(model=model, training={"device": "cuda", "method": method})).folder
    assert without_gpu(lambda: len(fedgen.sample(folder, 20).y)) == 20
    exported = without_gpu(fedgen.export, folder, tmp_path / "export")
    assert list(exported.glob("*.safetensors"))


@pytest.mark.ci
def test_a_model_of_a_table_is_audited(tiny, run_in, without_gpu):
    table = {"name": "table", "path": str(ROOT / "examples/patients.csv"), "ignore": ["ward", "hospital"]}
    folder = run_in(tiny(data={"dataset": table}, training={"device": "cuda"})).folder
    without_gpu(lambda: fedgen.audit(folder) and None)
    assert (folder / "audit.json").exists()


@pytest.mark.release
def test_an_update_log_is_replayed(tiny, run_in, without_gpu, tmp_path):
    folder = run_in(tiny(training={"device": "cuda", "method": "spsa", "steps": None})).folder
    out = tmp_path / "replayed.safetensors"
    without_gpu(lambda: fedgen.replay(folder, out=out) and None)
    assert out.exists()
