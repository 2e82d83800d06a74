"""The loss, the metrics and the partition that suit the records of a tokenizer."""

import json
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any

import numpy as np

from fedgen import registry
from fedgen.basics.arrays import Array
from fedgen.basics.json_types import Table
from fedgen.contracts.targets import KINDS
from fedgen.contracts.text_model import TextModel
from fedgen.custom.device_transfer import to_host
from fedgen.custom.objects import is_module, lookup
from fedgen.custom.origin import names_custom_code
from fedgen.data.language.token_rows import is_token_record
from fedgen.data.torch_sets.token_records import EXAMPLES, choose_task, label_column
from fedgen.evaluation.measure import declared_traits
from fedgen.federation.data.text_model import describe_text_model
from fedgen.settings.choice import LANGUAGE_METRICS
from fedgen.settings.sections import ModelSection

TOKEN_LOSS = "token_mean_cross_entropy"


def record_defaults(section: ModelSection, read_examples: Callable[[int], Sequence[Any]]) -> Table | None:
    """Return the defaults of [model] for targets that a partition by class cannot divide; None for all other data.

    A written loss keeps the general metric if that suits it, as accuracy suits tokens.
    """
    first = next(iter(read_examples(1)), None)
    if first is None or not is_token_record(first) or (model := _describe(section)) is None:
        return None
    has_loss = "loss" in section.model_fields_set
    loss_types = declared_traits(registry.find("loss", section.loss_name)).target_types if has_loss else KINDS
    task = choose_task(first, model, loss_types)
    if task != "texts":
        has_tags = task == "tags" and not any(_is_masked(record, model) for record in read_examples(EXAMPLES))
        return {} if has_loss else {"loss": TOKEN_LOSS, "metrics": ("accuracy", "f1") if has_tags else LANGUAGE_METRICS}

    column = label_column(first)
    if column is None or np.asarray(to_host(first[column])).dtype.kind not in "iuf":
        return None
    labels = [np.asarray(to_host(record[column])) for record in read_examples(EXAMPLES)]
    defaults = _for_labels_of_texts(labels, model)
    if defaults is None or not has_loss:
        return defaults
    is_multi_label = defaults["loss"] == section.loss_name == "binary_cross_entropy"
    return defaults if is_multi_label else None  # a written loss of regression has the general defaults of one


def _for_labels_of_texts(labels: Sequence[Array], model: TextModel) -> Table | None:
    """Choose like transformers, with two exceptions.

    Floats of 0 and 1 are classes unless the head is made for a score, and rows with values beyond 0 and 1 are scores.
    """
    are_binary = all(np.isin(each, (0, 1)).all() for each in labels)
    are_floats = any(each.dtype.kind == "f" for each in labels)
    has_score_head = model.problem_type == "regression" or len(model.labels) == 1
    if are_floats and (has_score_head or not are_binary):
        if not has_score_head and all(each.size > 1 and ((each >= 0) & (each <= 1)).all() for each in labels):
            return {"loss": "torch.nn:BCEWithLogitsLoss", "metrics": ()}  # the built-in one takes only 0 and 1
        return {"loss": "mean_squared_error", "metrics": ("r_squared",)}
    if all(each.size == 1 for each in labels) or model.problem_type == "single_label_classification":
        return None
    if are_binary and len({each.shape for each in labels}) == 1:
        return {"loss": "binary_cross_entropy", "metrics": ("label_f1",)}
    return {"loss": TOKEN_LOSS}  # with which the reader says that these labels do not match their tokens


def _is_masked(record: Any, model: TextModel) -> bool:
    return not model.has_token_head and model.mask_token in np.asarray(to_host(record["input_ids"]))


def _describe(section: ModelSection) -> TextModel | None:
    held = lookup(section.name)
    if not names_custom_code(section.name) or (held and is_module(held.value)):
        return describe_text_model(section)
    return _describe_result(registry.find("model", section.name), json.dumps({"name": section.name, **section.params}))


@lru_cache(maxsize=8)
def _describe_result(function: object, table: str) -> TextModel | None:
    """Call a function that loads a model only once for all experiments of a sweep."""
    return describe_text_model(ModelSection.model_validate(json.loads(table)))
