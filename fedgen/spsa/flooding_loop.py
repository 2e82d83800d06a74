"""SPSA without a server: peers flood their bytes and apply each once (after SeedFlood, arXiv 2602.18181)."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from itertools import count

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.amounts import human_bytes
from fedgen.clients.cohort import honest_among
from fedgen.errors import FedgenError, SettingError
from fedgen.exhibits import Table
from fedgen.federation import Federation
from fedgen.federation.components import Components
from fedgen.files.delimited import csv_lines
from fedgen.parameters import Array, Tensors
from fedgen.server.rounds.derived import note_rejected
from fedgen.server.rounds.exchange import NOBODY, exchange
from fedgen.server.rounds.finish import RoundResult, finish_round
from fedgen.server.rounds.gossip import Gossip, present, summarise_peers
from fedgen.server.rounds.loop import Loop, Session, Stopwatch
from fedgen.server.rounds.measures import (
    Metrics,
    evaluate_all_peers,
    note_cohort,
    note_trust,
    own_metrics,
)
from fedgen.server.rounds.peer_clock import PeerClock
from fedgen.server.rounds.star import note_redrawn
from fedgen.server.store.checkpoint import RunState
from fedgen.server.store.file_names import LINKS
from fedgen.spsa.commutative import add_units, units_of
from fedgen.spsa.exhibits import SECTION
from fedgen.spsa.flooding import SIGNATURE_BYTES, Flood, Hop, Moves
from fedgen.spsa.method import Spsa
from fedgen.spsa.recipe import Grid
from fedgen.spsa.replica import Received
from fedgen.spsa.shared import decode
from fedgen.spsa.shared_flooding import changed_steps, check_quorum, decide_round, message_of
from fedgen.topology.graph import Graph, by_row
from fedgen.tracking.record import RoundRecord, Traffic

DRAIN_HOPS = 1000
"""The number of hops per peer after which a drain gives up."""

SHOWN_LINKS = 20


class Flooding(Gossip):
    """The loop of a replicated method in gossip. The state is the server's, but with one model per peer."""

    def check(self, federation: Federation) -> None:
        Loop.check(self, federation)
        if _spsa(federation).shared:
            check_quorum(federation)
        experiment = federation.experiment
        graph = federation.network.graph(0)
        byzantine = federation.byzantine.numpy()
        if not byzantine.any() or not (experiment.byzantine.per_neighbour or federation.attack.forger()):
            return
        honest = np.flatnonzero(~byzantine)
        parts = Graph(graph.in_weights[honest][:, honest]).parts()
        if federation.network.static and len(parts) > 1:
            raise SettingError(
                f"the Byzantine peers cut the honest ones into {len(parts)} groups, and no protocol can then make them "
                "agree; give gossip.topology more edges, or lower byzantine.clients"
            )

    def initial_state(self, federation: Federation) -> Tensors:
        state = federation.method.initial_state(0)
        return {**state, "model": state["model"].repeat(federation.experiment.data.clients, 1)}

    def initial_handles(self, federation: Federation) -> Tensors:
        return self.adopt(federation, self.initial_state(federation))

    def run_round(self, session: Session, evaluate: bool) -> RoundRecord:
        federation, run_state = session.federation, session.run_state
        method, round = _spsa(federation), run_state.round
        if round < 0:
            return super().run_round(session, evaluate)
        if round == 0 and federation.method.setup_rounds:  # which may have replaced the model of all peers
            state = method.on_grid({**run_state.state, "model": run_state.state["model"][0].clone()})
            state["model"] = state["model"].repeat(federation.run_info.clients, 1)
            run_state.state = self.adopt(federation, state) if session.pool.remote else state
        state, clock = run_state.state, Stopwatch()
        # 1. The peers that are online measure derivatives at their own weights; attacks and admission act on them.
        time = PeerClock(session)
        gone = time.absent_from_round(federation.network.gone(round))
        blocks = present(federation.cohort(round, everyone=True), gone)
        note_redrawn(session, blocks)
        without_model = {**state, "model": torch.empty(0, device=federation.learner.device)}
        broadcast = federation.method.broadcast(without_model, round)
        if method.shared and blocks:
            note_cohort(session, blocks)
        outcome = exchange(session, broadcast, blocks)
        clock.lap("train")
        # 2. The messages travel, and every peer applies those that are new to it.
        before = Flood.restore(run_state.loop_state) or Flood.empty(len(gone), method.samples)
        flood, valid = _with_messages(
            federation, before, Grid(float(state["unit"])), round, method.read_inbox(outcome.inbox)
        )
        logged, trust = _aggregate(session, valid) if method.shared else (valid, {})
        applied = np.pad(before.counted, ((0, 0), (0, len(flood.steps) - len(before.steps))))
        for number in range(federation.experiment.gossip.hops):
            flood = _after(flood, _hop(federation, round, number, gone), time)
        state = _apply(session, method.with_record(state, round, logged), flood, applied)
        client_metrics = own_metrics(session, outcome.reports, weighted=True)
        clock.lap("aggregate")
        # 3. The last round first delivers all messages. Early stopping is known only after an evaluation.
        planned = round + 1 == federation.experiment.federation.rounds
        measured = _evaluate(session, state) if evaluate and not planned else ({}, {})
        if last := planned or session.is_last(round, measured[0] | client_metrics):
            applied, flood = flood.counted, _drain(federation, flood, round, time)
            state = _apply(session, state, flood, applied)
            measured = _evaluate(session, state)
            _note_end(session, state, flood)
        if len(logged.clients):
            session.journal.update(*method.log().added(state))

        def commit(run_state: RunState) -> None:
            outcome.commit(run_state)
            in_flight = flood.without_finished(_served_peers(federation), whole_steps=method.shared)
            run_state.loop_state = run_state.loop_state | in_flight.tensors()

        asked = torch.cat([NOBODY, *blocks])
        result = RoundResult(
            state, broadcast, outcome.inbox, asked, outcome.reports, outcome.counts, client_metrics, commit
        )
        record = finish_round(
            session,
            result,
            (lambda: measured) if evaluate or last else None,
            clock,
            skipped=method.shared and not len(logged.clients),
            aggregation=trust,
            bytes=Traffic(int(flood.sent.sum() - before.sent.sum()), int(flood.arrived - before.arrived)),
            messages=int(flood.known.sum() - before.known.sum()),
        )
        return time.commit(record)


def _spsa(components: Components) -> Spsa:
    method = getattr(components.method, "inner", components.method)
    assert isinstance(method, Spsa)
    return method


def _with_messages(
    federation: Federation, flood: Flood, grid: Grid, round: int, received: Received
) -> tuple[Flood, Received]:
    """Add the messages of a round. Also return those that will count in the end, which excludes conflicting ones.

    With `byzantine.per_neighbour`, a Byzantine peer also signs the opposite numbers, for half of its neighbours.
    """
    clients = received.clients
    equivocates = federation.byzantine_among(torch.from_numpy(clients), round).numpy()
    equivocates &= federation.experiment.byzantine.per_neighbour
    recipe, numbers = _spsa(federation).recipe, received.numbers
    contents = decode(recipe, numbers) if recipe.shared else units_of(recipe, grid, round, clients, numbers)
    places = np.repeat(np.arange(len(clients)), 1 + equivocates)
    signs = np.where(np.diff(places, prepend=-1) == 0, -1, 1)
    flood = flood.with_messages(round, clients[places], signs * equivocates[places], signs[:, None] * contents[places])
    return flood, Received(clients[~equivocates], numbers[~equivocates])


def _aggregate(session: Session, valid: Received) -> tuple[Received, dict[str, float]]:
    """Return the aggregate that every honest peer has once all messages of the round have arrived, and its metrics."""
    federation, round = session.federation, session.run_state.round
    recipe = _spsa(federation).recipe
    decision = decide_round(federation, recipe, round, valid.clients, decode(recipe, valid.numbers))
    for peer, reason in decision.admission.of(valid.clients.tolist()).items() if decision.admission else ():
        note_rejected(session, peer, reason)
    message, quorum = message_of(federation, recipe, decision), decision.quorum
    if not quorum.met:
        reason = f"{quorum.rows} messages count, aggregation needs {quorum.needed} to tolerate f = {quorum.f}"
        session.journal.event("skipped", round, reason=reason)
        return message, {}
    trust = note_trust(session, decision.context.clients, decision.aggregation)
    honest = honest_among(federation, decision)
    return message, trust | (honest.deviation(decision.aggregation.aggregate) if honest else {})


def _hop(federation: Federation, round: int, number: int, gone: Array) -> Hop:
    """Draw the conditions of a hop. A late packet is requested again like a lost one."""
    experiment, network = federation.experiment, federation.network
    links = network.graph(round).in_weights
    receivers, senders = by_row(links, np.arange(network.peers)), links.indices.astype(np.int64)
    online = ~gone[receivers] & ~gone[senders]
    receivers, senders = receivers[online], senders[online]
    probability = 1 - (1 - network.loss) * (1 - network.late)
    forged = federation.byzantine_among(torch.from_numpy(senders), round).numpy() & bool(federation.attack.forger())
    signed = (
        bool(experiment.byzantine.clients) if experiment.gossip.signatures is None else experiment.gossip.signatures
    )
    header = 1 + max(1, -(-(network.peers - 1).bit_length() // 8))  # the age of the message, and its origin
    size = _spsa(federation).form.payload(1) + header + SIGNATURE_BYTES * signed
    return Hop(
        receivers, senders, network.draw_values(f"flood.{number}", probability, round, receivers, senders), forged, size
    )


def _after(flood: Flood, hop: Hop, time: PeerClock) -> Flood:
    """Return the flood after a hop, and advance the simulated time by its slowest transfer."""
    later = flood.after(hop)
    time.hop(flood.sent, later.sent)
    return later


def _served_peers(federation: Federation) -> Array:
    """Return bool[N], the peers that must get every message: all but forgers, whose neighbours may all be forgers."""
    fixed_forgers = bool(federation.attack.forger()) and not federation.experiment.byzantine.redraw
    served: Array = ~(federation.byzantine.numpy() & fixed_forgers)
    return served


def _drain(federation: Federation, flood: Flood, round: int, time: PeerClock) -> Flood:
    """Forward and request messages, with all peers online, until each has all of them.

    Valid messages that only forgers hold are released last, as an attacker may do, so that the log holds no others.
    """
    served, peers = _served_peers(federation), federation.network.peers
    flood = replace(flood, complete=np.zeros_like(flood.complete))  # every peer asks each neighbour
    for hops in count(1):
        known = flood.known[served]
        if known.all():
            break
        if hops > DRAIN_HOPS * peers:
            raise FedgenError(
                f"the peers still lack messages after {hops - 1} further hops: the graphs of gossip.topology do not "
                "connect the honest peers, or faults.loss is too high"
            )
        hop = _hop(federation, round + hops, 0, np.zeros(peers, bool))
        agreed = (known.all(0) == known.any(0)).all()
        flood = _after(flood, replace(hop, forged=hop.forged & ~agreed), time)
    return flood


def _apply(session: Session, state: Tensors, flood: Flood, applied: Array) -> Tensors:
    """Return the state in which each peer's model holds its counted messages, given those applied bool[N, m] so far."""
    recipe, grid = _spsa(session.federation).recipe, Grid(float(state["unit"]))
    if recipe.shared:
        moves = changed_steps(session.federation, recipe, grid, flood, applied)
    else:
        moves = flood.changed_messages(applied)
    if not len(moves.steps):
        return state
    step = partial(_step_peers, grid, moves)
    return {**state, **session.tables.compute(step, torch.arange(len(applied)), state["model"])}


def _step_peers(grid: Grid, moves: Moves, components: Components, peers: Tensor, models: Tensor) -> Tensors:
    """Apply the moves of peers[k] to their models[k, d]."""
    method = _spsa(components)
    directions = np.empty((len(moves.steps), method.samples), np.int64)
    for step in np.unique(moves.steps).tolist():
        directions[moves.steps == step] = method.recipe.directions(step, moves.origins[moves.steps == step])
    models = models.clone()
    weights, steps = models[:, method.layout.parameters], np.repeat(moves.steps, method.samples)
    add_units(method.recipe, grid, weights, steps, directions.reshape(-1), moves.of(peers.numpy()))
    return {"model": models}


def _evaluate(session: Session, state: Tensors) -> tuple[Metrics, Tensors]:
    """Return the metrics over the honest peers, and {metric: float64[N]} of every peer."""
    values = evaluate_all_peers(session, state)
    return summarise_peers(session, state, values, []), values


def _note_end(session: Session, state: Tensors, flood: Flood) -> None:
    """Write the traffic of every link, show the busiest ones in the report, and warn of weights near the limit."""
    round = session.run_state.round
    senders, receivers = np.nonzero(flood.sent.T)
    links = list(zip(senders.tolist(), receivers.tolist(), flood.sent[receivers, senders].tolist(), strict=True))
    session.journal.table(LINKS, csv_lines([("sender", "receiver", "bytes"), *links]))
    if links and session.federation.experiment.tracking.report:
        busiest = sorted(links, key=lambda link: -link[2])[:SHOWN_LINKS]
        mean = flood.sent.sum() / len(links) / (round + 1)
        table = Table(
            "links",
            "Traffic per link",
            ("sender", "receiver", "in all", "bytes per step"),
            tuple(
                (sender, receiver, human_bytes(size), f"{size / (round + 1):.1f}") for sender, receiver, size in busiest
            ),
            caption=f"The {len(busiest)} busiest of {len(links)} directed links; {LINKS} has all. A link carries "
            f"{mean:.1f} bytes per step on average, with fedgen's headers, requests and signatures, but without "
            "those of TCP and IP.",
            section=SECTION,
        )
        session.journal.exhibit({"round": round, "by": "run", **table.to_json()})
    peer = torch.from_numpy(np.flatnonzero(_served_peers(session.federation))[:1])
    weights = session.tables.rows(state["model"], peer).collect()[0, session.federation.method.layout.parameters]
    if warning := _spsa(session.federation).near_limit(weights, Grid(float(state["unit"]))):
        session.journal.event("note", round, reason=warning)
