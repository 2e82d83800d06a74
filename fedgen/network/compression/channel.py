"""The channel, which encodes the rows of a block as messages and decodes them as their receiver does."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from fedgen.contracts.reply import reply_parts
from fedgen.custom.return_checks import check_return_type
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import FedgenError
from fedgen.machine.device import HOST, GpuLost, Nondeterministic, OutOfMemory, gpu_errors
from fedgen.network.compression.base import Coding, Compressor, Dense
from fedgen.parameters import Layout, Tensors, canonical
from fedgen.streams import Streams
from fedgen.wire import Malformed

PREFIX = "compression."

LENGTH_BYTES = 4
"""The size of the length that precedes every segment of a message except the last."""

Tamper = Callable[[bytes], bytes]


@dataclass(frozen=True)
class Segment:
    """The columns of a row that are encoded together, as tensors of `layout`."""

    name: str
    columns: list[slice]
    layout: Layout
    compressor: Compressor

    def device_for(self, rows: Tensor) -> torch.device:
        """Return where the compressor computes. A subclass that knows nothing of devices gets the host."""
        return rows.device if vars(type(self.compressor)).get("on_device") else HOST


@dataclass(frozen=True)
class DecodedRows:
    """Decoded rows[n, d], message `sizes` by client, decoding errors by position, and the senders' new state."""

    rows: Tensor
    sizes: dict[int, int]
    malformed: dict[int, str]
    state: Tensors


class Channel:
    """Applies a compressor to rows of the layout `sent`.

    The model's parameters are compressed together, and each further tensor, such as a control variate, by itself.
    Statistics are sent as they are. The tensors in `local` are not sent, and pass unchanged.
    """

    def __init__(
        self,
        compressor: Compressor,
        sent: Layout,
        model: Layout,
        streams: Streams,
        feedback: bool,
        local: Collection[str] = (),
    ) -> None:
        self.feedback = feedback
        self._streams = streams
        parts = reply_parts(sent, model, local)
        parameters = Layout({part.name: sent.shapes[part.name] for part in parts if part.kind == "update"})
        statistics = Layout({part.name: sent.shapes[part.name] for part in parts if part.kind == "statistic"})
        self._segments = [
            Segment(name, [sent.columns[each][0] for each in layout.shapes], layout, coder)
            for name, layout, coder in (("statistics", statistics, Dense()), ("model", parameters, compressor))
            if layout.size
        ]
        for name in (part.name for part in parts if part.kind == "state"):
            layout = parameters if sent.shapes[name] == (parameters.size,) else Layout({name: sent.shapes[name]})
            self._segments.append(Segment(name, [sent.columns[name][0]], layout, compressor))
        self._size = sent.size

    def typical_bytes(self) -> int:
        """Return the length of the message of a random update. That of a built-in compressor never varies."""
        client = torch.zeros(1, dtype=torch.int64)
        return self.send(self._streams.normal("compression.probe", 0, client, self._size), client, 0).sizes[0]

    def send(
        self,
        rows: Tensor,
        clients: Tensor,
        round: int,
        state: Tensors | None = None,
        tampers: Mapping[int, Tamper] | None = None,
    ) -> DecodedRows:
        """Encode and decode rows[n, d], with `tampers` on the bytes by position. A non-finite row arrives as NaN."""
        received = rows.to(torch.float32, copy=True)  # each row is overwritten with its decoded form
        own = {name: value for name, value in (state or {}).items() if name.startswith(PREFIX)}
        devices = [segment.device_for(rows) for segment in self._segments]
        sizes, malformed, kept = {}, {}, []

        for position, (row, client) in enumerate(zip(received, clients.tolist(), strict=True)):
            finite = bool(np.isfinite(row.numpy()).all() if row.device == HOST else row.isfinite().all())
            codings = [
                Coding(each.layout, round, client, self._streams, self.feedback, {}, PREFIX + each.name, device)
                for each, device in zip(self._segments, devices, strict=True)
            ]

            # A row that is not finite is encoded as zeros, so that the compressor's memory stays finite.
            tamper = None
            try:
                with gpu_errors(), np.errstate(all="ignore"):  # admission rejects what has overflowed
                    memory = {name: value[position] for name, value in own.items()}
                    message, memory = self._encode(row if finite else torch.zeros_like(row), codings, memory)
                    kept.append(memory)
                    sizes[client] = len(message)
                    tamper = (tampers or {}).get(position)
                    self._decode(message if tamper is None else tamper(message), codings, row)
            except Exception as error:
                # Only a message that was tampered with counts against its sender. Other errors are the run's.
                if rows.device != HOST and isinstance(error, OutOfMemory | GpuLost | Nondeterministic):
                    raise
                if tamper is None:
                    raise FedgenError(f"training.compression failed: {format_exception(error)}") from error
                malformed[position] = str(error) if isinstance(error, Malformed) else format_exception(error)
            # Admission must still reject the row.
            if not finite:
                row.fill_(torch.nan)

        memories = {name: torch.stack([memory[name] for memory in kept]) for name in (kept[0] if kept else ())}
        return DecodedRows(received.to(rows), sizes, malformed, memories)

    def _encode(self, row: Tensor, codings: list[Coding], state: Tensors) -> tuple[bytes, Tensors]:
        parts = []
        kept: Tensors = {}
        for segment, coding in zip(self._segments, codings, strict=True):
            prefix, compressor = f"{coding.purpose}.", segment.compressor
            memory = {name.removeprefix(prefix): value for name, value in state.items() if name.startswith(prefix)}
            sender = replace(coding, memory={name: value.to(coding.device) for name, value in memory.items()})
            update = canonical(torch.cat([row[columns] for columns in segment.columns]).to(coding.device))
            part = check_return_type(compressor.encode(update, sender), bytes, compressor, "encode")
            kept |= {prefix + name: value for name, value in compressor.remember(part, sender).items()}
            parts += [len(part).to_bytes(LENGTH_BYTES, "little"), part]
        return b"".join(parts[:-2] + parts[-1:]), kept

    def _decode(self, message: bytes, codings: list[Coding], into: Tensor) -> None:
        for segment, coding in zip(self._segments, codings, strict=True):
            part = message
            if segment is not self._segments[-1]:
                end = LENGTH_BYTES + int.from_bytes(message[:LENGTH_BYTES], "little")
                part, message = message[LENGTH_BYTES:end], message[end:]
            update = check_return_type(segment.compressor.decode(part, coding), Tensor, segment.compressor, "decode")
            if update.shape != (segment.layout.size,):
                raise Malformed(f"decode returned the shape {tuple(update.shape)}, expected ({segment.layout.size},)")
            values = update.to(into.device).split([columns.stop - columns.start for columns in segment.columns])
            for columns, value in zip(segment.columns, values, strict=True):
                into[columns] = value
