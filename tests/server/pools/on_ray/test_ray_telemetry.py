"""Ray's heads send no HTTP request. A proxy on the loopback interface records and refuses every request."""

import os
import subprocess
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from heads import ray_head
from networks import wait_for

from fedgen.server.store.run_folder import ray_home

pytestmark = pytest.mark.ci


@pytest.fixture
def requested(tmp_path, monkeypatch):
    """The URLs that child processes request. They have an empty home folder, `tmp_path / "home"`."""
    urls = []

    class Proxy(BaseHTTPRequestHandler):
        def do_GET(self):
            urls.append(self.path)
            self.send_error(404)

        do_POST = do_CONNECT = do_GET  # noqa: N815

        def log_message(self, *arguments):
            pass

    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    (tmp_path / "home").mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    with ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as proxy:
        for name in ("http_proxy", "https_proxy"):
            monkeypatch.setenv(name, f"http://127.0.0.1:{proxy.server_port}")
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        yield urls
        proxy.shutdown()


def test_a_run_on_its_own_ray_sends_nothing(requested, tmp_path):
    runtime = 'runtime = { backend = "ray", address = "local", workers = 1 }'
    (tmp_path / "run.toml").write_text(f"federation.rounds = 2\ntracking.report = false\n{runtime}\n")
    subprocess.run([sys.executable, "-m", "fedgen.server", "run", "run.toml"], cwd=tmp_path, check=True)
    assert requested == []
    assert not list((tmp_path / "home").glob("*ray*"))


def test_the_api_server_of_a_started_head_sends_nothing(requested, tmp_path):
    def finished():
        logs = (ray_home() / "head").glob("session_latest/logs/dashboard.log")
        return any("Usage reporting is disabled" in log.read_text() for log in logs)

    with ray_head(dashboard=True):
        wait_for(finished, 120)  # logged after the metadata queries, and just before the report of that fact
        time.sleep(1)
        assert requested == []
    assert not list((tmp_path / "home").glob("*ray*"))
