"""Measures the noise of a run's mechanisms by running them again on empty data.

The sensitivity is measured too, with the same code and no noise, so that an error in either is detected.
"""

from collections.abc import Iterator
from dataclasses import replace
from math import ceil, sqrt
from typing import Any

import torch
from torch import Tensor

from fedgen.contracts import PrivacyCost
from fedgen.federation import Federation
from fedgen.ggeur.method import Ggeur
from fedgen.methods.wrapper import MethodWrapper
from fedgen.plugins.tables.audit.findings import MeasuredNoise, estimate_multiplier
from fedgen.privacy.dp_sgd import PrivateSteps
from fedgen.privacy.ledger import Ledger
from fedgen.privacy.noise import PerParticipant
from fedgen.privacy.release import MechanismContext, PrivacyMechanism
from fedgen.training.optimizers import Sgd
from fedgen.training.schedules import Constant

NUMBERS = 100_000
"""The minimum number of noise values whose standard deviation is compared with the ledger."""

ROUND_OFFSET = 1_000_000
"""The round offset of an audit's releases, so that repeatable noise differs from that of the run."""

LARGE_NORM = 1e6
"""A norm that is certain to be clipped."""

CLIENTS = 4
"""The number of clients in a repeated release."""


def measured_noise(federation: Federation, ledger: Ledger) -> tuple[tuple[MeasuredNoise, ...], tuple[str, ...]]:
    """Return the measured noise of each kind of release in the ledger, and the kinds that cannot be repeated."""
    costs = {cost.what: cost for cost in sorted(ledger.paid, key=lambda cost: cost.multiplier)}
    ggeur = next(
        (layer for layer in _wrapped_methods(federation.method) if isinstance(layer, Ggeur) and layer.epsilon), None
    )
    noise = []
    for what, cost in costs.items():
        if ggeur is not None and what in {spent.what for spent in ggeur.planned(-ggeur.setup_rounds)}:
            noise.append(_measure_statistics(federation, ggeur, cost))
        elif isinstance(federation.learner.trainer.noisy, PrivateSteps):
            noise.append(_measure_dp_sgd(federation, federation.learner.trainer.noisy, cost))
        elif hasattr(federation.privacy_mechanism, "multiplier"):
            noise.append(_measure_mechanism(federation, federation.privacy_mechanism, cost))
    return tuple(noise), tuple(costs.keys() - {measured.what for measured in noise})


def _wrapped_methods(method: Any) -> Iterator[Any]:
    """Yield a method and all methods that it wraps."""
    yield method
    if isinstance(method, MethodWrapper):
        yield from _wrapped_methods(method.inner)


def _measure_mechanism(federation: Federation, release: Any, cost: PrivacyCost) -> MeasuredNoise:
    """Measure the noise on the server's aggregate or, with local noise, on a client's update."""
    size = federation.method.layout.size
    updates = torch.zeros(CLIENTS, size)
    with_canary = updates.clone()
    with_canary[0, 0] = LARGE_NORM

    def observe_release(mechanism: PrivacyMechanism, rows: Tensor, number: int = 0) -> Tensor:
        context = _mechanism_context(federation, len(rows), ROUND_OFFSET + number)
        sent = mechanism.sent(rows, context)
        return mechanism.combined(sent.mean(0), context) if release.linear else sent[0]

    noiseless = replace(release, multiplier=0.0)
    neighbour = -with_canary if cost.neighbours == "data" else with_canary[1:]
    sensitivity = float((observe_release(noiseless, with_canary) - observe_release(noiseless, neighbour)).norm())
    noise = torch.cat([observe_release(release, updates, number) for number in range(ceil(NUMBERS / size))])
    aggregates = federation.method.aggregates if isinstance(release, PerParticipant) else 1
    return estimate_multiplier(cost.what, noise.double().numpy(), sensitivity * sqrt(aggregates), cost.multiplier)


def _mechanism_context(federation: Federation, clients: int, round: int) -> MechanismContext:
    weights = torch.ones(clients, dtype=torch.float64)
    return federation.mechanism_context(torch.arange(clients), weights, federation.method.layout, round, everyone=False)


def _measure_dp_sgd(federation: Federation, noisy: PrivateSteps, cost: PrivacyCost) -> MeasuredNoise:
    """Measure the noise and the sensitivity of single DP-SGD steps from the initial model."""
    one_step = replace(federation.learner.trainer, optimizer=Sgd(lr=1.0), schedule=Constant(), epochs=None, steps=1)
    plain_sgd = replace(one_step, proximal=0.0, clip_norm=None, keep_optimizer=False)
    always_clipping = replace(noisy, rate=1.0, clip=1e-3, batch_size=1.0, step_counts=[])  # every gradient is clipped
    start = federation.learner.model.initial(federation.streams, 0)

    def take_step(multiplier: float, samples: int, round: int) -> Tensor:
        block = federation.block(torch.zeros(1, dtype=torch.int64), start, {}, round)
        trainer = replace(plain_sgd, noisy=replace(always_clipping, multiplier=multiplier))
        rows = trainer.train(replace(block, counts=torch.tensor([samples]))).rows[0]
        return (rows.double() - start.double())[federation.learner.model.layout.parameters]

    sensitivity = float((take_step(0.0, 1, ROUND_OFFSET) - take_step(0.0, 0, ROUND_OFFSET)).norm())
    steps = ceil(NUMBERS / len(start))
    noise = torch.cat([take_step(noisy.multiplier, 0, ROUND_OFFSET + number) for number in range(steps)])
    return estimate_multiplier(cost.what, noise.numpy(), sensitivity, cost.multiplier)


def _measure_statistics(federation: Federation, method: Ggeur, cost: PrivacyCost) -> MeasuredNoise:
    """Measure the noise on the counts, sums and second moments of embeddings.

    Their noise levels differ, so each is divided by its standard deviation. Together they are then one mechanism.
    """
    exchange = method.exchange
    assert exchange.noise is not None
    no_sample = torch.zeros(0, method.features), torch.zeros(0, dtype=torch.int64)
    clipped_embedding = torch.zeros(1, method.features).index_fill(1, torch.tensor([0]), LARGE_NORM)
    one_sample = clipped_embedding, torch.zeros(1, dtype=torch.int64)

    # 1. Clients without samples send pure noise. A few are simulated, and their sum is scaled up to all sources.
    noise_sources = 1 if exchange.noise.full_noise_each else federation.run_info.clients
    simulated = min(CLIENTS, noise_sources)
    block = federation.block(torch.arange(simulated), federation.method.initial_state(0)["model"], {}, ROUND_OFFSET)
    releases = ceil(NUMBERS / exchange.encoding.layout.size)
    rows = [
        exchange.encode_rows(lambda places: no_sample, replace(block, round=ROUND_OFFSET + each)).sum(0)
        for each in range(releases)
    ]
    noise = torch.stack(rows) * sqrt(noise_sources / simulated)

    # 2. The sensitivity follows from the change by one sample that is as long as clipping allows.
    with_sample, without_sample = (
        exchange.encoding.encode(exchange.compute_statistics(*each)) for each in (one_sample, no_sample)
    )
    change = with_sample - without_sample

    # 3. Statistics with the same planned noise share one measured standard deviation.
    deviations = torch.ones_like(change)
    for planned in exchange.noise.deviations.unique():
        of_kind = exchange.noise.deviations == planned
        deviations[of_kind] = noise[:, of_kind].std(correction=0)
    if not deviations[change != 0].all():  # the sample changes a statistic that has no noise
        return MeasuredNoise(cost.what, cost.multiplier, 0.0, 0.0)

    standardised_noise = (noise / deviations).numpy()
    sensitivity = float((change / deviations).norm())
    return estimate_multiplier(cost.what, standardised_noise, sensitivity, cost.multiplier)
