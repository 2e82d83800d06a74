"""Workers and studies start safely where torch sees a GPU. Each case needs a process that has not yet used it."""

import pytest
from on_gpus import python

SCRIPT = """
import torch
from torch import nn

import fedgen


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.convolution, self.head = nn.Conv2d(1, 4, 3), nn.Linear(144, 10)

    def forward(self, x):
        return self.head(self.convolution(x.view(-1, 1, 8, 8)).relu().flatten(1))


def experiment(device="cpu", **runtime):
    return fedgen.Experiment(
        data={"dataset": "digits", "clients": 4, "partition": "iid"},
        model={"name": Net},
        training={"device": device, "block": 2, "steps": 2},
        federation={"rounds": 2, "cohort": 1.0},
        runtime=runtime,
        tracking={"report": False},
    )


def run(out, *device, **runtime):
    result = fedgen.run(experiment(*device, **runtime), out)
    assert result.state == "completed", result.message
    return result.sha256


def sweep(device):
    study = fedgen.sweep(experiment(device), out="study", seeds=2)
    assert [run.state for run in study.planned] == ["completed"] * 2, [run.message for run in study.planned]


if __name__ == "__main__":
    """

CASES = {
    "cpu_workers": "assert run('two', workers=2) == run('one', backend='serial')",
    "cpu_workers_after_backward": "assert run('one', backend='serial') == run('two', workers=2)",
    "cpu_sweep_after_backward": "run('one', backend='serial'); sweep('cpu')",
    "sweep_with_auto": "sweep('auto')",
    "gpu_sweep_after_own_query": "torch.cuda.is_available(); sweep('cuda')",
}


@pytest.mark.ci
@pytest.mark.parametrize(
    "case",
    [
        "sweep_with_auto",
        pytest.param("cpu_workers", marks=pytest.mark.release),
        pytest.param("cpu_sweep_after_backward", marks=pytest.mark.release),
        pytest.param("cpu_workers_after_backward", marks=pytest.mark.release),
        pytest.param("gpu_sweep_after_own_query", marks=pytest.mark.release),
    ],
)
def test_a_script_completes(case, tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT + CASES[case])
    python(tmp_path, "script.py")


CNN = """
data = { dataset = "mnist", clients = 200, validation = 0.001 }
model = { name = "cnn" }
training = { steps = 2 }
federation = { rounds = 1, cohort = 20 }
tracking = { report = false }
"""


@pytest.mark.release
@pytest.mark.needs(data=["mnist/mnist.npz"])
def test_the_default_runtime_keeps_all_clients_of_a_cnn_on_the_cpu(data_dir, tmp_path):
    """Its workers start during a round, after the coordinator has trained. Lost clients would give exit code 3."""
    (tmp_path / "cnn.toml").write_text(CNN)
    assert "completed" in python(tmp_path, "-m", "fedgen.server", "run", "cnn.toml")


QUICK_START = """
    import platform
    from unittest.mock import patch

    platform.platform()  # which starts uname the first time
    with patch("subprocess.Popen", side_effect=AssertionError("a new Python was started")):
        from fedgen.server.run.resuming import run_record as recorded

        recorded.checkout = lambda root: None  # which would start git
        run("first", workers=2)
        run("second", workers=2)
        sweep("cpu")
"""


@pytest.mark.release
def test_workers_on_the_cpu_are_forks_also_after_backward_passes(tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT.rstrip(" ") + QUICK_START)
    python(tmp_path, "script.py")
