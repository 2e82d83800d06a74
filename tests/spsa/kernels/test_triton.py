"""SPSA's Triton kernel without a GPU: interpreted, compiled, and replaced where it does not work."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from paths import HELPERS
from pretended import GPU, PretendedGpu

from fedgen.machine.gpu_notes import take_gpu_notes
from fedgen.spsa.directions import add_signs, choose_gpu_kernel


@pytest.mark.ci
@pytest.mark.needs("triton")
def test_the_kernel_in_the_interpreter(tmp_path: Path) -> None:
    """In another process, as Triton reads the variable when it is imported."""
    command = [sys.executable, "-m", "pytest", "-q", f"--basetemp={tmp_path}", str(HELPERS / "triton_cases.py")]
    result = subprocess.run(command, env={**os.environ, "TRITON_INTERPRET": "1"}, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.ci
@pytest.mark.release(unless=["1-8-i64-80"])
@pytest.mark.needs("triton")
@pytest.mark.parametrize("architecture", [80, 90])
@pytest.mark.parametrize(("count", "bits", "size"), [(1, 1, "i64"), (8, 1, "i32"), (1, 8, "i64")])
def test_the_kernel_compiles_for_a100_and_h100(
    architecture: int, count: int, bits: int, size: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import triton
    from triton.backends.compiler import GPUTarget

    from fedgen.spsa.kernels.by_triton import TILE, add_directions

    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))
    constants = {"DIRECTIONS": count, "BITS": bits, "TILE": TILE}
    signature = {"weights": "*fp32", "size": size, "arguments": "*i32", "limit": "fp32"}
    source = triton.compiler.ASTSource(add_directions, signature | dict.fromkeys(constants, "constexpr"), constants)
    kernel = triton.compile(source, target=GPUTarget("cuda", architecture, 32), options={"enable_fp_fusion": True})
    assert kernel.asm["cubin"].startswith(b"\x7fELF")
    assert f".target sm_{architecture}" in kernel.asm["ptx"]
    assert ".ftz" not in kernel.asm["ptx"]  # sums round as IEEE 754 says


def test_without_a_working_triton_torch_computes_and_a_note_says_why() -> None:
    """Triton is either missing here, or cannot launch on the mock."""
    take_gpu_notes()
    choose_gpu_kernel.cache_clear()
    expected = torch.zeros(300)
    add_signs(expected, 1, 2, [3], torch.tensor([-1.0, 1.0]))
    with PretendedGpu(triton=True):
        weights = torch.zeros(300, device=GPU)
        add_signs(weights, 1, 2, [3], torch.tensor([-1.0, 1.0]))
        assert torch.equal(weights.cpu(), expected)
    [note] = take_gpu_notes()
    assert note.startswith("SPSA runs without its Triton kernel")
