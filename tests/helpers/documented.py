"""The commands with which the documents and deploy/ray start a cluster, run on two nodes of `networks`."""

import json
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml
from networks import address, end, inside
from paths import ROOT

PLACES = {"on every machine": (1, 2), "on the first machine": (1,), "on every other machine": (2,)}
FILE = '[data]\nclients = 20\n[model]\nname = "logistic"\n[training]\nblock = 5\n[federation]\nrounds = 2\n'

RAY = """\
#!/bin/sh
# Ray's command, with what two nodes on one machine need. `ray stop` would end every Ray of the machine.
[ "$1" = stop ] && exit
if [ "$1" = start ]; then
    [ "$NODE$APART" = {worker} ] && exec env APART=yes unshare --mount "$0" "$@"
    [ "$APART" ] && mount --bind "$HOME/worker" "$HOME/head"
    set -- "$@" --node-ip-address="$NODE" --temp-dir="$HOME/head" --num-cpus=1
    set -- "$@" --object-store-memory=150000000
    shift
    exec {programs}/python -m fedgen.server.ray_start "$@"
fi
exec {programs}/ray "$@"
"""
"""A worker sees other files in the folder of the head: Ray keeps the address of its node there."""


def of_document(name: str) -> Iterator[tuple[int, str]]:
    """(node, command) of the block with `ray start`; the comments say where to run each."""
    (block,) = [text for text in re.findall(r"```sh\n(.*?)```", (ROOT / name).read_text(), re.S) if "ray start" in text]
    for line in block.splitlines():
        command, _, comment = line.partition("#")
        places = [nodes for words, nodes in PLACES.items() if words in comment]
        yield from ((node, command) for node in (places[0] if places else (1,)))


def of_launcher(name: str) -> Iterator[tuple[int, str]]:
    """What Ray's cluster launcher runs on the head and on a worker, where the file mounts the token."""
    configuration = yaml.safe_load((ROOT / name).read_text())
    yield 1, "(umask 077; ray get-auth-token --generate)"
    for node, role in ((1, "head"), (2, "worker")):
        for command in configuration[f"{role}_start_ray_commands"]:
            alone = re.sub(r" --autoscaling-config=\S+", "", command).replace("/opt/fedgen/bin/", "")
            yield node, f"export RAY_HEAD_IP={address(1)}; {alone}"
    yield 1, "fedgen run experiment.toml --address 10.0.0.5:6379"


def played(source: str, programs: Path) -> dict[str, Any]:
    """The result of the run on the cluster, whose token only this user can read.

    source: the document, or a file of Ray's launcher. programs: the folder of `ray` and `fedgen`.
    """
    home = Path(tempfile.mkdtemp(prefix="fedgen-", dir="/tmp"))  # Ray's sockets have short paths only
    try:
        for name in ("bin", "head", "worker"):
            (home / name).mkdir()
        (home / "bin/ray").write_text(RAY.format(programs=programs, worker=address(2)))
        (home / "bin/ray").chmod(0o755)
        (home / "bin/fedgen").symlink_to(programs / "fedgen")
        (home / "experiment.toml").write_text(FILE)
        _follow(of_document(source) if source.endswith(".md") else of_launcher(source), home)
        assert (home / ".ray/auth_token").stat().st_mode & 0o077 == 0
        (result,) = home.glob("runs/*/result.json")
        found: dict[str, Any] = json.loads(result.read_text())
        return found
    finally:
        for number in (1, 2):
            end(number)
        shutil.rmtree(home, ignore_errors=True)


def _follow(steps: Iterator[tuple[int, str]], home: Path) -> None:
    """Run every command on its node, as in a shell that stays open there."""
    others = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
    environment = {**others, "HOME": str(home), "PATH": f"{home}/bin:{os.environ['PATH']}"}
    exported: dict[int, list[str]] = {1: [], 2: []}
    for node, written in steps:
        command = written.replace("10.0.0.5", address(1)).replace("python -m fedgen.server.ray_start", "ray start")
        words = inside(node, "bash", "-ec", "\n".join([*exported[node], command]))
        own = {**environment, "NODE": address(node)}
        with (home / "said").open("w") as said:  # a pipe would stay open as long as Ray
            done = subprocess.run(words, cwd=home, env=own, stdout=said, stderr=said, check=False)
        assert done.returncode == 0, f"{command}\n{(home / 'said').read_text()}"
        exported[node] += [command] if command.startswith("export ") and ";" not in command else []
