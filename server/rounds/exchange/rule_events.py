"""Logs how the rule has weighed the updates, who has attacked, and whether these were more than the f tolerated."""

import re
from collections.abc import Collection

import torch
from torch import Tensor

from fedgen.aggregation.custom_rule import FunctionRule
from fedgen.aggregation.filtering import EXCLUDED, exclusion_scores
from fedgen.aggregation.reported_numbers import OF_EVERY_RULE, group_means, name_collision
from fedgen.basics.json_types import Json
from fedgen.clients.gossip.merge_diagnostics import measure_trust
from fedgen.contracts import Aggregation
from fedgen.evaluation.metric_names import MetricName
from fedgen.federation import Federation
from fedgen.federation.defaults.byzantine_bound import byzantine_exposure
from fedgen.federation.notes.bound_notes import exceeds_bound, is_f_relevant
from fedgen.network.topology.graph import Matrix
from fedgen.parameters import Array
from fedgen.server.rounds.exchange.collect_results import NO_CLIENTS
from fedgen.server.rounds.exchange.disarmed_attack import warn_if_disarmed_in_inboxes
from fedgen.server.rounds.session import Session
from fedgen.tracking.record import COSTS, COUNTS


def log_if_cohort_exceeds_f(session: Session, blocks: list[Tensor]) -> None:
    """Log a round with more than f Byzantine clients, which only a simulation can know."""
    federation = session.federation
    if not is_f_relevant(federation):
        return
    round = session.run_state.round
    cohort = torch.cat(blocks)
    byzantine_count = int(federation.byzantine_among(cohort, round).sum())
    f_setting, f = federation.f_setting_and_value
    if exceeds_bound(federation, byzantine_count, len(cohort)):
        reason = f"{byzantine_count} of {len(cohort)} clients are Byzantine, {f_setting} = {f}"
        session.journal.event("bound_broken", round, reason=reason, byzantine=byzantine_count, f=f)


def log_if_inboxes_exceed_f(session: Session, inbox_weights: Matrix, senders: Array) -> None:
    """Log if an honest gossip peer receives more than f Byzantine messages, or too few for the attack to act.

    inbox_weights, CSR [N, m], has an entry where a peer has received the message of one of senders[m].
    """
    federation = session.federation
    round = session.run_state.round
    warn_if_disarmed_in_inboxes(session, inbox_weights, senders)
    if not is_f_relevant(federation):
        return
    byzantine_per_inbox = byzantine_exposure(federation.participants, inbox_weights, torch.from_numpy(senders), round)
    f_setting, f = federation.f_setting_and_value
    if len(byzantine_per_inbox) and byzantine_per_inbox.max() > f:
        max_count = int(byzantine_per_inbox.max())
        peer_count = int((byzantine_per_inbox > f).sum())
        reason = f"{peer_count} honest peers receive more than {f_setting} = {f} Byzantine messages, up to {max_count}"
        session.journal.event("bound_broken", round, reason=reason, byzantine=max_count, f=f)


def log_rule_decision(session: Session, clients: Tensor, aggregation: Aggregation | None) -> dict[str, float]:
    """Log the coefficient that the rule gave to each update (`Aggregation.trust`), and the rule's diagnostics.

    Return a summary for the round's record: the scalar diagnostics, the means of the others and of the coefficients
    (relative to an equal share) over honest and Byzantine clients, and how well the exclusions match the attackers.
    """
    if aggregation is None or session.federation.rule.linear:  # a weighted mean decides nothing
        return {}
    if aggregation.trust is None and not aggregation.diagnostics.all:
        return {}
    withheld = _withheld_vectors(session.federation, aggregation)
    diagnostics = aggregation.diagnostics.all.items()
    details: dict[str, Json] = {name: value.tolist() for name, value in diagnostics if name not in withheld}
    if aggregation.trust is not None:
        # The log has six significant digits.
        details["coefficients"] = [float(f"{share:.6g}") for share in aggregation.trust.tolist()]
    session.journal.event("aggregated", session.run_state.round, clients=clients.tolist(), **details)
    return _summarise_decision(session, clients, aggregation)


def _withheld_vectors(federation: Federation, aggregation: Aggregation) -> set[str]:
    """Name the vectors of a rule function in a private run or one with sites, as they may describe a client's data."""
    is_confidential = federation.run_info.private or federation.run_info.noisy_updates or federation.run_info.cross_silo
    if not (is_confidential and isinstance(federation.inner_rule, FunctionRule)):
        return set()
    has_filter = any(wrapper.name == "rare_inputs" for wrapper in federation.experiment.aggregation.wrappers)
    return aggregation.diagnostics.by_row.keys() - {EXCLUDED, *(["rarity"] if has_filter else [])}


def check_reported_names(federation: Federation, numbers: Collection[str], metrics: Collection[str]) -> None:
    """Raise FedgenError if a rule function has reported one of these `numbers` under the name of a metric."""
    rule = federation.inner_rule
    if not isinstance(rule, FunctionRule):
        return
    for logged_as in sorted(set(numbers) - OF_EVERY_RULE):
        name = re.sub("^(honest|byzantine)_(mixed_)?", "", logged_as)
        if logged_as in (*COSTS, *COUNTS):
            raise name_collision(rule.function.name, name, logged_as)
        if name in metrics or MetricName.of(name).measure in ("loss", *federation.measures):
            raise name_collision(rule.function.name, name, name)


def _summarise_decision(session: Session, clients: Tensor, aggregation: Aggregation) -> dict[str, float]:
    is_byzantine = session.federation.byzantine_among(clients, session.run_state.round)
    summary = aggregation.diagnostics.scalars | measure_trust(is_byzantine, aggregation.trust)
    summary |= exclusion_scores(aggregation, is_byzantine, session.federation.experiment.byzantine.has_attack)
    summary |= group_means(aggregation.diagnostics.by_row, is_byzantine)
    if session.federation.run_info.cross_silo:  # nobody knows which sites are honest
        summary.pop("false_exclusion_rate", None)
    return {name: float(value) for name, value in summary.items()}


def log_resampled_attackers(session: Session, blocks: list[Tensor]) -> None:
    """Log the Byzantine clients of this round if they are resampled. Fixed ones are in partition.json."""
    federation = session.federation
    round = session.run_state.round
    if federation.experiment.byzantine.redraw:
        cohort = torch.cat([NO_CLIENTS, *blocks])
        attackers = cohort[federation.byzantine_among(cohort, round)]
        session.journal.event("byzantine", round, clients=sorted(attackers.tolist()))
