"""Which kernels a GPU is given: deterministic ones, none that need a compiler, and steps that graphs can record."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from messages import missing
from pretended import GPU, PretendedGpu
from torch import Tensor
from tracer import Tracer

from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.generative.augmentations.affine import Affine
from fedgen.machine.device import Nondeterministic, constant, gpu_errors
from fedgen.machine.gpu_notes import take_gpu_notes
from fedgen.machine.process import (
    TRITON_OVERRIDES,
    deterministic_if_possible,
    prepare_process,
    restoring_torch_settings,
)
from fedgen.settings.experiment import Experiment
from fedgen.training.graphs.step import GraphStep
from fedgen.training.graphs.step_graphs import StepGraphs

Tiny = Callable[..., Experiment]


@pytest.fixture(autouse=True)
def restored() -> Iterator[None]:
    take_gpu_notes()
    with restoring_torch_settings():
        yield


@pytest.mark.parametrize("deterministic", [True, False])
def test_determinism_can_be_switched_off_with_a_note(deterministic: bool, tiny: Tiny, gpu: PretendedGpu) -> None:
    federation = Federation(tiny(training={"device": "cuda", "deterministic": deterministic}))
    assert torch.are_deterministic_algorithms_enabled() == torch.backends.cudnn.deterministic == deterministic
    assert torch.backends.cudnn.benchmark != deterministic
    assert any("hash may not repeat" in note for note in notes(federation)) != deterministic


def test_a_gpu_starts_in_strict_mode_which_attention_needs() -> None:
    prepare_process(1, "cuda")
    assert torch.are_deterministic_algorithms_enabled()
    assert not torch.is_deterministic_algorithms_warn_only_enabled()


@pytest.mark.skipif(TRITON_OVERRIDES is None, reason="this torch gives no operations to Triton")
def test_torch_compiles_nothing_during_a_run_on_a_gpu() -> None:
    TRITON_OVERRIDES.enabled = True
    with restoring_torch_settings():
        prepare_process(1, "cuda")
        assert not TRITON_OVERRIDES.enabled
    assert TRITON_OVERRIDES.enabled


@pytest.mark.filterwarnings("ignore:median does not have a deterministic")
def test_an_operation_without_a_deterministic_kernel_runs_again_with_a_note() -> None:
    def median() -> float:
        try:
            with gpu_errors():
                return torch.tensor([1.0, 5.0, 2.0], device=GPU).median(0).values.item()
        except Nondeterministic as error:
            raise FedgenError(f"the rule failed: {error}") from error

    prepare_process(1, "cuda")
    with PretendedGpu():
        assert [deterministic_if_possible(median) for _ in range(2)] == [2, 2]
    (note,) = take_gpu_notes()
    assert not missing(note, "median", "no deterministic GPU kernel")


def test_other_errors_leave_strict_mode_on() -> None:
    prepare_process(1, "cuda")
    with pytest.raises(ZeroDivisionError):
        deterministic_if_possible(lambda: 1 / 0)
    assert not torch.is_deterministic_algorithms_warn_only_enabled()


@pytest.mark.ci
@given(st.integers(1, 3), st.integers(1, 9), st.integers(1, 9), st.integers(0, 99))
def test_affine_is_deterministic_on_a_gpu_and_equals_grid_sample(
    channels: int, height: int, width: int, seed: int
) -> None:
    generator = torch.Generator().manual_seed(seed)
    x, slopes = torch.randn(2, 4, channels, height, width, generator=generator)
    u = torch.rand(4, 6, generator=generator)

    def computed(device: Any) -> list[Tensor]:
        images = x.to(device, copy=True).requires_grad_()
        moved = Affine(rotation=90, scale=0.5, shift=0.6).apply(images, u.to(device))
        return [moved.detach().cpu(), torch.autograd.grad(moved, images, slopes.to(device))[0].cpu()]

    prepare_process(1, "cuda")
    with PretendedGpu():
        torch.testing.assert_close(computed(GPU), computed("cpu"), atol=1e-4, rtol=0)


def test_a_step_that_cannot_be_recorded_is_named_and_others_are_recorded() -> None:
    calls = []

    def uploading(x: Tensor) -> tuple[Tensor]:
        calls.append("uploading")
        return (x * x.new_tensor([2.0, 3.0]) + 1,)

    def prepared(x: Tensor) -> tuple[Tensor]:
        calls.append("prepared")
        return (x * constant((2.0, 3.0), x.device, x.dtype) + 1,)

    with PretendedGpu(graphs=True):
        graphs, module = StepGraphs(), torch.nn.Identity()
        for compute in [uploading] * 5 + [prepared] * 5:
            (result,) = graphs.run(GraphStep(compute.__name__, module), compute, (torch.ones(2, device=GPU),))
            assert result.tolist() == [3, 4]
    assert calls == ["uploading"] * 5 + ["prepared"] * 3  # twice as usual, and once in the capture
    [note] = take_gpu_notes()
    assert "without a CUDA graph" in note
    assert "waits for the GPU" in note


GAN = {"name": "gan", "networks": {"name": "mlp", "hidden": [8]}, "augment": ["affine", "cutout", "translate"]}
STEPS: dict[str, dict[str, Any]] = {
    "cnn": {"model": {"name": "cnn", "padding": 1}},
    "smoothing": {"model": {"name": "logistic", "label_smoothing": 0.1}},
    "gan": {"model": GAN, "training": {"method": "fedsyn"}},
}


@pytest.mark.ci
@pytest.mark.release(unless=["smoothing"])
@pytest.mark.parametrize("case", STEPS)
def test_steps_of_fedgen_are_recorded_with_the_same_bits(case: str, tiny: Tiny) -> None:
    training = {"device": "cuda", "engine": "vmap", "steps": 4, **STEPS[case].get("training", {})}
    rows, launches = [], []
    for graphs in (False, True):
        with Tracer(graphs=graphs) as tracer:
            federation = Federation(tiny(**STEPS[case] | {"training": training}))
            start = federation.learner.model.initial(federation.streams, 0)
            with tracer.counting() as counts:
                rows.append(
                    federation.learner.trainer.train(federation.block(torch.arange(2), start, {}, 0)).rows.cpu()
                )
            launches.append(counts.launches)
    assert take_gpu_notes() == ()
    assert torch.equal(*rows)
    assert launches[1] < launches[0]


@pytest.mark.ci
def test_spsa_measures_in_the_working_row_and_restores_it_after_an_error(tiny: Tiny) -> None:
    with Tracer() as tracer:
        training = {"device": "cuda", "method": "spsa", "steps": None}
        federation = Federation(tiny(model={"name": "mlp", "hidden": [64]}, training=training))
        method, model = federation.method, federation.learner.model
        state = method.initial_state(0)
        state["model"] = model.working_row.copy_(state["model"])
        broadcast, block = method.broadcast(state, 0), federation.block(torch.arange(1), state["model"], {}, 0)
        with tracer.counting() as counts:
            assert method.probe.load(broadcast.start) is model.working_row
        assert counts.launches == 0
        method.client_update(broadcast, block)
        before = model.working_row.clone()
        model.scratch.register_forward_hook(lambda *args: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            method.client_update(broadcast, block)
        assert torch.equal(model.working_row, before)
