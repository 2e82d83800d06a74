"""The advice for a build of torch that does not fit the driver or the GPU."""

import pytest
import torch
from torch.torch_version import TorchVersion

from fedgen.errors import SettingError
from fedgen.machine import linux
from fedgen.machine.device import device_of
from fedgen.server.doctor.machine import _gpu


def check_advice(facts):
    with pytest.raises(SettingError) as error:
        device_of("cuda")
    (finding,) = _gpu()
    for text in (str(error.value), finding.fix):
        assert [fact for fact in facts if fact not in text] == [], text


@pytest.fixture
def machine(monkeypatch):
    def imitate(version, cuda, driver, is_available=False):
        monkeypatch.setattr(torch, "__version__", TorchVersion(version))
        monkeypatch.setattr(torch.version, "cuda", cuda)
        monkeypatch.setattr(torch.cuda, "is_available", lambda: is_available)
        monkeypatch.setattr(linux, "nvidia_driver_version", lambda: driver)

    return imitate


@pytest.mark.parametrize(
    ("version", "cuda", "driver", "facts"),
    [
        ("2.13.0+cu130", "13.0", "550.127.05", ["CUDA 13.0", "580", "install torch==2.13.0+cu126", "whl/cu126"]),
        ("2.16.0+cu132", "13.2", "550.127.05", ["install torch==2.14.1+cu126"]),
        ("2.9.1+cpu", None, "580.65.06", ["CPUs", "install torch==2.9.1+cu130"]),
        ("2.13.0+cu130", "13.0", "470.256.02", ["update the driver", "525"]),
        ("2.13.0+cu126", "12.6", "550.127.05", ["CUDA_VISIBLE_DEVICES"]),
    ],
)
def test_the_build_the_driver_and_the_remedy_are_named(machine, version, cuda, driver, facts):
    machine(version, cuda, driver)
    check_advice([version, driver, *facts])


def test_a_card_without_kernels_gets_the_build_for_an_older_cuda(machine, monkeypatch):
    machine("2.13.0+cu130", "13.0", "580.65.06", is_available=True)
    answers = {
        "device_count": 1,
        "get_arch_list": ["sm_75"],
        "get_device_capability": (7, 0),
        "get_device_name": "V100",
    }
    for name, answer in answers.items():
        monkeypatch.setattr(torch.cuda, name, lambda *_, answer=answer: answer)
    monkeypatch.setattr("fedgen.machine.device._select_gpu", lambda: None)
    check_advice(["V100", "580.65.06", "install torch==2.13.0+cu126"])
