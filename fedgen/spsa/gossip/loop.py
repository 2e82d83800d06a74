"""SPSA without a server: peers flood their bytes and apply each once (after SeedFlood, arXiv 2602.18181).

The state is that of SPSA with a server, but with one model for each of the N peers. `network.py` moves the
messages through the simulated network. A `Flood` (`flooding.py`) holds the m messages that are in flight:

- `known`, bool[N, m], says which peer has received which message.
- `counted` is the same without conflicts: if a Byzantine peer signs two messages for one step, a peer that knows both
  counts neither. A peer's model contains exactly the messages that it counts.
- `sent` and `arrived` are the bytes on the network since the run began.
"""

from dataclasses import replace
from functools import partial

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.attacking import find_honest_mean
from fedgen.contracts import Broadcast
from fedgen.federation import Federation
from fedgen.federation.components import Components
from fedgen.parameters import Array, Tensors
from fedgen.server.rounds.end_of_round import RoundResult, finish_round
from fedgen.server.rounds.exchange.collect_results import NO_CLIENTS
from fedgen.server.rounds.exchange.derived_rows import note_rejected
from fedgen.server.rounds.exchange.exchange import exchange
from fedgen.server.rounds.exchange.outcome import Outcome
from fedgen.server.rounds.exchange.rule_events import (
    log_if_cohort_exceeds_f,
    log_resampled_attackers,
    log_rule_decision,
)
from fedgen.server.rounds.gossip.finish import note_isolation, summarise_peers
from fedgen.server.rounds.gossip.loop import Gossip, remove_absent_peers
from fedgen.server.rounds.gossip.peer_clock import PeerClock
from fedgen.server.rounds.gossip.setup import shard_state
from fedgen.server.rounds.loop import Control, Loop, Stopwatch
from fedgen.server.rounds.metrics.held_out_evaluation import evaluate_all_peers
from fedgen.server.rounds.metrics.training_metrics import average_training_metrics
from fedgen.server.rounds.presence import PeerPresence
from fedgen.server.rounds.session import Session
from fedgen.server.store.checkpoint import RunState
from fedgen.spsa.default_rate import REPORT_BYTES
from fedgen.spsa.gossip.commutative_step import add_units, compute_units
from fedgen.spsa.gossip.flooding import Flood, Moves
from fedgen.spsa.gossip.network import FloodingNetwork, check_connectivity, mark_required_receivers
from fedgen.spsa.gossip.report import report_traffic, warn_near_limit
from fedgen.spsa.gossip.shared_directions import build_round_message, check_quorum, decide_round, find_moves_with_rule
from fedgen.spsa.method import Spsa, unwrap_spsa
from fedgen.spsa.rate_exchange import is_measurement_due, measure_rate
from fedgen.spsa.rate_revision import revise_rate
from fedgen.spsa.replica import SpsaMessages
from fedgen.spsa.shared_directions import decode
from fedgen.spsa.star_loop import note_rounding_noise
from fedgen.spsa.state import build_rate_tensors
from fedgen.spsa.weight_grid import Grid
from fedgen.tracking.record import Metrics, RoundRecord, Traffic

PeerEvaluation = tuple[Metrics, Tensors]
"""The metrics over the honest peers, and {metric: float64[N]} of every peer."""


class Flooding(Gossip):
    """The loop of SPSA in gossip."""

    def check(self, federation: Federation) -> None:
        """Refuse too few peers for the rule, and a graph that attackers would cut in two."""
        Loop.check(self, federation)  # not `Gossip.check`, which is about inboxes of models
        if _get_spsa(federation).shared:
            check_quorum(federation)
        check_connectivity(federation)

    def initial_state(self, federation: Federation) -> Tensors:
        state = federation.method.initial_state(0)
        return {**state, "model": state["model"].repeat(federation.experiment.data.clients, 1)}

    def initial_handles(self, federation: Federation) -> Tensors:
        """Create the state for a cluster."""
        return shard_state(federation, self.initial_state(federation))

    def run(self, session: Session, control: Control) -> None:
        note_rounding_noise(session, control)
        super().run(session, control)

    def run_round(self, session: Session, evaluate: bool) -> RoundRecord:
        federation = session.federation
        method = _get_spsa(federation)
        round = session.run_state.round
        if round < 0:  # a wrapper's exchange before round 0 is the same as in any gossip
            return super().run_round(session, evaluate)
        reporters = _prepare_first_round(session) if round == 0 else None
        session.run_state.state = session.run_state.state | revise_rate(session)
        stopwatch = Stopwatch()
        clock = PeerClock(session)
        network = FloodingNetwork(federation, round, clock, method.log_format.count_payload_bytes(clients=1))

        # 1. The present peers measure derivatives at their own weights; attacks and admission act on them.
        is_away, is_absent = clock.begin_round()
        blocks = remove_absent_peers(federation.cohort(round, everyone=True), is_absent)
        broadcast, outcome = _measure(session, blocks)
        presence = PeerPresence.of(session).after(round, is_away, trained=outcome.inbox.clients)
        counted = presence.counted_peers(federation, round)
        stopwatch.lap("train")

        # 2. The new messages join those in flight. The log gets what they will add up to once all have arrived.
        previous_flood = _load_flood(session)
        flood = previous_flood
        if reporters is not None:
            flood = network.count_setup_traffic(flood, reporters, REPORT_BYTES)
        flood, valid_messages = _add_messages(session, flood, method.read_inbox(outcome.inbox))
        logged_messages, rule_metrics = _choose_logged_messages(session, valid_messages)
        state = method.with_record(session.run_state.state, round, logged_messages)

        # 3. The messages travel, and every peer applies those that are new to it.
        flood = network.spread(flood, is_absent)
        state = _apply_messages(session, state, before=previous_flood, after=flood)
        training_metrics = average_training_metrics(session, outcome.reports, weighted=True)
        stopwatch.lap("aggregate")

        final_flood = flood

        def deliver_remaining(result: RoundResult) -> RoundResult:
            nonlocal final_flood
            final_flood = network.drain(flood)
            final_state = _apply_messages(session, result.state, before=flood, after=final_flood)
            report_traffic(session, final_flood)
            warn_near_limit(session, method, final_state)
            return replace(result, state=final_state)

        # 4. The round is logged, evaluated and committed, with the messages that are still in flight. If the run ends
        # here, these are delivered first.
        has_step = bool(len(logged_messages.clients))
        if has_step:
            _append_to_update_log(session, state)
        result = RoundResult(
            state=state,
            broadcast=broadcast,
            inbox=outcome.inbox,
            asked=torch.cat([NO_CLIENTS, *blocks]),
            reports=outcome.reports,
            counts=outcome.counts,
            metrics=training_metrics,
            commit=lambda run_state: _commit(federation, outcome, final_flood, presence, run_state),
        )
        record = finish_round(
            session,
            result,
            partial(_evaluate, session, counted),
            stopwatch,
            is_due=evaluate,
            conclude=deliver_remaining,
            skipped=method.shared and not has_step,
            aggregation=rule_metrics,
            bytes=Traffic(),
            messages=_count_arrivals(before=previous_flood, after=flood),
            members=presence.count_members(counted),
        )

        # 5. The traffic is known only now, as `finish_round` may have delivered the remaining messages. What it has
        # counted itself, the download of a generator, is kept.
        traffic = _count_traffic(before=previous_flood, after=final_flood)
        record = replace(
            record,
            bytes=replace(traffic, down=traffic.down + record.bytes.down),
            messages=_count_arrivals(before=previous_flood, after=final_flood),
        )
        if not final_flood.arrived.any():
            note_isolation(session, record)
        return clock.commit(record)


def _get_spsa(components: Components) -> Spsa:
    method = unwrap_spsa(components.method)
    assert method is not None
    return method


def _prepare_first_round(session: Session) -> Array | None:
    """Measure the learning rate if that is due, and return the peers[n] that have reported.

    The grid is then chosen again, as it depends on the rate, and a setup exchange may have replaced all models.
    """
    federation = session.federation
    run_state = session.run_state
    if not (is_measurement_due(session) or federation.method.setup_rounds):
        return None
    state = {**run_state.state, "model": run_state.state["model"][0].clone()}
    reporters = None
    if is_measurement_due(session):
        rate, reporters = measure_rate(session, state["model"])
        state |= build_rate_tensors(rate)
    state = _get_spsa(federation).round_to_grid(state)
    state["model"] = state["model"].repeat(federation.run_info.clients, 1)
    run_state.state = shard_state(federation, state) if session.pool.remote else state
    return reporters


def _measure(session: Session, blocks: list[Tensor]) -> tuple[Broadcast, Outcome]:
    """Let the peers of the blocks measure, in an exchange like that with a server."""
    federation = session.federation
    log_resampled_attackers(session, blocks)
    # The broadcast needs no model, as each peer has its own.
    without_model = {**session.run_state.state, "model": torch.empty(0, device=federation.learner.device)}
    broadcast = federation.method.broadcast(without_model, session.run_state.round)
    if _get_spsa(federation).shared and blocks:
        log_if_cohort_exceeds_f(session, blocks)  # logs an event if there are more attackers than the rule tolerates
    return broadcast, exchange(session, broadcast, blocks)


def _load_flood(session: Session) -> Flood:
    """Return the messages that were in flight at the end of the previous round."""
    flood = Flood.restore(session.run_state.loop_state)
    if flood is None:
        return Flood.empty(peers=session.federation.network.peers, width=_get_spsa(session.federation).samples)
    return flood


def _add_messages(session: Session, flood: Flood, messages: SpsaMessages) -> tuple[Flood, SpsaMessages]:
    """Add the messages of a round to the flood. Also return the valid ones, which all peers will count in the end.

    With `byzantine.per_neighbour`, a Byzantine peer also signs the opposite numbers. Neither message is then valid.
    """
    federation = session.federation
    round = session.run_state.round
    recipe = _get_spsa(federation).read_recipe(session.run_state.state)
    senders = messages.clients
    if recipe.shared:  # a message holds derivatives, which the rule needs
        contents = decode(recipe, messages.numbers)
    else:  # it holds the grid units by which it moves the weights
        contents = compute_units(recipe, _read_grid(session.run_state.state), round, senders, messages.numbers)
    is_byzantine = federation.byzantine_among(torch.from_numpy(senders), round).numpy()
    sends_two = is_byzantine & federation.experiment.byzantine.per_neighbour

    # If the second of three senders sends two messages, then
    # sender_indices = [0, 1, 1, 2], signs = [1, 1, -1, 1], and partner_offsets = [0, 1, -1, 0].
    sender_indices = np.repeat(np.arange(len(senders)), np.where(sends_two, 2, 1))
    is_second_of_pair = np.diff(sender_indices, prepend=-1) == 0
    is_first_of_pair = sends_two[sender_indices] & ~is_second_of_pair
    signs = np.where(is_second_of_pair, -1, 1)
    partner_offsets = np.select([is_first_of_pair, is_second_of_pair], [1, -1], default=0)
    flood = flood.with_messages(
        round, senders[sender_indices], partner_offsets, signs[:, None] * contents[sender_indices]
    )
    return flood, SpsaMessages(senders[~sends_two], messages.numbers[~sends_two])


def _choose_logged_messages(session: Session, valid_messages: SpsaMessages) -> tuple[SpsaMessages, dict[str, float]]:
    """Return what the log records of a round, and the metrics of the rule. This moves no weights.

    Without shared directions, it records the messages. With them, it records their aggregate, at which every honest
    peer arrives by itself once it has all of them.
    """
    federation = session.federation
    round = session.run_state.round
    recipe = _get_spsa(federation).recipe
    if not recipe.shared:
        return valid_messages, {}
    decision = decide_round(federation, recipe, round, valid_messages.clients, decode(recipe, valid_messages.numbers))
    if decision.admission:
        for peer, reason in decision.admission.reasons_by_client(valid_messages.clients.tolist()).items():
            note_rejected(session, peer, reason)
    aggregate = build_round_message(federation, recipe, decision)
    quorum = decision.quorum
    if not quorum.met:
        reason = f"{quorum.rows} messages count, aggregation needs {quorum.needed} to tolerate f = {quorum.f}"
        session.journal.event("skipped", round, reason=reason)
        return aggregate, {}
    rule_metrics = log_rule_decision(
        session, decision.context.clients, decision.aggregation
    )  # logs the rule's coefficients
    honest_mean = find_honest_mean(federation, decision)
    if honest_mean is not None:
        rule_metrics |= honest_mean.deviation(decision.aggregation.aggregate)
    return aggregate, rule_metrics


def _apply_messages(session: Session, state: Tensors, before: Flood, after: Flood) -> Tensors:
    """Move every peer's weights from the messages that it counted in one flood to those in a later one."""
    recipe = _get_spsa(session.federation).read_recipe(state)
    grid = _read_grid(state)
    # Within a round, messages are only appended to the flood, and no peer has applied the new ones.
    new_message_count = len(after.steps) - len(before.steps)
    applied = np.pad(before.counted, ((0, 0), (0, new_message_count)))
    if recipe.shared:
        moves = find_moves_with_rule(session.federation, recipe, grid, after, applied)
    else:
        moves = after.find_moves(applied)
    if not len(moves.steps):
        return state
    all_peers = torch.arange(len(applied))
    return state | session.peer_storage.transform(partial(_move_peers, grid, moves), all_peers, state["model"])


def _move_peers(grid: Grid, moves: Moves, components: Components, peers: Tensor, models: Tensor) -> Tensors:
    """Apply the moves of peers[k] to their models[k, d]. This runs where the models are."""
    method = _get_spsa(components)
    directions = np.empty((len(moves.steps), method.samples), np.int64)
    for step in np.unique(moves.steps).tolist():
        is_of_step = moves.steps == step
        directions[is_of_step] = method.recipe.choose_directions(step, moves.origins[is_of_step])
    models = models.clone()
    weights = models[:, method.layout.parameters]
    steps = np.repeat(moves.steps, method.samples)
    add_units(method.recipe, grid, weights, steps, directions.reshape(-1), moves.select_units(peers.numpy()))
    return {"model": models}


def _read_grid(state: Tensors) -> Grid:
    return Grid(float(state["unit"]))


def _evaluate(session: Session, counted: Tensor, state: Tensors) -> PeerEvaluation:
    metrics_by_peer = evaluate_all_peers(session, state, counted)
    return summarise_peers(session, state, metrics_by_peer, counted, pending_states=()), metrics_by_peer


def _append_to_update_log(session: Session, state: Tensors) -> None:
    build_entry = _get_spsa(session.federation).log().added
    header, entry = build_entry(state)
    session.journal.update(header, entry)


def _count_arrivals(before: Flood, after: Flood) -> int:
    return int(after.known.sum() - before.known.sum())


def _count_traffic(before: Flood, after: Flood) -> Traffic:
    sent_bytes = int(after.sent.sum() - before.sent.sum())
    arrived_bytes = int(after.arrived - before.arrived)
    return Traffic(up=sent_bytes, down=arrived_bytes)


def _commit(
    federation: Federation, outcome: Outcome, flood: Flood, presence: PeerPresence, run_state: RunState
) -> None:
    """Keep the state of the exchange, and the messages that are still in flight."""
    outcome.commit(run_state)
    run_state.schedule = run_state.schedule | presence.to_tensors()
    # A rule is applied to all messages of a step together, so they have to stay together.
    in_flight = flood.without_finished(mark_required_receivers(federation), whole_steps=_get_spsa(federation).shared)
    run_state.loop_state = run_state.loop_state | in_flight.to_tensors()
