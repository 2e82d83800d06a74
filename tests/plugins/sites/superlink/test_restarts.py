"""The SuperLink reports no error for a request whose site leaves or restarts, and lets any site answer it."""

from types import SimpleNamespace

import pytest
from flwr.proto.message_pb2 import Message, Metadata, ObjectTree

from fedgen.plugins.sites.superlink import server_connection


@pytest.mark.parametrize(
    ("change_s", "afterwards", "answer_s", "expected", "end_s"),
    [
        (19, {7: "second"}, 999, "it has restarted, and lost the request", 25),
        (3, {7: "second"}, 999, "it has restarted, and lost the request", 6),
        (19, {}, 999, "its process or network has ended", 25),
        (999, {7: "second"}, 100, "answer", 101),
        (5, {}, 5, "answer", 6),
    ],
)
def test_the_server_does_not_wait_for_a_site_that_has_gone(
    change_s, afterwards, answer_s, expected, end_s, monkeypatch
):
    now, withdrawn = [0.0], []
    clock = SimpleNamespace(monotonic=lambda: now[0], sleep=lambda seconds: now.__setitem__(0, now[0] + seconds))
    fake = SimpleNamespace(
        nodes=lambda: {"site": 7},
        push=lambda requests, timeout_s: ["message"],
        replies=lambda asked: [("message", "answer")] * (now[0] > answer_s),
        activations=lambda: afterwards if now[0] > change_s else {7: "first"},
        withdraw=withdrawn.append,
    )
    monkeypatch.setattr(server_connection, "time", clock)
    monkeypatch.setattr(server_connection, "read_certificate", lambda path: b"")
    monkeypatch.setattr(server_connection, "SuperLinkRun", lambda *arguments: fake)
    transport = server_connection.SuperLinkTransport("address", None, {}, None)
    transport.present()
    assert [*transport.ask({"site": None}, 600, lambda: None)] == [("site", expected)]
    assert now[0] < end_s
    assert withdrawn == ([] if expected == "answer" else ["message"])


def test_only_the_site_that_was_asked_can_answer():
    heads = [Message(metadata=Metadata(src_node_id=node, reply_to_message_id="request")) for node in (8, 7)]
    pulled = SimpleNamespace(messages_list=heads, message_object_trees=[ObjectTree(), ObjectTree()])
    link = object.__new__(server_connection.SuperLinkRun)
    link._address, link._client = "address", SimpleNamespace(PullMessages=lambda request: pulled)
    link._reply = lambda reply, tree: reply.metadata.src_node_id
    assert link.replies({"request": 7}) == [7]
