"""Machines of their own: network namespaces, joined by a bridge."""

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

OWN = f"fedgen-{os.getpid()}"
NODES = tuple(f"{OWN}-{number}" for number in range(1, 7))
BRIDGE = f"{OWN}-bridge"


def address(number: int) -> str:
    """Of a node. Ray refuses to start where another Ray of the machine has the same, also in another namespace."""
    return f"10.77.{os.getpid() % 250}.{number}"


def inside(number: int, *words: str) -> list[str]:
    """The command on node 1, 2, ..."""
    return ["nsenter", f"--net=/run/netns/{NODES[number - 1]}", *words]


def ip(*words: str) -> None:
    subprocess.run(["ip", *words], check=True, capture_output=True)


@contextmanager
def joined(count: int = 3) -> Iterator[None]:
    """So many networks, joined by a bridge.

    Raises PermissionError where they are not possible.
    """
    if os.geteuid() != 0 or shutil.which("ip") is None:
        raise PermissionError("network namespaces need root and the program ip")
    try:
        ip("netns", "add", BRIDGE)
    except subprocess.CalledProcessError as error:
        raise PermissionError(f"network namespaces are not allowed here: {error.stderr.decode().strip()}") from error
    ip("-n", BRIDGE, "link", "add", "br0", "type", "bridge")
    ip("-n", BRIDGE, "link", "set", "br0", "up")
    for number, name in enumerate(NODES[:count], 1):
        ip("netns", "add", name)
        ip("-n", name, "link", "set", "lo", "up")
        ip("-n", name, "link", "add", "eth0", "type", "veth", "peer", "name", f"p{number}", "netns", BRIDGE)
        ip("-n", BRIDGE, "link", "set", f"p{number}", "master", "br0", "up")
        ip("-n", name, "addr", "add", f"{address(number)}/24", "dev", "eth0")
        ip("-n", name, "link", "set", "eth0", "up")
    try:
        yield
    finally:
        for number, name in enumerate((*NODES[:count], BRIDGE), 1):
            if name != BRIDGE:
                end(number)
            ip("netns", "delete", name)


def end(number: int) -> None:
    """All processes on a node."""
    for pid in processes(number):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def processes(number: int, program: str = "") -> list[int]:
    """Processes on a node, those whose command line names the program."""
    listed = subprocess.run(["ip", "netns", "pids", NODES[number - 1]], capture_output=True, text=True, check=True)
    return [pid for pid in map(int, listed.stdout.split()) if program in command_line(pid)]


def command_line(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/cmdline").read_text()
    except OSError:  # it has ended
        return ""


def connect(number: int, connected: bool) -> None:
    """Plug the cable of a node in or out."""
    ip("-n", BRIDGE, "link", "set", f"p{number}", "up" if connected else "down")


def limit(number: int, mbit_per_s: int) -> None:
    """Limit the link of a node in both directions."""
    bucket = "root", "tbf", "rate", f"{mbit_per_s}mbit", "burst", "256k", "latency", "200ms"
    for space, device in ((NODES[number - 1], "eth0"), (BRIDGE, f"p{number}")):
        subprocess.run(["tc", "-n", space, "qdisc", "add", "dev", device, *bucket], check=True)


def wait_for(condition: Callable[[], object], seconds: float) -> None:
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.5)
