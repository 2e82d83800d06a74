"""Says whether the installed build of torch fits NVIDIA's driver, and which one would."""

import torch

from fedgen.machine import linux

OLDEST_DRIVERS = {"12": 525, "13": 580}
"""The major version of CUDA -> the oldest driver that runs it."""

LAST_WITH_CU126 = "2.14.1"
"""The last release of torch that is also built for CUDA 12.6, and so for GPUs before Turing."""


def describe_build(lacks_kernels: bool = False) -> str:
    """Name the build, the driver and the remedy, for a GPU that torch does not see or that it `lacks_kernels` for."""
    driver, cuda = linux.nvidia_driver_version(), torch.version.cuda or ""
    target = f"CUDA {cuda}" if cuda else "ROCm" if torch.version.hip else "CPUs"
    build = f"torch {torch.__version__} is built for {target}"
    if not (driver or lacks_kernels):
        return build if torch.version.hip else f"{build}, and no NVIDIA driver was found"
    installed = int(driver.partition(".")[0] or OLDEST_DRIVERS["12"])
    needed = OLDEST_DRIVERS.get(cuda.partition(".")[0], 0)
    facts = f"{build}{f', which needs driver {needed}' if needed else ''}, and the driver is {driver or 'unknown'}"
    if cuda and installed >= needed and not lacks_kernels:
        return f"{facts}; check CUDA_VISIBLE_DEVICES and nvidia-smi"
    if installed < OLDEST_DRIVERS["12"]:
        return f"{facts}; update the driver, as every supported torch needs at least {OLDEST_DRIVERS['12']}"
    tag = "cu126" if lacks_kernels or installed < OLDEST_DRIVERS["13"] else "cu130"
    release = torch.__version__.partition("+")[0] if torch.__version__ < "2.15" else LAST_WITH_CU126
    cards = "5.0 to 9.0" if tag == "cu126" else "from 7.5"
    command = f"pip install torch=={release}+{tag} --index-url https://download.pytorch.org/whl/{tag}"
    return f"{facts}; for compute capabilities {cards}, run `{command}`"
