"""Adds directions to the weights on a GPU, with one Triton kernel that reads and writes each weight once.

`fedgen.machine.philox` explains Philox, and its counter, key and blocks.
"""

import numpy as np
import torch
import triton
import triton.language as tl
from torch import Tensor

from fedgen.machine.device import on_host
from fedgen.spsa.directions import DirectionStreams

TILE = 2048
"""The number of weights per kernel program."""


def add_signs(weights: Tensor, streams: DirectionStreams, table: Tensor, limit: float) -> None:
    _launch(weights, streams, table, limit, bits=1)


def add_bytes(weights: Tensor, streams: DirectionStreams, table: Tensor, limit: float) -> None:
    _launch(weights, streams, table, limit, bits=8)


def _launch(weights: Tensor, streams: DirectionStreams, table: Tensor, limit: float, bits: int) -> None:
    """Launch the kernel. Varying arguments go in one tensor, as Triton would recompile for some integer values."""
    if not len(weights):
        return
    philox_inputs = np.array([*streams.key, *streams.counter, *streams.ids], np.uint32).view(np.int32)
    arguments = torch.cat([torch.from_numpy(philox_inputs), on_host(table).view(torch.int32)])
    arguments = arguments.to(weights.device, non_blocking=True)
    programs = triton.cdiv(len(weights), TILE)
    add_directions[(programs,)](weights, len(weights), arguments, limit, len(streams.ids), bits, TILE)


@triton.jit  # type: ignore[untyped-decorator]
def add_directions(  # type: ignore[no-untyped-def]
    weights, size, arguments, limit, DIRECTIONS: tl.constexpr, BITS: tl.constexpr, TILE: tl.constexpr
):
    """weights[i] <- clamp(weights[i] + table[the BITS random bits of each direction at i], -limit, limit).

    The int32 `arguments` are Philox's key (2 words), the end of its counter (2 words), the ids of the directions,
    and the bits of the float32 table.
    """
    # A program changes TILE = BLOCKS * PER_BLOCK weights, as a matrix with one row per block of Philox.
    PER_BLOCK: tl.constexpr = 128 // BITS  # a block of Philox has 128 bits
    BLOCKS: tl.constexpr = TILE // PER_BLOCK
    blocks = tl.program_id(0).to(tl.int64) * BLOCKS + tl.arange(0, BLOCKS)
    position_in_block = tl.arange(0, PER_BLOCK)[None, :]
    first_bit = position_in_block * BITS
    zeros = tl.zeros((BLOCKS,), tl.uint32)
    seed = tl.load(arguments).to(tl.uint32).to(tl.uint64) | (tl.load(arguments + 1).to(tl.uint32).to(tl.uint64) << 32)
    step = zeros + tl.load(arguments + 2).to(tl.uint32)
    purpose = zeros + tl.load(arguments + 3).to(tl.uint32)
    # Each direction contributes BITS bits to a weight's index in the table.
    index = tl.zeros((BLOCKS, PER_BLOCK), tl.uint32)
    for direction in tl.static_range(DIRECTIONS):
        number = zeros + tl.load(arguments + 4 + direction).to(tl.uint32)
        w0, w1, w2, w3 = tl.philox(seed, blocks.to(tl.uint32), number, step, purpose)
        # Of the block's four 32-bit words, select the one that has the weight's bits.
        low = tl.where(first_bit < 32, w0[:, None], w1[:, None])
        high = tl.where(first_bit < 96, w2[:, None], w3[:, None])
        word = tl.where(first_bit < 64, low, high)
        index |= ((word >> (first_bit % 32).to(tl.uint32)) & ((1 << BITS) - 1)) << direction
    positions = blocks[:, None] * PER_BLOCK + position_in_block
    changes = tl.load(arguments + 4 + DIRECTIONS + index.to(tl.int32)).to(tl.float32, bitcast=True)
    moved = tl.load(weights + positions, positions < size) + changes
    moved = tl.where(moved > limit, limit, tl.where(moved < -limit, -limit, moved))  # NaN stays, as on the host
    tl.store(weights + positions, moved, positions < size)
