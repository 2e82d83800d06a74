"""Charges each exchange of a run to its privacy ledger, and enforces the privacy budget.

An *exchange* is a round, or a step of the setup before it, which has a negative round number. It costs privacy for the
method's own noise, and for that of the privacy mechanism: per noisy aggregate, or per step of DP-SGD. An exchange that
is repeated after a crash draws new noise, so each *attempt* is charged.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import inf

import torch
from torch import Tensor

from fedgen.clients.cohort import BlockReport
from fedgen.contracts import Broadcast, Inbox, PrivacyCost
from fedgen.custom.return_checks import check_return_type
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.privacy.ledger import Ledger
from fedgen.privacy.release import MechanismContext, PrivacyMechanism
from fedgen.server.formatting import round_name
from fedgen.server.rounds.exchange.collect_results import NO_CLIENTS
from fedgen.server.rounds.exchange.derived_rows import find_derivation
from fedgen.server.rounds.session import Session

EPSILON_TOLERANCE = 1e-6
"""Relative tolerance for an epsilon that is composed in another order than planned."""


@dataclass(frozen=True, kw_only=True)
class _Releases:
    """What one attempt of an exchange has released with noise.

    Attributes:
        clients: [n], the clients that were asked, including the failed and the rejected ones.
        method_costs: The costs of the method's own noise.
        aggregate_count: The number of aggregates that the server has computed.
        dp_sgd_steps: The number of DP-SGD steps of each client.
    """

    clients: Tensor
    method_costs: Sequence[PrivacyCost]
    aggregate_count: int
    dp_sgd_steps: int


def charge_exchange(
    session: Session, broadcast: Broadcast, inbox: Inbox, asked: Tensor, reports: Sequence[BlockReport]
) -> Ledger:
    """Return the ledger after an exchange with the clients asked[n]. The session's ledger is not changed."""
    method = session.federation.method
    run_state = session.run_state
    releases = _Releases(
        clients=asked,
        method_costs=check_return_type(method.spent(broadcast, inbox), tuple, method, "spent"),
        aggregate_count=_count_aggregates(inbox),
        dp_sgd_steps=max((report.noisy_steps for report in reports), default=0),
    )
    _check_noise_was_added(session, inbox, reports)
    return _add_costs(session.federation, run_state.ledger, releases, run_state.round, session.attempts)


def _count_aggregates(inbox: Inbox) -> int:
    """Count the aggregate of the updates, and those of values that a method derives from them, such as gradients."""
    has_aggregated_updates = inbox.outcome is not None
    derivation = find_derivation(inbox)
    derived_count = 0 if derivation is None else derivation.record.aggregate_count
    return int(has_aggregated_updates) + derived_count


def _check_noise_was_added(session: Session, inbox: Inbox, reports: Sequence[BlockReport]) -> None:
    """Raise FedgenError if the run has a target epsilon, and a custom method has bypassed the noise in this round."""
    federation = session.federation
    experiment = federation.experiment
    privacy = experiment.privacy
    if privacy.epsilon is None or _is_setup(session.run_state.round):
        return
    if privacy.per_sample:
        trained_without_noise = any(len(report.clients) and not report.noisy_steps for report in reports)
        # Sites check their own steps, and a false report of one must not end the run.
        bypassed = trained_without_noise and not experiment.cross_silo
        remedy = "train with `self.learner.trainer.train(block)`, which adds it"
    else:
        can_read_single_updates = inbox.updates is not None
        has_enough_clients = len(inbox.clients) >= experiment.min_clients_of(experiment.cohort_size)
        bypassed = can_read_single_updates and has_enough_clients and not _has_asked_for_aggregate(inbox)
        remedy = "update the model from `inbox.aggregate`, which has it"
    if bypassed:
        raise FedgenError(
            f"{round_name(session.run_state.round)}: privacy.epsilon = {privacy.epsilon:g} is required, but "
            f"training.method {experiment.training.method.name!r} has bypassed the noise; {remedy}, or leave "
            "privacy.epsilon out"
        )


def _has_asked_for_aggregate(inbox: Inbox) -> bool:
    """Return whether the method has asked for an aggregate, even if too few derived values were valid for one."""
    derivation = find_derivation(inbox)
    has_tried_derived_values = derivation is not None and derivation.record.quorum is not None
    return has_tried_derived_values or _count_aggregates(inbox) > 0


def expected_ledger(federation: Federation, ledger: Ledger, round: int, attempts: int) -> Ledger:
    """Return the ledger after so many attempts of an exchange, assuming that no client fails."""
    method = federation.method
    has_own_sampling = bool(federation.experiment.resampled_by)  # such as a selection strategy
    may_ask_anyone = _is_setup(round) or has_own_sampling
    blocks = federation.cohort(round, everyone=may_ask_anyone)
    releases = _Releases(
        clients=torch.cat([NO_CLIENTS, *blocks]),
        method_costs=method.planned(round),
        aggregate_count=method.aggregates,
        dp_sgd_steps=federation.dp_sgd_steps_per_round,
    )
    return _add_costs(federation, ledger, releases, round, attempts)


def explain_overspending(federation: Federation, ledger: Ledger, round: int, attempts: int = 1) -> str:
    """Return a message if so many attempts of the next exchange would exceed the privacy budget, else ""."""
    privacy = federation.experiment.privacy
    if privacy.budget == inf:
        return ""
    expected = expected_ledger(federation, ledger, round, attempts)
    unit = privacy.unit
    has_target_epsilon = privacy.epsilon is not None
    if not has_target_epsilon and all(cost.unit == "sample" for cost in expected.paid):
        unit = "sample"  # sample-level noise gives no client-level guarantee
    after = expected.epsilon(privacy.delta, unit)
    if after <= privacy.budget * (1 + EPSILON_TOLERANCE):
        return ""
    before = ledger.epsilon(privacy.delta, unit)
    key = "epsilon" if privacy.epsilon_budget is None else "epsilon_budget"
    return (
        f"the next round would bring epsilon from {before:.3g} to {after:.3g} for every {unit}, "
        f"and privacy.{key} = {privacy.budget:g}; a larger privacy.epsilon_budget lets `fedgen resume` continue"
    )


def repeats_noise(federation: Federation) -> bool:
    """Return whether a repeated exchange has the same noise. Sites repeat their stored answers."""
    is_noise_added_by_server = federation.privacy_mechanism.linear  # only central noise needs a linear rule
    is_noise_added_by_sites = federation.experiment.cross_silo and not is_noise_added_by_server
    return federation.run_info.repeatable_noise or is_noise_added_by_sites


def draws_noise(federation: Federation, round: int) -> bool:
    """Return whether repeating this exchange would draw new noise."""
    return not repeats_noise(federation) and (_has_mechanism(federation) or bool(federation.method.planned(round)))


def may_spend_privacy(federation: Federation, round: int) -> bool:
    """Return whether an exchange is planned to release something with new noise."""
    return draws_noise(federation, round) and bool(expected_ledger(federation, Ledger(), round, attempts=1).paid)


def _is_setup(round: int) -> bool:
    return round < 0


def _has_mechanism(federation: Federation) -> bool:
    return type(federation.privacy_mechanism) is not PrivacyMechanism  # the base class adds no noise


def _add_costs(federation: Federation, ledger: Ledger, releases: _Releases, round: int, attempts: int) -> Ledger:
    """Add the costs of the method's noise and of the privacy mechanism, once for each attempt of the exchange."""
    if not releases.method_costs and not _has_mechanism(federation):
        return ledger
    mechanism = federation.privacy_mechanism
    equal_weights = torch.ones(len(releases.clients), dtype=torch.float64)
    context: MechanismContext = replace(
        federation.mechanism_context(releases.clients, equal_weights, federation.method.layout, round),
        aggregates=releases.aggregate_count,
        steps=0 if _is_setup(round) else releases.dp_sgd_steps,
    )
    mechanism_costs = check_return_type(mechanism.spent(context), tuple, mechanism, "spent")
    costs = [replace(cost, times=cost.times * attempts) for cost in (*releases.method_costs, *mechanism_costs)]
    # DP-FedAvg divides by a fixed number, to keep secret who was sampled. Its costs therefore apply to every client.
    is_cohort_secret = mechanism.fixed_divisor is not None
    charged_clients = torch.arange(federation.run_info.clients) if is_cohort_secret else releases.clients
    return ledger.with_charges(costs, charged_clients)
