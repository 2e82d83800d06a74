"""Logs how the rule has weighed the updates, and whether it has faced more than the f attackers that it tolerates."""

from __future__ import annotations

import torch
from torch import Tensor

from fedgen.aggregation.filtering import exclusion_scores
from fedgen.basics.json_types import Json
from fedgen.clients.merge_diagnostics import measure_trust
from fedgen.contracts import Aggregation
from fedgen.diagnostics.bound_notes import is_f_relevant
from fedgen.federation.byzantine_bound import byzantine_exposure
from fedgen.parameters import Array
from fedgen.server.rounds.disarmed_attack import warn_if_disarmed_in_inboxes
from fedgen.server.rounds.loop import Session
from fedgen.topology.graph import Matrix
from fedgen.tracking.record import Metrics as Metrics


def log_if_cohort_exceeds_f(session: Session, blocks: list[Tensor]) -> None:
    """Log a round with more than f Byzantine clients, which only a simulation can know."""
    federation = session.federation
    if not is_f_relevant(federation):
        return
    byzantine = int(federation.byzantine_among(torch.cat(blocks), session.run_state.round).sum())
    setting, f = federation.f_setting_and_value
    if byzantine > f:
        reason = f"{byzantine} of {sum(map(len, blocks))} clients are Byzantine, {setting} = {f}"
        session.journal.event("bound_broken", session.run_state.round, reason=reason, byzantine=byzantine, f=f)


def log_if_inboxes_exceed_f(session: Session, received: Matrix, senders: Array) -> None:
    """Log inboxes that exceed f or disarm the attack; received csr[N, m] holds the messages of senders[m]."""
    federation = session.federation
    round = session.run_state.round
    warn_if_disarmed_in_inboxes(session, received, senders)
    if not is_f_relevant(federation):
        return
    counts = byzantine_exposure(federation.participants, received, torch.from_numpy(senders), round)
    setting, f = federation.f_setting_and_value
    if len(counts) and counts.max() > f:
        most = int(counts.max())
        exposed = int((counts > f).sum())
        reason = f"{exposed} honest peers receive more than {setting} = {f} Byzantine messages, up to {most}"
        session.journal.event("bound_broken", round, reason=reason, byzantine=most, f=f)


def log_rule_decision(session: Session, clients: Tensor, aggregation: Aggregation | None) -> dict[str, float]:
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
