"""Checksums by which the ranks of the collective transport confirm that their copies of the state agree."""

from zlib import crc32

import torch
from torch import Tensor

from fedgen.clients.remote_tensors import Remote
from fedgen.machine.device import on_host
from fedgen.parameters import canonical
from fedgen.server.pools.collective.rank_messages import byte_view
from fedgen.server.store.checkpoint import RunState

CHECKSUM_COLUMNS = 4096
"""The width of the matrix of 32-bit words as which `checksum` reads a tensor."""

SCHEDULE_BYTES = 1 << 20
"""The largest tensor of `RunState.schedule` that gets a checksum. Larger ones are models of earlier rounds."""


def compute_checksums(run_state: RunState) -> dict[str, int]:
    """Return checksums of the tensors that every rank holds, by their names."""
    groups = {
        "state": run_state.state,
        "rule": run_state.rule_memory,
        "attack": run_state.attack_memory,
        "schedule": {name: value for name, value in run_state.schedule.items() if value.nbytes <= SCHEDULE_BYTES},
    }
    checksums = {}
    for group, tensors in groups.items():
        for name, tensor in tensors.items():
            if not isinstance(tensor, Remote):
                checksums[f"{group}/{name}"] = checksum(tensor)
    return checksums


def checksum(tensor: Tensor) -> int:
    """Return a checksum of a tensor's bits, for which only the sums of rows and columns leave its device.

    Unlike one sum of all words, these also show rounding errors in opposite directions.

    >>> row = torch.ones(10_000)
    >>> other = row.clone()
    >>> other.view(torch.int32)[:2] += torch.tensor([1, -1], dtype=torch.int32)
    >>> checksum(row) == checksum(row.clone()) != checksum(other)
    True
    """
    data = byte_view(canonical(tensor))
    # The bytes are read as a matrix of 32-bit words. Those that fill no whole row are hashed as they are.
    row_bytes = torch.int32.itemsize * CHECKSUM_COLUMNS
    matrix_bytes = len(data) - len(data) % row_bytes
    parts = [data[matrix_bytes:]]
    if matrix_bytes:
        words = data[:matrix_bytes].view(torch.int32).view(-1, CHECKSUM_COLUMNS)
        parts += [byte_view(words.sum(dim, dtype=torch.int32)) for dim in (0, 1)]
    return crc32(on_host(torch.cat(parts)).numpy().tobytes())
