"""A site that restarts between two polls has lost its request, although the SuperLink never reports it as offline."""

from types import SimpleNamespace

import pytest

from fedgen.plugins.sites.superlink import server_connection


@pytest.mark.parametrize(
    ("restart_s", "expected", "end_s"), [(19, "it has restarted, and lost the request", 25), (999, "answer", 101)]
)
def test_the_server_does_not_wait_for_a_site_that_has_restarted(restart_s, expected, end_s, monkeypatch):
    now = [0.0]
    clock = SimpleNamespace(monotonic=lambda: now[0], sleep=lambda seconds: now.__setitem__(0, now[0] + seconds))
    fake = SimpleNamespace(
        nodes=lambda: {"site": 7},
        push=lambda requests, timeout_s: ["message"],
        replies=lambda numbers: [("message", "answer")] * (now[0] > 100 and now[0] < restart_s),
        activations=lambda: {7: "second" if now[0] > restart_s else "first"},
    )
    monkeypatch.setattr(server_connection, "time", clock)
    monkeypatch.setattr(server_connection, "read_certificate", lambda path: b"")
    monkeypatch.setattr(server_connection, "SuperLinkRun", lambda *arguments: fake)
    transport = server_connection.SuperLinkTransport("address", None, {}, None)
    transport.present()
    assert [*transport.ask({"site": None}, 600, lambda: None)] == [("site", expected)]
    assert now[0] < end_s
