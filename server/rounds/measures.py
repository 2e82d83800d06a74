"""The metrics of a round: those that clients report, those on held-out sets, and statistics of peers and rules.

Means cover only honest participants. A held-out set is named by its number in `Federation.evaluations`, where the test
set is 0. A *tally* is a sum behind a metric that the report shows, such as a confusion matrix.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from math import isfinite, isnan
from typing import Protocol

import torch
from torch import Tensor

from fedgen.aggregation.filtering import exclusion_scores
from fedgen.aggregation.variance_correction import FACTOR, VARIANCE
from fedgen.aggregation.weight_variances import measure_variances
from fedgen.basics.json_types import Json
from fedgen.clients.evaluate import (
    EvaluationTarget,
    PeersPart,
    SampleRange,
    assess_state,
    evaluate_peers,
    evaluate_state,
)
from fedgen.clients.merge_diagnostics import measure_trust
from fedgen.clients.remote import Remote
from fedgen.contracts import Aggregation, Columns, Diagnostics
from fedgen.contracts.exchange import NOT_REPORTED
from fedgen.contracts.method import CLIENT
from fedgen.diagnostics.bound_notes import is_f_relevant
from fedgen.evaluation.measure import BLOCK, finish_metric, tally_of
from fedgen.evaluation.metric_names import in_words
from fedgen.evaluation.scalars import leaves_out_batches
from fedgen.federation import Federation
from fedgen.federation.byzantine_bound import byzantine_exposure
from fedgen.federation.components import Components
from fedgen.federation.samples import Evaluation, with_domain_means
from fedgen.machine.device import on_host
from fedgen.parameters import Array, Tensors
from fedgen.rows import columns_of, inside
from fedgen.server.metric_directions import directions, spread
from fedgen.server.pools.pool import Placed
from fedgen.server.rounds.disarmed_attack import warn_if_disarmed_in_inboxes
from fedgen.server.rounds.loop import Session
from fedgen.server.rounds.peer_storage import PeerStorage
from fedgen.server.rounds.pending_state import PendingState, state_after
from fedgen.server.rounds.undefined import SOME_BATCHES, SOME_MODELS, log_divergence, may_be_undefined, note_undefined
from fedgen.server.store.client_store import PIECE_BYTES
from fedgen.topology.graph import Matrix
from fedgen.tracking.record import Metrics as Metrics


class MetricsReport(Protocol):
    """The report of a block: clients[n], weights[n], and metrics {name: [n]} that clients measured in training."""

    @property
    def clients(self) -> Tensor: ...

    @property
    def weights(self) -> Tensor: ...

    @property
    def metrics(self) -> Tensors: ...


def honest(federation: Components, clients: Tensor, round: int) -> Tensor:
    """bool[n]: the clients that do not belong to the attacker, whether or not this round is attacked."""
    return ~federation.participants.is_compromised(clients, max(round, 0))


def honest_participants(federation: Components, round: int) -> Tensor:
    everyone = torch.arange(federation.experiment.data.clients)
    return everyone[honest(federation, everyone, round)]


def without_absent(federation: Components, clients: Tensor, round: int) -> Tensor:
    """Return those of a server's clients[n] that churn has not taken out and that have joined, or all if none is."""
    is_present = ~torch.from_numpy(federation.participants.find_absent(round))[clients]
    return clients[is_present] if is_present.any() else clients


def own_metrics(session: Session, reports: Sequence[MetricsReport], weighted: bool, trusted: bool = True) -> Metrics:
    """Average the training metrics over the honest clients, and log values that are not finite.

    Under a robust rule, the median replaces the mean if the reports are not `trusted`, and for the metric that stops
    the run. Outside simulations, nothing is reported if a target epsilon forbids it.
    """
    if session.federation.run_info.private and not session.federation.run_info.repeatable_noise:
        return {}
    experiment = session.federation.experiment
    means: Metrics = {}
    for name in dict.fromkeys(name for report in reports for name in report.metrics):
        measured = [report for report in reports if name in report.metrics]
        clients = torch.cat([report.clients for report in measured])
        values = torch.cat([report.metrics[name] for report in measured]).double()
        weights = torch.cat([report.weights for report in measured])
        is_counted = values != NOT_REPORTED
        if experiment.byzantine.clients:
            is_counted &= honest(session.federation, clients, session.run_state.round)
        allows_nan = may_be_undefined(session.federation, name)
        if allows_nan and values[is_counted].isnan().any():
            note_undefined(session, [name], SOME_MODELS)
            is_counted &= ~values.isnan()
        clients, values, weights = clients[is_counted], values[is_counted], weights[is_counted]
        if len(values) == 0:
            means[name] = None
            continue
        if session.federation.run_info.robust and (not trusted or name == experiment.federation.stop.on):
            mean = float(values.nanmedian())
        elif weighted:
            mean = float((values * weights).sum() / weights.sum())
        else:
            mean = float(values.mean())
        means[name] = mean
        if not allows_nan and not isfinite(mean):
            _log_diverged_clients(session, name, clients[~torch.isfinite(values)])
    return means


def _log_diverged_clients(session: Session, metric: str, clients: Tensor) -> None:
    diverged = clients.sort().values.tolist()
    if not diverged:
        return
    owners = session.federation.owners
    first = owners[diverged[0]] if owners else diverged[0]
    subject = f"{in_words(metric)} of {len(diverged)} honest, the first client {first}"
    log_divergence(session, [metric], subject, clients=diverged)


PEERS = 64
"""Number of peers per task, if the held-out samples are one block."""


def evaluate_server(session: Session, state: Tensors) -> Metrics:
    """Metrics of a server's state. The samples are measured in blocks and put together in their order."""
    evaluations = session.federation.evaluations
    parts = [
        SampleRange(number, part, session.run_state.round)
        for number, samples in enumerate(evaluations)
        for part in session.federation.evaluation_blocks(len(samples.y))
    ]
    measures = session.federation.measures
    blocks: list[list[Tensors]] = [[] for _ in evaluations]
    for part, measured in zip(parts, session.run_evaluation(evaluate_state, parts, state), strict=True):
        blocks[part.number].append(measured)
        incomplete = [name for name, values in measured.items() if leaves_out_batches(measures.get(name), values)]
        note_undefined(session, map(evaluations[part.number].report_name, incomplete), SOME_BATCHES)
    session.tallies = {}
    # Only the test set has tallies. They get their own copy of the values, as a custom measure may work in place.
    for name, values in _join_blocks(blocks[0]).items():
        tally = tally_of(measures.get(name), values)
        if tally is not None:
            session.tallies[name] = tally
    return reduce_to_metrics(session.federation, lambda number, _: blocks[number])


def reduce_to_metrics(federation: Federation, measure: Callable[[int, Evaluation], Iterable[Tensors]]) -> Metrics:
    """Compute the metrics of all held-out sets. measure(number, set) gives the values per sample, in blocks."""
    measures = federation.measures
    metrics: dict[str, float] = {}
    for number, evaluation in enumerate(federation.evaluations):
        for name, values in _join_blocks(list(measure(number, evaluation))).items():
            metrics[evaluation.report_name(name)] = finish_metric(measures.get(name), values, evaluation.y)
    return {**with_domain_means(federation.evaluations, metrics)}


def _join_blocks(blocks: Sequence[Tensors]) -> Tensors:
    return {name: torch.cat([block[name] for block in blocks]) for name in blocks[0]}


def evaluate_all_peers(session: Session, state: Tensors, counted: Tensor, kept: Sequence[PendingState] = ()) -> Tensors:
    """{metric: float64[N]} of every peer, with the client state to be committed; tallies are of counted[k]."""
    federation = session.federation
    has_local_statistics = bool(federation.learner.model.local_statistics)
    peer_count = len(state["model"])
    everyone = torch.arange(peer_count)
    state_of_peers = {name: value for name, value in state.items() if name not in federation.common_state}
    parts = []
    for number, samples in enumerate(federation.evaluations):
        max_peers = PEERS * BLOCK // max(BLOCK, len(samples.y))  # fewer for a larger set
        for peer_range in columns_of(peer_count, _rows_per_task(state["model"], max_peers)):
            part = PeersPart(
                number=number,
                peers=peer_range,
                tallied=_positions_within(counted, peer_range) if number == 0 else counted[:0],
                state=session.own_state(state_of_peers, everyone[peer_range]),
                client_state=state_after(session, everyone[peer_range], kept) if has_local_statistics else {},
                round=session.run_state.round,
            )
            parts.append(part)
    items = Placed.of(parts, [session.node_of(everyone[part.peers]) for part in parts])
    results = session.run_evaluation(evaluate_peers, items, session.shared_state(state_of_peers))
    session.tallies = {}
    metrics: Tensors = {}
    for part, result in zip(parts, results, strict=True):
        for name, values in result.metrics.items():
            metrics.setdefault(name, torch.zeros(peer_count, dtype=torch.float64))[part.peers] = values
        note_undefined(session, result.incomplete, SOME_BATCHES)
        for name, tally in result.tallies.items():
            session.tallies[name] = session.tallies.get(name, 0) + tally
    return metrics


def _rows_per_task(models: Tensor, most: int) -> int:
    """Return how many rows of models[N, d] to process together: `most`, or fewer if they are large."""
    return max(1, min(most, PIECE_BYTES // max(1, models.shape[1] * models.itemsize)))


def _positions_within(peers: Tensor, part: slice) -> Tensor:
    """Return the positions of these peers within a slice."""
    return torch.isin(torch.arange(part.start, part.stop), peers).nonzero().flatten()


def assess(session: Session, state: Tensors, block_states: Sequence[PendingState]) -> Metrics:
    """Return the method's evaluation of a server's state, given the client state that the round will commit."""
    federation = session.federation
    if federation.method.state_evaluator() is None:
        return {}
    clients = honest_participants(session.federation, session.run_state.round)
    targets = [_evaluation_target(session, number, clients, block_states) for number in _whole_sets(session)]
    metrics: Metrics = {}
    for result in session.run_evaluation(assess_state, targets, state):
        metrics |= result
    return metrics


def assess_peers(session: Session, state: Tensors, block_states: Sequence[PendingState]) -> Tensors:
    """Return the method's evaluation {metric: float64[N]} of every peer's state {name: [N, ...]}."""
    if session.federation.method.state_evaluator() is None:
        return {}
    peer_count = session.federation.experiment.data.clients
    targets = []
    for number in _whole_sets(session):
        for peer, as_block in enumerate(torch.arange(peer_count).split(1)):
            target = _evaluation_target(session, number, as_block, block_states)
            targets.append(replace(target, peer=peer, state=session.own_state(state, as_block)))
    items = Placed.of(targets, [session.node_of(torch.tensor([target.peer])) for target in targets])
    results = session.run_evaluation(assess_state, items, session.shared_state(state))
    metrics: Tensors = {}
    for target, result in zip(targets, results, strict=True):
        for name, value in result.items():
            values = metrics.setdefault(name, torch.full((peer_count,), torch.nan, dtype=torch.float64))
            values[target.peer] = value
    return metrics


def _whole_sets(session: Session) -> list[int]:
    """Numbers of the test set and, where there is one, the validation set."""
    return [number for number, held in enumerate(session.federation.evaluations) if held.only is None]


def _evaluation_target(
    session: Session, number: int, clients: Tensor, block_states: Sequence[PendingState]
) -> EvaluationTarget:
    """Return the input of the method's evaluator for one held-out set, with the client state that it asks for."""
    needed_names = session.federation.evaluator_client_state
    state = {**state_after(session, clients, block_states, needed_names), CLIENT: clients} if needed_names else {}
    return EvaluationTarget(number, state)


def summary(session: Session, values_of: Tensors, peers: Tensor) -> Metrics:
    """Average every metric [N] over these peers. Directed metrics also get their `spread`."""
    lower_is_better = directions(session.federation)
    metrics: dict[str, float] = {}
    for name, values in values_of.items():
        counted_values = values[peers]
        is_defined = ~counted_values.isnan()
        if is_defined.any() and not is_defined.all() and may_be_undefined(session.federation, name):
            note_undefined(session, [name], SOME_MODELS)
            counted_values = counted_values[is_defined]
        metrics[name] = float(counted_values.mean())
        if name in lower_is_better and (names := spread(name)):
            p10_name, worst_name = names
            sign = -1 if lower_is_better[name] else 1
            metrics[p10_name] = sign * float((sign * counted_values).quantile(0.1))
            metrics[worst_name] = sign * float((sign * counted_values).min())
    return {**with_domain_means(session.federation.evaluations, metrics)}


def consensus_distance(storage: PeerStorage, models: Tensor, peers: Tensor) -> float:
    """Root mean squared distance of these peers' rows of models[N, d] from their mean, without statistics."""
    deviations = Deviations(storage.components.method.layout.parameters)
    squares_by_chunk = on_host(storage.to_rows(models, peers).map(deviations).collect())
    return float((squares_by_chunk.sum() / len(peers)) ** 0.5)


@dataclass(frozen=True)
class Deviations:
    """chunk[n, c] -> float64[1, 1]: the squared distances of its rows from their mean, over the columns in `part`."""

    part: Columns

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        parts = chunk[:, inside(self.part, columns)].split(PEERS)
        centre = torch.stack([part.sum(0, dtype=torch.float64) for part in parts]).sum(0) / len(chunk)
        return torch.stack([(part - centre).square_().sum() for part in parts]).sum().view(1, 1)


def mean_of(models: Tensor, peers: Tensor) -> Tensor:
    """float64[d]: mean of some rows of models[N, d], which are added one after another."""
    total = models.new_zeros(models.shape[1], dtype=torch.float64)
    # On a CPU, the addition makes a float64 copy of its operand; slices keep it small in the coordinator of a cluster.
    width = 1 << 16 if isinstance(models, Remote) else max(1, len(total))
    for peer in peers.tolist():
        for part, values in zip(total.split(width), models[peer].split(width), strict=True):
            part += values
    return total.div_(len(peers))


def mean_row(chunk: Tensor, columns: Columns) -> Tensor:
    """chunk[n, c] -> [1, c]: `mean_of` all its rows, in their dtype."""
    return mean_of(chunk, torch.arange(len(chunk))).to(chunk.dtype)[None]


def _variances(components: Components, peers: Tensor, models: Tensor) -> Tensors:
    return {VARIANCE: torch.from_numpy(measure_variances(models, components.method.layout))}


def mean_variances(storage: PeerStorage, peers: Tensor, models: Tensor) -> Metrics:
    """Return {weight tensor: its variance in models[N, d]}, averaged over these peers."""
    variances = storage.summarise(_variances, torch.arange(len(models)), models)[VARIANCE]
    means = variances[peers].numpy().mean(0).tolist()
    return dict(zip(storage.components.method.layout.weights, means, strict=True))


@dataclass(frozen=True)
class HonestMeans:
    """Means over the honest peers: the rule's scalars and, per weight tensor, its diagnostics."""

    aggregation: Metrics
    factor: Metrics
    by_weight: dict[str, Metrics]


def honest_means(storage: PeerStorage, peers: Tensor, diagnostics: Diagnostics) -> HonestMeans:
    """Average the diagnostics over these honest peers."""
    layout = storage.components.method.layout
    # NaN marks peers that did not merge; a mean over no peers is None.
    by_weight = {
        name: dict(zip(layout.weights, map(_none_if_nan, value[peers].nanmean(0).tolist()), strict=True))
        for name, value in diagnostics.by_weight.items()
    }
    return HonestMeans(
        aggregation={name: _none_if_nan(float(value[peers].nanmean())) for name, value in diagnostics.scalars.items()},
        factor=by_weight.pop(FACTOR, {}),
        by_weight=by_weight,
    )


def _none_if_nan(mean: float) -> float | None:
    return None if isnan(mean) else mean


def note_cohort(session: Session, blocks: list[Tensor]) -> None:
    """Log a round with more than f Byzantine clients, which only a simulation can know."""
    federation = session.federation
    if not is_f_relevant(federation):
        return
    byzantine = int(federation.byzantine_among(torch.cat(blocks), session.run_state.round).sum())
    setting, f = federation.tolerated
    if byzantine > f:
        reason = f"{byzantine} of {sum(map(len, blocks))} clients are Byzantine, {setting} = {f}"
        session.journal.event("bound_broken", session.run_state.round, reason=reason, byzantine=byzantine, f=f)


def note_inboxes(session: Session, received: Matrix, senders: Array) -> None:
    """Log inboxes that exceed f or disarm the attack; received csr[N, m] holds the messages of senders[m]."""
    federation = session.federation
    round = session.run_state.round
    warn_if_disarmed_in_inboxes(session, received, senders)
    if not is_f_relevant(federation):
        return
    counts = byzantine_exposure(federation.participants, received, torch.from_numpy(senders), round)
    setting, f = federation.tolerated
    if len(counts) and counts.max() > f:
        most, exposed = int(counts.max()), int((counts > f).sum())
        reason = f"{exposed} honest peers receive more than {setting} = {f} Byzantine messages, up to {most}"
        session.journal.event("bound_broken", round, reason=reason, byzantine=most, f=f)


def note_trust(session: Session, clients: Tensor, aggregation: Aggregation | None) -> dict[str, float]:
    """Log the rule's coefficients and diagnostics. Return its scalars and the mean coefficients in units of 1 / n."""
    if aggregation is None or session.federation.rule.linear:  # of a linear rule the weights alone decide
        return {}
    if aggregation.trust is None and not aggregation.diagnostics.all:
        return {}
    details: dict[str, Json] = {name: value.tolist() for name, value in aggregation.diagnostics.all.items()}
    if aggregation.trust is not None:
        details["coefficients"] = [float(f"{share:.6g}") for share in aggregation.trust.tolist()]
    session.journal.event("aggregated", session.run_state.round, clients=clients.tolist(), **details)
    byzantine = session.federation.byzantine_among(clients, session.run_state.round)
    values = aggregation.diagnostics.scalars | measure_trust(byzantine, aggregation.trust)
    values |= exclusion_scores(aggregation, byzantine, bool(session.federation.experiment.byzantine.clients))
    if session.federation.run_info.cross_silo:  # nobody knows which sites are honest
        values.pop("false_exclusion_rate", None)
    return {name: float(value) for name, value in values.items()}
