"""The exchanges between the ranks of a group. They only move bytes, so the number of ranks changes no result.

Every exchange begins with a header of fixed size from each rank, which is authenticated before anything is unpickled.
It names the step, so that a rank that has failed or taken another path ends it for all, and the group stays usable.
"""

import hashlib
import hmac
import pickle
import struct
from collections.abc import Mapping, Sequence
from time import monotonic
from typing import NamedTuple, NoReturn
from zlib import crc32

import numpy as np
import torch
from torch import Tensor

from fedgen.errors import FedgenError
from fedgen.machine.device import HOST, has_lost_gpu
from fedgen.parameters import Array
from fedgen.server.pools.collective.group_failures import GroupBroken, RankFailure, breaking_group
from fedgen.server.pools.collective.process_groups import ProcessGroups
from fedgen.server.pools.collective.rank_messages import byte_view, decode, encode
from fedgen.server.pools.system_limits import exhausted_memory

HEADER_BYTES, SIGNATURE_BYTES = 2048, 32

FIELDS = struct.Struct("<4Q")
"""After the signature: the step, and the bytes of the record, of the host's tensors and of the device's."""

ORIGIN = struct.Struct("<2Q")

SHORT_BYTES = HEADER_BYTES - SIGNATURE_BYTES - FIELDS.size
"""A record up to this size is in the header. A longer one follows the host's tensors, and the header has its hash."""

STEP_BYTES_PER_RANK = 1 << 16
"""A step of an all-to-all costs an empty message for every rank, so only larger messages than this get their own."""

FAILURE = "failure"
FAILED_STEP = crc32(FAILURE.encode())


class Diverged(FedgenError):
    """The ranks no longer compute the same."""

    def __init__(self, what: str) -> None:
        super().__init__(what)
        self.what = what

    def __str__(self) -> str:
        return (
            f"the workers' copies of the server's state differ ({self.what}). Likely causes are a custom method, rule "
            "or attack that uses unseeded random numbers, the clock, files or the order of a set, and workers with "
            'different CPUs, GPUs or library versions; remove the cause, or set runtime.transport = "object_store"'
        )


class StepFailed(BaseException):
    """The `error` of some `ranks`, which ends the command on all ranks. No handler of the round may catch it."""

    def __init__(self, ranks: Sequence[int], error: Exception) -> None:
        super().__init__(ranks, error)
        self.ranks, self.error = ranks, error


class _Header(NamedTuple):
    step: int
    record_bytes: int
    sizes: tuple[int, int]
    short: bytes


class RankLink:
    """A rank's end of the group. All ranks must make the same calls in the same order.

    `moved_bytes` counts what this rank has sent and received, and `transfer_s` the time that this took after all ranks
    had arrived.
    """

    def __init__(self, groups: ProcessGroups) -> None:
        self._groups = groups
        self.rank, self.size = groups.membership.rank, groups.membership.size
        self._devices = HOST, groups.device
        self._key = groups.membership.key
        self._headers = torch.empty(self.size, HEADER_BYTES, dtype=torch.uint8)
        self._inboxes = [] if self.rank else list(self._headers)
        self._exchanges = 0
        self.moved_bytes, self.transfer_s = 0, 0.0

    def gather[Value](self, step: str, value: Value) -> list[Value]:
        """Return the values of all ranks. Its own is a copy too, so that all ranks have the same strides."""
        record, own = self._pack(value)
        headers = self._exchange_headers(self._sign_header(crc32(step.encode()), record, own))
        on_host = self._share(own[0], [header.sizes[0] for header in headers])
        if len({header.step for header in headers}) > 1 or step == FAILURE:
            raise self._failed_step(headers, on_host)
        on_device = self._share(own[1], [header.sizes[1] for header in headers])
        arrived = zip(headers, on_host, on_device, strict=True)
        return [decode(self._record(header, bodies[0]), bodies) for header, *bodies in arrived]

    def announce[Value](self, value: Value) -> Value:
        """Return rank 0's value. The others send no header, so it may only follow an exchange that all have ended."""
        with breaking_group():
            record, own = self._pack(None if self.rank else value)
        sent = self._sign_header(0, record, own)
        self._groups.run("broadcast", HOST, sent, 0)
        self.moved_bytes += sent.nbytes
        header, others = self._verify(0, sent.numpy().tobytes()), [0] * (self.size - 1)
        bodies = [self._share(part, [size, *others])[0] for part, size in zip(own, header.sizes, strict=True)]
        announced: Value = decode(self._record(header, bodies[0]), bodies)
        return announced

    def _pack(self, value: object) -> tuple[bytes, tuple[Tensor, Tensor]]:
        """Return the record of a value, and the bytes that follow its header on the host and on the device."""
        message = encode(value)
        record, (host, device) = message.record, message.parts
        if len(record) > SHORT_BYTES:
            host = [*host, torch.frombuffer(bytearray(record + bytes(-len(record) % 64)), dtype=torch.uint8)]
        return record, (self._join(host, HOST), self._join(device, self._groups.device))

    def _failed_step(self, headers: Sequence[_Header], bodies: Sequence[Tensor]) -> StepFailed:
        """Return the first rank's error, with all ranks that have one of its type."""
        errors = {
            rank: pickle.loads(decode(self._record(header, bodies[rank]), ()))
            for rank, header in enumerate(headers)
            if header.step == FAILED_STEP
        }
        if not errors:
            return StepFailed((), Diverged("they took different steps"))
        first = errors[min(errors)]
        return StepFailed([rank for rank, error in errors.items() if type(error) is type(first)], first)

    def fail(self, error: Exception) -> NoReturn:
        """Raise StepFailed here, and on the other ranks in their next exchange. A lost GPU breaks the group instead."""
        if has_lost_gpu(error):
            raise GroupBroken(RankFailure.of(error)) from error
        self.gather(FAILURE, pickle.dumps(error))
        raise AssertionError

    def swap[Value](self, step: str, values: Mapping[int, Value]) -> list[Value]:
        """Send {rank: value}, and return the values that were sent to this rank, in the order of their senders."""
        messages = {rank: encode(values[rank]) for rank in sorted(values)}
        own = [
            self._join([part for message in messages.values() for part in message.parts[at]], device)
            for at, device in enumerate(self._devices)
        ]
        tables = self.gather(step, {rank: (message.record, message.sizes) for rank, message in messages.items()})
        sizes = np.zeros((self.size, self.size, len(own)), np.int64)
        for sender, table in enumerate(tables):
            for receiver, (_, of_message) in table.items():
                sizes[sender, receiver] = of_message
        buffers = [
            self._all_to_all(sent, sizes[..., at]).split(sizes[:, self.rank, at].tolist())
            for at, sent in enumerate(own)
        ]
        arrived = zip(tables, *buffers, strict=True)
        return [decode(table[self.rank][0], bodies) for table, *bodies in arrived if self.rank in table]

    def transpose[Value](
        self, step: str, tables: Sequence[Tensor], size: int, width: int, label: Value
    ) -> tuple[Tensor, list[tuple[int, Value]]]:
        """Give rank r the columns from r * width of all ranks' tables [m, size], at least one of which has rows.

        Returns:
            This rank's stripe [rows of all ranks, c], and each rank's number of rows with its `label`.
        """
        rows, device = sum(map(len, tables)), self._groups.device
        widths = [max(0, min(width, size - rank * width)) for rank in range(self.size)]
        sent = _by_stripe(tables, rows, size, width, device) if rows else self._empty(0, device)
        labels = self.gather(step, (rows, tables[0].dtype if tables else None, label))
        dtype = next(dtype for _, dtype, _ in labels if dtype is not None)
        counts = [count for count, _, _ in labels]
        received = self._all_to_all(sent, np.outer(counts, widths) * dtype.itemsize)
        shape = sum(counts), widths[self.rank]
        stripe = received.view(dtype).view(shape) if len(received) else received.new_empty(shape, dtype=dtype)
        return stripe, [(count, label) for count, _, label in labels]

    def _sign_header(self, step: int, record: bytes, bodies: tuple[Tensor, Tensor]) -> Tensor:
        """Begin the next exchange, and return this rank's header."""
        self._exchanges += 1
        short = record if len(record) <= SHORT_BYTES else hashlib.sha256(record).digest()
        signed = FIELDS.pack(step, len(record), *(body.nbytes for body in bodies)) + short
        header = (self._sign(self.rank, signed) + signed).ljust(HEADER_BYTES, b"\0")
        return torch.frombuffer(bytearray(header), dtype=torch.uint8)

    def _exchange_headers(self, own: Tensor) -> list[_Header]:
        """Collect the headers on rank 0, which broadcasts them. An all-gather would take a step for every rank."""
        self._groups.run("gather", HOST, self._inboxes, own, 0)
        self._groups.run("broadcast", HOST, self._headers, 0)
        self.moved_bytes += self._headers.nbytes
        data = self._headers.numpy().tobytes()
        return [self._verify(rank, data[rank * HEADER_BYTES : (rank + 1) * HEADER_BYTES]) for rank in range(self.size)]

    def _sign(self, rank: int, signed: bytes) -> bytes:
        """Sign with keyed BLAKE2. The sender and the number of the exchange count too, so that replays fail."""
        origin = ORIGIN.pack(self._exchanges, rank)
        return hashlib.blake2b(origin + signed, digest_size=SIGNATURE_BYTES, key=self._key).digest()

    def _verify(self, rank: int, header: bytes) -> _Header:
        step, record_bytes, host_bytes, device_bytes = FIELDS.unpack_from(header, SIGNATURE_BYTES)
        start = SIGNATURE_BYTES + FIELDS.size
        stop = start + (record_bytes if record_bytes <= SHORT_BYTES else hashlib.sha256().digest_size)
        _require(hmac.compare_digest(header[:SIGNATURE_BYTES], self._sign(rank, header[SIGNATURE_BYTES:stop])))
        return _Header(step, record_bytes, (host_bytes, device_bytes), header[start:stop])

    @staticmethod
    def _record(header: _Header, body: Tensor) -> bytes:
        if header.record_bytes <= SHORT_BYTES:
            return header.short
        record = body[len(body) - header.record_bytes - -header.record_bytes % 64 :].numpy().tobytes()
        record = record[: header.record_bytes]
        _require(hmac.compare_digest(hashlib.sha256(record).digest(), header.short))
        return record

    def _share(self, own: Tensor, sizes: list[int]) -> Sequence[Tensor]:
        """Return every rank's bytes: by an all-gather, or by broadcasts if that would mostly send padding."""
        longest = max(sizes)
        if not longest:
            return [own] * self.size
        device, carrier, began = own.device, self._carrier(own.device), monotonic()
        with breaking_group():
            sent = self._copied_to(own, carrier)
            if sum(sizes) > longest and longest * self.size <= 2 * sum(sizes) + (1 << 18):
                table, padded = self._empty(longest * self.size, carrier), sent
                if len(own) < longest:
                    padded = self._empty(longest, carrier).zero_()
                    padded[: len(own)] = sent
                self._groups.run("_allgather_base", carrier, table, padded)
                rows = self._copied_to(table, device).split(longest)
                bodies = [row if size == longest else row[:size] for row, size in zip(rows, sizes, strict=True)]
            else:
                bodies = [own[:0]] * self.size
                for rank, size in enumerate(sizes):
                    if size:
                        body = sent if rank == self.rank else self._empty(size, carrier)
                        self._groups.run("broadcast", carrier, body, rank)
                        bodies[rank] = own if rank == self.rank else self._copied_to(body, device)
        self.moved_bytes += sum(sizes) + (self.size - 2) * len(own)
        self.transfer_s += monotonic() - began
        return bodies

    def _all_to_all(self, sent: Tensor, sizes: Array) -> Tensor:
        """Return the bytes for this rank in the order of their senders, given all sizes[sender, receiver]."""
        incoming, outgoing = sizes[:, self.rank].tolist(), sizes[self.rank].tolist()
        device, carrier, began = sent.device, self._carrier(sent.device), monotonic()
        with breaking_group():
            sent, received = self._copied_to(sent, carrier), self._empty(sum(incoming), carrier)
            if carrier == HOST and _is_faster_in_steps(sizes):
                inboxes, outboxes = received.split(incoming), sent.split(outgoing)
                inboxes[self.rank].copy_(outboxes[self.rank])
                for step in range(1, self.size):
                    source, target = (self.rank - step) % self.size, (self.rank + step) % self.size
                    splits = _only(incoming, source), _only(outgoing, target)
                    self._groups.run("alltoall_base", HOST, inboxes[source], outboxes[target], *splits)
            elif sizes.any():
                self._groups.run("alltoall_base", carrier, received, sent, incoming, outgoing)
            received = self._copied_to(received, device)
        self.moved_bytes += len(received) + len(sent) - 2 * incoming[self.rank]
        self.transfer_s += monotonic() - began
        return received

    def _carrier(self, device: torch.device) -> torch.device:
        """Return the device on which tensors of this one travel."""
        return HOST if device == HOST else self._groups.carrier

    def _copied_to(self, data: Tensor, device: torch.device) -> Tensor:
        return data if data.device == device else self._empty(len(data), device).copy_(data)

    def _join(self, parts: Sequence[Tensor], device: torch.device) -> Tensor:
        return torch.cat(list(parts)) if parts else self._empty(0, device)

    @staticmethod
    def _empty(size: int, device: torch.device) -> Tensor:
        """Allocate a buffer. The others may have begun the transfer, so a failure cannot be announced to them."""
        try:
            return torch.empty(size, dtype=torch.uint8, device=device)
        except RuntimeError as error:
            failure = RankFailure.of(error)
            if place := exhausted_memory(str(error)):
                failure = RankFailure(f"the {place} has too little memory for a transfer of {size:,} bytes")
            raise GroupBroken(failure) from error


def _is_faster_in_steps(sizes: Array) -> bool:
    """Return whether rank r should send to r + 1, then to r + 2 and so on, given the sizes[sender, receiver].

    Gloo sends to all ranks at once, and the competing TCP connections then take a third longer than the links need.
    But a step lasts as long as its largest message, so steps only pay if the messages are large and of similar size.
    """
    ranks = np.arange(len(sizes))
    by_step = sizes[ranks, (ranks + ranks[1:, None]) % len(sizes)]
    busiest_link = (np.maximum(sizes.sum(0), sizes.sum(1)) - sizes.diagonal()).max()
    is_large = busiest_link > STEP_BYTES_PER_RANK * len(sizes) * len(by_step)
    return bool(is_large and by_step.max(1).sum() < 4 / 3 * busiest_link)


def _only(sizes: list[int], rank: int) -> list[int]:
    return [size if at == rank else 0 for at, size in enumerate(sizes)]


def _by_stripe(tables: Sequence[Tensor], rows: int, size: int, width: int, device: torch.device) -> Tensor:
    """Return the bytes of the stripes [rows, width] of the joined tables, one after another. The last is narrower."""
    packed = torch.empty(rows * size, dtype=tables[0].dtype, device=device)
    whole = size // width * width
    stripes = packed[: rows * whole].view(size // width, rows, width)
    rest = packed[rows * whole :].view(rows, size - whole)
    first = 0
    for table in tables:
        part = slice(first, first := first + len(table))
        stripes[:, part] = table[:, :whole].unflatten(1, (size // width, width)).transpose(0, 1)
        rest[part] = table[:, whole:]
    return byte_view(packed)


def _require(is_authentic: bool) -> None:
    if not is_authentic:
        raise GroupBroken(RankFailure("a message was not signed with the group's key, and was discarded"))
