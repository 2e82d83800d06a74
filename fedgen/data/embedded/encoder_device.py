"""The device of frozen encoders while a data set is loaded: the GPU, if the experiment trains on one.

That GPU may be a worker's. The samples are then sent to it in parts, so its node needs only the encoder.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from fedgen.basics.notes import Topic
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import FedgenError, SettingError
from fedgen.machine.cores import on_all_cores
from fedgen.machine.device import (
    HOST,
    chosen_gpu,
    device_name,
    device_of,
    gpu_errors,
    gpus,
    has_gpu,
    on_host,
    release_gpu_memory,
)
from fedgen.machine.process import deterministic_if_possible
from fedgen.machine.products import kernel_name, with_plain_products
from fedgen.machine_faults import MachineFault

_LABEL: ContextVar[str] = ContextVar("label", default="")


@dataclass
class EncoderWorker:
    """Calls pickled functions on a worker's GPU. `failure` says why it could not, after which it is not asked again."""

    call: Callable[[Callable[[], Tensor]], Tensor]
    failure: str = ""


_WORKER: ContextVar[EncoderWorker | None] = ContextVar("worker", default=None)

_CACHE_SUFFIX: ContextVar[str] = ContextVar("cache_suffix", default="")


@contextmanager
def encoding_on_worker(call: Callable[[Callable[[], Tensor]], Tensor] | None) -> Iterator[None]:
    """Let a worker compute the embeddings of GPU runs, given a function that calls its argument there."""
    with _WORKER.set(None if call is None else EncoderWorker(call)):
        yield


@contextmanager
def encoding_here() -> Iterator[None]:
    """Let this machine compute the embeddings with torch's default kernels, and ignore those of a worker."""
    with _CACHE_SUFFIX.set(" here"), encoding_on_worker(None), with_plain_products():
        yield


def encode_on_worker(jobs: Iterable[Callable[[], Tensor]]) -> Tensor | None:
    """Concatenate the embeddings of these jobs. Return None if there is no worker, or it cannot compute them."""
    worker = _WORKER.get()
    if worker is None or worker.failure:
        return None
    try:
        return torch.cat([worker.call(partial(_run_job, job, _LABEL.get())) for job in jobs])
    except Exception as error:  # if the encoder itself is at fault, this process will raise the same error
        raise_if_bug()
        worker.failure = str(error) if isinstance(error, FedgenError) else format_exception(error)
        return None


def _run_job(job: Callable[[], Tensor], label: str) -> Tensor:
    with _LABEL.set(label):
        try:
            return job()
        except SettingError as error:  # such as a model that is not in this node's cache
            raise MachineFault(str(error)) from error


def worker_warnings() -> tuple[str, ...]:
    """Return a warning if a worker was to compute the embeddings, and this machine's CPU has done so instead."""
    worker = _WORKER.get()
    if worker is None or not worker.failure or gpus():
        return ()
    return (
        Topic.IDLE_GPU.warning(
            f"this machine's CPU has encoded the samples, as no worker could ({worker.failure}); to encode on a GPU, "
            "give the nodes the encoder and the packages that it needs"
        ),
    )


@contextmanager
def encoding_for(device: str, precision: str) -> Iterator[None]:
    """Set the device and precision of the encoders of data sets that are loaded in this context."""
    on_gpu = device_name(device) != "cpu"
    if has_gpu(device) and chosen_gpu(device) is not None:
        device_of(device)
    gpu_label = "cuda tf32" if precision == "tf32" else "cuda"
    try:
        with _LABEL.set(gpu_label if on_gpu else ""):
            yield
    finally:
        if on_gpu and gpus():
            release_gpu_memory()


def device_label() -> str:
    """Return the kind of GPU arithmetic of the experiment, whose last bits differ from those of a CPU ("")."""
    return _LABEL.get()


def cache_label() -> str:
    """Return what, besides the samples and the encoder, distinguishes cached embeddings."""
    return (_LABEL.get() or kernel_name()) + _CACHE_SUFFIX.get()


def encoder_device() -> torch.device:
    """Return the encoders' device, which is the CPU on a machine without a GPU, such as the head of a cluster."""
    return device_of("cuda") if device_label() and gpus() else HOST


def encoded_batches[Batch](
    encode: Callable[[Batch], Tensor], batches: Sequence[Batch], in_threads: bool = True
) -> Iterator[Tensor]:
    """Yield encode(batch) for each batch, in order and on the host, computed on the GPU or on all cores.

    Custom code is not called `in_threads`, as it may keep its features in an attribute or draw random numbers.
    """
    if encoder_device() == HOST:
        yield from on_all_cores(encode, batches) if in_threads else map(encode, batches)
        return
    for batch in batches:
        with gpu_errors():
            embeddings = on_host(deterministic_if_possible(partial(encode, batch)))
        yield embeddings
