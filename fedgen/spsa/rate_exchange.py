"""The exchange at the start of round 0 that finds SPSA's learning rate: clients report, and the medians decide.

A *report* is a client's loss and radius (`rate_measurement.py`) in float32. It is valid if both are positive and
finite. The server waits for late reports and has lost ones sent again, as attackers could be the majority of the rest.
Without a server, the reports are flooded, and every peer takes the same medians.
"""

from dataclasses import replace
from itertools import count
from math import ceil, inf

import numpy as np
import torch
from torch import Tensor

from fedgen.aggregation.admission import as_sent
from fedgen.basics.notes import Note, Topic
from fedgen.clients.attacking import apply_attack, apply_byte_forgery, build_attack_context
from fedgen.federation import Federation
from fedgen.parameters import Array, Layout
from fedgen.rows import LocalRows
from fedgen.server.rounds.session import Session
from fedgen.spsa.default_rate import MeasuredRate, count_directions, find_fixed_radius, find_rate_limit
from fedgen.spsa.method import Spsa, unwrap_spsa
from fedgen.spsa.rate_measurement import RadiusRequest, report_radius
from fedgen.spsa.trained_parts import trains_only_classifier_head, trains_only_lora

BATCHES = 8
"""The batches that the clients measure together. So many clients report, unless they are fewer or f requires more."""

AMPLE_FACTOR = 4
"""Beyond this multiple of a fixed radius, the measured one hardly matters, so clients search no further."""

LORA_RATE_FACTOR = 16
"""Raises the first term for LoRA alone. Both of its matrices are perturbed, so the radius overstates the curvature."""

REPORT_LAYOUT = Layout({"numbers": (2,)})


def is_measurement_due(session: Session) -> bool:
    """Return whether the next round is the first of a run that measures its learning rate."""
    method = unwrap_spsa(session.federation.method)
    return session.run_state.round == 0 and method is not None and method.chooses_lr


def measure_rate(session: Session, start: Tensor) -> tuple[MeasuredRate, Array]:
    """Let clients measure at the weights start[d]. Log the resulting rate, and return it with the senders[n]."""
    federation = session.federation
    method = unwrap_spsa(federation.method)
    assert method is not None
    round = session.run_state.round
    reporters = _choose_reporters(federation, round)
    broadcast = None
    if federation.method is not method:
        broadcast = federation.method.broadcast({**session.run_state.state, "model": start}, round)
    fixed_radius = find_fixed_radius(vars(method), federation.learner.model.skeleton)
    request = RadiusRequest(start, ceil(BATCHES / max(1, len(reporters))), broadcast, AMPLE_FACTOR * fixed_radius)
    results = session.pool.map(report_radius, reporters, request)
    reports = {client: result for client, result in zip(reporters, results, strict=True) if isinstance(result, tuple)}
    senders = torch.tensor(list(reports), dtype=torch.int64)
    received = _transmit(federation, senders, torch.tensor(list(reports.values())).reshape(-1, 2))
    valid = received[(np.isfinite(received) & (received > 0)).all(1)]

    # If most clients have found no radius, the valid reports may all be those of attackers.
    if len(valid) and 2 * len(valid) >= len(received):
        loss, radius = np.median(valid, axis=0).tolist()
        rate = _apply_rule(federation, method, radius, loss, fixed_radius)
        extent = "within" if radius < 0.99 * request.ample_radius else "only beyond"  # reports are rounded
        advice = ""
        if _limit_of(federation, method, fixed_radius) < inf:
            advice = (
                "; for the weights within a transformer, this default is cautious and often far too low: try 10 and "
                '100 times that as training.optimizer.lr, or model.trained = "head" or "shifts"'
            )
        reason = Note(
            f"SPSA's learning rate is at most {rate.lr:g}, and a step moves a weight by at most about "
            f"{rate.max_step:g}: {len(valid)} of {len(reporters)} clients measured a median loss of {rate.loss:g}, "
            f"which rises by half {extent} a radius of {rate.radius:g}{advice}",
            Topic.METHOD,
        )
    else:
        rate = MeasuredRate(lr=federation.learner.trainer.optimizer.lr)
        reason = Topic.METHOD.warning(
            f"SPSA could not measure its learning rate, as only {len(valid)} of {len(reporters)} clients reported a "
            f"positive loss that rises when the weights are perturbed; it keeps the formula's {rate.lr:g}, which "
            "ignores the data: try other values of training.optimizer.lr"
        )
    rate = replace(rate, is_corrected=is_rate_of_signs(method, rate) or normalises_samples(federation))
    session.journal.event("note", round, reason=reason, rate={**rate.to_dict()}, clients=reporters)
    return rate, senders.numpy()


def is_rate_of_signs(method: Spsa, rate: MeasuredRate) -> bool:
    """Return whether a rate was measured for signs that their senders do not scale."""
    return method.code == "sign" and not method.commutes and rate.radius > 0


def normalises_samples(federation: Federation) -> bool:
    """Return whether GGEUR normalises the embeddings on which the method trains."""
    wrappers = federation.experiment.training.wrappers
    return any(wrapper.name == "ggeur" and wrapper.params.get("normalise") for wrapper in wrappers)


def count_transmissions(federation: Federation, senders: Array) -> int:
    """Return how many reports senders[n] send to a server until none is lost."""
    pending = torch.from_numpy(senders)
    transmissions = 0
    attempts = count()
    while len(pending):
        transmissions += len(pending)
        pending = pending[federation.participants.lost(pending, next(attempts))]
    return transmissions


def _choose_reporters(federation: Federation, round: int) -> list[int]:
    """Draw some present clients, in ascending order. With only 2 f + 1, attackers could pick any honest report."""
    f = max(federation.experiment.aggregation.f, int(federation.byzantine.sum()))
    present = torch.from_numpy(np.flatnonzero(~federation.participants.find_away(round)))
    order = federation.streams.words("spsa.reporters", 0, present, 1)[:, 0].argsort(kind="stable")
    return sorted(present[order[: max(BATCHES, 3 * f + 1)]].tolist())


def _transmit(federation: Federation, senders: Tensor, reports: Tensor) -> Array:
    """Return float64[k, 2], what arrives of the reports[n, 2] of senders[n] after attacks."""
    arrives = torch.ones(len(senders), dtype=torch.bool)
    is_byzantine = federation.byzantine_among(senders, 0)
    if is_byzantine.any():
        context = federation.context(torch.zeros(2), REPORT_LAYOUT, senders, round=0)
        attack_context = build_attack_context(federation, context, torch.ones(len(senders), dtype=torch.float64))
        rows, weights, _ = apply_attack(federation, LocalRows(reports, federation.slice_width), attack_context)
        reports = as_sent(rows.collect(), REPORT_LAYOUT.dtype)
        reports, _, malformed = apply_byte_forgery(federation, REPORT_LAYOUT, 0, senders, reports, weights)
        arrives[list(malformed)] = False
        if federation.experiment.byzantine.per_neighbour:  # peers count neither of two conflicting messages
            arrives &= ~is_byzantine
    return reports[arrives].double().numpy()


def _limit_of(federation: Federation, method: Spsa, fixed_radius: float) -> float:
    """Return the limit on the measured rate, which is finite if the weights within a transformer are trained."""
    model = federation.learner.model
    if fixed_radius < inf or trains_only_classifier_head(model, federation.run_info.targets.kind):
        return inf
    return find_rate_limit(model.skeleton, count_directions(vars(method), federation.experiment.cohort_size))


def _apply_rule(federation: Federation, method: Spsa, radius: float, loss: float, fixed_radius: float) -> MeasuredRate:
    directions = count_directions(vars(method), federation.experiment.cohort_size)
    limit = _limit_of(federation, method, fixed_radius)
    rate = MeasuredRate.from_radius(radius, loss, directions, federation.run_info.rounds, limit, fixed_radius)
    if fixed_radius < inf and trains_only_lora(federation.learner.model.skeleton):
        return replace(rate, lr=rate.lr * LORA_RATE_FACTOR)
    return rate
