"""Buffers that training changes, such as BatchNorm's counters, as client state."""

from collections import defaultdict

import torch
from torch import Tensor

from fedgen.machine.device import HOST
from fedgen.parameters import Layout, Tensors

BUFFER, BUFFERS = "buffer.", "buffers"
"""The prefix of each buffer's name, and the name of the flag that is 1 for clients that have buffers."""

PACKED = "buffers."
"""The prefix of the packed buffers of one dtype, [n, size + 1]; the last column is that flag."""


def as_client_state(buffers: Tensors, before: Tensors) -> Tensors:
    """Convert buffers {name: [n, ...]} to client state. A GPU packs them, as each copy to the host synchronises.

    They stay packed if the state was `before`, as when a GPU run resumes on the host.
    """
    if not buffers:
        return {}
    any_buffer = next(iter(buffers.values()))
    clients = len(any_buffer)
    if any_buffer.device == HOST and not any(name.startswith(PACKED) for name in before):
        named = {BUFFER + name: value for name, value in buffers.items()}
        return {BUFFERS: torch.ones(clients, dtype=torch.bool), **named}
    packed = {}
    for key, layout in _layouts(buffers).items():
        values = layout.flatten(buffers)
        packed[key] = torch.cat([values, values.new_ones(clients, 1)], dim=1)
    return packed


def from_client_state(client_state: Tensors, first: Tensors) -> Tensors:
    """Read the buffers {name: [n, ...]}, packed or not, with `first` for clients that have none."""
    buffers = dict(first)

    def take(values: Tensors, known: Tensor) -> None:
        for name, value in values.items():
            buffers[name] = torch.where(known.view(-1, *[1] * (value.dim() - 1)), value, buffers[name])

    if BUFFERS in client_state:
        take({name: client_state[BUFFER + name] for name in first}, client_state[BUFFERS])
    for key, layout in _layouts(first).items():
        if key in client_state:
            take(layout.view(client_state[key][:, :-1]), client_state[key][:, -1] != 0)
    return buffers


def _layouts(buffers: Tensors) -> dict[str, Layout]:
    shapes: dict[torch.dtype, dict[str, tuple[int, ...]]] = defaultdict(dict)
    for name, value in buffers.items():
        shapes[value.dtype][name] = tuple(value.shape[1:])
    return {PACKED + str(dtype).removeprefix("torch."): Layout(named, dtype) for dtype, named in shapes.items()}
