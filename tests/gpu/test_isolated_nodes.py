"""Studies and the five methods on two nodes with two GPUs each, which do not see the driver's files."""

import json
from collections import Counter

import pytest
from isolated_cluster import ARGUMENTS, VARIABLES, isolated_cluster, write_project
from machines import HEAD
from on_gpus import needs_emulator
from paths import ROOT

pytestmark = [needs_emulator, pytest.mark.release, pytest.mark.usefixtures("nodes")]


def test_a_sweep_of_small_runs_trains_on_all_gpus_at_once_and_no_worker_loads_its_data_twice():
    main = """
        def fit(model, loader, context):
            import pathlib, time
            shared = pathlib.Path(os.environ["SHARED"])
            (shared / f"busy-{os.environ['NODE']}-{os.environ['CUDA_VISIBLE_DEVICES']}").touch()
            deadline = time.monotonic() + 600
            while len([*shared.glob("busy-*")]) < 4:  # so no call ends before all GPUs have begun one
                assert time.monotonic() < deadline, "a GPU is idle"
                time.sleep(0.2)
            train.fit(model, [(x.cuda(), y.cuda()) for x, y in loader], context)

        training = {"fit": fit, "block": 4, "device": "cuda"}
        experiment = experiment.replace(training=training, runtime={"address": os.environ["HEAD"]})
        study = fedgen.sweep(experiment, out="runs/study", seeds=12)
        print(json.dumps([run.state for run in study.runs]))
    """
    with isolated_cluster(gpus_per_node=2) as cluster:
        write_project(cluster, main)
        assert cluster.answer(*ARGUMENTS, **VARIABLES) == ["completed"] * 12
        loads = Counter(line for line in (cluster.shared / "loads").read_text().splitlines() if "head" not in line)
    assert [*loads.values()] == [1] * 4


def test_the_five_methods_and_a_stress_test_of_one_of_their_runs():
    with isolated_cluster(gpus_per_node=1) as cluster:
        example = ROOT / "examples/five_methods/run.py"
        settings = "--set", "training.device=cuda", "--set", "federation.rounds=1"  # emulated rounds are slow
        ended = cluster.python(str(example), "--quick", "--address", HEAD, *settings)
        assert ended.returncode == 0, ended.stdout + ended.stderr
        (classifier,) = (run for run in cluster.project.glob("runs/*/classifier-*") if "baseline" not in run.name)
        options = "--attacks", "sign_flip", "--rules", "auto", "--address", HEAD, "--out", "stress"
        over_nccl = "--set", "runtime.transport=collective"
        ended = cluster.python("-m", "fedgen.server", "stress", str(classifier), *options, *over_nccl)
        assert ended.returncode == 0, ended.stdout + ended.stderr
        results = [json.loads(path.read_text()) for path in cluster.project.glob("stress/runs/*/result.json")]
    assert {result["state"] for result in results} == {"completed"}
