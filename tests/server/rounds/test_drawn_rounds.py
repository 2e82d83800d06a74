"""Drawn runs agree with an independent simulator, respect their bandwidth, and account for every message."""

from contextlib import closing
from itertools import product

import numpy as np
import plain_rounds
import pytest
import torch
from drawn_rounds import BYTES_PER_SECOND, CLIENTS, draw_case, experiment_of

from fedgen import run
from fedgen.basics.notes import Topic
from fedgen.federation import Federation
from fedgen.server.pools.pool import Interrupt, SerialPool
from fedgen.server.rounds.gossip import loop as gossip
from fedgen.server.rounds.gossip.asynchronous import loop as virtual_time
from fedgen.server.rounds.gossip.asynchronous.state import ARRIVAL_TICK, RECEIVER, SENDER, TickState
from fedgen.server.rounds.gossip.peer_clock import PeerClock
from fedgen.server.rounds.session import Session
from fedgen.server.rounds.star import loop as star
from fedgen.server.run.loop_choice import loop_of
from fedgen.server.store import checkpoint
from fedgen.server.store.logs import Journal
from fedgen.server.store.stored_run import StoredRun

EDGES = np.array(list(product(range(CLIENTS), repeat=2)))


@pytest.fixture
def watch(monkeypatch):
    """watch(owner, name) -> a list that receives (arguments, result) of each call of that function."""

    def start(owner, name):
        calls, original = [], getattr(owner, name)

        def watched(*arguments):
            calls.append((arguments, original(*arguments)))
            return calls[-1][1]

        monkeypatch.setattr(owner, name, watched)
        return calls

    return start


def run_rounds(case, folder):
    """Return the last session and the records. Some cases continue from a checkpoint half-way."""
    federation = Federation(experiment_of(case))
    loop = loop_of(federation.experiment)
    loop.check(federation)
    pool = SerialPool(federation, Interrupt())
    records = []
    with closing(Journal(folder)) as journal:
        session = Session(federation, pool, checkpoint.RunState(0, loop.initial_state(federation)), journal)
        for round in range(case.rounds):
            if case.resumes and round == case.rounds // 2:
                checkpoint.save(folder, session.run_state, checkpoint.CheckpointInfo({}, "drawn", 0.0), keep=1)
                session = Session(federation, pool, checkpoint.load_newest(folder)[0], journal)
            records.append(loop.run_round(session, evaluate=False))
    assert [record.evaluated for record in records] == [False] * (case.rounds - 1) + [True]
    return session, records


def assert_agrees(case, found, expected):
    largest_change = max(abs(expected - case.initial[0]).max(), 0.01)
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-4 * largest_change, equal_nan=False)


def assert_within_bandwidth(case, records):
    """By the end of each round, no more bytes have arrived than the limited links can carry."""
    if not case.link:
        return
    if case.has_peers:
        arrived = [record.bytes.down for record in records]
    elif case.link == "uplink_mbps":
        arrived = [record.bytes.up for record in records]
    else:  # a server counts a download when it begins, so only those of clients that answer are surely complete
        arrived = [4 * plain_rounds.SIZE * record.clients.admitted for record in records]
    capacity = CLIENTS * BYTES_PER_SECOND * np.array([record.simulated_s for record in records])
    assert (np.cumsum(arrived) <= capacity * (1 + 1e-9)).all()


def compare_server(case, folder, watch):
    plans = watch(star, "_dispatch_cohort")
    session, records = run_rounds(case, folder)
    script = []
    for round, (_, plan) in enumerate(plans):
        if case.mode == "buffer":
            script.append({flight.client: flight.version for flight in plan.buffer})
        else:
            script.append({int(client): round for block in plan.blocks for client in block})
        assert not session.federation.participants.find_away(round)[list(script[-1])].any()
    assert_agrees(case, session.run_state.state["model"], plain_rounds.run_server(case, script))
    return records


def compare_gossip(case, folder, watch):
    beginnings, refreshes = watch(PeerClock, "begin_round"), watch(gossip, "refresh_models")
    session, records = run_rounds(case, folder)
    network = session.federation.network
    senders, receivers = EDGES.T
    script = []
    for round in range(case.rounds):
        _, (is_away, is_absent) = beginnings[round]
        _, (_, pulls) = refreshes[round]
        events = plain_rounds.GossipRound(
            away=set(np.flatnonzero(is_away)),
            working=set(np.flatnonzero(~is_absent)),
            lost=set(map(tuple, EDGES[network.draw_lost(round, receivers, senders)])),
            late=set(map(tuple, EDGES[network.draw_late(round, receivers, senders)])),
            asked={peer: set(pulls.senders[pulls.receivers == peer]) for peer in pulls.receivers},
        )
        script.append(events)
    models, members, message_counts = plain_rounds.run_gossip(case, script)
    assert_agrees(case, session.run_state.state["model"], models)
    assert_agrees(case, gossip.Gossip().current_model(session), models[members[-1]].mean(0))
    assert [record.members for record in records] == [len(each) for each in members]
    assert [record.messages for record in records] == message_counts
    return records


@pytest.mark.ci
@pytest.mark.release(
    unless=[
        "0",
        "1",
        "2",
        "3",
        "4",
        "5",
        "6",
        "7",
        "8",
        "10",
        "12",
        "13",
        "14",
        "15",
        "16",
        "17",
        "18",
        "19",
        "21",
        "23",
        "25",
        "26",
        "28",
        "30",
        "31",
        "32",
        "33",
        "37",
        "41",
        "42",
        "44",
        "45",
        "46",
        "47",
        "49",
        "51",
        "52",
        "53",
        "54",
        "56",
        "57",
        "59",
        "60",
        "61",
        "62",
        "63",
        "65",
        "66",
        "67",
        "68",
        "70",
        "71",
        "72",
        "77",
        "78",
        "79",
    ]
)
@pytest.mark.parametrize("seed", range(200))
def test_a_drawn_run_agrees_with_the_plain_simulator(seed, tmp_path, watch):
    case = draw_case(seed)
    compare = compare_gossip if case.has_peers else compare_server
    assert_within_bandwidth(case, compare(case, tmp_path, watch))


@pytest.mark.ci
@pytest.mark.release(unless=["6"])
@pytest.mark.parametrize("seed", range(24))
def test_every_asynchronous_message_is_merged_lost_replaced_or_in_flight(seed, tmp_path, watch):
    case = draw_case(seed, modes=["events"])
    case.rounds = 30
    sendings, arrivals = watch(virtual_time, "send_messages"), watch(TickState, "deliver")
    session, records = run_rounds(case, tmp_path)
    sent = sum(len(transfers.senders) for _, (_, transfers) in sendings)
    lost = sum((~transfers.arrives).sum() for _, (_, transfers) in sendings)
    replaced = 0
    for (state, tick, is_absent), _ in arrivals:
        edges = state.deliveries[state.deliveries[:, ARRIVAL_TICK] <= tick][:, [RECEIVER, SENDER]]
        waiting = [(receiver, sender) for receiver, sender in edges if not is_absent[receiver]]
        lost += len(edges) - len(waiting)
        replaced += len(waiting) - len(set(waiting))
    merged = sum(record.messages for record in records)
    assert sent == merged + lost + replaced + len(session.run_state.loop_state["deliveries"]) > 0
    assert_within_bandwidth(case, records)


@pytest.mark.ci
@pytest.mark.parametrize("seed", [seed for seed in range(200) if draw_case(seed).method == "scaffold"])
def test_scaffolds_server_control_is_the_mean_of_the_clients_controls(seed, tmp_path):
    case = draw_case(seed)
    case.rule, case.f, case.attack, case.byzantine, case.error_feedback = "mean", 0, "none", [], True
    run_state = run_rounds(case, tmp_path)[0].run_state
    controls = run_state.clients.take(torch.arange(CLIENTS)).get("control", torch.zeros(CLIENTS, 1))
    mean = np.average(controls.numpy(), axis=0, weights=plain_rounds.client_weights(case))
    assert abs(run_state.state["control"].numpy() - mean).max() < 1e-5


@pytest.mark.ci
@pytest.mark.release(unless=["12"])
@pytest.mark.parametrize("seed", range(20))
def test_an_attack_changes_the_model_or_warns(seed, tmp_path):
    case = draw_case(seed, modes=["star", "buffer", "gossip", "events"])
    case.byzantine, case.start, case.every, case.rounds = [0, 3, 6], 0, 1, 10
    case.attack = "none"
    clean = run(experiment_of(case), tmp_path / "clean")
    case.attack = ("ipm", "alie", "min_max", "drift", "sign_flip")[seed % 5]
    attacked = run(experiment_of(case), tmp_path / "attacked")
    has_warned = any(warning.topic == Topic.DISARMED for warning in attacked.warnings)
    is_always_skipped = all(record.skipped for record in StoredRun(attacked.folder).records)
    assert attacked.sha256 != clean.sha256 or has_warned or is_always_skipped
