"""SPSA without a server: peers flood their bytes and apply each once (after SeedFlood, arXiv 2602.18181).

A *drain* delivers all messages that are still in flight at the end of a run. A *forger* is a Byzantine peer that alters
the messages it forwards, and an *equivocating* peer signs two different messages for one step.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from math import ceil

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.amounts import human_bytes
from fedgen.clients.attacking import find_honest_mean
from fedgen.errors import FedgenError, SettingError
from fedgen.exhibits import Table
from fedgen.federation import Federation
from fedgen.federation.components import Components
from fedgen.files.delimited import csv_lines
from fedgen.parameters import Array, Tensors
from fedgen.server.rounds.collect_results import NO_CLIENTS
from fedgen.server.rounds.derived import note_rejected
from fedgen.server.rounds.exchange import exchange
from fedgen.server.rounds.finish import RoundResult, finish_round
from fedgen.server.rounds.gossip import Gossip, remove_absent_peers, summarise_peers
from fedgen.server.rounds.loop import Control, Loop, Session, Stopwatch
from fedgen.server.rounds.measures import (
    Metrics,
    evaluate_all_peers,
    note_cohort,
    note_trust,
    own_metrics,
)
from fedgen.server.rounds.peer_clock import PeerClock
from fedgen.server.rounds.star import log_resampled_attackers
from fedgen.server.store.checkpoint import RunState
from fedgen.server.store.file_names import LINKS
from fedgen.spsa.commutative import add_units, compute_units
from fedgen.spsa.exhibits import SECTION
from fedgen.spsa.flooding import SIGNATURE_BYTES, Flood, Hop, Moves
from fedgen.spsa.grid import Grid
from fedgen.spsa.method import Spsa, unwrap_spsa
from fedgen.spsa.replica import SpsaMessages
from fedgen.spsa.shared import decode
from fedgen.spsa.shared_flooding import build_round_message, check_quorum, decide_round, find_replacing_moves
from fedgen.spsa.star_loop import note_rounding_noise
from fedgen.topology.graph import Graph, by_row
from fedgen.tracking.record import RoundRecord, Traffic

MOST_DRAIN_HOPS_PER_PEER = 1000
"""The number of hops per peer after which a drain gives up."""

SHOWN_LINKS = 20
"""The number of links in the report's table of traffic."""

AGE_BYTES = 1
"""The size of the field in which a message states its age."""


@dataclass(frozen=True)
class LinkTraffic:
    """The bytes that a directed link has carried in the whole run."""

    sender: int
    receiver: int
    size_bytes: int


class Flooding(Gossip):
    """The loop of a replicated method in gossip. The state is the server's, but with one model per peer."""

    def check(self, federation: Federation) -> None:
        """Refuse too few peers for the rule, and a graph that forgers or equivocating peers would cut in two."""
        Loop.check(self, federation)
        if _get_spsa(federation).shared:
            check_quorum(federation)
        experiment = federation.experiment
        graph = federation.network.graph(0)
        byzantine = federation.byzantine.numpy()
        if not byzantine.any():
            return
        disrupts_flooding = experiment.byzantine.per_neighbour or federation.attack.forger()
        if not disrupts_flooding:
            return
        honest = np.flatnonzero(~byzantine)
        groups = Graph(graph.in_weights[honest][:, honest]).parts()
        if federation.network.static and len(groups) > 1:
            raise SettingError(
                f"the Byzantine peers cut the honest ones into {len(groups)} groups, and no protocol can then make "
                "them agree; give gossip.topology more edges, or lower byzantine.clients"
            )

    def initial_state(self, federation: Federation) -> Tensors:
        state = federation.method.initial_state(0)
        return {**state, "model": state["model"].repeat(federation.experiment.data.clients, 1)}

    def initial_handles(self, federation: Federation) -> Tensors:
        return self.adopt(federation, self.initial_state(federation))

    def run(self, session: Session, control: Control) -> None:
        note_rounding_noise(session, control)
        super().run(session, control)

    def run_round(self, session: Session, evaluate: bool) -> RoundRecord:
        federation = session.federation
        run_state = session.run_state
        method = _get_spsa(federation)
        round = run_state.round
        if round < 0:
            return super().run_round(session, evaluate)
        if round == 0 and federation.method.setup_rounds:
            self._round_start_model(session)
        state = run_state.state
        stopwatch = Stopwatch()

        # 1. The peers that are online measure derivatives at their own weights; attacks and admission act on them.
        peer_clock = PeerClock(session)
        is_offline = peer_clock.absent_from_round(federation.network.find_absent(round))
        blocks = remove_absent_peers(federation.cohort(round, everyone=True), is_offline)
        log_resampled_attackers(session, blocks)
        # The broadcast needs no model, as each peer has its own.
        without_model = {**state, "model": torch.empty(0, device=federation.learner.device)}
        broadcast = federation.method.broadcast(without_model, round)
        if method.shared and blocks:
            note_cohort(session, blocks)
        outcome = exchange(session, broadcast, blocks)
        stopwatch.lap("train")

        # 2. The messages travel, and every peer applies those that are new to it.
        flood_before = Flood.restore(run_state.loop_state) or Flood.empty(len(is_offline), method.samples)
        grid = Grid(float(state["unit"]))
        new_messages = method.read_inbox(outcome.inbox)
        flood, logged_messages = _with_messages(federation, flood_before, grid, round, new_messages)
        rule_metrics: dict[str, float] = {}
        if method.shared:
            logged_messages, rule_metrics = _aggregate(session, logged_messages)
        new_message_count = len(flood.steps) - len(flood_before.steps)
        applied = np.pad(flood_before.counted, ((0, 0), (0, new_message_count)))  # no peer has applied the new ones
        for hop_number in range(federation.experiment.gossip.hops):
            flood = _advance(flood, _draw_hop(federation, round, hop_number, is_offline), peer_clock)
        state = _apply_messages(session, method.with_record(state, round, logged_messages), flood, applied)
        client_metrics = own_metrics(session, outcome.reports, weighted=True)
        stopwatch.lap("aggregate")

        # 3. The last round first delivers all messages. Early stopping is known only after an evaluation.
        is_planned_end = round + 1 == federation.experiment.federation.rounds
        metrics: Metrics = {}
        metrics_by_peer: Tensors = {}
        if evaluate and not is_planned_end:
            metrics, metrics_by_peer = _evaluate(session, state)
        is_last = is_planned_end or session.is_last(round, metrics | client_metrics)
        if is_last:
            applied = flood.counted
            flood = _drain(federation, flood, round, peer_clock)
            state = _apply_messages(session, state, flood, applied)
            metrics, metrics_by_peer = _evaluate(session, state)
            _note_end(session, state, flood)
        if len(logged_messages.clients):
            session.journal.update(*method.log().added(state))

        # 4. The round is committed, with the messages that are still in flight.
        def commit(run_state: RunState) -> None:
            outcome.commit(run_state)
            in_flight = flood.without_finished(_mark_served_peers(federation), whole_steps=method.shared)
            run_state.loop_state = run_state.loop_state | in_flight.to_tensors()

        result = RoundResult(
            state=state,
            broadcast=broadcast,
            inbox=outcome.inbox,
            asked=torch.cat([NO_CLIENTS, *blocks]),
            reports=outcome.reports,
            counts=outcome.counts,
            metrics=client_metrics,
            commit=commit,
        )
        sent_bytes = int(flood.sent.sum() - flood_before.sent.sum())
        arrived_bytes = int(flood.arrived - flood_before.arrived)
        record = finish_round(
            session,
            result,
            (lambda: (metrics, metrics_by_peer)) if evaluate or is_last else None,
            stopwatch,
            skipped=method.shared and not len(logged_messages.clients),
            aggregation=rule_metrics,
            bytes=Traffic(up=sent_bytes, down=arrived_bytes),
            messages=int(flood.known.sum() - flood_before.known.sum()),
        )
        return peer_clock.commit(record)

    def _round_start_model(self, session: Session) -> None:
        """Choose the grid again and round to it, as a setup exchange may have replaced the model of all peers."""
        federation = session.federation
        run_state = session.run_state
        state = _get_spsa(federation).round_to_grid({**run_state.state, "model": run_state.state["model"][0].clone()})
        state["model"] = state["model"].repeat(federation.run_info.clients, 1)
        run_state.state = self.adopt(federation, state) if session.pool.remote else state


def _get_spsa(components: Components) -> Spsa:
    method = unwrap_spsa(components.method)
    assert method is not None
    return method


def _with_messages(
    federation: Federation, flood: Flood, grid: Grid, round: int, received: SpsaMessages
) -> tuple[Flood, SpsaMessages]:
    """Add the messages of a round. Also return those that will count in the end, which excludes conflicting ones.

    With `byzantine.per_neighbour`, a Byzantine peer also signs the opposite numbers, for half of its neighbours.
    """
    clients = received.clients
    equivocates = federation.byzantine_among(torch.from_numpy(clients), round).numpy()
    equivocates &= federation.experiment.byzantine.per_neighbour
    recipe = _get_spsa(federation).recipe
    numbers = received.numbers
    contents = decode(recipe, numbers) if recipe.shared else compute_units(recipe, grid, round, clients, numbers)
    # An equivocating peer's message is followed by its negation, and each of the two names the other as its partner.
    rows = np.repeat(np.arange(len(clients)), np.where(equivocates, 2, 1))
    is_negation = np.diff(rows, prepend=-1) == 0
    signs = np.where(is_negation, -1, 1)
    partners = np.where(equivocates[rows], signs, 0)
    flood = flood.with_messages(round, clients[rows], partners, signs[:, None] * contents[rows])
    return flood, SpsaMessages(clients[~equivocates], numbers[~equivocates])


def _aggregate(session: Session, valid_messages: SpsaMessages) -> tuple[SpsaMessages, dict[str, float]]:
    """Return the aggregate that every honest peer has once all messages of the round have arrived, and its metrics."""
    federation = session.federation
    round = session.run_state.round
    recipe = _get_spsa(federation).recipe
    decision = decide_round(federation, recipe, round, valid_messages.clients, decode(recipe, valid_messages.numbers))
    if decision.admission:
        for peer, reason in decision.admission.of(valid_messages.clients.tolist()).items():
            note_rejected(session, peer, reason)
    message = build_round_message(federation, recipe, decision)
    quorum = decision.quorum
    if not quorum.met:
        reason = f"{quorum.rows} messages count, aggregation needs {quorum.needed} to tolerate f = {quorum.f}"
        session.journal.event("skipped", round, reason=reason)
        return message, {}
    rule_metrics = note_trust(session, decision.context.clients, decision.aggregation)
    honest = find_honest_mean(federation, decision)
    return message, rule_metrics | (honest.deviation(decision.aggregation.aggregate) if honest else {})


def _draw_hop(federation: Federation, round: int, hop_number: int, is_offline: Array) -> Hop:
    """Draw the conditions of a hop. A late packet is requested again like a lost one."""
    network = federation.network
    links = network.graph(round).in_weights
    receivers = by_row(links, np.arange(network.peers))
    senders = links.indices.astype(np.int64)
    is_online = ~is_offline[receivers] & ~is_offline[senders]
    receivers = receivers[is_online]
    senders = senders[is_online]
    failure_probability = 1 - (1 - network.loss) * (1 - network.late)
    is_byzantine = federation.byzantine_among(torch.from_numpy(senders), round).numpy()
    return Hop(
        receivers=receivers,
        senders=senders,
        fails=network.draw_edge_events(f"flood.{hop_number}", failure_probability, round, receivers, senders),
        forged=is_byzantine & bool(federation.attack.forger()),
        message_bytes=_count_message_bytes(federation),
    )


def _count_message_bytes(federation: Federation) -> int:
    """Return the size of a message: its age, its origin, its numbers, and perhaps a signature."""
    origin_bytes = max(1, ceil((federation.network.peers - 1).bit_length() / 8))
    unsigned_bytes = AGE_BYTES + origin_bytes + _get_spsa(federation).log_format.count_payload_bytes(clients=1)
    is_signed = federation.experiment.gossip.signatures
    if is_signed is None:
        is_signed = bool(federation.experiment.byzantine.clients)
    return unsigned_bytes + SIGNATURE_BYTES if is_signed else unsigned_bytes


def _advance(flood: Flood, hop: Hop, peer_clock: PeerClock) -> Flood:
    """Return the flood after a hop, and advance the simulated time by its slowest transfer."""
    next_flood = flood.advance(hop)
    peer_clock.hop(flood.sent, next_flood.sent)
    return next_flood


def _mark_served_peers(federation: Federation) -> Array:
    """Return bool[N], the peers that must get every message: all but forgers, whose neighbours may all be forgers."""
    fixed_forgers = bool(federation.attack.forger()) and not federation.experiment.byzantine.redraw
    is_served: Array = ~(federation.byzantine.numpy() & fixed_forgers)
    return is_served


def _drain(federation: Federation, flood: Flood, round: int, peer_clock: PeerClock) -> Flood:
    """Forward and request messages, with all peers online, until each has all of them.

    Valid messages that only forgers hold are released last, as an attacker may do, so that the log holds no others.
    """
    is_served = _mark_served_peers(federation)
    peers = federation.network.peers
    flood = replace(flood, complete=np.zeros_like(flood.complete))  # every peer asks each neighbour
    for hops in count(1):
        has_message = flood.known[is_served]
        if has_message.all():
            break
        if hops > MOST_DRAIN_HOPS_PER_PEER * peers:
            raise FedgenError(
                f"the peers still lack messages after {hops - 1} further hops: the graphs of gossip.topology do not "
                "connect the honest peers, or faults.loss is too high"
            )
        hop = _draw_hop(federation, round + hops, hop_number=0, is_offline=np.zeros(peers, bool))
        # Once the served peers all have the same messages, the missing ones are with forgers, who now release them.
        do_all_agree = (has_message.all(0) == has_message.any(0)).all()
        flood = _advance(flood, replace(hop, forged=hop.forged & ~do_all_agree), peer_clock)
    return flood


def _apply_messages(session: Session, state: Tensors, flood: Flood, applied: Array) -> Tensors:
    """Return the state in which each peer's model holds its counted messages, given those applied bool[N, m] so far."""
    recipe = _get_spsa(session.federation).recipe
    grid = Grid(float(state["unit"]))
    if recipe.shared:
        moves = find_replacing_moves(session.federation, recipe, grid, flood, applied)
    else:
        moves = flood.find_moves(applied)
    if not len(moves.steps):
        return state
    step = partial(_step_peers, grid, moves)
    return {**state, **session.tables.compute(step, torch.arange(len(applied)), state["model"])}


def _step_peers(grid: Grid, moves: Moves, components: Components, peers: Tensor, models: Tensor) -> Tensors:
    """Apply the moves of peers[k] to their models[k, d]."""
    method = _get_spsa(components)
    directions = np.empty((len(moves.steps), method.samples), np.int64)
    for step in np.unique(moves.steps).tolist():
        directions[moves.steps == step] = method.recipe.choose_directions(step, moves.origins[moves.steps == step])
    models = models.clone()
    weights = models[:, method.layout.parameters]
    steps = np.repeat(moves.steps, method.samples)
    add_units(method.recipe, grid, weights, steps, directions.reshape(-1), moves.select_units(peers.numpy()))
    return {"model": models}


def _evaluate(session: Session, state: Tensors) -> tuple[Metrics, Tensors]:
    """Return the metrics over the honest peers, and {metric: float64[N]} of every peer."""
    values = evaluate_all_peers(session, state)
    return summarise_peers(session, state, values, []), values


def _note_end(session: Session, state: Tensors, flood: Flood) -> None:
    """Write the traffic of every link, show the busiest ones in the report, and warn of weights near the limit."""
    round = session.run_state.round
    links = []
    for sender, receiver in np.argwhere(flood.sent.T).tolist():
        links.append(LinkTraffic(sender, receiver, size_bytes=int(flood.sent[receiver, sender])))
    rows = [(link.sender, link.receiver, link.size_bytes) for link in links]
    session.journal.table(LINKS, csv_lines([("sender", "receiver", "bytes"), *rows]))
    if links and session.federation.experiment.tracking.report:
        table = _tabulate_busiest_links(links, steps=round + 1)
        session.journal.exhibit({"round": round, "by": "run", **table.to_json()})
    # After the drain, any served peer can stand for all of them.
    peer = torch.from_numpy(np.flatnonzero(_mark_served_peers(session.federation))[:1])
    weights = session.tables.rows(state["model"], peer).collect()[0, session.federation.method.layout.parameters]
    warning = _get_spsa(session.federation).describe_near_limit(weights, Grid(float(state["unit"])))
    if warning:
        session.journal.event("note", round, reason=warning)


def _tabulate_busiest_links(links: list[LinkTraffic], steps: int) -> Table:
    busiest = sorted(links, key=lambda link: -link.size_bytes)[:SHOWN_LINKS]
    mean_bytes = sum(link.size_bytes for link in links) / len(links) / steps
    rows = []
    for link in busiest:
        rows.append((link.sender, link.receiver, human_bytes(link.size_bytes), f"{link.size_bytes / steps:.1f}"))
    return Table(
        "links",
        "Traffic per link",
        ("sender", "receiver", "in all", "bytes per step"),
        tuple(rows),
        caption=f"The {len(busiest)} busiest of {len(links)} directed links; {LINKS} has all. A link carries "
        f"{mean_bytes:.1f} bytes per step on average, with fedgen's headers, requests and signatures, but without "
        "those of TCP and IP.",
        section=SECTION,
    )
