"""The streaming writer of safetensors files, against the library's reader."""

import tempfile
from pathlib import Path

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from safetensors import safe_open

from fedgen.server.store.tensor_file import DTYPES, Pieces, digest, save_tensors

COMMON = [torch.float64, torch.float32, torch.bfloat16, torch.int64, torch.int16, torch.uint8, torch.bool]
FORMS = st.tuples(st.sampled_from(COMMON), st.lists(st.integers(0, 3), max_size=3))


def read(path):
    with safe_open(path, "pt") as file:
        return {name: file.get_tensor(name) for name in file.keys()}, file.metadata()  # noqa: SIM118


@given(st.dictionaries(st.text('aäb/#"', min_size=1, max_size=4), FORMS, max_size=5))
def test_safetensors_reads_what_was_written(forms):
    generator = torch.Generator().manual_seed(0)
    tensors = {name: torch.randint(9, shape, generator=generator).to(dtype) for name, (dtype, shape) in forms.items()}
    streamed = {
        name: Pieces(tuple(value.shape), value.dtype, iter(value.split(2))) if value.dim() else value
        for name, value in tensors.items()
    }
    with tempfile.TemporaryDirectory() as folder:
        save_tensors(Path(folder, "file"), streamed, lambda checksum: {"checksum": checksum})
        loaded, metadata = read(Path(folder, "file"))
    torch.testing.assert_close(loaded, tensors, rtol=0, atol=0)
    assert metadata == {"checksum": digest(tensors)}


@pytest.mark.parametrize("dtype", DTYPES)
def test_every_dtype_has_the_name_that_safetensors_expects(dtype, tmp_path):
    save_tensors(tmp_path / "file", {"zeros": torch.zeros(3, dtype=dtype)}, {})
    assert read(tmp_path / "file")[0]["zeros"].dtype == dtype


def test_tensors_may_share_memory(tmp_path):
    weight = torch.arange(6.0).view(2, 3)
    tensors = {"tied": weight, "weight": weight, "column": weight[:1, 1], "transposed": weight.T}
    save_tensors(tmp_path / "file", tensors, {})
    torch.testing.assert_close(read(tmp_path / "file")[0], tensors)
