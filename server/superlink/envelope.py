"""Requests and answers as messages of Flower. Large ones travel in parts, and equal ones are stored once.

Every part is a request to the SuperLink of its sender and of its receiver, which costs it milliseconds. So a small
message has its content in itself, and a random name as its only part, which nobody fetches.
"""

from __future__ import annotations

import json
import os
import ssl
import threading
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from secrets import token_hex
from typing import TypeVar

import httpx

from fedgen.clients.sites.request import Answer, Request

os.environ.setdefault("FLWR_TELEMETRY_ENABLED", "0")


with warnings.catch_warnings():
    warnings.simplefilter("ignore", DeprecationWarning)  # flwr's own imports
    from flwr.app import Array, ArrayRecord, ConfigRecord, Message, RecordDict
    from flwr.app.message import remove_content_from_message
    from flwr.common.constant import ErrorCode
    from flwr.common.serde import message_from_proto, message_to_proto
    from flwr.proto.message_pb2 import Message as ProtoMessage
    from flwr.proto.message_pb2 import ObjectTree
    from flwr.supercore.inflatable.inflatable_object import (
        InflatableObject,
        get_all_nested_objects,
        get_object_tree,
        iterate_object_tree,
    )
    from flwr.supercore.inflatable.inflatable_utils import inflate_object_from_contents, pull_objects
    from flwr.supercore.protobuf.client import ProtobufClient, ProtobufClientInterceptor

BODY, TOLD = "body", "told"

LATE = "no answer in time"

LOST = {
    ErrorCode.NODE_UNAVAILABLE: "its process or network has ended",
    ErrorCode.MESSAGE_UNAVAILABLE: LATE,
    ErrorCode.REPLY_MESSAGE_UNAVAILABLE: LATE,
}
"""What the SuperLink answers in the place of a participant."""


PART_S, LONGEST_PART_S = 0.02, 0.25
"""After which a part is asked for again that is still on its way; it grows."""


@dataclass(frozen=True)
class Packed:
    """A message on its way.  head, tree: what the SuperLink is told first.  parts: what it gets then, by number."""

    head: ProtoMessage
    tree: ObjectTree
    parts: dict[str, InflatableObject]

    @classmethod
    def of(cls, message: Message) -> Packed:
        large = BODY in message.content
        root = message if large else ConfigRecord({TOLD: token_hex(16)})
        message.metadata.__dict__["_message_id"] = root.object_id
        head = message_to_proto(remove_content_from_message(message) if large else message)
        return cls(head, get_object_tree(root), get_all_nested_objects(root))


def unpacked(head: ProtoMessage, tree: ObjectTree, pull: Callable[[str], bytes]) -> Message:
    """pull: a part by its number.  Raises ObjectPullError where one does not arrive."""
    if not tree.children:
        return message_from_proto(head)
    numbers = [part.object_id for part in iterate_object_tree(tree)]
    parts = pull_objects(numbers, pull, max_tries_per_object=None, initial_backoff=PART_S, backoff_cap=LONGEST_PART_S)
    message = inflate_object_from_contents(tree.object_id, parts)
    assert isinstance(message, Message)
    message.metadata.__dict__["_message_id"] = tree.object_id
    return message


def array_of(body: bytes) -> ArrayRecord | None:
    """Of a body of more than 256 KiB, as flwr divides arrays alone into parts; None for a small one."""
    return None if len(body) <= 1 << 18 else ArrayRecord({BODY: Array("uint8", (len(body),), "fedgen", body)})


def content_of(body: bytes, text: str, array: ArrayRecord | None) -> RecordDict:
    """array: `array_of` the body."""
    if array is None:
        return RecordDict({TOLD: ConfigRecord({TOLD: text, BODY: body})})
    return RecordDict({TOLD: ConfigRecord({TOLD: text}), BODY: array})


def opened(message: Message) -> tuple[bytes, str]:
    """(bytes, text) of `content_of`.

    Raises ValueError for any other message.
    """
    try:
        content = message.content
        record = content[TOLD]
        body = content[BODY][BODY] if BODY in content else record[BODY]
        body = body.data if isinstance(body, Array) else body
        if not isinstance(body, bytes):
            raise TypeError
        return body, str(record[TOLD])
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError("the message is none of fedgen's") from error


def sent(requests: Sequence[Request]) -> list[RecordDict]:
    """What several have in common is one record for all of them."""
    bodies = {id(request.common): request.common for request in requests}
    arrays = {key: array_of(body) for key, body in bodies.items()}
    return [content_of(request.common, request.details_text, arrays[id(request.common)]) for request in requests]


def replied(answer: Answer) -> RecordDict:
    return content_of(answer.message, json.dumps(answer.reply), array_of(answer.message))


def answer_in(message: Message) -> Answer | str:
    """An answer, or why there is none."""
    if message.has_error():
        return LOST.get(message.error.code) or f"{message.error.reason or 'error'} ({message.error.code})"
    try:
        body, told = opened(message)
        value = json.loads(told)
    except (ValueError, RecursionError):
        return "it answered with something else than fedgen's messages"
    return Answer(value, body) if isinstance(value, dict) else "it answered with something else than fedgen's messages"


IDLE_S = 3.0
"""After which a connection is not used again.  The SuperLink closes it after 5 s, as httpx does; a request that meets
that moment fails, and its sender takes the SuperLink for lost."""

Client = TypeVar("Client", bound=ProtobufClient)


def client_of(
    kind: type[Client], address: str, root: bytes, interceptors: Sequence[ProtobufClientInterceptor]
) -> Client:
    """One that is used for long.  root: the certificate of the SuperLink's authority."""
    trusted = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trusted.load_verify_locations(cadata=root.decode("ascii"))
    client = kind(f"https://{address}", interceptors=interceptors, verify=trusted)
    usual = client._client
    client._client = httpx.Client(verify=trusted, timeout=usual.timeout, limits=httpx.Limits(keepalive_expiry=IDLE_S))
    usual.close()
    return client


INTERVAL_S = 10
"""Flower's shortest; it gives a process up after two of them."""

EVERY_S = 5.0


class Pulse:
    """beat: tells it once. It may fail: what asks the SuperLink for something else finds out why."""

    def __init__(self, beat: Callable[[], object]) -> None:
        self._beat = beat
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while not self._ended.wait(EVERY_S):
            with suppress(httpx.HTTPError, RuntimeError):
                self._beat()

    def stop(self) -> None:
        self._ended.set()
