"""Queries which sites a SuperLink knows and when they connected or left, without starting a run."""

from dataclasses import dataclass
from datetime import datetime

from fedgen.plugins.flower.versions import importing_flower
from fedgen.plugins.sites.superlink.server_connection import connection_errors

with importing_flower():
    from flwr.proto.control_pb2 import ListNodesRequest
    from flwr.supercore.constant import NodeStatus
    from flwr.supercore.control import ControlHttpClient


@dataclass(frozen=True)
class Presence:
    """Whether a site is connected, and since when. `since` is None if it has never connected."""

    connected: bool
    since: datetime | None


def presences(address: str, root: bytes) -> dict[str, Presence]:
    """Return the presence of each site by name. Raises Unreachable if the SuperLink does not answer."""
    with connection_errors(address):
        control = ControlHttpClient.from_server_address(address, False, root, interceptors=[])
        try:
            nodes = control.ListNodes(ListNodesRequest()).nodes_info
        finally:
            control.close()
    by_name = {}
    for node in nodes:
        connected = node.status == NodeStatus.ONLINE
        if connected or node.last_deactivated_at:
            since = node.last_activated_at if connected else node.last_deactivated_at
            when = datetime.fromisoformat(since) if since else None
        elif node.online_until:
            when = datetime.fromtimestamp(node.online_until).astimezone()
        else:
            when = None
        by_name[node.name] = Presence(connected, when)
    return by_name
