"""Charges each exchange of a run to its privacy ledger, and enforces the privacy budget.

An *exchange* is a round, or a step of the setup before it, which has a negative round number. It costs privacy for the
method's own noise, and for that of the privacy mechanism: per noisy aggregate, or per step of DP-SGD. An exchange that
is repeated after a crash draws new noise, so each *attempt* is charged.

The base class `PrivacyMechanism` itself adds no noise, and stands for a run without a mechanism.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from math import inf

import torch
from torch import Tensor

from fedgen.clients.cohort import BlockReport
from fedgen.contracts import Broadcast, Inbox, PrivacyCost
from fedgen.custom.returns import check_return_type
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.privacy.ledger import Ledger
from fedgen.privacy.release import MechanismContext, PrivacyMechanism
from fedgen.server.rounds.collect_results import NO_CLIENTS
from fedgen.server.rounds.derived import RowDerivation
from fedgen.server.rounds.loop import Session
from fedgen.server.words import round_name

EPSILON_TOLERANCE = 1e-6
"""Relative tolerance for an epsilon that is composed in another order than planned."""


def ledger_after(
    session: Session, broadcast: Broadcast, inbox: Inbox, charged_clients: Tensor, reports: Sequence[BlockReport]
) -> Ledger:
    """Return the ledger after an exchange. The charged clients include the failed and the rejected ones."""
    method = session.federation.method
    spent = check_return_type(method.spent(broadcast, inbox), tuple, method, "spent")
    derived_count = inbox.derive.calls if isinstance(inbox.derive, RowDerivation) else 0
    has_aggregated_updates = inbox.outcome is not None
    aggregate_count = derived_count + int(has_aggregated_updates)
    _check_noise_was_added(session, inbox, reports, aggregate_count)
    steps = max((report.noisy_steps for report in reports), default=0)
    run_state = session.run_state
    return _charge_ledger(
        session.federation,
        run_state.ledger,
        run_state.round,
        session.attempts,
        spent,
        charged_clients,
        aggregate_count,
        steps,
    )


def _check_noise_was_added(
    session: Session, inbox: Inbox, reports: Sequence[BlockReport], aggregate_count: int
) -> None:
    """Raise FedgenError if the run has a target epsilon, and a custom method has bypassed the noise in this round."""
    federation = session.federation
    experiment = federation.experiment
    privacy = experiment.privacy
    if privacy.epsilon is None or session.run_state.round < 0:
        return
    if privacy.per_sample:
        trained_without_noise = any(len(report.clients) and not report.noisy_steps for report in reports)
        # Sites check their own steps, and a false report of one must not end the run.
        bypassed = trained_without_noise and not experiment.cross_silo
        remedy = "train with `self.learner.trainer.train(block)`, which adds it"
    else:
        has_too_few_clients = len(inbox.clients) < experiment.min_clients_of(experiment.cohort_size)
        has_tried_to_aggregate = isinstance(inbox.derive, RowDerivation) and inbox.derive.quorum is not None
        bypassed = inbox.updates is not None and not (aggregate_count or has_too_few_clients or has_tried_to_aggregate)
        remedy = "update the model from `inbox.aggregate`, which has it"
    if bypassed:
        raise FedgenError(
            f"{round_name(session.run_state.round)}: privacy.epsilon = {privacy.epsilon:g} is required, but "
            f"training.method {experiment.training.method.name!r} has bypassed the noise; {remedy}, or leave "
            "privacy.epsilon out"
        )


def _expected_ledger(federation: Federation, ledger: Ledger, round: int, attempts: int) -> Ledger:
    """Return the ledger after so many attempts of an exchange, assuming that no client fails."""
    method = federation.method
    may_ask_anyone = round < 0 or bool(federation.experiment.resampled_by)  # as a selection strategy may
    blocks = federation.cohort(round, everyone=may_ask_anyone)
    asked = torch.cat([NO_CLIENTS, *blocks])
    steps = federation.dp_sgd_steps_per_round
    return _charge_ledger(federation, ledger, round, attempts, method.planned(round), asked, method.aggregates, steps)


def explain_overspending(federation: Federation, ledger: Ledger, round: int, attempts: int = 1) -> str:
    """Return a message if so many attempts of the next exchange would exceed the privacy budget, else ""."""
    privacy = federation.experiment.privacy
    if privacy.budget == inf:
        return ""
    expected = _expected_ledger(federation, ledger, round, attempts)
    has_only_sample_costs = privacy.epsilon is None and all(cost.unit == "sample" for cost in expected.paid)
    unit = "sample" if has_only_sample_costs else privacy.unit  # sample-level noise gives no client-level guarantee
    after = expected.epsilon(privacy.delta, unit)
    if after <= privacy.budget * (1 + EPSILON_TOLERANCE):
        return ""
    before = ledger.epsilon(privacy.delta, unit)
    key = "epsilon" if privacy.epsilon_budget is None else "epsilon_budget"
    return (
        f"{round_name(round)} would bring epsilon from {before:.3g} to {after:.3g} for every {unit}, "
        f"and privacy.{key} = {privacy.budget:g}; a larger privacy.epsilon_budget lets `fedgen resume` continue"
    )


def draws_noise(federation: Federation, round: int) -> bool:
    """Return whether repeating this exchange would draw new noise. Sites repeat their stored answers."""
    is_noise_added_by_sites = federation.experiment.cross_silo and not federation.privacy_mechanism.linear
    if federation.run_info.repeatable_noise or is_noise_added_by_sites:
        return False
    return type(federation.privacy_mechanism) is not PrivacyMechanism or bool(federation.method.planned(round))


def _charge_ledger(
    federation: Federation,
    ledger: Ledger,
    round: int,
    attempts: int,
    method_costs: Sequence[PrivacyCost],
    charged_clients: Tensor,
    aggregate_count: int,
    steps: int,
) -> Ledger:
    """Add the costs of the method's noise and of the privacy mechanism, once for each attempt of the exchange."""
    mechanism = federation.privacy_mechanism
    if not method_costs and type(mechanism) is PrivacyMechanism:
        return ledger
    equal_weights = torch.ones(len(charged_clients), dtype=torch.float64)
    context: MechanismContext = federation.mechanism_context(
        charged_clients, equal_weights, federation.method.layout, round
    )
    context = replace(context, aggregates=aggregate_count, steps=steps if round >= 0 else 0)
    costs = [*method_costs, *check_return_type(mechanism.spent(context), tuple, mechanism, "spent")]
    if mechanism.fixed_divisor is not None:  # Poisson sampling is secret, so every client is charged
        charged_clients = torch.arange(federation.run_info.clients)
    return ledger.with_charges([replace(cost, times=cost.times * attempts) for cost in costs], charged_clients)
