"""The update log of SPSA, which with the initial model and the recipe determines the whole training.

A header line is followed by one record per step: a chained checksum, the step, a bitmap of the senders, their packed
numbers, and at some steps the SHA-256 of the resulting weights.

The header is JSON, with any measured learning rate. The checksum is a CRC-32, and the step has four bytes,
little-endian. With shared directions, the log has a single client, whose numbers are the aggregate.

A record without senders is a revision of the rate. It has the rate's fields in float64, and is no part of the chain.
"""

import json
import struct
from collections.abc import Iterator
from dataclasses import asdict, astuple, dataclass, field
from math import ceil
from zlib import crc32

import numpy as np

from fedgen.errors import FedgenError
from fedgen.parameters import Array
from fedgen.spsa.byte_codes import CODES, Code
from fedgen.spsa.default_rate import MeasuredRate, RateRevision
from fedgen.spsa.replica import SpsaMessages

LOG_KIND = "numbers of clients"
VERSION = 1
CHECKSUM_BYTES = 4
STEP_BYTES = 4
HASH_BYTES = 32
"""The sizes of a record's fields in bytes."""

REVISED_RATE = struct.Struct("<5d?")
"""The fields of `MeasuredRate` in the record of a revision."""


class DamagedLog(FedgenError):
    """The log is corrupt."""


@dataclass(frozen=True)
class LogRecord:
    """The received messages of a step, and the SHA-256 of the resulting weights if one was due."""

    step: int
    received: SpsaMessages
    digest: bytes = b""


@dataclass(frozen=True)
class LogFormat:
    """The format of a log, which its header states.

    Attributes:
        clients: The number of possible senders, each of which has a bit in the bitmap.
        samples: How many numbers a client sends per step, one for each of its directions.
        code: The name of their code in `CODES`.
        hash_every: The steps from one hash of the weights to the next; 0 for no hashes.
        rate: The learning rate, if the run has measured it. It does not affect the format of the records.
    """

    clients: int
    samples: int
    code: str
    hash_every: int
    rate: MeasuredRate | None = field(default=None, compare=False, repr=False)

    @property
    def header(self) -> bytes:
        values = {name: value for name, value in asdict(self).items() if name != "rate"}
        if self.rate is not None:
            values["rate"] = self.rate.to_dict()
        return json.dumps({"log": LOG_KIND, "version": VERSION, **values}).encode() + b"\n"

    @classmethod
    def parse(cls, header: bytes) -> LogFormat:
        """Parse a header line. Raises DamagedLog."""
        try:
            if not header:
                raise ValueError("it is incomplete")
            values = json.loads(header)
            if (values.pop("log"), values.pop("version")) != (LOG_KIND, VERSION):
                raise ValueError(f"it is of another kind or version, and this fedgen reads version {VERSION}")
            if "rate" in values:
                values["rate"] = MeasuredRate.from_numbers([*map(float, values["rate"].values())])
            return cls(**values)
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise DamagedLog(f"the first line of the log cannot be read ({error})") from error

    def has_hash(self, step: int) -> bool:
        return self.hash_every > 0 and step >= 0 and (step + 1) % self.hash_every == 0

    def count_payload_bytes(self, clients: int) -> int:
        """Return the bytes that the numbers of this many clients take."""
        return ceil(clients * self.samples * self._code.bits / 8)

    @property
    def longest_record_bytes(self) -> int:
        return self._numbers_offset + self.count_payload_bytes(self.clients) + HASH_BYTES

    @property
    def _code(self) -> Code:
        return CODES[self.code]

    @property
    def _numbers_offset(self) -> int:
        """The offset of the numbers in a record."""
        return CHECKSUM_BYTES + STEP_BYTES + ceil(self.clients / 8)

    def encode(self, record: LogRecord, previous_record: bytes) -> bytes:
        """Serialise a record, chaining its checksum to the previous record (b"" for the first)."""
        has_sent = np.zeros(self.clients, np.uint8)
        has_sent[record.received.clients] = 1
        numbers = self._code.pack(record.received.numbers.reshape(-1))
        body = record.step.to_bytes(STEP_BYTES, "little") + np.packbits(has_sent).tobytes() + numbers + record.digest
        return _compute_checksum(body, previous_record) + body

    def encode_revision(self, revision: RateRevision) -> bytes:
        no_senders = bytes(ceil(self.clients / 8))
        body = revision.step.to_bytes(STEP_BYTES, "little") + no_senders + REVISED_RATE.pack(*astuple(revision.rate))
        return _compute_checksum(body, previous_record=b"") + body

    def read_revision(self, log: bytes, offset: int) -> RateRevision | None:
        """Return the revision at an offset of the log, or None if no complete and intact one is there."""
        data = log[offset : offset + self._numbers_offset + REVISED_RATE.size]
        if len(data) < self._numbers_offset + REVISED_RATE.size or len(self._read_senders(data)):
            return None
        rate = MeasuredRate.from_numbers(REVISED_RATE.unpack_from(data, self._numbers_offset))
        revision = RateRevision(_read_step(data), rate)
        return revision if self.encode_revision(revision) == data else None

    def cut_first_record(self, data: bytes) -> bytes:
        """Return the first record in the data. Raises EOFError if it is incomplete."""
        if len(data) < self._numbers_offset:
            raise EOFError
        end = self._numbers_offset + self.count_payload_bytes(len(self._read_senders(data)))
        if self.has_hash(_read_step(data)):
            end += HASH_BYTES
        if len(data) < end:
            raise EOFError
        return data[:end]

    def decode(self, data: bytes) -> LogRecord:
        clients = self._read_senders(data)
        end = self._numbers_offset + self.count_payload_bytes(len(clients))
        numbers = self._code.unpack(data[self._numbers_offset : end], len(clients) * self.samples)
        received = SpsaMessages(clients=clients, numbers=numbers.reshape(len(clients), self.samples))
        return LogRecord(step=_read_step(data), received=received, digest=data[end:])

    def _read_senders(self, data: bytes) -> Array:
        bitmap = np.frombuffer(data[CHECKSUM_BYTES + STEP_BYTES : self._numbers_offset], np.uint8)
        return np.flatnonzero(np.unpackbits(bitmap, count=self.clients))


def read_records(
    log: bytes, expected_format: LogFormat | None = None, preceding_record: bytes = b""
) -> Iterator[LogRecord | RateRevision]:
    """Yield the complete records of a log, which starts with the first step or after `preceding_record`.

    Raises DamagedLog if the log is corrupt, or if its format is not `expected_format`.
    """
    offset = log.find(b"\n") + 1
    log_format = LogFormat.parse(log[:offset])
    if expected_format not in (None, log_format):
        raise DamagedLog(f"the first line of the log says {log_format}, but the run has {expected_format}")
    last_step = -1
    previous_record = b""
    while offset < len(log):
        if revision := log_format.read_revision(log, offset):
            yield revision
            offset += len(log_format.encode_revision(revision))
            continue
        rest = log[offset : offset + log_format.longest_record_bytes]
        try:
            data = log_format.cut_first_record(rest)
        except EOFError:  # the log ends within a record, as after a crash
            return
        # The first record here either begins the chain of checksums, or continues it after `preceding_record`.
        possible_predecessors = (previous_record,) if last_step >= 0 else (b"", preceding_record)
        body = data[CHECKSUM_BYTES:]
        valid_checksums = [_compute_checksum(body, predecessor) for predecessor in possible_predecessors]
        if data[:CHECKSUM_BYTES] not in valid_checksums:
            raise _build_damage_error(last_step)
        yield log_format.decode(data)
        last_step = _read_step(data)
        previous_record = data
        offset += len(data)


def _read_step(data: bytes) -> int:
    return int.from_bytes(data[CHECKSUM_BYTES : CHECKSUM_BYTES + STEP_BYTES], "little")


def _build_damage_error(last_step: int) -> DamagedLog:
    where = f"after step {last_step}" if last_step >= 0 else "at its first step"
    return DamagedLog(f"the log is damaged {where}: the next record is not what was written")


def _compute_checksum(body: bytes, previous_record: bytes) -> bytes:
    """Return the CRC-32 of a record's body, continued from the checksum of the previous record."""
    previous_checksum = int.from_bytes(previous_record[:CHECKSUM_BYTES], "little")
    return crc32(body, previous_checksum).to_bytes(CHECKSUM_BYTES, "little")
