"""The binary format of the messages that participants exchange."""

import json
from collections.abc import Mapping
from math import prod
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedgen.machine.device import on_host
from fedgen.parameters import Layout

Header = dict[str, Any]

METADATA = "__metadata__"
LENGTH_BYTES = 8
HEADER_BYTES_MOST = 1 << 24
"""The maximum header size, enough for some hundred thousand tensor names."""

DTYPES = {
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int8: "I8",
    torch.uint8: "U8",
}


class Malformed(ValueError):
    """A message that does not match the broadcast. The text is the reason for rejecting its client."""


def encode(row: Tensor, weight: float, layout: Layout, round: int, client: int) -> bytes:
    """Serialise row[d] of layout.dtype with its round, client and weight.

    >>> message = encode(torch.tensor([1.0, 2.0]), 20.0, Layout({"w": (2,)}), round=3, client=7)
    >>> decode(message, Layout({"w": (2,)}), round=3, client=7)
    (tensor([1., 2.]), 20.0)
    """
    metadata = {"round": str(round), "client": str(client), "weight": repr(weight)}
    return pack_message(
        {METADATA: metadata, **_tensors(layout)}, on_host(row).contiguous().view(torch.uint8).numpy().data
    )


def decode(message: bytes, reply_layout: Layout, round: int, client: int) -> tuple[Tensor, float]:
    """Parse the message of `client` in `round` into row[d] and weight, for admission. Raises Malformed."""
    header, payload = unpack_message(message)
    weight = _checked_metadata(header.pop(METADATA, None), round, client)
    _check_tensors(header, _tensors(reply_layout))
    size_bytes = reply_layout.size * reply_layout.dtype.itemsize
    if len(payload) < size_bytes:
        raise Malformed(f"message is cut short: {len(payload)} bytes of numbers, expected {size_bytes}")
    if len(payload) > size_bytes:
        raise Malformed(f"message is followed by {len(payload) - size_bytes} bytes: a client sends one a round")
    if not size_bytes:
        return torch.empty(0, dtype=reply_layout.dtype), weight
    return torch.frombuffer(bytearray(payload), dtype=reply_layout.dtype), weight


def pack_message(header: Header, payload: bytes | memoryview) -> bytes:
    text = json.dumps(header, separators=(",", ":")).encode()
    return len(text).to_bytes(LENGTH_BYTES, "little") + text + payload


def unpack_message(message: bytes) -> tuple[Header, memoryview]:
    """Split a message into its header and a view of its payload. Raises Malformed."""
    length = int.from_bytes(message[:LENGTH_BYTES], "little")
    end = LENGTH_BYTES + length
    if len(message) < end or len(message) < LENGTH_BYTES or length > HEADER_BYTES_MOST:
        raise Malformed(f"message of {len(message)} bytes has no header")
    try:
        header = json.loads(message[LENGTH_BYTES:end])
    except (ValueError, RecursionError) as error:
        raise Malformed("message has a header that is no JSON") from error
    if not isinstance(header, dict):
        raise Malformed("message has a header that is no JSON object")
    return header, memoryview(message)[end:]


def _tensors(layout: Layout) -> Header:
    itemsize = layout.dtype.itemsize
    dtype = DTYPES[layout.dtype]
    return {
        name: {"dtype": dtype, "shape": list(shape), "data_offsets": [itemsize * part.start, itemsize * part.stop]}
        for name, (part, shape) in layout.columns.items()
    }


def _checked_metadata(metadata: object, round: int, client: int) -> float:
    fields = metadata if isinstance(metadata, dict) else {}
    for name, expected in (("round", round), ("client", client)):
        if fields.get(name) != str(expected):
            raise Malformed(f"message is of {name} {_short_repr(fields.get(name))}, expected '{expected}'")
    try:
        return float(fields["weight"])
    except (KeyError, TypeError, ValueError) as error:
        raise Malformed(f"message has the weight {_short_repr(fields.get('weight'))}, expected a number") from error


def _check_tensors(got: Header, expected: Header) -> None:
    missing = next((name for name in expected if name not in got), None)
    if missing is not None:
        raise Malformed(f"message has no tensor {_short_repr(missing)}")
    unknown = next((name for name in got if name not in expected), None)
    if unknown is not None:
        raise Malformed(f"message has a tensor {_short_repr(unknown)} that nobody asked for")
    for name, wanted in expected.items():
        described = got[name] if isinstance(got[name], dict) else {}
        for key, value in wanted.items():
            if described.get(key) != value:
                raise Malformed(
                    f"tensor {_short_repr(name)} has {key} {_short_repr(described.get(key))}, expected {value}"
                )


def _short_repr(value: object, most: int = 60) -> str:
    """Return repr(value), truncated because the sender controls it."""
    text = repr(value)
    return text if len(text) <= most else text[: most - 3] + "..."


ALL_DTYPES = {**DTYPES, torch.bool: "BOOL"}

DTYPE_OF = {name: dtype for dtype, name in ALL_DTYPES.items()}

VALUE = "value"


def bundle(value: Mapping[str, Any], tensors: Mapping[str, Tensor]) -> bytes:
    """Serialise a JSON object together with tensors.

    >>> unbundle(bundle({"round": 3}, {"w": torch.tensor([1.0, 2.0])}))
    ({'round': 3}, {'w': tensor([1., 2.])})
    """
    parts = {name: on_host(tensor).detach().contiguous() for name, tensor in tensors.items()}
    header: Header = {METADATA: {VALUE: json.dumps(value, separators=(",", ":"))}}
    place = 0
    for name, part in parts.items():
        end = place + part.nbytes
        header[name] = {"dtype": ALL_DTYPES[part.dtype], "shape": [*part.shape], "data_offsets": [place, end]}
        place = end
    text = json.dumps(header, separators=(",", ":")).encode()
    payload = (part.view(-1).view(torch.uint8).numpy().data for part in parts.values() if part.numel())
    return b"".join([len(text).to_bytes(LENGTH_BYTES, "little"), text, *payload])


def unbundle(data: bytes) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Parse the result of `bundle` into the object and aligned copies of the tensors. Raises Malformed."""
    header, payload = unpack_message(data)
    try:
        value = json.loads(header.pop(METADATA)[VALUE])
    except (KeyError, TypeError, ValueError, RecursionError) as error:
        raise Malformed("message has no JSON value in its metadata") from error
    if not isinstance(value, dict):
        raise Malformed("message has a JSON value that is not an object")
    return value, {name: _tensor(name, entry, payload) for name, entry in header.items()}


def _tensor(name: str, entry: object, payload: memoryview) -> Tensor:
    try:
        assert isinstance(entry, dict)
        dtype = DTYPE_OF[entry["dtype"]]
        shape = [int(length) for length in entry["shape"]]
        start, end = (int(place) for place in entry["data_offsets"])
    except (AssertionError, KeyError, TypeError, ValueError) as error:
        raise Malformed(f"message has a tensor {name[:60]!r} without dtype, shape and place") from error
    size = prod(shape) * dtype.itemsize
    if min([start, *shape], default=0) < 0 or end - start != size or end > len(payload):
        raise Malformed(f"message has a tensor {name[:60]!r} that is not where it says")
    tensor = torch.empty(shape, dtype=dtype)
    if size:
        tensor.view(-1).view(torch.uint8).numpy()[:] = np.frombuffer(payload, np.uint8, size, start)
    return tensor
