"""Estimates the duration of a round from a few steps of the first clients."""

from dataclasses import replace
from math import ceil
from time import perf_counter

from fedgen.basics.debugging import skipped_when_debugging
from fedgen.custom.bugs import raise_unless_custom
from fedgen.federation import Federation
from fedgen.models.hub.task_modules import LanguageModel
from fedgen.models.weights_on_demand import SavedModel
from fedgen.server.pools.pool import default_workers
from fedgen.server.run.backend import Backend, blocks_a_round
from fedgen.settings.stored_parts import engines_with

STEPS_LEAST = 500
"""The minimum number of steps of a run. With fewer, the trial would take more than 1 % of the time."""

SHORT_S = 0.05
"""Shorter steps are repeated in longer runs, as the clock and other programs disturb them more."""

BLOCK_S = 0.003
"""The overhead of a block besides its steps."""


@skipped_when_debugging(0.0)
def round_s(federation: Federation, backend: Backend, rounds: int) -> float:
    """Estimate the seconds per round; 0 for short runs, gossip, methods that do more than train, or a failed trial."""
    experiment = federation.experiment
    traits = federation.method_traits
    trains = traits.gradients and traits.predicts and not experiment.privacy.per_sample
    if experiment.federation.mode == "gossip" or not trains:
        return 0.0
    if isinstance(federation.learner.model.skeleton, LanguageModel):
        return 0.0  # the trial's steps would delay the first round by many seconds
    if federation.only_workers_have_gpus or (
        backend.name == "ray" and isinstance(federation.learner.model, SavedModel)
    ):
        return 0.0  # the trial would load and train at the coordinator what only the workers should
    try:
        blocks = blocks_a_round(federation)
        alone_s = _alone_s(federation, rounds, blocks)
    except Exception:
        raise_unless_custom()
        return 0.0
    given = experiment.runtime.workers
    workers = 1 if backend.name == "serial" else default_workers() if given == "auto" else given
    return alone_s * ceil(blocks / workers) / blocks


def _alone_s(federation: Federation, rounds: int, blocks: int) -> float:
    """Estimate the seconds of a round in a single process."""
    experiment = federation.experiment
    trainer = federation.learner.trainer
    cohort = federation.cohort(0, everyone=False)
    if not cohort:  # Poisson sampling may choose nobody
        return 0.0
    clients = cohort[0]
    if experiment.training.engine in engines_with("one_by_one"):
        clients = clients[len(clients) // 2 :][:1]
    samples = float(federation.counts[: experiment.data.clients].double().mean())
    steps = trainer.steps or (trainer.epochs or 1) * ceil(samples / trainer.batch_size)
    trainings = federation.method.step_multiplier * experiment.cohort_size / len(clients)
    planned = rounds * trainings * steps
    if planned < STEPS_LEAST:
        return 0.0
    module = federation.learner.model.initial(federation.streams, 0)
    block = federation.block(clients, module, {}, 0)

    def trial_s(steps: int) -> float:
        began = perf_counter()
        replace(trainer, epochs=None, steps=steps, keep_optimizer=False).train(block)
        return perf_counter() - began

    trial_s(1)  # the first step of a process takes longer
    once_s = trial_s(1)
    more = 1 if once_s > SHORT_S or planned < 4 * STEPS_LEAST else 10
    step_s = max((trial_s(1 + more) - once_s) / more, once_s / 20)
    training_s = trainings * (once_s + (steps - 1) * step_s)
    tested = sum(len(each.y) for each in federation.evaluations)
    sample_s = step_s / len(clients) / min(samples, trainer.batch_size)
    testing_s = tested * sample_s / 3  # as there is no backward pass
    return training_s + testing_s / federation.evaluate_every + blocks * BLOCK_S
