"""A site's connection to the SuperLink: one long-lived process that runs no code from the server."""

import json
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import httpx

from fedgen.machine.memory import share_heap
from fedgen.plugins.flower.versions import importing_flower
from fedgen.plugins.sites.client.keys import private_key, read_certificate
from fedgen.plugins.sites.client.request import Answer
from fedgen.plugins.sites.client.signing import digest_of, is_signed, signed_content
from fedgen.plugins.sites.superlink.envelope import (
    INTERVAL_S,
    SIGNATURE,
    TEXT,
    Body,
    HeartbeatThread,
    PackedMessage,
    client_of,
    push_parts,
    unpack,
)
from fedgen.version import __version__

with importing_flower():
    from flwr.app import Message
    from flwr.common.constant import TIMESTAMP_TOLERANCE
    from flwr.common.serde import message_from_proto
    from flwr.proto.fleet_pb2 import (
        ActivateNodeRequest,
        DeactivateNodeRequest,
        PullMessagesRequest,
        PushMessagesRequest,
    )
    from flwr.proto.heartbeat_pb2 import SendNodeHeartbeatRequest
    from flwr.proto.message_pb2 import ConfirmMessageReceivedRequest, ObjectTree
    from flwr.proto.message_pb2 import Message as ProtoMessage
    from flwr.proto.node_pb2 import Node
    from flwr.supercore.inflatable.inflatable_protobuf_utils import (
        make_pull_object_fn_protobuf,
        make_push_object_fn_protobuf,
    )
    from flwr.supercore.inflatable.inflatable_utils import (
        ObjectPullError,
        ObjectPushError,
    )
    from flwr.supercore.interceptors import RuntimeVersionHttpInterceptor
    from flwr.supercore.primitives.asymmetric import public_key_to_bytes
    from flwr.supercore.protobuf.client import ProtobufClientInterceptor
    from flwr.supercore.task_identity import TaskIdentity
    from flwr.supernode.fleet_http_client import FleetHttpClient
    from flwr.supernode.node_auth_http_interceptor import NodeAuthHttpInterceptor

POLL_S, MAX_POLL_S = 0.08, 1.0
"""The first and the longest interval between polls for requests."""

PAUSE_PER_SITE_S, MAX_PAUSE_S = 0.02, 5.0
"""The minimum polling interval per site in the run, and the cap on that minimum."""

ASSUMED_SITES = 50
"""The number of sites that is assumed until the server reports it."""

RECONNECT_S = 3.0
"""The delay before reconnecting."""

Answering = Callable[[bytes, dict[str, Any]], Answer]

Verifying = Callable[[bytes, object], bool]
"""Says whether the server has signed this content with this signature."""

UNSIGNED = (
    "the request lacks the server's signature; the server must have this site's version of fedgen, and the key of a "
    "certificate that root_certificates verifies"
)


def serve(address: str, certificate: Path, key: Path, answering: Answering, say: Callable[[str], None]) -> None:
    """Answer requests until the process is stopped, reconnecting whenever the connection is lost."""
    share_heap()
    private = private_key(key)
    root = read_certificate(certificate)
    version = RuntimeVersionHttpInterceptor(component_name="SuperNode")
    public = private.public_key()
    verifying = partial(is_signed, root=root, address=address)
    last_reason = ""
    while True:
        signed: list[ProtobufClientInterceptor] = [version, NodeAuthHttpInterceptor(private, public)]
        client = client_of(FleetHttpClient, address, root, signed)
        try:
            connection = NodeSession(client, public_key_to_bytes(public), answering, verifying, say)
            say(f"Connected to {address}.")
            last_reason = ""
            connection.serve()
        except httpx.HTTPError as error:
            reason = explain_connection_error(error, address)
            if reason != last_reason:
                say(f"{reason}; trying again every {RECONNECT_S:g} s.")
            last_reason = reason
        finally:
            client.close()
        time.sleep(RECONNECT_S)


def explain_connection_error(error: httpx.HTTPError, address: str) -> str:
    """Explain a connection error and its remedy."""
    if isinstance(error, httpx.HTTPStatusError):
        unknown_key = (httpx.codes.UNAUTHORIZED, httpx.codes.PRECONDITION_FAILED)
        if error.response.status_code not in unknown_key:
            return f"{address} answers with {error.response.status_code}"
        return (
            f"{address} does not accept this site yet: a newly added key is registered only by the next run or "
            "`fedgen sites status`, an earlier process of this site counts as connected for 20 s after it ends, or "
            "the clocks of the two machines differ"
        )
    if "CERTIFICATE_VERIFY_FAILED" in str(error):
        return f"{address} has a certificate that root_certificates cannot verify; ask its administrator for ca.crt"
    return f"{address} cannot be reached ({str(error) or type(error).__name__})"


def min_pause_s(group: str, took_s: float) -> float:
    """Return the minimum pause after a poll, so that the polls of many sites do not overload the SuperLink.

    `group` is the number of sites, as the last request gave it. At most ten sites poll at a time.

    >>> min_pause_s("100", 0.1), min_pause_s("100", 0.4), min_pause_s("1000000", 0.1)
    (2.0, 4.0, 5.0)
    >>> min_pause_s("", 0.1), min_pause_s("2", 0.5)
    (1.0, 0.1)
    """
    participants = int(group[:9]) if group.isdecimal() else ASSUMED_SITES
    return min(participants * max(PAUSE_PER_SITE_S, took_s / 10), MAX_PAUSE_S)


class NodeSession:
    """A site's session with the SuperLink. Its methods raise httpx.HTTPError if the connection is lost."""

    def __init__(
        self,
        client: FleetHttpClient,
        public: bytes,
        answering: Answering,
        verifying: Verifying,
        say: Callable[[str], None],
    ) -> None:
        self._verifying = verifying
        self._client, self._answering, self._say = client, answering, say
        activation = client.ActivateNode(ActivateNodeRequest(public_key=public, heartbeat_interval=INTERVAL_S))
        self._node = Node(node_id=activation.node_id)
        TaskIdentity.node_id = activation.node_id

    def serve(self) -> None:
        alive = SendNodeHeartbeatRequest(node=self._node, heartbeat_interval=INTERVAL_S)
        heartbeat = HeartbeatThread(lambda: self._client.SendNodeHeartbeat(alive))
        pause = POLL_S
        group = ""
        try:
            while True:
                began = time.monotonic()
                pulled = self._client.PullMessages(PullMessagesRequest(node=self._node))
                took_s = time.monotonic() - began
                for message, tree in zip(pulled.messages_list, pulled.message_object_trees, strict=True):
                    self._serve_request(message, tree)
                    pause = POLL_S
                    group = message.metadata.group_id
                time.sleep(max(pause, min_pause_s(group, took_s)))
                pause = min(1.1 * pause, MAX_POLL_S)
        finally:
            heartbeat.stop()
            with suppress(httpx.HTTPError):
                self._client.DeactivateNode(DeactivateNodeRequest(node_id=self._node.node_id))

    def _serve_request(self, head: ProtoMessage, tree: ObjectTree) -> None:
        """Answer a request, unless its run has ended meanwhile."""
        try:
            self._answer(head, tree)
        except ObjectPullError, ObjectPushError:
            self._say("Dropped a request, or its answer, that did not arrive whole.")
        except httpx.HTTPStatusError as error:
            if error.response.status_code not in (httpx.codes.FORBIDDEN, httpx.codes.NOT_FOUND):
                raise
            self._say("Dropped a request of a run that has ended.")

    def _answer(self, head: ProtoMessage, tree: ObjectTree) -> None:
        run = head.metadata.run_id
        message = message_from_proto(head)
        TaskIdentity.run_id = TaskIdentity.task_id = run
        began = time.perf_counter()
        try:
            body, details = self._receive(message, tree)
            content = signed_content(run, self._node.node_id, digest_of(body), details)
            if self._verifying(content, message.content[TEXT].get(SIGNATURE)):
                answer = self._answering(body, json.loads(details))
            else:
                self._say(f"Refused: {UNSIGNED}.")
                answer = Answer({"refused": UNSIGNED})
        except ValueError:
            reason = f"the request is not from fedgen {__version__}, which the site has"
            self._say(f"Refused: {reason}. Install the same version on all sides.")
            answer = Answer({"refused": reason})
        self._reply(message, answer, time.perf_counter() - began)

    def _receive(self, request: Message, tree: ObjectTree) -> tuple[bytes, str]:
        """Unpack a request and confirm it, even if that fails, as the SuperLink would deliver it again."""
        run = request.metadata.run_id
        try:
            return unpack(request, make_pull_object_fn_protobuf(self._client.PullObject, self._node, run))
        finally:
            self._client.ConfirmMessageReceived(
                ConfirmMessageReceivedRequest(node=self._node, run_id=run, message_object_id=tree.object_id)
            )

    def _reply(self, request: Message, answer: Answer, seconds: float) -> None:
        body = Body.of(answer.message)
        # The SuperLink keeps an answer that comes too late until it expires, by this site's clock.
        ttl = request.metadata.ttl + TIMESTAMP_TOLERANCE
        packed = PackedMessage.of(Message(body.content(json.dumps(answer.reply)), reply_to=request, ttl=ttl), body)
        receipt = self._client.PushMessages(
            PushMessagesRequest(
                node=self._node,
                messages_list=[packed.head],
                message_object_trees=[packed.tree],
                clientapp_runtime_list=[seconds],
            )
        )
        run = request.metadata.run_id
        push = make_push_object_fn_protobuf(self._client.PushObject, self._node, run, receipt.session_id)
        push_parts([packed], receipt.objects_to_push, push)
