"""The mock GPU and its tracer, on which the other GPU tests rely."""

import pytest
import torch
from pretended import GPU, IN_WORKERS, OnGpu, PretendedGpu
from torch import Tensor
from tracer import Tracer

from fedgen.machine.device import OutOfMemory, device_name, device_of, gpu_errors, gpus, peak_gpu_bytes
from fedgen.training.engines.convolution_products import AsProducts, convolving_on
from fedgen.training.graphs.step import GraphStep
from fedgen.training.graphs.step_graphs import StepGraphs


def test_every_module_finds_the_mock_without_a_patch_of_its_own() -> None:
    before = gpus()
    with PretendedGpu(count=3):
        assert (device_of("cuda"), device_name("auto"), gpus()) == (GPU, "cuda", 3)
        assert isinstance(convolving_on(GPU), AsProducts)
    assert gpus() == before


def test_the_setup_of_workers_turns_the_mock_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ray.util.register_serializer", lambda *args, **options: None)
    names: dict[str, object] = {}
    exec(IN_WORKERS, names)
    [mock] = torch.utils._python_dispatch._get_current_dispatch_mode_stack()
    try:
        assert isinstance(torch.ones(1, device=device_of("cuda")), OnGpu)
    finally:
        mock.__exit__(None, None, None)


def test_python_values_reach_the_mock() -> None:
    with PretendedGpu():
        x = torch.tensor([[1.0, 2.0], [3.0, 4.0]], device=GPU)
        x[[0], 1] = 7
        x[1, 0] = 5
        assert x[[1, 0]].tolist() == [[5, 4], [1, 7]]
        assert (x[:, [1]] * x.new_tensor([2])).tolist() == [[14], [8]]
        assert x.unsqueeze_(0).shape == x.cpu().shape == (1, 2, 2)
        assert not torch.is_autocast_enabled(GPU.type)


def test_the_tracer_counts_launches_syncs_and_copies() -> None:
    with Tracer() as tracer, tracer.counting() as counts:
        x = torch.ones(100).to(GPU)
        y = (x * 2).view(10, 10).sum(0)
        assert (counts.launches, counts.syncs, counts.uploaded, counts.host) == (2, 1, 400, 400)
        y[0].item(), y[y > 0], y[torch.tensor([1])], x.cpu()
        assert (counts.syncs, counts.downloaded, counts.models(100)) == (5, 400, 2)
        assert counts.peak == 400 + 400 + 40


def test_the_tracer_has_a_limit_of_memory() -> None:
    with Tracer(capacity=1000):
        assert peak_gpu_bytes(lambda: torch.ones(200, device=GPU)) == 800
        kept = torch.ones(200, device=GPU)
        with pytest.raises(OutOfMemory), gpu_errors():
            kept.clone()


def test_a_graph_is_one_launch_and_runs_no_python() -> None:
    calls = []

    def doubled(x: Tensor) -> tuple[Tensor, Tensor]:
        calls.append(x)
        return x * 2, (x + 1).exp().log().sum(0, keepdim=True)

    with Tracer(graphs=True) as tracer:
        graphs, step = StepGraphs(), GraphStep("doubled", torch.nn.Identity())
        for number in range(4):
            x = torch.full((3,), float(number), device=GPU)
            with tracer.counting() as counts:
                out, returned = graphs.run(step, doubled, (x,))
            assert (returned.item(), out.tolist()) == (pytest.approx(3 * number + 3), [2 * number] * 3)
    assert len(calls) == 3
    assert counts.launches == 2  # with the copy of the input
