"""Leaves the learning rate of a built-in model's regression to the run, which knows the data."""

from collections.abc import Mapping

from fedgen.basics.json_types import Table
from fedgen.files.keys import get
from fedgen.settings.choice import name_of, traits_of
from fedgen.settings.label_kinds import has_threshold, is_robust_loss
from fedgen.settings.predicates import DENSE_MODELS, WITH_LOGITS, Tables, loss_name, may_standardise_targets

FOR_REGRESSION = "regression"
"""The value of `auto_optimizer` and `auto_schedule` that asks for these defaults."""


def derives_rate(tables: Tables) -> bool:
    """Return whether SGD may train a dense built-in model on scaled targets."""
    return get(tables, "model.name", "mlp") in DENSE_MODELS and _has_sgd_on_scaled_targets(tables)


def derives_schedule(tables: Tables) -> bool:
    """Return whether SGD may train a built-in model on scaled targets, under a loss that is linear for large errors."""
    is_built_in = get(tables, "model.name", "mlp") in WITH_LOGITS
    return is_built_in and is_robust_loss(loss_name(tables)) and _has_sgd_on_scaled_targets(tables)


def _has_sgd_on_scaled_targets(tables: Tables) -> bool:
    is_sgd = (name_of(get(tables, "training.optimizer")) or "sgd") == "sgd"
    is_scaled = may_standardise_targets(tables) and (get(tables, "model.weights") or not get(tables, "training.fit"))
    return bool(is_sgd and is_scaled) and getattr(traits_of(get(tables, "training.method", "sgd")), "gradients", False)


def with_regression_defaults(tables: Table) -> Table:
    """Return the tables with `auto_optimizer` or `auto_schedule` for a regression, unless these are written."""
    training = tables.get("training", {})
    optimizer = training.get("optimizer", {}) if isinstance(training, Mapping) else None
    if not isinstance(optimizer, str | Mapping):
        return tables
    model = tables.get("model", {})
    plain = {**tables, "model": {"name": model} if isinstance(model, str) else model}
    plain = {name: table.model_dump() if hasattr(table, "model_dump") else table for name, table in plain.items()}
    defaults = {}
    has_rate = get(plain, "training.optimizer.lr", "auto") != "auto"
    if derives_rate(plain) and not has_rate:
        defaults["auto_optimizer"] = FOR_REGRESSION
    if derives_schedule(plain) and "schedule" not in training and (has_threshold(loss_name(plain)) or not has_rate):
        defaults["auto_schedule"] = FOR_REGRESSION
    return {**tables, "training": {**defaults, **training}} if defaults else tables
