"""Notes before the first round about settings without effect and about misleading data."""

from __future__ import annotations

from math import inf, log10

import torch
from torch import Tensor

from fedgen import registry
from fedgen.aggregation.rare_inputs import examined_layers
from fedgen.basics.amounts import human_bytes
from fedgen.basics.debugging import is_debugging
from fedgen.basics.duplicates import fingerprints, is_first
from fedgen.basics.idle import NoEffect
from fedgen.basics.lazy_samples import chunks, is_random
from fedgen.basics.notes import Note, Topic, WarningNote
from fedgen.contracts import Attack
from fedgen.contracts.dataset import Dataset
from fedgen.custom.bugs import raise_if_bug
from fedgen.data.dataset import count_duplicates
from fedgen.data.hub import display_name, has_weights
from fedgen.diagnostics.attack_probe import undeclared_omniscience
from fedgen.diagnostics.bound_notes import derived_f_note, insufficient_f_note
from fedgen.diagnostics.cohort_note import idle_selection_note, small_cohort_note
from fedgen.diagnostics.finetuning_notes import finetuning_notes
from fedgen.diagnostics.function_notes import function_notes
from fedgen.diagnostics.module_notes import module_notes
from fedgen.diagnostics.split_notes import pooled_note, random_test_note, random_validation_note
from fedgen.federation import Federation
from fedgen.federation.auto_rule import describe_auto
from fedgen.federation.gossip_notes import gossip_notes
from fedgen.federation.input_trial import has_custom_networks
from fedgen.federation.output_trial import output_notes
from fedgen.models.kept import IN_MEMORY
from fedgen.models.task_modules import Pretrained
from fedgen.settings.choice import within
from fedgen.settings.completion import historical_notes
from fedgen.settings.conflicts import combination_notes
from fedgen.settings.idle import without_effect
from fedgen.training.schedules import standstill


def notes(federation: Federation, of_data: bool = True, of_training_samples: bool = True) -> list[str]:
    """Return the notes. The flags include those that need the data set, and those that need the training samples."""
    experiment = federation.experiment
    of_rule = []
    if federation.rule.linear or federation.merges_batched:
        rule = within(experiment.aggregation.rule, experiment.aggregation.wrappers)
        of_rule = [
            NoEffect(("aggregation.f",), f", as {rule} tolerates no Byzantine client", 'set aggregation.rule = "auto"')
        ]
    checks = [
        _auto_rule_note,
        _unlearning,
        _defence_note,
        _schedule,
        _client_test_note,
        derived_f_note,
        insufficient_f_note,
        _flag_note,
        _cache_note,
        _without_weights,
        _undeclared_omniscience,
        _success_note,
        _direction_note,
        _idle_filter_note,
        _determinism_note,
        small_cohort_note,
        idle_selection_note,
    ]
    first = [*filter(None, [_scale(federation)] if of_training_samples else [])]  # which spoils a run
    if of_training_samples and not federation.declared.traits.own_data:
        checks += [
            _lists,
            pooled_note,
            random_test_note,
            random_validation_note,
            _single,
            _classes,
            _test_classes_note,
            _validation_note,
            _large_targets,
            _drawn_once,
        ]
        first += _gan_notes(federation)
        checks += [_duplicates_note, _repeated_note, _old_reading_note] if of_data else []
    return [
        *first,
        *map(WarningNote, combination_notes(experiment, federation)),
        *(
            WarningNote(f"the run has noise, but reports no epsilon because of {gap}")
            for gap in federation.why_no_epsilon
        ),
        *experiment.old.notes(),
        *historical_notes(federation.unresolved.model_dump()),
        *without_effect(experiment, refused=False, also=of_rule),
        *(federation.dataset.remarks if of_data else ()),
        *(federation.devices.remarks if experiment.virtual_time.trace else ()),
        *gossip_notes(federation),
        *federation.method.notes(),
        *_cross_evaluation_notes(federation),
        *function_notes(federation),
        *module_notes(federation),
        *output_notes(experiment.model, federation.learner.model.form),
        *finetuning_notes(experiment.model, federation.learner.model, federation.dataset),
        *filter(None, (check(federation) for check in checks)),
    ]


GAN_SAMPLES = 256
"""The number of training samples whose range is compared with that of a custom generator."""


def _gan_notes(federation: Federation) -> list[str]:
    if not has_custom_networks(federation.experiment) or is_debugging():
        return []
    return [*registry.plugin("gan_notes")(federation.learner.model.fresh(), federation.dataset.x[:GAN_SAMPLES])]


def _old_reading_note(federation: Federation) -> str:
    dataset = federation.experiment.data.dataset
    if "reading" not in dataset.params:
        return ""
    source = registry.find("dataset", dataset.name)
    if not source.__module__.startswith("fedgen.") or "reading" in getattr(source, "user_parameters", ()):
        return ""  # the parameter is the user's own
    if dataset.params["reading"] == registry.parameters(source).model_fields["reading"].default:
        return ""
    return WarningNote(
        f"data.dataset.reading = {dataset.params['reading']} reproduces older runs, including faults in reading the "
        "samples that have since been corrected; leave it out of new experiments"
    )


def _determinism_note(federation: Federation) -> str:
    training = federation.experiment.training
    if training.deterministic:
        return ""
    if not training.on_gpu:
        return "training.deterministic = false has no effect on the CPU; on a GPU, the hash may not repeat"
    return "training.deterministic = false allows GPU kernels whose results vary, so the hash may not repeat"


def _cross_evaluation_notes(federation: Federation) -> list[str]:
    clients = federation.run_info.clients
    if not federation.declared.traits.local or len(federation.cross_evaluated) == clients:
        return []
    return [
        f"a random sample of {len(federation.cross_evaluated)} of the {clients:,} models is scored on the common test "
        "and validation sets; the metrics client_* cover all clients"
    ]


def _undeclared_omniscience(federation: Federation) -> str:
    """Name a custom attack that reads honest updates, although it receives only those of its own block."""
    section = federation.experiment.byzantine
    if not section.clients or ":" not in section.attack.name or federation.attacks_inboxes("train"):
        return ""
    problem = undeclared_omniscience(federation, federation.attack)
    return problem and WarningNote(f"byzantine.attack {section.attack.name!r} {problem}")


def _direction_note(federation: Federation) -> str:
    evaluation = federation.custom_evaluation
    if evaluation is None or not evaluation.names or evaluation.leading in evaluation.evaluator.lower_is_better:
        return ""
    return WarningNote(
        f"training.evaluate does not say in which direction {evaluation.leading!r} is better, so it cannot choose the "
        f'best round; give the function an attribute such as lower_is_better = {{"{evaluation.leading}": False}}'
    )


def _success_note(federation: Federation) -> str:
    """Say why an attack with a trigger has no success rate."""
    attack, dataset = federation.attack, federation.dataset
    name = federation.experiment.byzantine.attack.name
    if any(each.is_triggered and each.split == "test" for each in federation.evaluations):
        return ""
    if attack.metric_prefix:
        return WarningNote(f"byzantine.attack {name!r} changes no test sample, so it is not scored; check its trigger")
    if type(attack).triggered is Attack.triggered or attack.triggered(dataset.test_x[:8], dataset.test_y[:8]) is None:
        return ""
    if not federation.declared.traits.predicts:
        method = federation.experiment.training.method.name
        why = f"training.method {method!r} trains no classifier; choose an attack without a trigger"
    elif "accuracy" not in federation.measures:
        where = "the result of training.evaluate" if federation.custom_evaluation else "model.metrics"
        why = f'the run measures no accuracy; add "accuracy" to {where}'
    else:
        why = "the attack applies to none of the test samples; check its classes"
    return WarningNote(f"byzantine.attack {name!r} has no {attack.success_metric}, because {why}")


def _idle_filter_note(federation: Federation) -> str:
    if all(each.name != "rare_inputs" for each in federation.experiment.aggregation.wrappers):
        return ""
    if examined_layers(federation.method.layout):
        return ""
    return WarningNote(
        "aggregation.wrappers 'rare_inputs' excludes nobody, as the clients train no weight matrix whose inputs it can "
        "compare; train more layers, or leave it out"
    )


def _auto_rule_note(federation: Federation) -> str:
    experiment = federation.experiment
    if not (meaning := describe_auto(federation.unresolved, experiment)):
        return ""
    is_filtered = any(each.name == "rare_inputs" for each in experiment.aggregation.wrappers)
    backdoors = (
        "'rare_inputs' does not stop every backdoor"
        if is_filtered
        else "it does not reliably stop backdoors (see the wrapper 'rare_inputs')"
    )
    return (
        f'aggregation.rule = "auto" is {meaning}; it limits untargeted attacks, but with non-IID data or unequal '
        f"clients it can be less accurate than the mean, and {backdoors}"
    )


def _flag_note(federation: Federation) -> str:
    rule, section = federation.experiment.aggregation.rule, federation.experiment.byzantine
    if rule.name != "flag" or rule.params["form"] != "unit" or not section.clients or section.attack.name == "none":
        return ""
    return Note(
        "aggregation.rule 'flag' counts an attacker as much as an honest client, as its authors' code does; "
        'its form = "weighted", which is fedgen\'s own, down-weights attackers',
        Topic.COMMON,
    )


def _unlearning(federation: Federation) -> str:
    if not (samples := federation.experiment.aggregation.unlearning_samples):
        return ""
    return (
        f"in the last round, the server unlearns backdoors with {samples} of the validation images; it removes "
        "small plain patches, but only weakens finely patterned or image-wide triggers"
    )


def _defence_note(federation: Federation) -> str:
    experiment = federation.experiment
    traits = federation.declared.traits
    section = experiment.byzantine
    attacks = section.clients and section.attack.name != "none" and section.start < experiment.federation.rounds
    has_own_rule = (
        (traits.replicated and not experiment.training.method.params.get("shared"))
        or traits.one_shot
        or traits.own_server
    )
    if not attacks or experiment.aggregation.f or not federation.rule.linear or has_own_rule:
        return ""
    rule = experiment.aggregation.rule.name
    return WarningNote(
        f'Byzantine clients attack, and {rule!r} withstands none; set aggregation.rule = "auto", and '
        "aggregation.f to the number of attackers in a round",
        Topic.UNDEFENDED,
    )


def _schedule(federation: Federation) -> str:
    rounds = federation.experiment.federation.rounds
    try:
        still = standstill(federation.learner.trainer.schedule, rounds)
    except Exception:  # a custom schedule; the first client that trains reports the error
        raise_if_bug()
        return ""
    if still is None:
        return ""
    name = federation.experiment.training.schedule.name
    return WarningNote(
        f"training.schedule {name!r} reaches a learning rate of 0 in round {still}, and federation.rounds = {rounds}: "
        "nothing is trained from then on; let the schedule span the whole run"
    )


def _cache_note(federation: Federation) -> str:
    frozen = federation.learner.model.frozen
    if not frozen.calls:
        return ""
    size = frozen.size_bytes * (len(federation.dataset.y) + len(federation.dataset.test_y))
    where = "of memory" if size <= IN_MEMORY else f"in each worker, {human_bytes(IN_MEMORY)} in memory and more on disk"
    taking = f"which takes up to {human_bytes(size)} {where}"
    if frozen.in_training:
        return f"layers that are not trained are computed once for each sample, {taking}"
    if federation.learner.trainer.augmenter is not None:
        return "frozen layers are computed in every training step, as augmented samples never repeat"
    return (
        f"layers that are not trained are computed once for each sample in evaluation, {taking}; in training they have "
        "dropout, and are computed in every step unless model.frozen_dropout = false"
    )


def _without_weights(federation: Federation) -> str:
    module = federation.learner.model.skeleton
    if not isinstance(module, Pretrained) or has_weights(module.home):
        return ""
    name = display_name(module.home)
    remedy = "a run needs them in this folder" if name == module.home else "a run downloads them"
    return f"the weights of {name!r} are not on this machine, and only its configuration was checked; {remedy}"


def _lists(federation: Federation) -> str:
    places = federation.dataset.places
    samples = len(federation.dataset.y)
    name = federation.experiment.data.partition.name
    if name not in ("file", "indices") or places is None or places.total == samples:
        return ""
    return (
        f"data.partition {name!r}: its numbers count the {places.total} samples of the file of the data, of which "
        f"{samples} are for training; only lists that name exactly 0 to {samples - 1} count these alone"
    )


def _single(federation: Federation) -> str:
    dataset = federation.dataset
    generates = federation.alternates  # which needs no classes
    if dataset.kind != "classes" or generates or len(dataset.y.unique()) > 1:
        return ""
    return WarningNote(
        f"data.dataset {dataset.name!r}: all training samples are of one class, so that there is nothing to learn; "
        "check the labels"
    )


def _classes(federation: Federation) -> str:
    numbers = torch.cat(federation.shards)
    whose = "client's" if len(federation.training) > len(numbers) else "training"
    note = _describe_missing(federation.dataset, federation.dataset.y[numbers], f"no {whose} sample")
    return WarningNote(f"{note}, so that no model can learn it; check the labels and their division") if note else ""


def _test_classes_note(federation: Federation) -> str:
    dataset = federation.dataset
    note = _describe_missing(dataset, dataset.test_y, "no test sample", known=dataset.y)
    return (
        WarningNote(f"{note}, so that nothing says how well a model knows it; add test samples of every class")
        if note
        else ""
    )


def _describe_missing(dataset: Dataset, y: Tensor, samples: str, known: Tensor | None = None) -> str:
    """Describe the classes or labels that y lacks, among those that occur in `known`."""
    if dataset.kind not in ("classes", "labels"):
        return ""
    counts = [
        part.sum(0) if dataset.kind == "labels" else torch.bincount(part[part >= 0], minlength=len(dataset.classes))
        for part in (y, y if known is None else known)
    ]
    lacking = (counts[0] == 0) & ((counts[1] > 0) | (known is None))
    empty = [dataset.classes[label] for label in lacking.nonzero().flatten().tolist()]
    if not empty:
        return ""
    what = "class" if dataset.kind == "classes" else "label"
    named = ", ".join(map(repr, empty[:5])) + (f" and {len(empty) - 5} others" if len(empty) > 5 else "")
    return f"data.dataset {dataset.name!r}: {samples} is of {what} {named} (of {len(dataset.classes)})"


def _validation_note(federation: Federation) -> str:
    share = federation.experiment.data.validation
    samples = len(federation.dataset.y)
    held_out = samples - len(federation.training) - sum(map(len, federation.client_split.held_out_locally))
    planned = int(share * samples + 0.5)
    if held_out >= planned or federation.dataset.validation:
        return ""
    return (
        f"data.validation = {share} holds out {held_out:,} samples instead of {planned:,}, as every owner and every "
        "class keeps one to train on"
    )


def _drawn_once(federation: Federation) -> str:
    if not (
        is_random(federation.dataset.x) and federation.experiment.training.wrappers and federation.method.setup_rounds
    ):
        return ""
    name = federation.dataset.name
    return f"the setup exchange reads {name!r} only once, so its random transforms are drawn once per sample"


def _duplicates_note(federation: Federation) -> str:
    dataset = federation.dataset
    is_compared = not federation.declared.traits.one_shot and dataset.kind != "custom"
    alike = count_duplicates(dataset.x, dataset.test_x) if is_compared else 0
    if not alike:
        return ""
    return WarningNote(
        f"data.dataset {dataset.name!r}: {alike:,} of {len(dataset.test_y):,} test samples also occur in the training "
        "set; if they are duplicates, the test metrics are too optimistic, so remove them from one of the sets"
    )


def _repeated_note(federation: Federation) -> str:
    """Name the classes of which a tenth or more are duplicates, if clients share class statistics."""
    dataset = federation.dataset
    if not federation.method.setup_rounds or federation.declared.traits.one_shot or dataset.kind != "classes":
        return ""
    first = is_first(torch.cat([fingerprints(part) for part in chunks(dataset.x)]) + dataset.y)
    counts, distinct = (torch.bincount(y, minlength=len(dataset.classes)) for y in (dataset.y, dataset.y[first]))
    labels = ((distinct < counts) & (distinct <= 0.9 * counts)).nonzero().flatten().tolist()
    named = ", ".join(f"{dataset.classes[at]!r} has {distinct[at]} distinct of {counts[at]}" for at in labels[:5])
    return named and (
        WarningNote(
            f"data.dataset {dataset.name!r} has duplicate training samples ({named}{', ...' if labels[5:] else ''}); a "
            "client counts them once, and withholds the statistics of a class with too few distinct samples; "
            "remove the copies, or add distinct samples"
        )
    )


def _client_test_note(federation: Federation) -> str:
    share = federation.experiment.data.client_test
    short = [client for client, held in enumerate(federation.client_tests) if not len(held)]
    if not share or not short:
        return ""
    named = ", ".join(map(str, short[:5])) + (", ..." if len(short) > 5 else "")
    return (
        f"data.client_test = {share}: {len(short)} of {len(federation.client_tests)} clients have too few samples to "
        f"hold one out ({named}); they train on all of them, and are not evaluated"
    )


LARGE = 10.0
"""Standard deviation of a feature with which models barely learn at the default learning rates."""


def _scale(federation: Federation) -> str:
    dataset = federation.dataset
    if federation.declared.traits.one_shot:  # nothing is trained
        return ""
    if dataset.x.dim() != 2 or not dataset.x.is_floating_point():
        return ""
    deviations = dataset.x.std(0, correction=0)
    largest = float(deviations.max())
    if largest <= LARGE:
        return ""
    remedy = "scale it down" if federation.experiment.data.standardise is True else "set data.standardise = true"
    which = f"column {dataset.schema.features[int(deviations.argmax())]!r}" if dataset.schema else "a feature"
    return WarningNote(
        f"data.dataset {dataset.name!r}: {which} has a standard deviation of {largest:.3g}, and the default learning "
        f"rates are for features of about size one; {remedy}"
    )


def _large_targets(federation: Federation) -> str:
    dataset = federation.dataset
    if federation.declared.traits.one_shot or dataset.kind != "numbers":
        return ""
    size = float(dataset.y.double().square().mean().sqrt())
    if not LARGE < size < inf:
        return ""
    columns = dataset.schema.columns if dataset.schema else ()
    column = next((column.name for column in columns if column.role == "target"), "")
    which = f"the targets, column {column!r}," if column else "the targets"
    unit = 10 ** round(log10(size))
    return WarningNote(
        f"data.dataset {dataset.name!r}: {which} are of size {size:,.0f}, and the default learning rates are for "
        f"targets of about size one; divide them by {unit:,}, or subtract their mean and divide by their standard "
        "deviation"
    )
