"""Notes on how a run will train and evaluate its model."""

from math import ceil

from fedgen.basics.amounts import human_bytes
from fedgen.basics.notes import Topic
from fedgen.custom.bugs import raise_if_bug
from fedgen.data.hub_models import display_name, has_weights
from fedgen.federation import Federation
from fedgen.federation.defaults.evaluation_interval import relative_evaluation_cost
from fedgen.models.hub.task_modules import Pretrained
from fedgen.models.sample_cache import MAX_BYTES_IN_MEMORY
from fedgen.training.schedules import first_round_of_zero_rate

COSTLY_EVALUATION = 5
"""The ratio of evaluation to training from which a run says so."""

FEW_EVALUATIONS = 4
"""A run with at most so many evaluations has little to gain from a longer interval."""


def zero_rate_note(federation: Federation) -> str:
    rounds = federation.experiment.federation.rounds
    try:
        zero_round = first_round_of_zero_rate(federation.learner.trainer.schedule, rounds)
    except Exception:  # a custom schedule; the first client that trains reports the error
        raise_if_bug()
        return ""
    if zero_round is None:
        return ""
    name = federation.experiment.training.schedule.name
    return Topic.UNTRAINED.warning(
        f"training.schedule {name!r} reaches a learning rate of 0 in round {zero_round}, and federation.rounds = "
        f"{rounds}: nothing is trained from then on; let the schedule span the whole run"
    )


def determinism_note(federation: Federation) -> str:
    training = federation.experiment.training
    if training.deterministic:
        return ""
    if not training.on_gpu:
        return "training.deterministic = false has no effect on the CPU; on a GPU, the hash may not repeat"
    return "training.deterministic = false allows GPU kernels whose results vary, so the hash may not repeat"


def frozen_cache_note(federation: Federation) -> str:
    """Say when the outputs of frozen layers are cached, and how much memory that takes."""
    frozen = federation.learner.model.frozen
    if not frozen.calls:  # no layer is cached
        return ""
    samples = len(federation.dataset.y) + len(federation.dataset.test_y)
    size = frozen.size_bytes * samples
    where = "of memory"
    if size > MAX_BYTES_IN_MEMORY:
        where = f"in each worker, {human_bytes(MAX_BYTES_IN_MEMORY)} in memory and more on disk"
    cost = f"which takes up to {human_bytes(size)} {where}"
    if frozen.in_training:
        return f"layers that are not trained are computed once for each sample, {cost}"
    if federation.learner.trainer.augmenter is not None:
        return "frozen layers are computed in every training step, as augmented samples never repeat"
    return (
        f"layers that are not trained are computed once for each sample in evaluation, {cost}; in training they have "
        "dropout, and are computed in every step unless model.frozen_dropout = false"
    )


def missing_weights_note(federation: Federation) -> str:
    module = federation.learner.model.skeleton
    if not isinstance(module, Pretrained) or module.is_custom or has_weights(module.home):
        return ""
    name = display_name(module.home)
    is_local_folder = name == module.home  # a folder in the Hub's cache is displayed as the model's name
    remedy = "a run needs them in this folder" if is_local_folder else "a run downloads them"
    return f"the weights of {name!r} are not on this machine, and only its configuration was checked; {remedy}"


def metric_direction_note(federation: Federation) -> str:
    evaluation = federation.custom_evaluation
    if evaluation is None or not evaluation.findings.keys:
        return ""
    known_directions = evaluation.evaluator.lower_is_better
    if evaluation.leading in known_directions:  # the metric that chooses the best round
        return ""
    return Topic.METRICS.warning(
        f"training.evaluate does not say in which direction {evaluation.leading!r} is better, so it cannot choose the "
        f'best round; give the function an attribute such as lower_is_better = {{"{evaluation.leading}": False}}'
    )


def costly_evaluation_note(federation: Federation) -> str:
    experiment, traits = federation.experiment, federation.method_traits
    rounds, interval = experiment.federation.rounds, federation.evaluate_every
    evaluations = ceil(rounds / interval)
    has_known_cost = traits.gradients or experiment.training.effective_method.name == "spsa"
    if not has_known_cost or evaluations <= FEW_EVALUATIONS:
        return ""
    # With one step per sample, this includes the samples that a method generates or trains on twice.
    samples = federation.method.local_steps(federation.counts[: experiment.data.clients], lambda each: each.double())
    samples_per_client = float(samples.mean())
    held_out_samples = len(federation.dataset.test_y) + len(federation.validation_indices)
    ratio = relative_evaluation_cost(experiment, samples_per_client, held_out_samples) * evaluations / rounds
    if ratio < COSTLY_EVALUATION:
        return ""
    return (
        f"with federation.evaluate_every = {interval}, evaluation computes about {ratio:,.0f} times as much as "
        "training; a longer interval is faster, and leaves the metrics of the other rounds empty"
    )


def cross_evaluation_notes(federation: Federation) -> list[str]:
    clients = federation.run_info.clients
    clients_train_alone = federation.method_traits.local
    if not clients_train_alone or len(federation.cross_evaluated) == clients:
        return []
    return [
        f"a random sample of {len(federation.cross_evaluated)} of the {clients:,} models is scored on the common test "
        "and validation sets; the metrics client_* cover all clients"
    ]
