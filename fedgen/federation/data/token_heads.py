"""Decides what a model of transformers predicts if the data have a target for each token: tags, or tokens."""

from collections.abc import Callable
from dataclasses import replace

import torch

from fedgen.basics.notes import Topic
from fedgen.contracts.dataset import Dataset
from fedgen.contracts.targets import IGNORED, GivenLabels
from fedgen.contracts.text_model import TextModel
from fedgen.data.language.token_intake import TokenInputReader
from fedgen.data.start_run import earlier_preparation
from fedgen.errors import SettingError
from fedgen.lazy_samples import map_chunks, map_tokens, token_range
from fedgen.settings.sections import ModelSection

SAMPLES = 64
"""The number of samples from which the task is recognised."""


def predicts_next_token(dataset: Dataset) -> bool:
    """Return whether each target is the next input. If it is a tag instead, the model may read the whole text."""
    if dataset.kind != "tokens" or dataset.x.is_floating_point() or dataset.x.shape != dataset.y.shape:
        return False
    next_inputs = dataset.x[:SAMPLES][:, 1:]
    targets = dataset.y[:SAMPLES, :-1]
    is_scored = targets != IGNORED
    # The last target of a padded sample is not among its inputs.
    is_comparable = is_scored & (dataset.y[:SAMPLES, 1:] != IGNORED)
    is_next_input = (next_inputs == targets)[is_comparable]
    are_targets_shifted_inputs = len(is_next_input) > 0 and bool(is_next_input.all())
    return dataset.has_answers or are_targets_shifted_inputs


def with_token_head(
    section: ModelSection, dataset: Dataset, describe_model: Callable[[], TextModel | None], ignored_label: int | None
) -> Dataset:
    """Return the data set with the task and the names of tags, if the model is an encoder or a tagger."""
    if dataset.kind != "tokens" or dataset.x.is_floating_point() or dataset.has_answers or predicts_next_token(dataset):
        return dataset
    model = describe_model()
    if model is None or model.token_task != "tags":
        return dataset
    keep_head = section.params.get("keep_head")
    if model.has_token_head:
        if keep_head == "saved":  # its outputs stand for the tags by their numbers
            dataset = replace(dataset, label_names=())
        return _with_tags(section, dataset, model, ignored_label, keeps_head=model.is_object or keep_head == "saved")

    # The model is an encoder by name, which can get either head.
    if keep_head or model.is_object:
        return replace(dataset, text_form=replace(dataset.text_form, task=None))
    scored_inputs = map_chunks(lambda x, y: x.flatten(1)[:, : x.shape[-1]][y != IGNORED], dataset.x, dataset.y)
    if model.mask_token is not None and 2 * int((scored_inputs == model.mask_token).sum()) > len(scored_inputs):
        return replace(dataset, text_form=replace(dataset.text_form, task="masked_tokens"))
    if dataset.text_form.task and torch.equal(scored_inputs, map_chunks(lambda y: y[y != IGNORED], dataset.y)):
        raise SettingError(
            f"model.name {section.name!r} is an encoder, and would only copy labels that equal its input_ids; mask the "
            'tokens that it is to predict, or choose a causal language model, such as "distilbert/distilgpt2"'
        )
    if _has_language_head(section.weights):
        warning = Topic.HEAD.warning(
            f"model.weights = {section.weights!r} has the head of a language model, which stays; to get a head for the "
            "tags, export that run, and name the export as model.name"
        )
        return replace(dataset, text_form=replace(dataset.text_form, task=None), remarks=(*dataset.remarks, warning))
    return _with_tags(section, dataset, model, ignored_label, keeps_head=False)


def _has_language_head(weights: str | None) -> bool:
    """Return whether the weights are those of an encoder that was trained on tokens without a head for tags."""
    earlier = earlier_preparation(weights)
    return earlier is not None and earlier.targets.kind == "tokens" and earlier.targets.text_form.task is None


def _with_tags(
    section: ModelSection, dataset: Dataset, model: TextModel, ignored_label: int | None, keeps_head: bool
) -> Dataset:
    """Tags keep their numbers. They have the names that the data declare, or else those of a head that stays."""
    labels, given = [dataset.y, dataset.test_y], dataset.given_labels
    if ignored_label == token_range(*labels)[1]:  # such as 255, which needs no output
        labels = [map_tokens(lambda tags: tags.masked_fill(tags == ignored_label, IGNORED), each) for each in labels]
        given = GivenLabels(ignore_index=ignored_label)
    count = max(2, 1 + token_range(*labels)[1])
    if keeps_head and count > len(model.labels) and dataset.text_form.task:
        raise SettingError(
            f"model.name {section.name!r} has outputs for {len(model.labels)} tags, and the data have the tag "
            f"{count - 1}; load it with num_labels={count}, or more"
        )
    of_head = model.labels if keeps_head or count == len(model.labels) else ()
    names = dataset.label_names or of_head
    return replace(
        dataset,
        y=labels[0],
        test_y=labels[1],
        given_labels=given,
        classes=(*names, *map(str, range(len(names), count))),
        has_declared_order=bool(dataset.label_names),
        text_form=replace(dataset.text_form, task="tags"),
        intake=TokenInputReader.for_model(model, has_types=dataset.x.dim() == 3, lists_tokens=True),
    )
