"""Stores the nested dictionaries that custom code keeps between rounds as named tensors, with a row per client."""

from __future__ import annotations

import json
import zlib
from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedgen.errors import FedgenError
from fedgen.parameters import Tensors

PREFIX = "custom."
STRUCTURE = "custom_structure"
"""The name of the compressed JSON of a tree without its tensors: uint8[STRUCTURE_BYTES], all zeros for no state."""

STRUCTURE_BYTES = 8192


def read_tree(client_state: Tensors, row: int) -> dict[Any, Any]:
    """Return a copy of the state of one client of a block; it is empty before the client's first round."""
    if STRUCTURE not in client_state or not (stored := client_state[STRUCTURE][row].cpu()).any():
        return {}

    def rebuild(node: Any) -> Any:
        match node:
            case {"tensor": name}:
                return client_state[name][row].clone()
            case {"array": tensor}:
                return rebuild(tensor).cpu().numpy()
            case {"dict": items}:
                return {key: rebuild(value) for key, value in items}
            case {"list": values}:
                return [*map(rebuild, values)]
            case {"tuple": values}:
                return tuple(map(rebuild, values))
            case {"bytes": text}:
                return bytes.fromhex(text)
        return node

    tree: dict[Any, Any] = rebuild(json.loads(zlib.decompressobj().decompress(stored.numpy().tobytes())))
    return tree


def write_trees(trees: Sequence[Mapping[Any, Any]], before: Tensors, device: torch.device) -> Tensors:
    """Encode n trees as client state {name: [n, ...]}. Raises FedgenError for unstorable values or changed shapes."""
    if not any(trees) and STRUCTURE not in before:
        return {}
    state = {name: torch.zeros_like(value) for name, value in before.items() if name.startswith(PREFIX)}
    state[STRUCTURE] = torch.zeros(len(trees), STRUCTURE_BYTES, dtype=torch.uint8, device=device)

    def describe(node: Any, path: tuple[str, ...], row: int) -> Any:
        where = "state" + "".join(f"[{key}]" for key in path)
        match node:
            case Tensor():
                name = PREFIX + sha256(where.encode()).hexdigest()[:16]  # keys may be long, and hold any character
                rows = state.setdefault(name, node.new_zeros(len(trees), *node.shape, device=device))
                if (rows.shape[1:], rows.dtype) != (node.shape, node.dtype):
                    raise FedgenError(
                        f"{where} is {node.dtype}{[*node.shape]}, and was {rows.dtype}{[*rows.shape[1:]]}; a stored "
                        "tensor must have one shape and dtype for all clients and rounds"
                    )
                rows[row] = node.detach()
                return {"tensor": name}
            case np.ndarray() if node.dtype.kind in "biuf":
                return {"array": describe(torch.from_numpy(node.copy()), path, row)}
            case np.number() | np.bool_():
                return describe(node.item(), path, row)
            case Mapping() if all(isinstance(key, str | int) for key in node):
                return {"dict": [(key, describe(value, (*path, repr(key)), row)) for key, value in node.items()]}
            case list() | tuple():
                values = [describe(value, (*path, str(index)), row) for index, value in enumerate(node)]
                return {"list" if isinstance(node, list) else "tuple": values}
            case bytes():
                return {"bytes": node.hex()}
            case str() | int() | float() | None:
                return node
        raise FedgenError(
            f"{where} is a {type(node).__name__}, which cannot be stored; keep tensors, numbers and strings in "
            "dictionaries and lists, such as a module's state_dict()"
        )

    for row, tree in enumerate(trees):
        packed = zlib.compress(json.dumps(describe(tree, (), row)).encode())
        if len(packed) > STRUCTURE_BYTES:
            raise FedgenError(f"the state has over {STRUCTURE_BYTES:,} bytes beside its tensors; keep data in tensors")
        state[STRUCTURE][row, : len(packed)] = torch.frombuffer(bytearray(packed), dtype=torch.uint8)
    return state
