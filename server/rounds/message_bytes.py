"""The number of bytes that a client uploads and downloads in a server's round."""

from __future__ import annotations

from math import prod

from fedgen.contracts import Broadcast
from fedgen.parameters import Layout
from fedgen.server.rounds.outcome import Outcome


def row_bytes(broadcast: Broadcast, model: Layout) -> int:
    """Return the number of bytes that a client sends without compression. `shared` limits only the model's part."""
    sizes = {name: prod(shape) for name, shape in broadcast.reply_layout.shapes.items() if name not in broadcast.local}
    model_values = sum(size for name, size in sizes.items() if name in model.shapes)
    withheld = 0 if broadcast.shared is None else max(0, model_values - broadcast.shared)
    bits_per_value = broadcast.bits or 8 * broadcast.reply_layout.dtype.itemsize
    total_bits = (sum(sizes.values()) - withheld) * bits_per_value
    return (total_bits + 7) // 8


def message_sizes(outcome: Outcome, broadcast: Broadcast, model: Layout) -> dict[int, int]:
    """Return client -> the bytes that it sent, or {} if each sent `row_bytes`."""
    sizes = outcome.sizes
    row = row_bytes(broadcast, model)
    return sizes | {client: sizes.get(client, row) + len(data) for client, data in outcome.extras.items()}


def static_bytes(broadcast: Broadcast, round: int) -> int:
    """Return the number of bytes of the static tensors that every client receives before this round."""
    return sum(broadcast.tensors[name].nbytes for name in broadcast.static_tensors) if round == 0 else 0


def broadcast_bytes(broadcast: Broadcast) -> int:
    """Return the number of bytes that a client receives in each of its rounds."""
    numbers = broadcast.start.numel() if broadcast.shared is None else broadcast.shared
    changing = (tensor.nbytes for name, tensor in broadcast.tensors.items() if name not in broadcast.static_tensors)
    return numbers * broadcast.start.itemsize + sum(changing)
