"""Builds the privacy mechanism of an experiment, and calibrates its noise to the target epsilon.

If the protected unit is a sample, clients train with DP-SGD (`PerSample`). If it is a participant, the server adds
noise to the aggregate (`PerParticipant`). The *multiplier* is the noise's standard deviation divided by the clipping
norm, and the *rate* is the probability with which a unit is sampled.
"""

from dataclasses import replace
from math import ceil
from types import SimpleNamespace

import torch

from fedgen import registry
from fedgen.contracts import Method, PrivacyCost, RunInfo
from fedgen.errors import SettingError
from fedgen.federation.client_sampling import Participants
from fedgen.privacy.accountant import compose_epsilon, multiplier_for
from fedgen.privacy.dp_sgd import PrivateSteps
from fedgen.privacy.noise import PerParticipant, PerSample
from fedgen.privacy.release import PrivacyMechanism
from fedgen.settings.experiment import Experiment
from fedgen.settings.features import ExperimentSetup
from fedgen.settings.privacy_gaps import asks_for_epsilon
from fedgen.settings.stored_parts import engines_with
from fedgen.training.learner import Learner


def with_dp_sgd(experiment: Experiment, learner: Learner, engine: str, samples_per_client: float) -> Learner:
    """Add DP-SGD to the learner if the experiment asks for it."""
    privacy = experiment.privacy
    if not privacy.per_sample:
        return learner
    batch = experiment.training.batch_size
    dp_sgd = PrivateSteps(
        batch_size=min(batch, samples_per_client),
        rate=min(1.0, batch / samples_per_client),
        clip=privacy.clip,
        multiplier=0.0,  # until `with_noise` sets it
        repeatable=privacy.noise == "repeatable",
        one_by_one=engine in engines_with("one_by_one"),
    )
    return replace(learner, trainer=replace(learner.trainer, noisy=dp_sgd))


def with_noise(learner: Learner, multiplier: float) -> Learner:
    steps = learner.trainer.noisy
    assert isinstance(steps, PrivateSteps)
    return replace(learner, trainer=replace(learner.trainer, noisy=replace(steps, multiplier=multiplier)))


def build_privacy_mechanism(
    experiment: Experiment, run_info: RunInfo, method: Method, learner: Learner, participants: Participants
) -> PrivacyMechanism:
    """Return the privacy mechanism that the experiment names, or one calibrated to its target epsilon."""
    privacy = experiment.privacy
    if privacy.epsilon is None:
        named: PrivacyMechanism = registry.build(
            "release", privacy.release.name, privacy.release.params, run_info=run_info
        )
        return named
    method_costs = method_noise_costs(experiment, method)
    if privacy.unit == "sample":
        dp_sgd = learner.trainer.noisy
        assert isinstance(dp_sgd, PrivateSteps)
        # A method may train more than once per round, as for a personalised model.
        steps_per_round = round(method.step_multiplier * learner.trainer.noisy_steps)
        total_steps = max(1, steps_per_round * max_rounds_per_client(experiment, participants))
        multiplier = multiplier_for(privacy.epsilon, privacy.delta, dp_sgd.rate, total_steps, method_costs)
        return PerSample(multiplier=multiplier, rate=dp_sgd.rate)
    aggregates_per_round = method.aggregates  # they share the round's budget
    rate = experiment.cohort_size / experiment.data.clients
    multiplier = multiplier_for(privacy.epsilon, privacy.delta, rate, max(1, run_info.rounds))
    return PerParticipant(
        run_info=run_info,
        clip=privacy.clip,
        multiplier=multiplier * aggregates_per_round**0.5,
        rate=rate,
        divisor=float(experiment.cohort_size),
    )


def check_schema_declared(experiment: Experiment, run_info: RunInfo, method: Method) -> None:
    """Refuse an epsilon for a table whose schema is inferred from its rows, as the schema would reveal them."""
    epsilon_setting = asks_for_epsilon(ExperimentSetup(experiment, SimpleNamespace(method=method)))
    if epsilon_setting and run_info.table is not None:
        alternative = f"leave {epsilon_setting if epsilon_setting.startswith('privacy.') else 'its epsilon'} out"
        registry.tables().check_declared(run_info, epsilon_setting, alternative)


def max_rounds_per_client(experiment: Experiment, participants: Participants) -> int:
    """Return the maximum number of rounds in which any one client trains."""
    rounds = experiment.federation.rounds
    clients = experiment.data.clients
    time = experiment.virtual_time
    is_asynchronous_gossip = experiment.gossip.clock == "events"
    has_biased_sampling = bool(experiment.resampled_by)  # such as by a buffer or a client selection
    has_device_speeds = time.trace or (is_asynchronous_gossip and time.step_s.name != "none")
    if has_biased_sampling or has_device_speeds:
        return rounds  # the same clients may be the fastest, or the only ones online
    if is_asynchronous_gossip:  # a round is then one tick of the clock
        shortest_training_ticks, _ = time.training_ticks
        return ceil(rounds / shortest_training_ticks)
    if experiment.cohort_size == clients or rounds * clients > 100_000_000:  # too many to draw all cohorts
        return rounds
    rounds_by_client = torch.zeros(clients, dtype=torch.int64)
    for round in range(rounds):
        for block in participants.cohort(round, everyone=False):
            rounds_by_client[block] += 1
    return int(rounds_by_client.max())


def method_noise_costs(experiment: Experiment, method: Method) -> tuple[PrivacyCost, ...]:
    """Return the privacy cost of the method's own noise over all rounds; refuse it if it uses up the budget."""
    privacy = experiment.privacy
    rounds = range(-method.setup_rounds, experiment.federation.rounds)  # setup rounds have negative numbers
    costs = tuple(cost for round in rounds for cost in method.planned(round))
    if privacy.epsilon is None or not costs:
        return costs
    method_epsilon = compose_epsilon(costs, privacy.delta)
    if method_epsilon >= privacy.epsilon:
        raise SettingError(
            f"privacy.epsilon = {privacy.epsilon:g} is the budget of the whole run, and {costs[0].what} alone take "
            f"{method_epsilon:.3g}; raise it, or lower their epsilon"
        )
    return costs
