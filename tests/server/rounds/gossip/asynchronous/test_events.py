"""Gossip in virtual time: deliveries, inboxes, paces; a recorded trace replays to the same bits; one hash."""

from collections.abc import Callable, Iterator, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgen import Experiment, Result, run
from fedgen.clients.gossip.training import Messages
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.network.topology.graph import entries
from fedgen.network.topology.round_graphs import network_of
from fedgen.server.pools.pool import Interrupt, SerialPool
from fedgen.server.rounds.gossip.asynchronous.loop import VirtualTime, _weigh_deliveries
from fedgen.server.rounds.gossip.asynchronous.state import (
    MESSAGE_INDEX,
    NO_MESSAGE,
    RECEIVER,
    SENDER,
    SENT_TICK,
    TickState,
)
from fedgen.server.rounds.session import Session
from fedgen.server.store.checkpoint import RunState, load_newest
from fedgen.server.store.logs import Journal, read_lines

PEERS, TICKS = 12, 40
BASE: dict[str, dict[str, Any]] = {
    "data": {"clients": PEERS},
    "model": {"hidden": [8]},
    "training": {"steps": 1, "batch_size": 8, "block": 5, "optimizer": {"name": "sgd", "momentum": 0.5}},
    "federation": {"mode": "gossip", "rounds": TICKS, "evaluate_every": 20},
    "gossip": {"clock": "events"},
    "aggregation": {"slice": 64},
    "runtime": {"backend": "serial", "checkpoint_every": 100},
    "tracking": {"report": False},
}
VARIANTS: dict[str, dict[str, dict[str, Any]]] = {
    "push": {},
    "pull": {"gossip": {"protocol": "pull"}, "virtual_time": {"delay": [0, 3], "training_ticks": [2, 5]}},
    "push_pull": {
        "gossip": {"protocol": "push_pull"},
        "virtual_time": {"delay": [1, 6], "training_ticks": [1, 4]},
        "faults": {"loss": 0.2},
    },
    "epidemic": {
        "gossip": {"topology": "epidemic"},
        "virtual_time": {"inbox": 0.5, "training_ticks": [1, 9]},
        "faults": {"churn": 0.02, "away": 7},
    },
}


def ticking(name: str = "push", **tables: dict[str, Any]) -> Experiment:
    variant = VARIANTS[name]
    base = {table: BASE.get(table, {}) | variant.get(table, {}) for table in BASE | variant}
    return Experiment(**{table: base.get(table, {}) | tables.get(table, {}) for table in base | tables})


CORRECTED = {"wrappers": ["variance_correction"]}
ROBUST = {"rule": "median", "f": 1, "slice": 64}


def records(result: Result) -> list[dict[str, Any]]:
    return read_lines(result.folder / "metrics.jsonl")


# Paces and inboxes.


@pytest.mark.ci
def test_stragglers_train_less_often(run_in: Callable[..., Result]) -> None:
    slow_experiment = ticking(federation={"rounds": 120}, virtual_time={"stragglers": 0.25, "slowdown": 3.0})
    result = run_in(slow_experiment)
    newest = load_newest(result.folder)
    assert newest is not None
    trained, slow = newest[0].loop_state["trained"], Federation(slow_experiment).participants.stragglers
    assert slow.sum() == PEERS // 4
    assert trained[slow].max() < trained[~slow].min()
    assert trained[slow].double().mean() == pytest.approx(120 / 30, abs=1)


def test_stale_messages_get_lower_weights() -> None:
    """Of two neighbours, the message of one is three ticks older: (1 + 3)^-1 against 1."""
    federation = Federation(ticking(virtual_time={"age_decay": 1.0}))
    weights = np.ones(2)
    near = federation.network.graph(0).inbox(2)[:2]
    deliveries = np.array([[9, 2, near[0], 9, 0], [9, 2, near[1], 6, 1]])
    heard = _weigh_deliveries(federation, deliveries, weights, 2, tick=9)
    assert heard.toarray()[2].tolist() == [1.0, 0.25]
    assert heard.sum() == 1.25


@pytest.mark.release
def test_every_peer_trains_at_its_own_pace_and_merges_once_all_neighbours_have_sent(
    run_in: Callable[..., Result],
) -> None:
    result = run_in(ticking(federation={"rounds": 200}))
    tick_records = records(result)
    trained = sum(record["clients"]["admitted"] for record in tick_records)
    assert trained / PEERS == pytest.approx(200 / 10, rel=0.1)
    assert all(record["clients"]["admitted"] == 0 for record in tick_records[:8])
    merged = [record for record in tick_records if record["merged"]]
    assert all(record["messages"] == 4 * record["merged"] for record in merged)
    assert sum(record["merged"] for record in tick_records) > 0.6 * trained
    assert np.mean([record["staleness"] for record in merged]) < 12
    assert result.metrics["accuracy"] > 0


@pytest.mark.ci
@given(seed=st.integers(0, 10_000), ticks=st.integers(1, 12))
@settings(max_examples=100)
def test_only_the_latest_message_of_each_sender_stays_in_the_inbox(seed: int, ticks: int) -> None:
    generator = np.random.default_rng(seed)
    now = _tick_state(generator, deliveries=60, ticks=12)
    after = now.deliver(ticks, np.zeros(PEERS, dtype=bool))
    waiting = after.deliveries[after.deliveries[:, 0] <= ticks]
    pairs = {(int(delivery[RECEIVER]), int(delivery[SENDER])): int(delivery[SENT_TICK]) for delivery in waiting}
    assert len(pairs) == len(waiting)
    for delivery in now.deliveries[now.deliveries[:, 0] <= ticks]:
        assert pairs[int(delivery[RECEIVER]), int(delivery[SENDER])] >= delivery[SENT_TICK]
    under_way = now.deliveries[now.deliveries[:, 0] > ticks]
    assert sorted(map(tuple, under_way.tolist())) == sorted(
        map(tuple, after.deliveries[after.deliveries[:, 0] > ticks].tolist())
    )


@pytest.mark.ci
@given(seed=st.integers(0, 10_000))
@settings(max_examples=100)
def test_removing_deliveries_frees_their_unreferenced_messages(seed: int) -> None:
    generator = np.random.default_rng(seed)
    now = _tick_state(generator, deliveries=30, ticks=5)
    read = generator.choice(30, 12, replace=False)
    after = now.remove_deliveries(read)
    assert len(after.deliveries) == 18
    kept = np.delete(now.deliveries, read, axis=0)
    assert torch.equal(
        after.messages.models[after.deliveries[:, MESSAGE_INDEX]], now.messages.models[kept[:, MESSAGE_INDEX]]
    )
    wanted = set(kept[:, MESSAGE_INDEX].tolist()) | set(now.latest_messages[now.latest_messages != NO_MESSAGE].tolist())
    assert len(after.messages.senders) == len(wanted)
    assert (after.latest_messages == NO_MESSAGE).tolist() == (now.latest_messages == NO_MESSAGE).tolist()
    held = now.latest_messages != NO_MESSAGE
    assert torch.equal(
        after.messages.models[after.latest_messages[held]], now.messages.models[now.latest_messages[held]]
    )


def test_messages_to_absent_peers_are_dropped() -> None:
    now = _tick_state(np.random.default_rng(0), deliveries=40, ticks=1)
    gone = np.arange(PEERS) < 6
    after = now.deliver(0, gone)
    assert not gone[after.deliveries[:, RECEIVER]].any()


def _tick_state(generator: np.random.Generator, deliveries: int, ticks: int) -> TickState:
    held = np.stack(
        [
            generator.integers(0, ticks, deliveries),
            generator.integers(0, PEERS, deliveries),
            generator.integers(0, PEERS, deliveries),
            generator.integers(0, ticks, deliveries),
            generator.integers(0, 20, deliveries),
        ],
        axis=1,
    )
    messages = Messages(torch.randn(20, 3), np.arange(20) % PEERS, np.ones(20), {"length": torch.randn(20)})
    latest_messages = np.where(np.arange(PEERS) < 4, generator.integers(0, 20, PEERS), NO_MESSAGE)
    return TickState(
        np.zeros(PEERS, np.int64),
        np.zeros(PEERS, np.int64),
        latest_messages,
        np.zeros(PEERS, bool),
        held,
        np.ones(deliveries),
        messages,
        torch.empty(PEERS, 0),
    )


@pytest.mark.ci
@given(seed=st.integers(0, 1000))
@settings(max_examples=100)
def test_entries_are_those_of_the_dense_matrix(seed: int) -> None:
    generator = np.random.default_rng(seed)
    weights = NETWORK
    rows, columns = generator.integers(0, PEERS, (2, 30))
    assert entries(weights, rows, columns).tolist() == weights.toarray()[rows, columns].tolist()
    assert entries(weights[:0], rows[:0], columns[:0]).tolist() == []


NETWORK = network_of(ticking()).matrix(0)


@pytest.mark.release
def test_peers_that_pull_get_closer_to_each_other_than_peers_whose_messages_are_lost(tmp_path: Path) -> None:
    pulled, alone = (
        run(ticking("pull", federation={"rounds": 60}, faults={"loss": loss}), tmp_path / str(loss))
        for loss in (0.0, 0.999)
    )
    assert sum(record["merged"] for record in records(pulled)) > PEERS
    assert sum(record["merged"] for record in records(alone)) == 0
    assert pulled.metrics["consensus_distance"] < 0.5 * alone.metrics["consensus_distance"]


# Traces.


class Recorded(SerialPool):
    """Runs tasks, and keeps what went in and what came out."""

    def __init__(self, federation: Federation) -> None:
        super().__init__(federation, Interrupt())
        self.trace: list[tuple[Any, list[Any], Any, list[Any]]] = []

    def map(self, task: Callable[..., Any], items: Sequence[Any], shared: Any, keep: int = 0) -> Iterator[Any]:
        items, shared = deepcopy((list(items), shared))  # their memory is used again
        results = list(super().map(task, items, shared, keep))
        self.trace.append((task, items, shared, deepcopy(results)))  # the client store takes over their memory
        return iter(results)


@pytest.mark.ci
@pytest.mark.release(unless=["pull"])
@pytest.mark.parametrize("variant", VARIANTS)
def test_a_recorded_trace_replays_to_the_same_bits(
    variant: str, tmp_path: Path, fingerprint: Callable[[Any], str]
) -> None:
    """The core has no clock: another host that hands it the same blocks and inboxes gets the same models."""
    experiment = ticking(variant, aggregation=CORRECTED)
    federation = Federation(experiment)
    pool = Recorded(federation)
    session = Session(federation, pool, RunState(0, VirtualTime().initial_state(federation)), Journal(tmp_path))
    for _ in range(TICKS):
        VirtualTime().run_round(session, evaluate=False)
    session.journal.close()
    assert len(pool.trace) == 2 * TICKS + 1, "each tick trains and merges, and the last one evaluates"
    other = Federation(experiment)
    for task, items, shared, results in reversed(pool.trace):
        for item, result in zip(items, results, strict=True):
            assert fingerprint(task(other, shared, item)) == fingerprint(result)


# Lies and errors.


@pytest.mark.ci
@pytest.mark.parametrize("attack", ["garbage", "ipm", "zeros"])
def test_attackers_attack_in_virtual_time_too(attack: str, run_in: Callable[..., Result]) -> None:
    result = run_in(ticking(byzantine={"attack": attack, "clients": [3]}, aggregation=ROBUST))
    assert result.state == "completed"
    loaded = load_newest(result.folder)
    assert loaded is not None
    assert loaded[0].state["model"].isfinite().all()
    if attack == "garbage":
        rejected = [event for event in read_lines(result.folder / "events.jsonl") if event["event"] == "rejected"]
        assert {event["client"] for event in rejected} == {3}


@pytest.mark.parametrize(
    ("tables", "words"),
    [
        ({"gossip": {"clock": "events"}}, 'set federation.mode = "gossip"'),
        ({"virtual_time": {"training_ticks": [9, 3]}}, "virtual_time.training_ticks = .9, 3.: the first number"),
        ({"virtual_time": {"delay": [1, 0]}}, "virtual_time.delay = .1, 0.: the first number"),
        ({"faults": {"churn_rounds": [5, 4]}}, "faults.churn_rounds = .5, 4.: the first number"),
    ],
)
def test_impossible_clocks_are_refused(tables: dict[str, Any], words: str) -> None:
    with pytest.raises(SettingError, match=words):
        Experiment(**tables)
