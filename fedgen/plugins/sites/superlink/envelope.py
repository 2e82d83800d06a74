"""Requests and answers as Flower messages. Large bodies are sent in chunks, and equal chunks are stored once.

Each chunk costs the SuperLink two calls of some milliseconds, so small bodies are inlined. Flower identifies a message
by the id of an object, so each message gets a random object, which is never fetched.
"""

import json
import os
import ssl
import threading
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from secrets import token_hex

import httpx

from fedgen.plugins.flower.versions import importing_flower
from fedgen.plugins.sites.client.request import Answer
from fedgen.version import __version__

os.environ.setdefault("FLWR_TELEMETRY_ENABLED", "0")


with importing_flower():
    from flwr.app import ConfigRecord, Message, RecordDict
    from flwr.app.message.arraychunk import ArrayChunk
    from flwr.common.serde import message_to_proto
    from flwr.proto.message_pb2 import Message as ProtoMessage
    from flwr.proto.message_pb2 import ObjectTree
    from flwr.supercore.error import FlowerError
    from flwr.supercore.inflatable.inflatable_object import InflatableObject
    from flwr.supercore.inflatable.inflatable_utils import ObjectPushError, pull_objects, push_objects
    from flwr.supercore.protobuf.client import ProtobufClient, ProtobufClientInterceptor

BODY, TEXT, PARTS, SIGNATURE = "body", "told", "parts", "signature"

UNREADABLE = f"its answer is not a fedgen message; its version may differ from {__version__}"

CHUNK_POLL_S, MAX_CHUNK_POLL_S = 0.05, 0.25
"""The first and the longest interval between requests for a chunk that has not arrived yet."""


SMALL_BYTES, PART_BYTES = 1 << 18, 8 << 20

MAX_REPEATED_CHUNKS = 200
"""The limit on repeated chunks in a body. Without it, a few bytes could fill the receiver's memory."""

Parts = dict[str, InflatableObject]
"""Chunks by their object ids."""


@dataclass(frozen=True)
class Body:
    """A body for transmission: inlined in `inside` if it is small, otherwise as `parts` with their ids in `order`."""

    inside: bytes
    order: list[str]
    parts: Parts

    @classmethod
    def of(cls, body: bytes) -> Body:
        if len(body) <= SMALL_BYTES:
            return cls(body, [], {})
        parts = [ArrayChunk(memoryview(body)[first : first + PART_BYTES]) for first in range(0, len(body), PART_BYTES)]
        order = [part.object_id for part in parts]
        return cls(b"", order, dict(zip(order, parts, strict=True)))

    def content(self, text: str, signature: Sequence[bytes] = ()) -> RecordDict:
        record = ConfigRecord({TEXT: text, BODY: self.inside, PARTS: " ".join(self.order), SIGNATURE: [*signature]})
        return RecordDict({TEXT: record})


@dataclass(frozen=True)
class PackedMessage:
    """An outgoing message. The SuperLink receives `head` and `tree` first, and then `parts`."""

    head: ProtoMessage
    tree: ObjectTree
    parts: Parts

    @classmethod
    def of(cls, message: Message, body: Body) -> PackedMessage:
        name = ConfigRecord({TEXT: token_hex(16)})
        message.metadata.__dict__["_message_id"] = name.object_id
        tree = ObjectTree(object_id=name.object_id, children=[ObjectTree(object_id=number) for number in body.parts])
        return cls(message_to_proto(message), tree, {name.object_id: name, **body.parts})


def push_parts(packed: Sequence[PackedMessage], wanted: Collection[str], push: Callable[[str, bytes], None]) -> None:
    """Upload the chunks that the SuperLink asks for. Raises ObjectPushError."""
    message_ids = {message.tree.object_id for message in packed}

    def push_part(number: str, content: bytes) -> None:
        try:
            push(number, content)
        except ObjectPushError, httpx.HTTPStatusError, FlowerError:
            if number not in message_ids:  # the message may have been read and confirmed already
                raise

    parts = {number: part for each in packed for number, part in each.parts.items()}
    push_objects(parts, push_part, object_ids_to_push={*wanted})


def unpack(message: Message, pull: Callable[[str], bytes]) -> tuple[bytes, str]:
    """Return the body and text of a message from `Body.content`, or raise ValueError. `pull` fetches a chunk."""
    try:
        record = message.content[TEXT]
        body = record[BODY]
        order = str(record[PARTS]).split()
        text = str(record[TEXT])
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError("the message is not in fedgen's format") from error
    if not isinstance(body, bytes) or len(order) > 2 * len({*order}) + MAX_REPEATED_CHUNKS:
        raise ValueError("the message is not in fedgen's format")
    if not order:
        return body, text
    parts = pull_objects(
        [*dict.fromkeys(order)],
        pull,
        max_tries_per_object=None,
        initial_backoff=CHUNK_POLL_S,
        backoff_cap=MAX_CHUNK_POLL_S,
    )
    chunks = {object_id: ArrayChunk.inflate(parts.pop(object_id)).data for object_id in [*parts]}
    return b"".join(chunks[object_id] for object_id in order), text


def answer_in(message: Message, pull: Callable[[str], bytes]) -> Answer | str:
    """Return the answer in a message, or the reason for its absence."""
    if message.has_error():
        return f"{message.error.reason or 'error'} ({message.error.code})"
    try:
        body, text = unpack(message, pull)
        value = json.loads(text)
    except ValueError, RecursionError:
        return UNREADABLE
    return Answer(value, body) if isinstance(value, dict) else UNREADABLE


IDLE_S = 3.0
"""The idle time after which a connection is not reused.

The SuperLink closes connections after 5 s, which is also the default of httpx. A request at that moment would fail, and
the SuperLink would seem lost.
"""


def client_of[Client: ProtobufClient](
    kind: type[Client], address: str, root: bytes, interceptors: Sequence[ProtobufClientInterceptor]
) -> Client:
    """Return a long-lived client that trusts the certificate authority `root`."""
    trusted = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trusted.load_verify_locations(cadata=root.decode("ascii"))
    client = kind(f"https://{address}", interceptors=interceptors, verify=trusted)
    default_client = client._client
    client._client = httpx.Client(
        verify=trusted, timeout=default_client.timeout, limits=httpx.Limits(keepalive_expiry=IDLE_S)
    )
    default_client.close()
    return client


INTERVAL_S = 10
"""Flower's shortest heartbeat interval. It drops a process after two missed heartbeats."""

HEARTBEAT_PERIOD_S = 5.0


class HeartbeatThread:
    """Calls `beat` periodically in a thread. Its failures are ignored, because the next request will report them."""

    def __init__(self, beat: Callable[[], object]) -> None:
        self._beat = beat
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while not self._ended.wait(HEARTBEAT_PERIOD_S):
            with suppress(httpx.HTTPError, FlowerError, RuntimeError):
                self._beat()

    def stop(self) -> None:
        """Wait for the last beat, which could otherwise write to a reused file descriptor of a closed socket."""
        self._ended.set()
        self._thread.join()
