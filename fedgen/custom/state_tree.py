"""Stores the nested dictionaries of custom code without pickle: as tensors with a row per client, or as bytes.

Both forms split such a *tree* into its tensors and its *structure*. The structure is JSON in which each container is
tagged with its type, and each tensor is replaced by a note of where it is stored:

    {"steps": [3, tensor]}  ->  {"dict": [["steps", {"list": [3, {"tensor": LOCATION}]}]]}

For `write_trees` and `read_tree`, the location is a key of the client state. For `encode_tree` and `decode_tree`, it
is [dtype, offset in the bytes, *shape]. `where` is always the path of a value for messages, such as "state['steps']".
"""

import json
import zlib
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from hashlib import sha256
from math import prod
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedgen.errors import FedgenError
from fedgen.machine.device import HOST, device_name, device_of
from fedgen.parameters import Tensors

PREFIX = "custom."
"""The beginning of the names of a tree's tensors in the client state."""

STRUCTURE = "custom_structure"
"""The name of the compressed JSON of a tree without its tensors: uint8[STRUCTURE_BYTES], all zeros for no state."""

STRUCTURE_BYTES = 8192


def read_tree(client_state: Tensors, row: int) -> dict[Any, Any]:
    """Return a copy of the state of one client of a block; it is empty before the client's first round."""
    if STRUCTURE not in client_state:
        return {}
    compressed = client_state[STRUCTURE][row].cpu()
    if not compressed.any():
        return {}
    structure = json.loads(zlib.decompressobj().decompress(as_bytes(compressed)))  # which ignores the padding
    tree: dict[Any, Any] = _from_structure(structure, lambda name: client_state[name][row].clone())
    return tree


def write_trees(trees: Sequence[Mapping[Any, Any]], before: Tensors, device: torch.device) -> Tensors:
    """Encode the trees of n clients as client state {name: [n, ...]}, given their state `before` the round.

    Raises FedgenError for a value that cannot be stored, or a tensor whose shape has changed.
    """
    if not any(trees) and STRUCTURE not in before:
        return {}
    state = {name: torch.zeros_like(value) for name, value in before.items() if name.startswith(PREFIX)}
    state[STRUCTURE] = torch.zeros(len(trees), STRUCTURE_BYTES, dtype=torch.uint8, device=device)
    for row, tree in enumerate(trees):
        store = partial(_store_in_row, state=state, row=row, device=device)
        structure = _to_structure(tree, "state", store, device)
        packed = zlib.compress(json.dumps(structure).encode())
        if len(packed) > STRUCTURE_BYTES:
            raise FedgenError(f"the state has over {STRUCTURE_BYTES:,} bytes beside its tensors; keep data in tensors")
        state[STRUCTURE][row, : len(packed)] = as_tensor(packed)
    return state


def _store_in_row(tensor: Tensor, where: str, *, state: Tensors, row: int, device: torch.device) -> str:
    """Write one client's tensor into its row of the client state, and return its name there."""
    name = PREFIX + sha256(where.encode()).hexdigest()[:16]  # keys may be long, and hold any character
    if name not in state:
        client_count = len(state[STRUCTURE])
        state[name] = tensor.new_zeros(client_count, *tensor.shape, device=device)
    rows = state[name]
    if (rows.shape[1:], rows.dtype) != (tensor.shape, tensor.dtype):
        raise FedgenError(
            f"{where} is {tensor.dtype}{[*tensor.shape]}, and was {rows.dtype}{[*rows.shape[1:]]}; a stored "
            "tensor must have one shape and dtype for all clients and rounds, so use one key for each architecture"
        )
    rows[row] = tensor.detach()
    return name


def encode_tree(tree: object, where: str, device: torch.device = HOST) -> bytes:
    """Encode a dictionary as a line of JSON and the bytes of its tensors, or as b"" if it is empty.

    `device` is the training device. A tensor that is kept on the CPU during GPU training stays there, and vice versa.

    >>> decode_tree(encode_tree({"sums": {3: torch.ones(2)}, "count": 2}, "context.send"))
    {'sums': {3: tensor([1., 1.])}, 'count': 2}
    """
    if not isinstance(tree, Mapping):
        raise FedgenError(f"{where} must be a dictionary, and is a {type(tree).__name__}")
    if not tree:
        return b""
    payload = bytearray()

    def store(tensor: Tensor, where: str) -> list[object]:
        offset = len(payload)
        flat = tensor.detach().clone(memory_format=torch.contiguous_format).view(-1)
        payload.extend(as_bytes(flat.view(torch.uint8)))
        return [str(tensor.dtype).removeprefix("torch."), offset, *tensor.shape]

    structure = _to_structure(tree, where, store, device)
    return json.dumps(structure, separators=(",", ":")).encode() + b"\n" + payload


def decode_tree(data: bytes, device: torch.device = HOST) -> dict[Any, Any]:
    """Invert `encode_tree`. Tensors that were on the sender's training device are put on `device`."""
    if not data:
        return {}
    structure, _, payload = data.partition(b"\n")

    def load_tensor(location: list[Any]) -> Tensor:
        dtype_name, offset, *shape = location
        dtype = getattr(torch, dtype_name)
        size = prod(shape) * dtype.itemsize
        if not size:
            return torch.empty(shape, dtype=dtype, device=device)
        return as_tensor(payload[offset : offset + size]).view(dtype).view(shape).to(device)

    tree: dict[Any, Any] = _from_structure(json.loads(structure), load_tensor)
    return tree


def as_tensor(data: bytes) -> Tensor:
    return torch.from_numpy(np.frombuffer(data, np.uint8).copy())


def as_bytes(tensor: Tensor) -> bytes:
    return tensor.cpu().numpy().tobytes()


def _to_structure(node: Any, where: str, store: Callable[[Tensor, str], object], device: torch.device) -> Any:
    """Return the JSON of a tree, in which each tensor is replaced by what store(tensor, its path) returns."""
    convert = partial(_to_structure, store=store, device=device)
    match node:
        case Tensor() if node.layout == torch.strided:
            entry = {"tensor": store(node, where)}
            is_on_host = node.device == HOST
            trains_on_host = device == HOST
            if is_on_host != trains_on_host:  # otherwise it is restored on the training device
                entry["on_host"] = is_on_host
            return entry
        case Tensor():
            raise FedgenError(f"{where} is a sparse tensor; store its indices and values, or call to_dense()")
        case np.ndarray() if node.dtype.kind in "biuf":  # booleans, integers and floats
            return {"array": {"tensor": store(torch.from_numpy(node.copy()), where)}}
        case np.number() | np.bool_():
            return convert(node.item(), where)
        case Mapping():
            items = []
            for given_key, value in node.items():
                key = _checked_key(given_key, where)
                items.append((key, convert(value, f"{where}[{key!r}]")))
            return {"dict": items}
        case list() | tuple():
            values = [convert(value, f"{where}[{index}]") for index, value in enumerate(node)]
            return {"list" if isinstance(node, list) else "tuple": values}
        case bytes():
            return {"bytes": node.hex()}
        case str() | int() | float() | None:
            return node
    raise FedgenError(
        f"{where} is a {type(node).__name__}, which cannot be stored; keep tensors, numbers and strings in "
        "dictionaries and lists, such as a module's state_dict()"
    )


def _checked_key(key: object, where: str) -> str | int:
    if not isinstance(key, str | int | np.integer):
        raise FedgenError(f"{where} has a {type(key).__name__} as a key; use strings or integers, such as int(label)")
    return int(key) if isinstance(key, np.integer) else key


def _from_structure(node: Any, load_tensor: Callable[[Any], Tensor]) -> Any:
    """Invert `_to_structure`."""
    match node:
        case {"tensor": location, "on_host": True}:
            return load_tensor(location).to(HOST)
        case {"tensor": location, "on_host": False}:
            gpu_if_available = device_of(device_name("auto"))
            return load_tensor(location).to(gpu_if_available)
        case {"tensor": location}:
            return load_tensor(location)
        case {"array": tensor}:
            return _from_structure(tensor, load_tensor).cpu().numpy()
        case {"dict": items}:
            return {key: _from_structure(value, load_tensor) for key, value in items}
        case {"list": values}:
            return [_from_structure(value, load_tensor) for value in values]
        case {"tuple": values}:
            return tuple(_from_structure(value, load_tensor) for value in values)
        case {"bytes": text}:
            return bytes.fromhex(text)
    return node
