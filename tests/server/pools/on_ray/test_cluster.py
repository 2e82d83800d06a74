"""Ray clusters of up to three nodes with networks of their own: what happens to nodes never changes the hash."""

import json
import subprocess
import sys
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from cluster_runs import FILE, HASTY, MODULE, ClusterRun, serial  # noqa: F401
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID
from machines import HEAD, Machines, machines
from networks import address, inside, processes, wait_for
from paths import HELPERS
from sockets import listening

from fedgen import resume, run
from fedgen.server.experiment_file import load_experiment
from fedgen.server.pools.project.files import SMALL_BYTES

pytestmark = [pytest.mark.needs("cluster"), pytest.mark.usefixtures("nodes")]


FIT = """
import os, torch

def fit(model, loader, context):
    from helpers_of_nodes.losses import loss_of

    if os.environ.get("LACKS") == "package":
        import installed_elsewhere
    open(os.path.join(os.path.dirname(__file__), ".hidden.txt")).close()
    optimizer = context.optimizer(model)
    for x, y in loader:
        optimizer.zero_grad()
        loss_of(model(x), y).backward()
        optimizer.step()
"""


@pytest.mark.release
def test_nodes_that_lack_a_package_or_a_file_are_avoided(
    tmp_path: Path, serial: Callable[[ClusterRun, int], str]
) -> None:
    """The third node sees none of the user's files, which include a package without `__init__.py`."""
    home, empty = tmp_path / "own", tmp_path / "empty"
    for folder in (home / "helpers_of_nodes", empty):
        folder.mkdir(parents=True)
    (home / "helpers_of_nodes/losses.py").write_text("from torch.nn.functional import cross_entropy as loss_of\n")
    (home / "fit_of_nodes.py").write_text(FIT)
    (home / ".hidden.txt").touch()  # which does not travel
    with machines(1) as cluster:
        cluster.start(2, prefix=["env", "LACKS=package"])
        cluster.start(3, prefix=with_another(home, empty))
        running = ClusterRun(cluster, home, 100_000, "--address", HEAD, "--set", "training.fit=fit_of_nodes:fit")
        wait_for(lambda: len(running.events("node_avoided")) == 2 or running.process.poll() is not None, 600)
        running.wait_for_workers(1)
        running.wait_for_rounds(2)
        result, _ = running.is_stopped()
    package, file = sorted((event["reason"] for event in running.events("node_avoided")), key=lambda why: ".txt" in why)
    assert all(fact in package for fact in (f"node {address(2)} ", "'installed_elsewhere'"))
    assert all(fact in file for fact in (f"node {address(3)} ", ".hidden.txt"))
    running.file.write_text(running.file.read_text().replace("block = 1", 'block = 1\nfit = "fit_of_nodes:fit"'))
    assert result["sha256"] == serial(running, result["rounds"])


def with_another(file: Path, other: Path) -> list[str]:
    """The start of a command that sees the contents of `other` in the place of a file or folder."""
    return ["unshare", "--mount", "sh", "-c", f'mount --bind {other} {file}; exec "$@"', "sh"]


@pytest.mark.release
def test_a_node_with_other_data_is_avoided_unless_data_are_shipped(
    tmp_path: Path, serial: Callable[[ClusterRun, int], str]
) -> None:
    """The second node also has another version of numpy, which is reported."""
    table, other = tmp_path / "data", tmp_path / "other"
    for folder, shift in ((table, 0), (other, 1)):
        folder.mkdir()
        rows = [f"{number % 7 + shift},{number % 5},{'ab'[number % 2]}" for number in range(200)]
        padding = "\n" * SMALL_BYTES  # a small file would travel with the project
        (folder / "table.csv").write_text("\n".join(["x,y,target", *rows, padding]))
    numpy = Path(np.__file__).with_name("version.py")
    newer = tmp_path / "version.py"
    newer.write_text(numpy.read_text().replace(np.__version__, "9.9.9"))
    prefix = [*with_another(table, other), *with_another(numpy, newer)]
    settings = [
        "--set", f"runtime.data_dir={table}", "--set", "data.dataset={name='table', path='table.csv'}",
        "--set", "model.name=logistic", "--set", "runtime.workers=2", "--address", HEAD,
    ]  # fmt: skip
    with machines(1) as cluster:
        cluster.start(2, prefix=prefix)
        avoiding = ClusterRun(cluster, tmp_path, 20, *settings)
        without, _ = avoiding.ended()
        assert f"node {address(2)} has different data" in avoiding.events("node_avoided")[0]["reason"]
        running = ClusterRun(cluster, tmp_path, 20, *settings, "--set", "runtime.data=ship", name="shipped")
        result, output = running.ended()
    assert result["state"] == "completed", output
    assert "numpy '9.9.9'" in running.events("mixed_machines")[0]["reason"]
    alone = run(load_experiment(running.folder / "resolved.toml", {"runtime.backend": "serial"}), tmp_path / "serial")
    assert result["sha256"] == without["sha256"] == alone.sha256


@pytest.mark.ci
def test_encrypted_connections(tmp_path: Path, serial: Callable[[ClusterRun, int], str]) -> None:
    with machines(1, 2, **certificates(tmp_path)) as cluster:
        running = ClusterRun(cluster, tmp_path, 20, "--address", HEAD)
        result, output = running.ended()
    assert result["state"] == "completed", output
    assert result["sha256"] == serial(running, 20)


@pytest.mark.release
def test_encrypted_connections_and_the_client_of_ray(tmp_path: Path, serial: Callable[[ClusterRun, int], str]) -> None:
    """The second run connects from a machine that is no node of the cluster."""
    with machines(**certificates(tmp_path)) as cluster:
        cluster.start(1, "--ray-client-server-port=10001")
        cluster.start(2)
        running = ClusterRun(cluster, tmp_path, 20, "--address", HEAD)
        result, output = running.ended()
        assert result["state"] == "completed", output
        second = run_from_outside(cluster, tmp_path)
    assert result["sha256"] == second["sha256"] == serial(running, 20)


@pytest.mark.release
def test_the_ray_client_sends_the_token_without_ray_auth_mode(tmp_path: Path) -> None:
    """It is not told that the cluster requires one."""
    with machines() as cluster:
        cluster.start(1, "--ray-client-server-port=10001")
        del cluster.environment["RAY_AUTH_MODE"]
        assert run_from_outside(cluster, tmp_path)["rounds"] == 20


@pytest.mark.release
def test_the_ray_client_drives_a_collective_run(tmp_path: Path) -> None:
    with machines() as cluster:
        cluster.start(1, "--ray-client-server-port=10001")
        cluster.start(2)
        assert run_from_outside(cluster, tmp_path, "--set", "runtime.transport=collective")["rounds"] == 20


def run_from_outside(cluster: Machines, folder: Path, *words: str) -> dict[str, Any]:
    """The result of a run that a machine outside the cluster has started."""
    for name in ("client", "second client", "third client"):  # Ray's server may fail to start one for a client
        client = ClusterRun(cluster, folder, 20, "--address", f"ray://{address(1)}:10001", *words, name=name, number=3)
        result, output = client.ended()
        if result["state"] == "completed":
            return result
    raise AssertionError(output)


def certificates(folder: Path) -> dict[str, str]:
    """Settings with which all nodes encrypt, with one certificate for all."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "cluster")])
    addresses = [x509.IPAddress(ip_address(address(number))) for number in (1, 2, 3)]
    local = [x509.IPAddress(ip_address("127.0.0.1")), x509.DNSName("localhost")]
    today = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(today - timedelta(days=1))
        .not_valid_after(today + timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([*addresses, *local]), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    (folder / "node.crt").write_bytes(certificate.public_bytes(Encoding.PEM))
    (folder / "node.key").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return {
        "RAY_USE_TLS": "1",
        "RAY_TLS_SERVER_CERT": str(folder / "node.crt"),
        "RAY_TLS_SERVER_KEY": str(folder / "node.key"),
        "RAY_TLS_CA_CERT": str(folder / "node.crt"),
    }


METRICS = 44217
"""Port of the head, where Ray shows everybody the metrics of its autoscaler."""


@pytest.mark.release
def test_every_port_of_a_cluster_asks_for_the_token(tmp_path: Path) -> None:
    with machines(1, 2) as cluster:
        running = ClusterRun(cluster, tmp_path, 100_000, "--address", HEAD)
        running.wait_for_rounds(3)
        for number in (1, 2):
            ports = {str(port) for host, port in listening(processes(number)) if host not in ("127.0.0.1", "::1")}
            assert len(ports) >= 4, "head, node, object store and worker"
            command = [sys.executable, str(HELPERS / "sockets.py"), address(number), *ports]
            done = subprocess.run(inside(3, *command), capture_output=True, text=True, check=True)
            assert set(map(int, done.stdout.split())) <= {METRICS}
        running.is_stopped()


@pytest.mark.release
def test_a_run_without_a_head_fails_and_can_be_resumed(
    tmp_path: Path, serial: Callable[[ClusterRun, int], str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with machines(1, 2, RAY_gcs_rpc_server_reconnect_timeout_s="8") as cluster:
        running = ClusterRun(cluster, tmp_path, 100_000, "--address", HEAD)
        running.wait_for_rounds(12)
        cluster.kill(1, "gcs/gcs_server")
        result, output = running.ended(120)
    assert (running.process.returncode, result["state"]) == (1, "failed")
    assert result == json.loads((running.folder / "result.json").read_text())
    assert "the head of the cluster" in output.splitlines()[-2]
    resolved = running.folder / "resolved.toml"  # nobody waits for 100,000 rounds
    resolved.write_text(resolved.read_text().replace("rounds = 100000", f"rounds = {result['rounds'] + 5}"))
    expected = serial(running, result["rounds"] + 5)
    again = resume(running.folder, overrides={"runtime.backend": "serial", "runtime.address": None})
    assert again.sha256 == expected
