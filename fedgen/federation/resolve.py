"""Resolves every "auto" that affects the result. Only the choice of device depends on the machine."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import replace
from math import ceil
from types import SimpleNamespace

import torch

from fedgen import registry
from fedgen.basics.reading_rules import ReadingRules
from fedgen.contracts import Method, PrivacyCost, RunInfo, Traits
from fedgen.errors import SettingError
from fedgen.federation.auto_rule import apply_defence
from fedgen.federation.blocks import ClientCost, block_size, slice_width
from fedgen.federation.consensus_step import with_consensus_step
from fedgen.federation.diffusion import with_diffusion_defaults
from fedgen.federation.participants import Participants
from fedgen.federation.pretrained import with_lora_settings
from fedgen.files.folders import data_folder
from fedgen.machine.device import device_name
from fedgen.machine.ray_task import inherited_address
from fedgen.models.model import Model
from fedgen.privacy.accountant import compose_epsilon, multiplier_for
from fedgen.privacy.dp_sgd import PrivateSteps
from fedgen.privacy.noise import PerParticipant, PerSample
from fedgen.privacy.release import PrivacyMechanism
from fedgen.settings.choice import unset
from fedgen.settings.experiment import Experiment, resolve_cohort
from fedgen.settings.privacy_gaps import asks_for_epsilon
from fedgen.training.learner import Learner
from fedgen.training.optimizers import Sgd


def resolve_device(experiment: Experiment, gpus: int | None = None) -> Experiment:
    """Resolve `training.device` to "cpu" or "cuda", given the `gpus` of the cluster or else of this machine."""
    if experiment.training.device != "auto":
        return experiment
    if gpus is None:
        device = device_name("auto")
    elif gpus:
        device = "cuda"
    else:
        device = "cpu"
    return experiment.replace(training={"device": device})


def coordinates_on_host(experiment: Experiment, environment: Mapping[str, str] = os.environ) -> bool:
    """Whether Ray workers do all training, so that the process that starts the run needs no GPU and uses none."""
    runtime = experiment.runtime
    joins_cluster = runtime.backend == "auto" and bool(
        runtime.address or inherited_address(experiment.training.on_gpu, environment)
    )
    return not experiment.cross_silo and (runtime.backend == "ray" or joins_cluster or runtime.is_collective)


def apply_suggestions(experiment: Experiment) -> Experiment:
    """Apply the defaults of the rule "auto" and of the method. Generators get missing values marked, not imputed."""
    experiment = with_diffusion_defaults(apply_defence(with_lora_settings(experiment)))
    training = unset(experiment.training.model_dump())
    dataset = experiment.data.dataset
    traits = registry.declared_class("method", experiment.training.method.name).traits
    rules = ReadingRules(dataset.params.get("reading", 0))
    is_imputed = dataset.params.get("missing") in ("mean", "median") and rules.marks_missing_for_generators
    data = {"dataset": {**dataset.model_dump(), "missing": "mark"}} if not traits.predicts and is_imputed else {}
    return experiment.replace(training=training, data=data) if training or data else experiment


def resolve_auto(
    experiment: Experiment,
    work: ClientCost,
    engine: str,
    gradients: bool = True,
    samples: float = 1.0,
    tested: int = 1,
    standardised: bool = False,
) -> Experiment:
    """Resolve every "auto" that affects the result. `samples` is the mean per client, `tested` the test size."""
    block = experiment.training.block
    if block == "auto":
        block = block_size(experiment, work)
    width = experiment.aggregation.slice
    standardise = experiment.data.standardise
    gradient_settings = {
        "epochs": None if experiment.training.steps else experiment.training.epochs or 1,
        "keep_optimizer": experiment.keeps_optimizer,
    }
    return with_consensus_step(experiment).replace(
        data={"standardise": standardised if standardise == "auto" else standardise},
        training={"block": block, "engine": engine, **(gradient_settings if gradients else {})},
        aggregation={
            "slice": slice_width(experiment) if width == "auto" else width,
            "weights": "samples" if experiment.weighs_samples else "equal",
        },
        federation={
            "cohort": resolve_cohort(experiment).cohort,
            "evaluate_every": _evaluate_every(experiment, samples, tested),
        },
        runtime={"data_dir": str(data_folder(experiment.runtime.data_dir))},
    )


def with_learning_rate(experiment: Experiment, model: Model, traits: Traits) -> Experiment:
    """Resolve `training.optimizer.lr = "auto"` to the method's choice, or else to the default of SGD."""
    optimizer = experiment.training.optimizer.model_dump()
    if optimizer.get("lr") != "auto":
        return experiment
    lr = Sgd.lr
    if traits.default_lr is not None:
        lr = traits.default_lr(experiment.training.method.params, model.skeleton, experiment.cohort_size)
    return experiment.replace(training={"optimizer": {**optimizer, "lr": lr}})


def with_aggregated(experiment: Experiment, model: Model) -> Experiment:
    """Add the tensors that a trial has found to `model.aggregated_tensors`, as they decide the layout of a state."""
    if model.policy.aggregated == experiment.model.aggregated_tensors:
        return experiment
    section = experiment.model.model_copy(update={"aggregated_tensors": model.policy.aggregated})
    return experiment.model_copy(update={"model": section})


def _evaluate_every(experiment: Experiment, samples: float, tested: int) -> int:
    """Choose the interval at which evaluation takes a tenth of the training time, at a third of the cost per sample."""
    training = experiment.training
    given = experiment.federation.evaluate_every
    if given != "auto":
        return given
    samples_per_round = training.steps * training.batch_size if training.steps else samples * (training.epochs or 1)
    evaluated_models = experiment.data.clients if experiment.federation.mode == "gossip" else 1
    min_interval = 10 * tested * evaluated_models / (3 * samples_per_round * experiment.cohort_size)
    for interval in (1, 2, 5):
        if interval >= min_interval:
            return interval
    return 10  # with more, short runs would have no curve


def with_dp_sgd(experiment: Experiment, learner: Learner, samples: float) -> Learner:
    """Add DP-SGD to the learner if the experiment asks for it. `samples` is the mean per client."""
    privacy = experiment.privacy
    if not privacy.per_sample:
        return learner
    batch = experiment.training.batch_size
    dp_sgd = PrivateSteps(
        batch_size=min(batch, samples),
        rate=min(1.0, batch / samples),
        clip=privacy.clip,
        multiplier=0.0,  # until `with_noise` sets it
        repeatable=privacy.noise == "repeatable",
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
    method_costs = own_noise(experiment, method)
    if privacy.unit == "sample":
        dp_sgd = learner.trainer.noisy
        assert isinstance(dp_sgd, PrivateSteps)
        steps_per_round = round(method.step_multiplier * learner.trainer.noisy_steps)
        total_steps = max(1, steps_per_round * most_rounds(experiment, participants))
        multiplier = multiplier_for(privacy.epsilon, privacy.delta, dp_sgd.rate, total_steps, method_costs)
        return PerSample(multiplier=multiplier, rate=dp_sgd.rate)
    rate = experiment.cohort_size / experiment.data.clients
    multiplier = multiplier_for(privacy.epsilon, privacy.delta, rate, max(1, run_info.rounds))
    return PerParticipant(
        run_info=run_info,
        clip=privacy.clip,
        multiplier=multiplier * method.aggregates**0.5,  # the aggregates of one round share its budget
        rate=rate,
        divisor=float(experiment.cohort_size),
    )


def check_schema_declared(experiment: Experiment, run_info: RunInfo, method: Method) -> None:
    """Raise SettingError, with a draft, if the experiment asks for an epsilon and its schema depends on the rows."""
    asked = asks_for_epsilon(experiment, SimpleNamespace(method=method))
    if asked and run_info.table is not None:
        without = f"leave {asked if asked.startswith('privacy.') else 'its epsilon'} out"
        registry.tables().check_declared(run_info, asked, without)


def most_rounds(experiment: Experiment, participants: Participants) -> int:
    """Return the maximum number of rounds in which any one client trains."""
    rounds = experiment.federation.rounds
    clients = experiment.data.clients
    time = experiment.virtual_time
    if experiment.resampled_by or time.trace or (experiment.gossip.clock == "events" and time.step_s.name != "none"):
        return rounds  # the same clients may be the fastest, or the only ones online
    if experiment.gossip.clock == "events":
        return ceil(rounds / experiment.virtual_time.training_ticks[0])
    if experiment.cohort_size == clients or rounds * clients > 100_000_000:  # too many to draw all cohorts
        return rounds
    rounds_by_client = torch.zeros(clients, dtype=torch.int64)
    for round in range(rounds):
        for block in participants.cohort(round, everyone=False):
            rounds_by_client[block] += 1
    return int(rounds_by_client.max())


def own_noise(experiment: Experiment, method: Method) -> tuple[PrivacyCost, ...]:
    """Return the privacy cost of the method's own noise over all rounds; refuse it if it uses up the budget."""
    privacy = experiment.privacy
    rounds = range(-method.setup_rounds, experiment.federation.rounds)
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
