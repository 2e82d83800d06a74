"""What deploy/sites/ holds: the SuperLink behind a proxy that lets participants reach what they need, and no more."""

import json
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path
from ssl import create_default_context

import pytest
import yaml
from apart import SITES, STUDY, Apart, changed, proxy_file
from heads import free_port, wait_for_port
from networks import address, connect, inside
from programs import find_programs
from sites import NAMES
from sockets import listening

from benchmarks.helpers.superlink import Study, wait
from fedgen import Experiment, run
from fedgen.plugins.sites.server.sites_file import begin_study
from fedgen.server.cli import parser

DEGRADED = 3
SERVICES = ("fedgen-superlink.service", "fedgen-site@.service")
PROGRAMS = "/opt/fedgen/bin"


def command(name: str) -> list[str]:
    """What a service starts."""
    (words,) = [
        line.partition("=")[2]
        for line in (SITES / name).read_text().replace("\\\n", " ").splitlines()
        if line.startswith("ExecStart=")
    ]
    return shlex.split(words)


def test_the_service_starts_the_superlink_as_the_servers_file_says(tmp_path: Path) -> None:
    lines = begin_study(tmp_path / "study", []).splitlines()
    (expected,) = [line for line in lines if line.lstrip().startswith("flower-superlink")]
    words = [word.replace(STUDY, str(tmp_path / "study")) for word in command(SERVICES[0])]
    assert words == [f"{PROGRAMS}/flower-superlink", *shlex.split(expected)[1:]]


def test_participants_are_started_by_commands_that_exist() -> None:
    program, *words = command(SERVICES[1])
    assert program == f"{PROGRAMS}/fedgen"
    parser().parse_args(words)
    site = yaml.safe_load((SITES / "compose.yaml").read_text())["services"]["site"]
    assert parser().parse_args(site["command"]).file.startswith("/site/")
    assert [volume.rpartition("}:")[2] for volume in site["volumes"]] == ["/site", "/data:ro"]


@pytest.mark.ci
@pytest.mark.parametrize("name", SERVICES)
def test_systemd_accepts_the_service_files(name: str, tmp_path: Path) -> None:
    """It warns of what it would ignore, and needs programs that exist."""
    (verify,) = find_programs("systemd-analyze")
    text = changed(name, {command(name)[0]: sys.executable})

    def verify_output(text: str) -> str:
        (tmp_path / name).write_text(text)
        done = subprocess.run([verify, "verify", str(tmp_path / name)], capture_output=True, text=True, check=False)
        return done.stdout + done.stderr

    assert verify_output(text) == ""
    assert "Unknown key" in verify_output(text.replace("Restart=", "Restrat="))


def test_nginx_accepts_the_proxy_configuration(tmp_path: Path) -> None:
    (nginx,) = find_programs("nginx")
    begin_study(tmp_path / "study", [])
    file = proxy_file(tmp_path, tmp_path / "study", 8000, f"127.0.0.1:{free_port()}")

    def problem() -> str:
        return subprocess.run([nginx, "-t", "-c", str(file)], capture_output=True, text=True, check=False).stderr

    assert "syntax is ok" in problem()
    file.write_text(file.read_text().replace("proxy_ssl_verify", "proxy_ssl_verfy"))
    assert "unknown directive" in problem()


def status(study: Study, port: int, path: str) -> int:
    """What a stranger gets who sends a path as it is."""
    context = create_default_context(cafile=str(study.home / "study/ca.crt"))
    with closing(HTTPSConnection("127.0.0.1", port, context=context, timeout=10)) as connection:
        connection.request("POST", path, headers={"Content-Type": "application/protobuf"})
        return connection.getresponse().status


@pytest.fixture(scope="module")
def proxied(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Study, int]]:
    """A SuperLink, and the port of the proxy before it."""
    (nginx,) = find_programs("nginx")
    home = tmp_path_factory.mktemp("proxied")
    asked = Experiment(
        data={"clients": 2, "validation": 0.0},
        model={"name": "mlp", "hidden": [30_000]},  # more than a part of 8 MiB
        federation={"rounds": 2, "cohort": 1.0},
        tracking={"report": False},
    )
    study = Study(home, asked, NAMES[:2])
    port = free_port()
    try:
        study.link()
        study.start("proxy", nginx, "-c", str(proxy_file(home, home / "study", study.port, f"127.0.0.1:{port}")))
        for each in (study.port, port):
            wait_for_port(each)
        yield study, port
    finally:
        study.close()


@pytest.mark.release
@pytest.mark.needs("superlink")
def test_the_proxy_exposes_only_the_fleet_api_which_requires_a_key(proxied: tuple[Study, int]) -> None:
    study, port = proxied
    closed = (
        *("/", "/docs", "/openapi.json", "/v1/control/list-runs", "/v1/control/start-run", "/v1/runtime/acquire-task"),
        *("/v1/fleet/../control/list-runs", "/v1/fleet/%2e%2e/control/list-runs", "/v1/fleet/..%2Fcontrol/list-runs"),
    )
    assert {path: status(study, port, path) for path in closed} == dict.fromkeys(closed, 404)
    assert status(study, study.port, "/v1/control/list-runs") == 200  # why there is a proxy
    for name in ("register-node", "activate-node", "pull-messages", "push-messages", "pull-object", "get-run"):
        assert status(study, port, f"/v1/fleet/{name}") == 401
    assert listening([study.processes["proxy"].pid]) == {("127.0.0.1", port)}


@pytest.mark.release
@pytest.mark.needs("superlink")
def test_sites_train_through_the_proxy(proxied: tuple[Study, int]) -> None:
    study, port = proxied
    for name in study.names:
        study.edit(study.home / name / f"{name}.toml", server=f"127.0.0.1:{port}")
        study.join(name)
    study.run("played")
    assert study.ended("played") == 0, study.said("played")
    assert study.result("played")["sha256"] == run(study.experiment, study.home / "simulated").sha256


@pytest.fixture
def apart(nodes: None, tmp_path: Path) -> Iterator[Apart]:
    """The SuperLink and its proxy on node 1, two participants on nodes 2 and 3."""
    (nginx,) = find_programs("nginx")
    study = Apart(tmp_path, NAMES[:2], rounds=300)  # about a minute, as a site retries at growing intervals
    try:
        study.link()
        study.proxy(nginx)
        for name in study.names:
            study.join(name)
        yield study
    finally:
        study.close()


def reaches(node: int, port: int) -> bool:
    """Whether a connection from a node to the server opens."""
    asked = f"import socket; socket.create_connection(({address(1)!r}, {port}), 5)"
    return subprocess.run(inside(node, sys.executable, "-c", asked), capture_output=True, check=False).returncode == 0


@pytest.mark.release
@pytest.mark.needs("superlink")
def test_participants_on_other_machines_whose_network_fails(apart: Apart) -> None:
    apart.run("played")
    wait(lambda: apart.rounds("played") >= 10, "no rounds")
    assert reaches(2, 443)
    assert not reaches(2, apart.port)
    assert listening(apart.processes[name].pid for name in apart.names) == set()
    connect(2, False)
    lost = apart.rounds("played")
    wait(lambda: apart.rounds("played") >= lost + 5, "it waits for ever")
    connect(2, True)
    assert apart.ended("played") == DEGRADED, apart.said("played")
    rounds = [json.loads(line) for line in (apart.home / "played/metrics.jsonl").read_text().splitlines()]
    missed = [each["round"] for each in rounds if each["clients"].get("failed")]
    assert set(missed) >= {lost + 2, lost + 3, lost + 4}
    assert len(rounds) - 1 not in missed
