"""The Python names that version 0.10 removed, for errors about code that stored runs still name."""

from __future__ import annotations

import re
from collections.abc import Mapping

RENAMED: Mapping[str, Mapping[str, str]] = {
    "fedgen": {"judge": "evaluate_samples"},
    "fedgen.aggregation": {
        "Best": "BestRows",
        "Selection": "BestRows",
        "by_score": "krum_order",
        "centred": "centre_gram",
        "nearest": "count_neighbours",
        "refuse_broken": "check_finite",
        "statistics": "running_statistics",
    },
    "fedgen.attacks": {"Draws": "AttackerDraws"},
    "fedgen.basics": {"Held": "RemoteRef", "Idle": "NoEffect"},
    "fedgen.contracts": {
        "Added": "WeightedSum",
        "Assessment": "Evaluator",
        "BlockFailure": "fedgen.server.pools.pool.BlockFailure",
        "Exam": "EvalData",
        "Exhibit": "ReportItem",
        "Facts": "RunInfo",
        "Generators": "fedgen.generative.sampling.Generators",
        "Intake": "InputReader",
        "Learned": "GeneratorState",
        "Mixed": "MergeResult",
        "Occasion": "ReportContext",
        "Pool": "fedgen.server.pools.pool.Pool",
        "Ready": "StandaloneGenerator",
        "SlabFunction": "ChunkFunction",
        "Spent": "PrivacyCost",
        "View": "AttackContext",
    },
    "fedgen.data": {
        **{name: f"fedgen.contracts.samples.{name}" for name in ("Change", "Making", "Samples")},
        **{name: f"fedgen.contracts.dataset.{name}" for name in ("FAR", "MEASURED_NUMBERS", "Places")},
        "Intake": "InputReader",
        "skewed": "label_skew",
        "twins": "count_duplicates",
    },
    "fedgen.errors": {"Mistakes": "ErrorCollector", "SeveralMistakes": "SeveralErrors"},
    "fedgen.evaluation": {
        "declared": "declared_traits",
        "finished": "finish_metric",
        "finished_each": "finish_metrics",
    },
    "fedgen.exhibits": {"Exhibit": "ReportItem"},
    "fedgen.files": {"located": "locate"},
    "fedgen.geometry": {
        "Augmented": "AugmentedSet",
        "COLUMNS": "BLOCK_COLUMNS",
        "DRAWN_TOGETHER": "NOISE_BATCH_SIZE",
        "MOST_BYTES": "MAX_CACHE_BYTES",
        "Packed": "PackedUpload",
        "Recall": "AugmentationCache",
        "Sums": "SumsUpload",
        "joined": "join_exponents",
        "packed": "pack_triangle",
        "truncated": "truncate_axes",
        "unpacked": "unpack_triangle",
    },
    "fedgen.privacy": {"Leaving": "MechanismContext", "Release": "PrivacyMechanism", "clipped": "clip_rows"},
    "fedgen.registry": {"declared": "declared_class", "imported": "import_object", "searched": "search_folders"},
    "fedgen.rows": {"slab_gram": "chunk_gram", "slab_squares": "chunk_squares"},
    "fedgen.training": {
        "engine_of": "fedgen.federation.trials.engine_choice.engine_of",
        "learner_of": "fedgen.federation.setup.learner_setup.learner_of",
        "opened": "initial_server_state",
        "stepped": "apply_server_optimizer",
        "tried_model": "fedgen.federation.model.model_setup.build_model",
    },
}
"""A package or module -> {removed name in it or below it: the new one}."""

_MISSING_NAME = (
    r"cannot import name '(?P<name>\w+)' from '(?P<module>[\w.]+)'",
    r"module '(?P<module>[\w.]+)' has no attribute '(?P<name>\w+)'",
    r"No module named '(?P<module>[\w.]+)\.(?P<name>\w+)'",
)


def describe_renaming(error: Exception) -> str:
    """Give the new name if an import has failed for lack of a removed one; otherwise return "".

    >>> describe_renaming(ImportError("cannot import name 'Facts' from 'fedgen.contracts.method' (method.py)"))
    'as Facts is now RunInfo'
    """
    for match in filter(None, (re.search(pattern, str(error)) for pattern in _MISSING_NAME)):
        for home, names in RENAMED.items():
            if f"{match['module']}.".startswith(f"{home}.") and match["name"] in names:
                return f"as {match['name']} is now {names[match['name']]}"
    return ""
