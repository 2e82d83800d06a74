"""Finds the rare categories that an export would name. A run has them if it keeps them, or inherits its features."""

import warnings
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch

from fedgen.basics.amounts import quote_names
from fedgen.contracts.dataset import Dataset
from fedgen.data.dataset import Source
from fedgen.data.embedded.encoded import Encoded
from fedgen.errors import SettingError
from fedgen.federation.data.reading import build_source
from fedgen.files.categories import MIN_CATEGORY_ROWS
from fedgen.files.keys import get
from fedgen.files.table import matching_name
from fedgen.server.run.loop_choice import deployment_of
from fedgen.server.run.resuming.run_record import Recorded
from fedgen.server.store.file_names import COLUMNS, PREPARATION
from fedgen.server.store.stored_run import StoredRun
from fedgen.settings.experiment import data_folder_of


def check_rare_categories(run: Path, are_accepted: bool) -> dict[str, Any]:
    """Warn if the features of a run have rare categories, and return its columns.json without them.

    A run with sites has not chosen to keep them, so its export raises SettingError instead.
    """
    stored = StoredRun(run)
    schema = dict(stored.contents(COLUMNS))
    if are_accepted:
        return schema
    experiment = Recorded.read(run).experiment({})
    deployment_of(experiment).check_export(run, experiment)
    named = _inferred_categories(stored)
    if not named:
        return schema
    source = build_source(experiment)
    table: Any = source.inner() if isinstance(source, Encoded) else source
    categorical, keep = ({matching_name(name, named) for name in names} for names in (table.categorical, table.keep))
    kept = categorical & keep if table.rules.keeps_named_categories else set()
    if table.rules.merges_rare_categories and experiment.model.weights is None:
        named = {name: categories for name, categories in named.items() if name in kept}
    if not named:
        return schema

    frequent = _frequent_categories(table, data_folder_of(experiment))
    rare = [name for name, categories in named.items() if not categories <= (frequent or {}).get(name, set())]
    if rare:
        unwanted = "such columns in data.dataset.keep" if kept & {*rare} else "model.weights and data.dataset.reading"
        warnings.warn(
            f"the export {'may name' if frequent is None else 'names'} rare categories of {quote_names(rare)}, which "
            f"fewer than {MIN_CATEGORY_ROWS} rows have and which can identify individuals; before you share it, train "
            f"in a new run without {unwanted}, which merges them",
            stacklevel=2,
        )
    columns = {column["name"]: column for column in schema.get("columns", ())}
    columns |= {
        name: {"name": name, "categories": sorted(named[name] & (frequent or {}).get(name, set()))} for name in rare
    }
    return {**schema, "columns": [*columns.values()]}


def _inferred_categories(stored: StoredRun) -> dict[str, set[str]]:
    """Return {feature column: its categories that cells have given} for a table without a schema file."""
    dataset = stored.setting("data", "dataset")
    table = dataset.get("dataset", dataset) if isinstance(dataset, Mapping) else None
    if not isinstance(table, Mapping) or table.get("name") != "table" or table.get("schema"):
        return {}
    reader = get(stored.contents(PREPARATION), "intake", {})
    reader = reader.get("inner", reader)
    features = [column for column in stored.contents(COLUMNS).get("columns", ()) if column["role"] == "feature"]
    no_values = {"", "other", *table.get("empty", ())}
    return {
        column["name"]: {name for name in column["categories"] if name.lower() not in no_values}
        for column in features or reader.get("columns", ())
        if column.get("kind") == "category"
    }


def _frequent_categories(table: Source, folder: Path) -> dict[str, set[str]] | None:
    """Read the table again, and return {column: its categories that are not rare}; None if they cannot be counted."""
    try:
        dataset = table.load(folder)
    except SettingError, OSError:
        return None
    if dataset.schema is None:
        return None
    frequent: dict[str, set[str]] = {}
    for (column, name), rows in category_rows(dataset, torch.cat([dataset.x[:], dataset.test_x[:]])).items():
        if rows >= MIN_CATEGORY_ROWS:
            frequent.setdefault(column, set()).add(name)
    return frequent


def category_rows(dataset: Dataset, x: torch.Tensor) -> Counter[tuple[str, str]]:
    """Return {(feature column, category): its rows} among the samples x[s, d] of a table."""
    rows = ((dataset.scaling.restored(x) if dataset.scaling else x) > 0.5).sum(0).tolist()
    columns = dataset.schema.columns if dataset.schema else ()
    return Counter(
        {
            (column.name, name): rows[index]
            for column in columns
            if column.role == "feature" and column.kind == "category"
            for index, name in enumerate(column.categories, column.first)
        }
    )
