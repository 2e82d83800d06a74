"""The server's connection to the SuperLink. This process acts as the ServerApp, so no code is sent to sites."""

import hashlib
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import httpx

from fedgen.errors import FedgenError
from fedgen.machine.memory import free_heap, share_heap
from fedgen.plugins.flower.versions import importing_flower
from fedgen.plugins.sites.client.keys import public_key, read_certificate
from fedgen.plugins.sites.client.request import Answer, Request
from fedgen.plugins.sites.client.signing import Signer, digest_of, signed_content
from fedgen.plugins.sites.superlink.envelope import (
    Body,
    HeartbeatThread,
    PackedMessage,
    answer_in,
    client_of,
    push_parts,
)
from fedgen.server.pools.pool import WorkLost

with importing_flower():
    from flwr.app import Message
    from flwr.cli.build import build_fab_from_files
    from flwr.common.serde import fab_to_proto, message_from_proto, run_from_proto
    from flwr.proto.control_pb2 import ListNodesRequest, RegisterNodeRequest, StartRunRequest
    from flwr.proto.message_pb2 import ConfirmMessageReceivedRequest, ObjectTree
    from flwr.proto.message_pb2 import Message as ProtoMessage
    from flwr.proto.recorddict_pb2 import StringList
    from flwr.proto.runtime_pb2 import (
        AcquireTaskRequest,
        PullAppMessagesRequest,
        PullTaskInputRequest,
        PushAppMessagesRequest,
        PushTaskOutputRequest,
        SendTaskHeartbeatRequest,
    )
    from flwr.supercore.constant import NodeStatus
    from flwr.supercore.control import ControlHttpClient
    from flwr.supercore.error import ApiErrorCode, FlowerError
    from flwr.supercore.fab import Fab
    from flwr.supercore.inflatable.inflatable_protobuf_utils import (
        make_pull_object_fn_protobuf,
        make_push_object_fn_protobuf,
    )
    from flwr.supercore.inflatable.inflatable_utils import ObjectPullError
    from flwr.supercore.interceptors import RuntimeTokenHttpInterceptor, RuntimeVersionHttpInterceptor
    from flwr.supercore.primitives.asymmetric import public_key_to_bytes
    from flwr.supercore.runtime import RuntimeHttpClient
    from flwr.supercore.task_identity import TaskIdentity
    from flwr.superlink.grid import HttpGrid

PARALLEL_REGISTRATIONS = 16
"""The number of keys that are registered in parallel. Each call queues behind the sites' connection attempts."""

APP = {
    "pyproject.toml": b"""[project]
name = "fedgen-sites"
version = "1.0.0"
license = "Apache-2.0"
dependencies = []

[tool.flwr.app]
publisher = "fedgen"

[tool.flwr.app.components]
serverapp = "nothing:server"
clientapp = "nothing:client"

[tool.flwr.app.config]
""",
    "nothing.py": b"server = client = None\n",
}
"""An empty app, because every run of a SuperLink needs one."""


class SuperLinkRun:
    """One run on a SuperLink that was started with `--isolation process`. Raises Unreachable if it is lost.

    `root` is its CA certificate, and `keys` has the sites' public keys, which a restarted SuperLink has forgotten.
    """

    def __init__(self, address: str, root: bytes, keys: Mapping[str, bytes], signer: Signer) -> None:
        share_heap()
        self._signer = signer
        self._address = address
        self._root = root
        with connection_errors(address):
            register(address, root, keys)
            token = self._token()
            version = RuntimeVersionHttpInterceptor(component_name="flwr-serverapp")
            self._client = client_of(
                RuntimeHttpClient, address, root, [version, RuntimeTokenHttpInterceptor(token=token)]
            )
            self._grid = HttpGrid(address, False, root, token=token)
            self._grid._client = self._client  # the grid's own client would end this process if the SuperLink restarts
            task = self._client.PullTaskInput(PullTaskInputRequest())
        TaskIdentity.task_id = task.task_id
        TaskIdentity.run_id = task.run.run_id
        TaskIdentity.node_id = task.context.node_id
        self._grid.set_run(run_from_proto(task.run))
        self._run = task.run.run_id
        self._group = str(len(keys))
        # These messages are confirmed in the background, so that no round waits.
        self._unconfirmed: deque[str] = deque()
        self._closing = False
        self._confirmer = HeartbeatThread(self._confirm_pending)
        self._heartbeat = HeartbeatThread(lambda: self._client.SendTaskHeartbeat(SendTaskHeartbeatRequest()))

    def _token(self) -> str:
        """Start a run, and return the token of its ServerApp."""
        content, _ = build_fab_from_files(APP)
        fab = Fab(hashlib.sha256(content).hexdigest(), content, {})
        control = ControlHttpClient.from_server_address(self._address, False, self._root, interceptors=[])
        control.StartRun(StartRunRequest(fab=fab_to_proto(fab)))
        control.close()
        version = RuntimeVersionHttpInterceptor(component_name="SuperExec")
        runtime = RuntimeHttpClient.from_server_address(self._address, False, self._root, interceptors=[version])
        task = runtime.AcquireTask(AcquireTaskRequest(supported_task_types=["flwr-serverapp"]))
        runtime.close()
        if not task.token:
            raise FedgenError(
                f"the SuperLink at {self._address} runs apps itself; start it with --isolation process, as `fedgen "
                "sites init` says"
            )
        return str(task.token)

    def nodes(self) -> dict[str, int]:
        """Return the node id of each connected site."""
        with connection_errors(self._address):
            nodes = self._grid.get_nodes()
        return {node.name: node.node_id for node in nodes if node.status == NodeStatus.ONLINE and node.name}

    def activations(self) -> dict[int, str]:
        """Return the time at which each connected node last connected."""
        with connection_errors(self._address):
            return {node.node_id: node.last_activated_at for node in self._grid.get_nodes()}

    def push(self, requests: Mapping[int, Request], timeout_s: float) -> list[str]:
        """Send requests to their nodes, and return the message ids in order."""
        if not requests:
            return []
        bodies = {common: Body.of(common) for common in {request.common for request in requests.values()}}
        digests = {common: digest_of(common) for common in bodies}
        packed = [
            self._pack_request(node, request.details_text, bodies[request.common], digests[request.common], timeout_s)
            for node, request in requests.items()
        ]
        heads, trees = [each.head for each in packed], [each.tree for each in packed]
        with connection_errors(self._address):
            receipt = self._client.PushMessages(PushAppMessagesRequest(messages_list=heads, message_object_trees=trees))
            push = make_push_object_fn_protobuf(self._client.PushObject, self._grid.node, self._run, receipt.session_id)
            push_parts(packed, receipt.objects_to_push, push)
        if any(len(body.order) > 1 for body in bodies.values()):
            free_heap()  # the memory of the chunks
        return [tree.object_id for tree in trees]

    def _pack_request(self, node: int, details: str, body: Body, digest: str, timeout_s: float) -> PackedMessage:
        content = body.content(details, self._signer.sign(signed_content(self._run, node, digest, details)))
        return PackedMessage.of(Message(content, node, "query", ttl=timeout_s, group_id=self._group), body)

    def replies(self, asked: Mapping[str, int]) -> list[tuple[str, Answer | str]]:
        """Return (message id of the request, answer) for the answers that have arrived.

        `asked` has the node of each request, as the SuperLink lets any node reply to any message.
        """
        with connection_errors(self._address):
            pulled = self._client.PullMessages(PullAppMessagesRequest(reply_to_message_ids=StringList(vals=asked)))
            return [
                self._reply(reply, tree)
                for reply, tree in zip(pulled.messages_list, pulled.message_object_trees, strict=True)
                if reply.metadata.src_node_id == asked[reply.metadata.reply_to_message_id]
            ]

    def withdraw(self, message_id: str) -> None:
        """Delete a request, so that a site which returns does not work on it."""
        self._unconfirmed.append(message_id)

    def _reply(self, reply: ProtoMessage, tree: ObjectTree) -> tuple[str, Answer | str]:
        request = reply.metadata.reply_to_message_id
        pull = make_pull_object_fn_protobuf(self._client.PullObject, self._grid.node, self._run)
        try:
            answer = answer_in(message_from_proto(reply), pull)
        except ObjectPullError as error:
            return request, f"its answer did not arrive whole ({error})"
        if tree.children:
            self._confirm(tree.object_id)
        else:
            self._unconfirmed.append(tree.object_id)
        if len(tree.children) > 1:
            free_heap()
        return request, answer

    def _confirm_pending(self) -> None:
        """Confirm the messages that have been read, so that the SuperLink can delete them."""
        while self._unconfirmed and not self._closing:
            self._confirm(self._unconfirmed.popleft())

    def _confirm(self, object_id: str) -> None:
        """Let the SuperLink delete the chunks of a message."""
        self._client.ConfirmMessageReceived(
            ConfirmMessageReceivedRequest(node=self._grid.node, run_id=self._run, message_object_id=object_id)
        )

    def close(self) -> None:
        """End the run on the SuperLink, which would otherwise end it when the heartbeats stop."""
        self._closing = True
        self._heartbeat.stop()
        self._confirmer.stop()
        with suppress(httpx.HTTPError, FlowerError):
            self._client.PushTaskOutput(PushTaskOutputRequest(sub_status="completed", details=""))
        self._grid.close()


def register(address: str, root: bytes, keys: Mapping[str, bytes]) -> list[str]:
    """Register the public keys of sites with the SuperLink, and return the names that were new to it."""
    control = ControlHttpClient.from_server_address(address, False, root, interceptors=[])

    def register_site(name: str) -> None:
        try:
            control.RegisterNode(RegisterNodeRequest(public_key=keys[name], name=name))
        except FlowerError as error:
            if error.code != ApiErrorCode.PUBLIC_KEY_ALREADY_IN_USE:
                raise

    try:
        known = {node.public_key for node in control.ListNodes(ListNodesRequest()).nodes_info}
        new = [name for name, key in keys.items() if key not in known]
        with ThreadPoolExecutor(PARALLEL_REGISTRATIONS) as pool:
            list(pool.map(register_site, new))
    finally:
        control.close()
    return new


def key_bytes(keys: Mapping[str, Path]) -> dict[str, bytes]:
    """Read public key files into the SuperLink's format."""
    return {name: public_key_to_bytes(public_key(path)) for name, path in keys.items()}


class Unreachable(FedgenError):
    """The SuperLink does not answer, or no longer knows the run."""


@contextmanager
def connection_errors(address: str) -> Iterator[None]:
    """Convert connection errors in the block to Unreachable."""
    try:
        yield
    except (httpx.HTTPError, FlowerError) as error:
        reason = str(error).partition("\n")[0] or type(error).__name__
        raise Unreachable(f"no SuperLink answers at {address} ({reason}); start it, then try again") from error


POLL_S, MAX_POLL_S = 0.08, 0.5
"""The first and the longest interval between polls for answers."""

PRESENCE_CHECK_S = 5.0
"""The interval between checks for sites that have left or restarted. A killed site needs about 20 s to reconnect."""

RECONNECT_S, RECONNECT_TIMEOUT_S = 2.0, 600.0
"""The interval between attempts to reconnect, and the time after which the run gives up."""


def _lost_requests(asked: Mapping[str, int], first: dict[int, str], latest: Mapping[int, str]) -> dict[str, str]:
    """Return {message id: reason} for the requests whose sites will never answer.

    Args:
        asked: The node of each request.
        first: The nodes' times of connection when the requests were sent. Nodes that connect later are added.
        latest: Those of the nodes that are connected now.
    """
    lost = {}
    for message_id, node in asked.items():
        if node not in latest:
            lost[message_id] = "its process or network has ended"
        elif first.setdefault(node, latest[node]) != latest[node]:
            lost[message_id] = "it has restarted, and lost the request"
    return lost


class SuperLinkTransport:
    """The `SiteTransport` over a SuperLink, given the files of its CA certificate and of the sites' public keys."""

    def __init__(self, address: str, certificate: Path, keys: Mapping[str, Path], signer: Signer) -> None:
        self._address = address
        self._signer = signer
        self._root = read_certificate(certificate)
        self._keys = key_bytes(keys)
        self._link = SuperLinkRun(address, self._root, self._keys, signer)
        self._nodes: dict[str, int] = {}

    def present(self) -> Collection[str]:
        self._nodes = self._call_link(self._link.nodes)
        return self._nodes.keys()

    def ask(
        self,
        requests: Mapping[str, Request],
        timeout_s: float,
        check: Callable[[], None],
        slow: Collection[str] = (),
    ) -> Iterator[tuple[str, Answer | str]]:
        link = self._link

        # 1. Send the requests. `pending` maps the id of each unanswered message to its site.
        connected = [name for name in requests if name in self._nodes]
        yield from ((name, "it is not connected") for name in requests if name not in self._nodes)
        by_node = {self._nodes[name]: requests[name] for name in connected}
        activations = self._call_link(link.activations)
        pending = dict(zip(self._call_link(partial(link.push, by_node, timeout_s)), connected, strict=True))

        # 2. Poll, less often while nothing arrives. Slow sites are waited for only if no others were asked.
        started = time.monotonic()
        awaited = {*pending.values()} - {*slow} or {*pending.values()}
        pause, checked = POLL_S, started
        while awaited & {*pending.values()} and time.monotonic() < started + timeout_s:
            check()
            # Presence is checked before the poll, so that a site may answer and then leave.
            asked = {message_id: self._nodes[name] for message_id, name in pending.items()}
            lost: dict[str, str] = {}
            if time.monotonic() > checked + PRESENCE_CHECK_S:
                checked, lost = time.monotonic(), _lost_requests(asked, activations, self._call_link(link.activations))

            for message_id, answer in self._call_link(partial(link.replies, asked)):
                if message_id in pending:
                    yield pending.pop(message_id), answer
                    pause = POLL_S
            for message_id, reason in lost.items():
                if message_id in pending:
                    link.withdraw(message_id)
                    yield pending.pop(message_id), reason

            if pending:
                time.sleep(pause)
                pause = min(1.2 * pause, MAX_POLL_S)

        for name in pending.values():
            yield name, f"no answer within {time.monotonic() - started:.1f} s"

    def _call_link[Result](self, call: Callable[[], Result]) -> Result:
        """Call the SuperLink. If it is lost, reconnect and raise WorkLost, or Unreachable if it stays away."""
        try:
            return call()
        except Unreachable as lost:
            self._link.close()
            deadline = time.monotonic() + RECONNECT_TIMEOUT_S
            while True:
                time.sleep(RECONNECT_S)
                try:
                    self._link = SuperLinkRun(self._address, self._root, self._keys, self._signer)
                except Unreachable:
                    if time.monotonic() > deadline:
                        raise
                    continue
                raise WorkLost(f"the SuperLink at {self._address} was lost, and is back") from lost

    def close(self) -> None:
        self._link.close()
