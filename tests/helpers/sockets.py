"""What processes listen on, and whether it answers strangers. As a program: python sockets.py ADDRESS PORT ..."""

import sys
from collections.abc import Iterable
from contextlib import suppress
from http.client import HTTPException
from ipaddress import ip_address
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import grpc

METHODS = (
    "NodeInfoGcsService/CheckAlive",
    "NodeManagerService/GetNodeStats",
    "ObjectManagerService/Pull",
    "CoreWorkerService/KillActor",
    "RayletDriver/Init",
)
"""One method of every service of Ray: head, node, object store, worker, server of clients."""

LISTENING = "0A"


def listening(processes: Iterable[int]) -> set[tuple[str, int]]:
    """(address, port) of every socket on which the processes accept connections."""
    sockets: set[str] = set()
    found = set()
    for process in processes:
        folder = Path(f"/proc/{process}")
        try:
            for file in (folder / "fd").iterdir():
                with suppress(FileNotFoundError):  # closed since, as that of this very list
                    sockets.add(str(file.readlink()))
            lines = [
                line.split() for name in ("tcp", "tcp6") for line in (folder / "net" / name).read_text().splitlines()
            ]
        except OSError:  # it has ended
            continue
        found |= {(line[1], f"socket:[{line[9]}]") for line in lines if line[3] == LISTENING}
    return {_readable(address) for address, socket in found if socket in sockets}


def _readable(address: str) -> tuple[str, int]:
    """'0100007F:1F90' -> ('127.0.0.1', 8080); words of four bytes are in the machine's order."""
    host, port = address.split(":")
    words = [bytes.fromhex(host[start : start + 8])[::-1] for start in range(0, len(host), 8)]
    parsed = ip_address(b"".join(words))
    return str(getattr(parsed, "ipv4_mapped", None) or parsed), int(port, 16)


def refuses(address: str) -> bool:
    """Whether a service of Ray, or a page, asks for a token and answers nothing without."""
    try:
        with urlopen(f"http://{address}/", timeout=5):
            return False
    except HTTPError as error:
        return error.code == 401
    except OSError, HTTPException:  # no page
        pass
    codes = set()
    with grpc.insecure_channel(address, options=[("grpc.enable_http_proxy", 0)]) as channel:
        for method in METHODS:
            try:
                channel.unary_unary(f"/ray.rpc.{method}")(b"", timeout=5)
                return False
            except grpc.RpcError as error:
                codes.add(error.code())
    return codes == {grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.UNAUTHENTICATED}


if __name__ == "__main__":
    host, *ports = sys.argv[1:]
    print(*[port for port in ports if not refuses(f"{host}:{port}")])
