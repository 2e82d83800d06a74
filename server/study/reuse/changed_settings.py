"""Finds the settings that the user has changed since a study began."""

from collections.abc import Mapping

from fedgen.migrations import apply_history
from fedgen.migrations.identity import decisive_settings
from fedgen.migrations.retired import without_retired
from fedgen.server.compare.differences import as_hashable, changed_settings, result_affecting_settings
from fedgen.server.compare.requested_settings import SCALING_KEYS
from fedgen.server.study.reuse.stored_settings import nest_settings
from fedgen.settings.experiment import Experiment
from fedgen.settings.text_encoding import without_encoding


def changed_common_settings(stored: Mapping[str, object], experiment: Experiment) -> dict[str, tuple[object, object]]:
    """Compare the `stored` settings of a study with its first run. Return {dotted key: (stored value, new value)}.

    Differences that come only from a new version of fedgen are left out.
    """
    old_tables = apply_history.with_equivalent_defaults(without_retired(without_encoding(nest_settings(stored))))
    new_tables = apply_history.with_equivalent_defaults(without_encoding(experiment.model_dump(mode="json")))
    unknown_to_old_version = apply_history.absent_settings(old_tables)

    # Both sides as this version writes them, and as the study's version did.
    old = result_affecting_settings(apply_history.complete(old_tables))
    new = result_affecting_settings(new_tables)
    old_as_stored = result_affecting_settings(old_tables)
    new_as_stored = result_affecting_settings(apply_history.without_earlier_values(new_tables, unknown_to_old_version))

    hashed_settings = result_affecting_settings(decisive_settings(experiment.model_dump()))
    dependent_defaults = apply_history.defaults_that_follow(old_tables, new_tables)
    if experiment.training.compute_loss:  # for which these defaults meant false in version 0.10
        dependent_defaults |= {key for key in SCALING_KEYS if (old.get(key), new.get(key)) == ("default", False)}
    changes = {}
    for key in changed_settings(old, new):
        is_new_and_without_effect = key not in stored and key not in hashed_settings
        is_equal_as_stored = as_hashable(old_as_stored.get(key)) == as_hashable(new_as_stored.get(key))
        if not (is_new_and_without_effect or is_equal_as_stored or key in dependent_defaults):
            changes[key] = (old.get(key), new.get(key))
    return changes
