"""Who gets into a cluster: its head, on this machine, requires a token."""

import socket
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from heads import free_port, ray_head, wait_for_port

from fedgen.errors import FedgenError
from fedgen.server.pools.on_ray import ray_cluster
from fedgen.server.pools.on_ray.ray_cluster import cluster_credentials, connect
from fedgen.server.store.run_folder import ray_home

TOKEN = "a-token-of-this-test-with-32-characters"


@pytest.fixture(scope="module")
def doors() -> Iterator[dict[str, str]]:
    """Addresses of the head, and of its server for clients."""
    token = ray_home() / "cluster-token"
    token.touch(mode=0o600)
    token.write_text(TOKEN)
    port = free_port()
    with ray_head(f"--ray-client-server-port={port}", RAY_AUTH_MODE="token", RAY_AUTH_TOKEN_PATH=str(token)) as address:
        wait_for_port(port)
        yield {"head": address, "client": f"ray://127.0.0.1:{port}"}


@pytest.mark.ci
@pytest.mark.release(only=["head"])
@pytest.mark.parametrize("door", ["head", "client"])
def test_a_missing_or_wrong_token_is_reported(
    door: str, doors: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    head = doors[door]
    for name in ("RAY_AUTH_MODE", "RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    with pytest.raises(FedgenError, match=r"token.*none.*RAY_AUTH_TOKEN_PATH"):
        cluster_credentials(head)
    monkeypatch.setenv("RAY_AUTH_TOKEN", "another-token-that-is-long-enough-for-ray")
    with pytest.raises(FedgenError, match=r"rejects.*RAY_AUTH_TOKEN"):
        cluster_credentials(head)
    monkeypatch.delenv("RAY_AUTH_TOKEN")
    (tmp_path / ".ray").mkdir()
    (tmp_path / ".ray" / "auth_token").write_text(f"{TOKEN}\n")
    assert cluster_credentials(head) == {"RAY_AUTH_MODE": "token"}


@pytest.mark.ci
def test_auto_means_a_cluster_that_may_require_a_token(doors: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RAY_AUTH_MODE", raising=False)
    monkeypatch.setenv("RAY_ADDRESS", doors["head"])
    with pytest.raises(FedgenError, match="requires a token"):
        connect("auto", 1)
    monkeypatch.setenv("RAY_AUTH_TOKEN", TOKEN)
    connection = connect("auto", 1)
    try:
        assert connection.ray.cluster_resources()["CPU"] == 2
    finally:
        connection.leave()


@pytest.mark.ci
def test_a_port_of_another_service_of_ray_is_named(doors: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAY_AUTH_TOKEN", TOKEN)
    with pytest.raises(FedgenError, match=r"--ray-client-server-port.*ray://"):
        cluster_credentials(doors["client"].removeprefix("ray://"))
    with pytest.raises(FedgenError, match=r"not that of --ray-client-server-port; .* without ray://"):
        cluster_credentials(f"ray://{doors['head']}")


@pytest.mark.release
def test_a_listener_that_is_not_ray_is_reported_within_seconds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ray_cluster, "PROBE_S", 0.5)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        began = time.monotonic()
        with pytest.raises(FedgenError, match="not answer as Ray"):
            cluster_credentials(f"127.0.0.1:{silent.getsockname()[1]}")
        assert time.monotonic() - began < 10
    with pytest.raises(FedgenError, match="the address of a dashboard"):
        cluster_credentials("http://127.0.0.1:8265")


def test_an_encrypted_connection_is_left_to_ray(monkeypatch):
    """A probe without certificates would get no answer, as from this listener."""
    monkeypatch.setenv("RAY_USE_TLS", "1")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        assert cluster_credentials(f"127.0.0.1:{silent.getsockname()[1]}") == {}
