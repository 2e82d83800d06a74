"""Reads the records of a tokenizer by their column names, for a model of transformers or peft.

They become the samples that the data sets `tokenised` and `chat` make, padded on the right:

    task                   x                                       y
    texts                  tokens[t], or [2, t] with their types   as for any other data set
    tags, masked_tokens    the same                                labels[t]
    next_tokens            tokens[t]                               the tokens that follow
    answers                prompt and answer [2, t]                the answer
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import chain, compress
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.amounts import note_unused
from fedgen.basics.arrays import Array
from fedgen.basics.new_data import reads_new_data
from fedgen.basics.notes import Topic
from fedgen.contracts.dataset import Dataset
from fedgen.contracts.outputs import COMPUTE_LOSS_ADVICE, own_loss_recipe
from fedgen.contracts.targets import IGNORED, GivenLabels, TargetKind
from fedgen.contracts.text_model import TextForm, TextModel, TextTask
from fedgen.custom.analysis.data_generators import RandomStates
from fedgen.custom.device_transfer import to_host
from fedgen.custom.records import is_hugging_face_dataset
from fedgen.data.language.token_intake import TokenInputReader
from fedgen.data.language.token_rows import (
    IDS,
    MASK,
    TYPES,
    TokenRow,
    count_trailing,
    integers_in,
    is_token_record,
    marked_texts,
    padded_texts,
    unpadded_row,
)
from fedgen.data.torch_sets.missing_labels import select_samples
from fedgen.data.torch_sets.receiver import RecordUse
from fedgen.data.torch_sets.records import TARGETS, target_of
from fedgen.data.torch_sets.splits import Split, Splits, all_samples, read_examples, with_indexed_sets
from fedgen.data.torch_sets.tag_names import declared_tags
from fedgen.errors import SettingError
from fedgen.lazy_samples import padded_tokens, subset

SELECTIONS = ("completion_mask", "assistant_masks")
"""Columns that are 1 for the tokens that are scored, as TRL and chat templates make them."""

ANSWER_MASK = "decoder_attention_mask"

EXAMPLES = 200
"""The number of records from which the meaning of their labels is recognised."""

COLLATORS = "DataCollatorWithPadding(tokenizer), or DataCollatorForTokenClassification for a label per token"

RECIPE = f'{COMPUTE_LOSS_ADVICE}, as "Other tasks" in docs/howto/pretrained.md shows'


class ConvertedPool(NamedTuple):
    """The samples x[s, ...], their targets, which are y[s, t] for tokens, and their owners, which may be None."""

    x: Tensor
    y: Tensor | list[Array]
    owners: list[object]


@dataclass(frozen=True)
class ConvertedRecords:
    """The `pools` of `splits`, which lack the records that were left out. `tags` are the declared names, if any."""

    splits: Splits
    pools: Sequence[ConvertedPool]
    model: TextModel
    task: TextTask
    tags: tuple[str, ...] = ()
    ignored_label: int | None = None

    def annotate(self, dataset: Dataset) -> Dataset:
        """Complete the data set that was made of the pools."""
        model, task = self.model, self.task
        dataset = replace(dataset, text_form=TextForm(task, model.padding))
        if task == "texts":
            return replace(dataset, intake=TokenInputReader.for_model(model, dataset.x.dim() == 3, lists_tokens=False))
        return replace(
            dataset,
            classes=tuple(map(str, range(max(model.vocabulary_size, len(dataset.classes))))),
            label_names=self.tags,
            given_labels=None if self.ignored_label is None else GivenLabels(ignore_index=self.ignored_label),
        )


def has_token_records(splits: Splits) -> bool:
    return any(map(is_token_record, read_examples(splits.train, 1)))


def label_column(record: Mapping[str, Any]) -> str | None:
    """Return the column of the targets. Beside `labels`, which models take, another one is left over from the texts."""
    return next((key for key in ("labels", *TARGETS) if key in record), None)


def choose_task(record: Mapping[str, Any], model: TextModel, loss_types: Collection[TargetKind]) -> TextTask:
    """Decide by the head of a model object, and otherwise by the loss and the shape of a record's labels."""
    column = label_column(record)
    if model.is_object:
        return model.token_task if model.has_token_head else "texts"
    if column is None or tuple(loss_types) == ("tokens",):
        return model.token_task
    labels, tokens = (np.asarray(to_host(record[key])) for key in (column, IDS))
    is_aligned = labels.size == tokens.size or model.token_task == "answers"
    takes_only_rows = "tokens" not in loss_types and not {"labels", "numbers"}.isdisjoint(loss_types)
    are_tokens = labels.ndim > 0 and labels.dtype.kind in "iu" and is_aligned and not takes_only_rows
    return model.token_task if are_tokens else "texts"


def convert_records(
    name: str, splits: Splits, model: TextModel, use: RecordUse, keep_labelled: Callable[[Splits], Splits]
) -> ConvertedRecords:
    """Read all records. Raises SettingError for those that the model's task cannot use.

    `keep_labelled` leaves out the records whose `ClassLabel` is missing.
    """
    splits = with_indexed_sets(name, splits)
    follows_classes = _learns_declared_classes(read_examples(splits.train, EXAMPLES), model, use)
    splits = keep_labelled(splits) if follows_classes else splits
    roles = {"train": splits.train, "validation": splits.validation, "test": splits.test}
    generators = RandomStates.joined(RandomStates(each) for split in roles.values() for each in split.sets)
    before = generators.state()
    by_role = {role: [_read_all(name, each) for each in split.sets] for role, split in roles.items()}
    records = [record for sets in by_role.values() for record in chain(*sets)]
    places = [
        f"data.dataset {name!r}: record {number:,} of {role!r}"
        for role, sets in by_role.items()
        for number in range(sum(map(len, sets)))
    ]
    if other := next((place for place, each in zip(places, records, strict=True) if not is_token_record(each)), None):
        raise SettingError(f"{other} has no {IDS!r}; tokenise all splits alike")

    converter = _Converter(name, records, places, model, use)
    remarks = converter.check_columns()
    x, y = converter.samples()
    if reads_new_data() and _are_redrawn(splits.train):
        raise SettingError(
            f"data.dataset {name!r} gives other tokens or labels each time that a record is read, as with random "
            f"masks, and fedgen would draw them only once; to draw them in each step, {own_loss_recipe(COLLATORS)}"
        )
    if generators.state() != before:
        remarks += (f"data.dataset {name!r} is read only once, so its random transforms are drawn once per sample",)

    splits = replace(splits, remarks=(*splits.remarks, *remarks))
    tags = declared_tags(name, splits, converter.column, records, y) if converter.task == "tags" else ()
    if not follows_classes:  # plain lists declare none
        lists: dict[str, Any] = {role: replace(split, sets=tuple(by_role[role])) for role, split in roles.items()}
        splits = replace(splits, **lists)

    # A record without a scored label adds nothing to a loss, and has no loss of its own.
    has_scores = converter.task == "texts" and "classes" not in use.loss_types
    is_kept = np.array([has_scores or (labels != IGNORED).any() for labels in y])
    is_test = np.arange(len(y)) >= len(y) - splits.test.size
    owners = [record.get("client") for record in records]
    pools = []
    for chosen in (is_kept & ~is_test, is_kept & is_test)[: 2 if splits.test.sets else 1]:
        targets = [*compress(y, chosen)]
        padded = targets if converter.task == "texts" else padded_tokens([targets], [IGNORED], x.shape[-1])
        pools.append(ConvertedPool(subset(x, torch.from_numpy(chosen)), padded, [*compress(owners, chosen)]))
    if not is_kept.all():
        splits = _with_records(name, splits, is_kept)
    return ConvertedRecords(splits, pools, model, converter.task, tags, converter.ignored_label)


def _are_redrawn(split: Split) -> bool:
    """Return whether a second reading of some records gives other tokens or labels."""

    def read(data: Any) -> list[str]:
        places = np.linspace(0, len(data) - 1, min(EXAMPLES, len(data)), dtype=int).tolist()
        records = [to_host(data[place]) for place in places]
        return [str(np.asarray(each.get(key)).tolist()) for each in records for key in (IDS, MASK, label_column(each))]

    computed = [data for data in split.sets if not isinstance(data, list | tuple)]
    with RandomStates(computed).borrow():
        return any(read(data) != read(data) for data in computed)


def _learns_declared_classes(examples: Sequence[Any], model: TextModel, use: RecordUse) -> bool:
    """Return whether the targets are those of the column in which a data set declares classes, or a copy of them."""
    first = examples[0]
    column, declaring = label_column(first), next((key for key in TARGETS if key in first), None)
    if choose_task(first, model, use.loss_types) != "texts":
        return False
    return column == declaring or all(np.array_equal(each[column], each[declaring]) for each in map(to_host, examples))


def _read_all(name: str, data: Any) -> list[Any]:
    """Iterating is several times as fast as indexing for Hugging Face, but would bypass a subclass's own indexing."""
    is_plain_table = is_hugging_face_dataset(data) and type(data).__module__.startswith("datasets.")
    is_iterated = is_plain_table and data.format["type"] != "custom"  # a transform may pad its whole batch
    return [*data] if is_iterated else [*map(to_host, all_samples(name, data))]


def _with_records(name: str, splits: Splits, is_kept: Array) -> Splits:
    """Leave out the other records of all splits, with a warning."""
    kept: dict[str, Any] = {}
    rest = is_kept
    for role, split in (("train", splits.train), ("validation", splits.validation), ("test", splits.test)):
        *masks, rest = np.split(rest, np.cumsum([*map(len, split.sets)], dtype=int))
        if split.sets and not (all if role == "train" else any)(mask.any() for mask in masks):
            raise SettingError(
                f"data.dataset {name!r}: a data set of {role!r} has no label that is scored; check its labels and "
                "masks, and that truncation leaves a part of the answers"
            )
        kept[role] = Split(tuple(map(select_samples, split.sets, masks, strict=False)), split.clients)
    warning = Topic.UNUSED_DATA.warning(
        f"data.dataset {name!r}: {(~is_kept).sum():,} of {len(is_kept):,} records have no label that is scored, and "
        "are left out; if truncation has cut off their answers, allow more tokens"
    )
    of_training = is_kept[: len(is_kept) - splits.test.size]
    is_left = splits.is_labelled.copy() if len(splits.is_labelled) else np.ones_like(of_training)
    is_left[np.flatnonzero(is_left)] = of_training
    return replace(splits, **kept, remarks=(*splits.remarks, warning), is_labelled=is_left)


@dataclass(frozen=True)
class _Converter:
    """Converts the `records` of all splits together. `places` name them in errors."""

    name: str
    records: Sequence[Mapping[str, Any]]
    places: Sequence[str]
    model: TextModel
    use: RecordUse

    @cached_property
    def task(self) -> TextTask:
        return choose_task(self.records[0], self.model, self.use.loss_types)

    @cached_property
    def column(self) -> str | None:
        """The column of the labels. A language model ignores one that has the class of a text."""
        column = label_column(self.records[0])
        is_class = column is not None and np.ndim(self.records[0][column]) == 0
        return None if is_class and self.task == "next_tokens" else column

    @cached_property
    def rows(self) -> list[TokenRow]:
        padding = None if self.task == "next_tokens" else self.model.padding
        return [
            unpadded_row(record, place, padding, self.model.padding_ends_texts)
            for record, place in zip(self.records, self.places, strict=True)
        ]

    @cached_property
    def has_types(self) -> bool:
        """Whether the records have token types that make a difference to the model."""
        types = [row.types for row in self.rows if row.types is not None]
        return TYPES in self.model.arguments and any(each.any() or not self.model.has_token_types for each in types)

    def check_columns(self) -> tuple[str, ...]:
        """Refuse what the model would get in transformers, but not here. Return a note on the other unused columns."""
        used = {IDS, MASK, "client", self.column}
        if self.task not in ("next_tokens", "answers") or not self.has_types:
            used.add(TYPES)
        if self.task != "texts":
            used.update([ANSWER_MASK] if self.task == "answers" else SELECTIONS)
        unused = [key for key in dict.fromkeys(chain.from_iterable(self.records)) if key not in used]
        if lost := [key for key in unused if key in self.model.arguments and key != "labels"]:
            raise SettingError(
                f"data.dataset {self.name!r}: the model takes the column {lost[0]!r}, and fedgen passes only tokens, "
                f"their mask and labels; remove the column, or {RECIPE}"
            )
        if self.column is None and self.task != "next_tokens":
            raise SettingError(
                f"data.dataset {self.name!r} has records without labels, from which only a causal model learns (their "
                f"columns are {', '.join(map(repr, self.records[0]))}); add a column 'labels', or for a collator that "
                f"masks tokens and for other tasks, {RECIPE}"
            )
        return note_unused(f"data.dataset {self.name!r}", "columns", unused)

    def samples(self) -> tuple[Tensor, list[Array]]:
        """Return x[s, ...] and the targets of each record, without padding."""
        texts, padding = [row.ids for row in self.rows], self.model.padding
        if self.task != "next_tokens" and not all(map(len, texts)):
            raise SettingError(f"{self.places[[*map(len, texts)].index(0)]} has only padding; leave it out")
        if self.task == "answers":
            answers = self._answers()
            width = max(map(len, (*texts, *answers)))
            inputs = [np.where(answer == IGNORED, padding, answer) for answer in answers]
            return padded_tokens([marked_texts(texts, padding), inputs], [padding, padding], width), answers
        if self.task == "next_tokens":
            texts, labels = self._next_tokens(texts)
            return padded_texts(texts, max(1, *map(len, texts)), padding), labels

        # A causal classifier reads its last token other than padding, so what follows that one makes no difference.
        texts = texts if self.task == "texts" and self.model.is_causal else marked_texts(texts, padding)
        x = padded_texts(texts, max(map(len, texts)), padding, self.rows if self.has_types else ())
        if self.task == "texts":
            return x, [self._target(record, place) for record, place in zip(self.records, self.places, strict=True)]
        return x, [*map(_select, self._labels, self._selections(), strict=False)]

    def _target(self, record: Mapping[str, Any], place: str) -> Array:
        if record.get(str(self.column)) is None:
            raise SettingError(f"{place} has no {self.column!r}; label it, or leave it out")
        return target_of(self.name, record[str(self.column)])

    @cached_property
    def _given_labels(self) -> list[Array]:
        """The labels of each record with their padding, or its tokens if it has none."""
        return [
            integers_in(record, self.column or IDS, place, None if self.task == "answers" else len(row.is_text))
            for record, place, row in zip(self.records, self.places, self.rows, strict=True)
        ]

    @cached_property
    def ignored_label(self) -> int | None:
        """The label that the user's loss and loop know in place of IGNORED, if it is another one."""
        if self.task == "texts":
            return None
        negative = {int(labels.min(initial=0)) for labels in self._given_labels} - {0}
        label = self.use.ignored_label if self.use.ignored_label is not None else max(negative, default=None)
        return None if label == IGNORED else label

    def _mark_ignored(self, labels: Array) -> Array:
        return np.where((labels < 0) | (labels == self.ignored_label), IGNORED, labels)

    @cached_property
    def _labels(self) -> list[Array]:
        return [
            self._mark_ignored(labels[row.is_text]) for labels, row in zip(self._given_labels, self.rows, strict=True)
        ]

    def _selections(self) -> list[Array]:
        """Return bool[t] for each text, which of its tokens may be scored."""
        selections = [np.ones(len(row.ids), np.bool_) for row in self.rows]
        for record, place, row, selection in zip(self.records, self.places, self.rows, selections, strict=True):
            for column in SELECTIONS:
                if record.get(column) is not None:
                    selection &= integers_in(record, column, place, len(row.is_text))[row.is_text] != 0
        return selections

    def _next_tokens(self, texts: list[Array]) -> tuple[list[Array], list[Array]]:
        """Return the inputs of a causal model, and the label of each of their positions."""
        selections = self._selections()
        labels = [*map(_select, self._labels, selections, strict=False)]
        if all(map(_are_own_tokens, texts, labels, strict=False)):
            return [text[:-1] for text in texts], [each[1:] for each in labels]
        of_next_tokens = [np.append(selection[1:], selection[-1:]) for selection in selections]
        shifted = [*map(_select, self._labels, of_next_tokens, strict=False)]
        are_next = [*map(_are_next_tokens, texts, shifted, strict=False)]
        if all(are_next):
            return texts, shifted
        if self.use.has_default_loss:
            place = self.places[
                max(are_next.index(False), [*map(_are_own_tokens, texts, labels, strict=False)].index(False))
            ]
            raise SettingError(
                f"{place} shows that the labels are neither all the {IDS!r} nor all the tokens that follow them; make "
                f"them equal to the {IDS!r}, with {IGNORED} where they do not count, or to score each label at its own "
                'position, set model.loss = "token_cross_entropy"'
            )
        return texts, labels

    def _answers(self) -> list[Array]:
        """Return the labels of an encoder-decoder model without their padding, for which they mostly have no mask."""
        is_padded_on_left = any(not row.is_text[0] for row in self.rows)
        answers = []
        for record, place, labels in zip(self.records, self.places, self._given_labels, strict=True):
            if record.get(ANSWER_MASK) is not None:
                answers.append(self._mark_ignored(labels[integers_in(record, ANSWER_MASK, place, len(labels)) != 0]))
                continue
            filled = np.where(labels < 0, self.model.padding, labels)
            start = count_trailing(filled[::-1], self.model.padding) if is_padded_on_left else 0
            end = len(labels) - count_trailing(filled, self.model.padding) + self.model.padding_ends_texts
            answers.append(self._mark_ignored(labels[start:end]))
        return answers


def _select(labels: Array, selection: Array) -> Array:
    return np.where(selection, labels, IGNORED)


def _are_own_tokens(tokens: Array, labels: Array) -> bool:
    return bool(((labels == tokens) | (labels == IGNORED)).all())


def _are_next_tokens(tokens: Array, labels: Array) -> bool:
    """The last label may be a token that the row has lost by the shift, and padding without a mask may follow it."""
    end = len(tokens) - count_trailing(tokens, tokens[-1]) if len(tokens) else 0
    places = np.flatnonzero(labels[:end][:-1] != IGNORED)
    return bool((labels[places] == tokens[places + 1]).all())
