"""Bytes come out of a message of Flower as they went in."""

import random
import threading

import pytest

from fedgen.plugins.sites.superlink import envelope
from fedgen.plugins.sites.superlink.envelope import PART_BYTES, SMALL_BYTES, Body, unpack


class Carried:
    """What a SuperLink hands to the receiver."""

    def __init__(self, body: Body) -> None:
        self.content = body.content("text")
        self.pulled: list[str] = []
        self._body = body

    def pull(self, number: str) -> bytes:
        self.pulled.append(number)
        return self._body.parts[number].deflate()


@pytest.mark.parametrize(("size", "parts"), [(0, 0), (SMALL_BYTES, 0), (SMALL_BYTES + 1, 1), (PART_BYTES + 1, 2)])
def test_a_body_arrives_with_as_few_calls_as_possible(size: int, parts: int) -> None:
    sent = random.Random(0).randbytes(size)
    carried = Carried(Body.of(sent))
    assert unpack(carried, carried.pull) == (sent, "text")  # type: ignore[arg-type]
    assert len(carried.pulled) == parts


def test_equal_chunks_are_sent_once_and_cannot_fill_the_memory() -> None:
    body = Body.of(bytes(2 * PART_BYTES))
    carried = Carried(body)
    assert unpack(carried, carried.pull)[0] == bytes(2 * PART_BYTES)  # type: ignore[arg-type]
    assert len(carried.pulled) == 1
    endless = Carried(Body(b"", body.order * envelope.MAX_REPEATED_CHUNKS, body.parts))
    with pytest.raises(ValueError, match="not in fedgen's format"):
        unpack(endless, endless.pull)  # type: ignore[arg-type]


def test_nothing_is_sent_once_a_heartbeat_has_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its connection is closed then, and a file that is opened next may get its number."""
    monkeypatch.setattr(envelope, "HEARTBEAT_PERIOD_S", 0.0)
    began, stopped = threading.Event(), threading.Event()
    late: list[bool] = []

    def beat() -> None:
        began.set()
        late.append(stopped.wait(0.1))

    pulse = envelope.HeartbeatThread(beat)
    began.wait()
    pulse.stop()
    ended = [*late]
    stopped.set()
    assert ended
    assert not any(ended)
