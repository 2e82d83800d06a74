"""Makes the trial passes of a prompted model once, and on the GPU if the run trains on one."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map_only

from fedgen.machine.device import HOST, device_of, has_gpu


class PromptKey(NamedTuple):
    """What findings depend on. A GPU rounds differently from a CPU, and with each `training.precision`."""

    revision: str
    prompt: str
    is_gpu_run: bool
    precision: str


@dataclass(frozen=True)
class PromptFindings:
    """The path of the part that computes only the mask position, and the mean and deviation [h] of the states there."""

    last: str
    mean: tuple[float, ...]
    deviation: tuple[float, ...]


PROMPT_FINDINGS: dict[PromptKey, PromptFindings] = {}
"""The findings that this process has made or received."""

_DEVICE_AND_PRECISION = ContextVar("device_and_precision", default=("cpu", "float32"))
_IS_SKIPPED = ContextVar("is_skipped", default=False)


def findings_for_gpu_runs() -> dict[PromptKey, PromptFindings]:
    return {key: findings for key, findings in PROMPT_FINDINGS.items() if key.is_gpu_run}


def make_for_device(make: Callable[[], nn.Module], device: str, precision: str) -> nn.Module:
    """Make the module of a run with this `training.device` and `training.precision`."""
    with _DEVICE_AND_PRECISION.set((device, precision)):
        return make()


@contextmanager
def without_prompt_trial() -> Iterator[None]:
    """Make modules of which only the shapes matter."""
    with _IS_SKIPPED.set(True):
        yield


def find_once(
    revision: str, prompt: str, module: nn.Module, run_trial: Callable[[torch.device], PromptFindings]
) -> PromptFindings | None:
    """Return the known findings, or those of a trial of a module on the host. None if the trial is skipped."""
    name, precision = _DEVICE_AND_PRECISION.get()
    key = PromptKey(revision, prompt, name.startswith("cuda"), precision)
    if key not in PROMPT_FINDINGS and not _IS_SKIPPED.get():
        device = device_of(name) if has_gpu(name) else HOST
        with nullcontext() if device == HOST else _StreamedWeights(module, device):
            PROMPT_FINDINGS[key] = run_trial(device)
    return PROMPT_FINDINGS.get(key)


class _StreamedWeights(TorchFunctionMode):
    """Copies each weight to the GPU for one operation, as the model may fit there only once it is quantised."""

    def __init__(self, module: nn.Module, device: torch.device) -> None:
        super().__init__()
        self._weights = {id(each) for each in (*module.parameters(), *module.buffers())}
        self._device = device

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        tensors = [each for each in tree_leaves((args, kwargs)) if isinstance(each, Tensor)]
        if any(id(each) in self._weights or not each.is_cpu for each in tensors):
            args, kwargs = tree_map_only(Tensor, lambda each: each.to(self._device), (args, kwargs))
        return func(*args, **(kwargs or {}))
