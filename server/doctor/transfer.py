"""The part of `fedgen doctor --gpu` that sends large tensors between all GPUs, also after the loss of a worker."""

import os
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from time import sleep

import torch

from fedgen.basics.amounts import human_bytes
from fedgen.errors import FedgenError, SettingError
from fedgen.federation import Federation
from fedgen.machine.process import restoring_torch_settings
from fedgen.server.doctor.collective import BACKENDS, collective_experiment, first_line
from fedgen.server.pools.collective.rank import Rank
from fedgen.server.pools.on_ray.ray_group import RayGroup
from fedgen.server.pools.pool import Interrupt, WorkLost
from fedgen.settings.combinations import Stage
from fedgen.settings.conflicts import check_combinations

TRANSFER_BYTES = 256_000_000
"""The size of each GPU's tensor. NCCL is reported to hang on some machines only above 32 MB."""

LOSS_AFTER_S = 0.5
"""The time for which the others wait in a transfer before a worker ends."""


@dataclass(frozen=True)
class TransferCheck:
    """The transfers of one backend between `gpus`, unless the cluster does not allow them.

    Attributes:
        bytes_per_s: The bandwidth of the slowest GPU, in each direction.
        recovered: Whether the transfer worked again after the loss of a worker.
    """

    backend: str
    size_bytes: int
    is_allowed: bool = True
    gpus: int = 0
    bytes_per_s: float = 0.0
    recovered: bool = False
    error: str = ""

    @property
    def has_passed(self) -> bool:
        return self.recovered or not self.is_allowed


def examine_transfers(address: str | None, gpus: int) -> list[TransferCheck]:
    return [_examine_backend(backend, address, gpus) for backend in BACKENDS]


def _examine_backend(backend: str, address: str | None, gpus: int) -> TransferCheck:
    check = TransferCheck(backend, TRANSFER_BYTES)
    experiment = collective_experiment("mean", backend, address, gpus, gpus)
    try:
        check_combinations(experiment, stage=Stage.RUN)
        with (
            restoring_torch_settings(),
            closing(RayGroup(Federation(experiment, on_host=True), gpus, Interrupt())) as group,
        ):
            group.await_workers()
            group.form()
            group.call(transfer, TRANSFER_BYTES // 8)  # NCCL allocates its buffers when they are first used
            used, bytes_per_s = group.call(transfer, TRANSFER_BYTES)
            check = replace(check, gpus=used, bytes_per_s=bytes_per_s)
            with suppress(WorkLost):
                group.call(lose_last_worker)
            group.await_workers()
            group.form()
            group.call(transfer, TRANSFER_BYTES)
    except FedgenError as error:
        return replace(check, is_allowed=not isinstance(error, SettingError), error=first_line(error))
    return replace(check, recovered=True)


def transfer(rank: Rank, size_bytes: int) -> tuple[int, float]:
    """Transpose and gather a tensor of this size, as the mean does. Return the ranks and their lowest bandwidth."""
    link, device = rank.link, rank.groups.device
    width = -(-size_bytes // (4 * link.size))
    values = torch.arange(link.size * width, dtype=torch.int32, device=device)
    stripe, _ = link.transpose("doctor", [values[None] + link.rank], len(values), width, None)
    senders = torch.arange(link.size, dtype=torch.int32, device=device)
    is_correct = torch.equal(stripe, values.split(width)[link.rank] + senders[:, None])
    if not (torch.equal(torch.cat(link.gather("doctor", stripe[0])), values) and is_correct):
        raise FedgenError("a transfer delivered wrong values")
    return link.size, min(link.gather("bandwidth", link.moved_bytes / 2 / link.transfer_s))


def lose_last_worker(rank: Rank) -> None:
    """End the process of the last rank while the others wait for its tensor."""
    last, carrier = rank.link.size - 1, rank.groups.carrier
    if rank.link.rank == last:
        sleep(LOSS_AFTER_S)
        os._exit(1)
    rank.groups.run("broadcast", carrier, torch.empty(1 << 20, dtype=torch.uint8, device=carrier), last)


def as_lines(checks: Sequence[TransferCheck]) -> list[str]:
    lines = []
    for check in checks:
        failed = f"FAILED; {check.error}" if check.is_allowed else f"not run; {check.error}"
        speed = f"{human_bytes(int(check.bytes_per_s))}/s in each direction on the slowest of {check.gpus} GPUs"
        lines.append(f"{check.backend}, transfer of {human_bytes(check.size_bytes)}: {speed if check.gpus else failed}")
        if check.gpus:
            lines.append(f"{check.backend}, loss of a worker: {'recovered' if check.recovered else failed}")
    return lines
