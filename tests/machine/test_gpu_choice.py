"""A worker uses the GPU that Ray has reserved for it, also if it sees all GPUs of its node."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from fedgen.errors import FedgenError
from fedgen.machine import device
from fedgen.server.pools.on_ray.ray_cluster import use_assigned_gpu


@pytest.fixture
def cuda(monkeypatch):
    monkeypatch.setattr(device, "GPU", device.GPU)
    mock = Mock(get_arch_list=list)
    monkeypatch.setattr(device, "cuda", mock)
    for name in device.VISIBLE_GPUS:
        monkeypatch.delenv(name, raising=False)
    return mock


@pytest.mark.parametrize(
    ("variables", "ids", "index"),
    [
        ({"CUDA_VISIBLE_DEVICES": "3"}, [3], 0),
        ({}, [3], 3),
        ({"CUDA_VISIBLE_DEVICES": "4,5,6"}, ["6"], 2),
        ({"CUDA_VISIBLE_DEVICES": "GPU-a,GPU-b"}, ["GPU-b"], 1),
        ({"HIP_VISIBLE_DEVICES": "3"}, [3], 0),
        ({}, [], 0),
    ],
)
def test_the_device_is_the_position_of_the_id_among_the_visible_gpus(variables, ids, index, cuda, monkeypatch):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    use_assigned_gpu(SimpleNamespace(get_gpu_ids=lambda: ids))
    assert device.device_of("cuda") == torch.device("cuda", index)
    device.gpu_model("cuda")
    cuda.get_device_name.assert_called_with(index)
    device.gpu_marker()  # which another thread calls
    assert [call.args[0].index for call in cuda.set_device.call_args_list] == [index] * 2 * bool(index)


def test_a_gpu_that_the_worker_cannot_see_is_an_error(cuda, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")
    with pytest.raises(FedgenError, match=r"GPU 2 .*CUDA_VISIBLE_DEVICES=0,1"):
        device.use_gpu("2")
