"""Collects the notes that a run prints before its first round.

The other modules of this package have the checks. A function `*_note` returns one note, or "" if it has nothing to say.
"""

from __future__ import annotations

from collections.abc import Callable

from fedgen.basics.idle import NoEffect
from fedgen.basics.notes import WarningNote
from fedgen.diagnostics.bound_notes import derived_f_note, insufficient_f_note
from fedgen.diagnostics.cohort_note import idle_selection_note, small_cohort_note
from fedgen.diagnostics.data_notes import (
    duplicate_samples_note,
    gan_notes,
    large_features_note,
    large_targets_note,
    leaked_test_samples_note,
    missing_test_classes_note,
    missing_training_classes_note,
    old_reading_note,
    single_class_note,
    transforms_drawn_once_note,
)
from fedgen.diagnostics.finetuning_notes import finetuning_notes
from fedgen.diagnostics.function_notes import function_notes
from fedgen.diagnostics.module_notes import module_notes
from fedgen.diagnostics.robustness_notes import (
    auto_rule_note,
    flag_note,
    idle_filter_note,
    omniscience_note,
    success_rate_note,
    undefended_note,
    unlearning_note,
)
from fedgen.diagnostics.split_notes import (
    client_test_note,
    index_lists_note,
    pooled_note,
    random_test_note,
    random_validation_note,
    small_validation_note,
)
from fedgen.diagnostics.training_notes import (
    cross_evaluation_notes,
    determinism_note,
    frozen_cache_note,
    metric_direction_note,
    missing_weights_note,
    zero_rate_note,
)
from fedgen.federation import Federation
from fedgen.federation.gossip_notes import gossip_notes
from fedgen.federation.output_trial import output_notes
from fedgen.settings.choice import name_with_wrappers
from fedgen.settings.completion import historical_notes
from fedgen.settings.conflicts import combination_notes
from fedgen.settings.idle import without_effect

Check = Callable[[Federation], str]

GENERAL_CHECKS: tuple[Check, ...] = (
    auto_rule_note,
    unlearning_note,
    undefended_note,
    zero_rate_note,
    client_test_note,
    derived_f_note,
    insufficient_f_note,
    flag_note,
    frozen_cache_note,
    missing_weights_note,
    omniscience_note,
    success_rate_note,
    metric_direction_note,
    idle_filter_note,
    determinism_note,
    small_cohort_note,
    idle_selection_note,
)

TRAINING_SAMPLE_CHECKS: tuple[Check, ...] = (
    index_lists_note,
    pooled_note,
    random_test_note,
    random_validation_note,
    single_class_note,
    missing_training_classes_note,
    missing_test_classes_note,
    small_validation_note,
    large_targets_note,
    transforms_drawn_once_note,
)

DATA_SET_CHECKS: tuple[Check, ...] = (leaked_test_samples_note, duplicate_samples_note, old_reading_note)


def notes(federation: Federation, of_data: bool = True, of_training_samples: bool = True) -> list[str]:
    """Return the notes, with the most urgent first.

    Args:
        federation: The components and the samples of the run.
        of_data: Whether to include the notes on the data set itself, such as on duplicates.
        of_training_samples: Whether to include those that read the training samples, which a cross-silo server lacks.
    """
    experiment = federation.experiment
    urgent_notes = []  # on problems that spoil a run
    checks = GENERAL_CHECKS
    if of_training_samples:
        urgent_notes += _run_checks(federation, (large_features_note,))
    if of_training_samples and not federation.method_traits.own_data:
        urgent_notes += gan_notes(federation)
        checks += TRAINING_SAMPLE_CHECKS
        if of_data:
            checks += DATA_SET_CHECKS
    return [
        *urgent_notes,
        *_notes_on_settings(federation),
        *(federation.dataset.remarks if of_data else ()),
        *(federation.devices.remarks if experiment.virtual_time.trace else ()),
        *gossip_notes(federation),
        *federation.method.notes(),
        *cross_evaluation_notes(federation),
        *function_notes(federation),
        *module_notes(federation),
        *output_notes(experiment.model, federation.learner.model.form),
        *finetuning_notes(experiment.model, federation.learner.model, federation.dataset),
        *_run_checks(federation, checks),
    ]


def _notes_on_settings(federation: Federation) -> list[str]:
    experiment = federation.experiment
    poor_combinations = [WarningNote(note) for note in combination_notes(experiment, federation)]
    missing_epsilon = [
        WarningNote(f"the run has noise, but reports no epsilon because of {reason}")
        for reason in federation.why_no_epsilon
    ]
    renamed_keys = experiment.old.notes()
    only_for_earlier_runs = historical_notes(federation.unresolved.model_dump())
    ignored = without_effect(experiment, refused=False, also=_list_ignored_by_rule(federation))
    return [*poor_combinations, *missing_epsilon, *renamed_keys, *only_for_earlier_runs, *ignored]


def _run_checks(federation: Federation, checks: tuple[Check, ...]) -> list[str]:
    results = [check(federation) for check in checks]
    return [note for note in results if note]


def _list_ignored_by_rule(federation: Federation) -> list[NoEffect]:
    """Return `aggregation.f` as a setting without effect if the rule is not robust."""
    if federation.rule.replaces_sum:  # a subclass of the mean with its own aggregation may use f
        return []
    only_averages = federation.rule.linear or federation.merges_batched
    if not only_averages:
        return []
    aggregation = federation.experiment.aggregation
    rule = name_with_wrappers(aggregation.rule, aggregation.wrappers)
    return [NoEffect(("aggregation.f",), f", as {rule} tolerates no Byzantine client", 'set aggregation.rule = "auto"')]
