"""`fedgen doctor --gpu` on the mock GPU: it passes a sound one, and names each way in which one can be wrong."""

import json
import sys
from itertools import count
from pathlib import Path
from typing import Any

import pretended
import pytest
import torch
from tracer import Tracer

import fedgen.judging.judge
from fedgen.judging.cache import ResultCache
from fedgen.judging.classifiers import NetworkClassifier
from fedgen.machine.device import gpus
from fedgen.server.cli import main
from fedgen.server.doctor import gpu as gpu_doctor
from fedgen.server.doctor import workflows as workflow_doctor
from fedgen.server.doctor.gpu import CASES, TOLERANCE, GpuReport, MethodCheck, as_table, distance, experiment_of
from fedgen.server.run.start import run

Output = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(workflow_doctor, "WORKFLOWS", {})  # their processes have no mock GPU


@pytest.mark.skipif(gpus() > 0, reason="is of machines without a GPU")
def test_without_a_gpu_it_says_so_and_exits_2(capsys: Output) -> None:
    assert main(["doctor", "--gpu"]) == 2
    assert "no GPU" in capsys.readouterr().err


@pytest.mark.ci
@pytest.mark.release(unless=["flag"])
@pytest.mark.parametrize("method", CASES)
def test_a_sound_gpu_passes_and_one_that_does_not_learn_would_not(
    method: str, monkeypatch: pytest.MonkeyPatch, capsys: Output, tmp_path: Path
) -> None:
    tables = {**CASES[method], "data": {"clients": 6 if method == "gossip" else 2}}
    monkeypatch.setattr(gpu_doctor, "CASES", {method: tables})
    monkeypatch.setattr(NetworkClassifier, "_train", lambda *args: None)  # of the metrics of a generator: 1,000 steps
    monkeypatch.setattr(fedgen.judging.judge, "_KNOWN", ResultCache(4))
    with Tracer(graphs=True):
        code = main(["doctor", "--gpu", "--json"])
    ((row,),) = (report["rows"] for report in json.loads(capsys.readouterr().out)["gpus"])
    assert (code, row["error"], row["notes"]) == (0, "", [])
    assert row["distance"] < TOLERANCE / 5
    assert min(row["gpu_s"], row["cpu_s"], row["peak_bytes"]) > 0
    experiment = experiment_of(tables, "cpu")
    still = run(experiment.replace(training={"optimizer": {"lr": 1e-12}}), tmp_path / "still")
    assert distance(still, run(experiment, tmp_path / "trained")) > 2 * TOLERANCE


class Faulty(Tracer):
    """A GPU whose batched products are wrong, vary from call to call, or fail."""

    def __init__(self, fault: str) -> None:
        super().__init__()
        self.fault, self.calls = fault, count()

    def observe(self, func: Any, args: Any, kwargs: dict[str, Any], result: Any) -> None:
        if func is torch.ops.aten.bmm.default and isinstance(result, pretended.OnGpu):
            if self.fault == "failing":
                raise torch.AcceleratorError("CUDA error: no kernel image is available")
            result.held.mul_(2 if self.fault == "wrong" else 1 + 1e-6 * next(self.calls))


@pytest.mark.ci
@pytest.mark.release(unless=["failing-cells2"])
@pytest.mark.parametrize(
    ("fault", "cells"), [("wrong", ["NO", "yes"]), ("varying", ["yes", "NO"]), ("failing", ["FAILED", "-"])]
)
def test_a_faulty_gpu_is_named(fault: str, cells: list[str], monkeypatch: pytest.MonkeyPatch, capsys: Output) -> None:
    monkeypatch.setattr(gpu_doctor, "CASES", {"mean": {"federation": {"cohort": 2}}})
    with Faulty(fault):
        assert main(["doctor", "--gpu"]) == 1
    text = capsys.readouterr().out
    assert [cell.split()[0] for cell in text.splitlines()[2].split("|")[3:5]] == cells
    assert ("no kernel image" in text) == (fault == "failing")
    assert text.endswith("0 of 1\n")
    (report,) = json.loads(Path("fedgen-doctor.json").read_text())["gpus"]
    assert report["setup"]["memlock_bytes"]


@pytest.mark.release
@pytest.mark.skipif(gpus() > 0, reason="its process must find no GPU")
def test_a_failed_workflow_is_named_with_its_reason(monkeypatch: pytest.MonkeyPatch, capsys: Output) -> None:
    monkeypatch.setattr(gpu_doctor, "CASES", {})
    monkeypatch.setattr(workflow_doctor, "WORKFLOWS", {"resume on the GPU": None})
    with Tracer():
        assert main(["doctor", "--gpu"]) == 1
    assert "- resume on the GPU: FAILED; SettingError: training.device" in capsys.readouterr().out


def test_the_table_has_the_notes_below_it() -> None:
    row = MethodCheck("spsa", 1e-7, True, 0.002, 0.03, 2_000_000, notes=("no Triton",))
    lines = as_table([GpuReport("GPU 0", "H100, driver 580", (row,))]).splitlines()
    assert lines[2].replace(" ", "") == "|GPU0|spsa|yes(1e-07)|yes|2.0|30.0|2.0MB|"
    assert lines[4:6] == ["- GPU 0: H100, driver 580", "- GPU 0, spsa: no Triton"]


@pytest.mark.release
def test_every_gpu_of_ray_is_examined_once_by_a_process_of_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    tests = str(Path(pretended.__file__).parent)

    def on_the_mock() -> GpuReport:
        sys.path.append(tests)
        from pretended import PretendedGpu

        from fedgen.server.doctor import gpu as gpu_doctor

        gpu_doctor.CASES = {"mean": {"federation": {"cohort": 2}}}
        with PretendedGpu():
            return gpu_doctor.examine_gpu()

    monkeypatch.setattr(gpu_doctor, "examine_gpu", on_the_mock)
    with pretended.PretendedGpu(count=2):
        reports = gpu_doctor.examine_gpus(None)
    assert [(report.place[-5:], report.healthy) for report in reports] == [("GPU 0", True), ("GPU 1", True)]
