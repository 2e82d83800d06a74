"""Scores samples on the host if the GPU has too little memory for that."""

from collections.abc import Callable

import torch

from fedgen.machine.device import HOST, OutOfMemory, gpu_errors, release_gpu_memory
from fedgen.machine.gpu_notes import add_gpu_note

NOTE = "the GPU has too little memory to score the generated samples; the CPU does so, and its metrics differ slightly"


def on_device_or_host[Result](work: Callable[[torch.device], Result], device: torch.device) -> Result:
    """Return work(device), or work(HOST) if that runs out of memory. The work moves its own tensors."""
    if device != HOST:
        try:
            with gpu_errors():
                return work(device)
        except OutOfMemory as error:
            error.release_tensors()
        release_gpu_memory()
        add_gpu_note(NOTE)
    return work(HOST)
