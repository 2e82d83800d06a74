"""The preprocessing of inputs and the decoding of outputs that `preparation.json` stores."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from importlib import import_module
from math import prod
from pathlib import Path
from typing import Any, cast, get_args

import numpy as np
import torch
from torch import Tensor, nn

from fedgen import registry
from fedgen.basics.json_types import Json
from fedgen.basics.scaling import Scaling, Scalings
from fedgen.contracts.dataset import Dataset
from fedgen.contracts.intake import InputReader, RawSamples
from fedgen.contracts.outputs import Scale, form_of
from fedgen.contracts.table import TableSchema
from fedgen.contracts.targets import GivenLabels, Targets
from fedgen.contracts.text_model import TextForm
from fedgen.data.class_labels import MISSING_LABEL, as_agreed, warn_of_missing_labels
from fedgen.data.intake import SKIP, ArrayInputReader
from fedgen.data.vision.image_decoding import ImageInputReader
from fedgen.errors import ErrorCollector, SettingError, suggest
from fedgen.files.categories import answers, parse_yes_no, reading
from fedgen.files.parquet import class_names_in
from fedgen.files.table import NAMELESS, number, place_of
from fedgen.lazy_samples import SMALL_BYTES

PLACES = {
    "table": registry.PLUGINS["table_intake"],
    "pictures": "fedgen.data.vision.image_decoding:ImageInputReader",
    "embedded texts": "fedgen.data.language.texts:Embedded",
    "tokens of texts": "fedgen.data.language.texts:Tokens",
    "sentence pairs": "fedgen.data.language.text_pairs:TokenPairs",
    "tokens of a tokenizer": "fedgen.data.language.token_intake:TokenInputReader",
    "prompts": "fedgen.data.language.prompts:Prompts",
    "arrays": "fedgen.data.intake:ArrayInputReader",
    "encoded samples": "fedgen.data.embedded.embeddings:EncodedInputReader",
}
"""The module and class of each intake, so that a run imports only the one that it needs."""

SAMPLES_FOR_IMAGES = 1_000
"""The number of samples that are inspected to decide whether they are images."""


def read_intake(record: Mapping[str, Any]) -> InputReader:
    """Rebuild an intake from JSON. Raises KeyError, TypeError or ValueError if the record is damaged."""
    module, _, name = PLACES[record["kind"]].partition(":")
    kind: type[InputReader] = getattr(import_module(module), name)
    return kind.of({name: value for name, value in record.items() if name != "kind"})


def intake_of(dataset: Dataset) -> InputReader:
    """Return a data set's intake. The default reads images for image-shaped samples in 0 .. 1, and else arrays.

    The test samples decide, as a private export must not reveal whether one training sample leaves that range.
    """
    shape = dataset.input_shape
    if dataset.intake is not None:
        return dataset.intake
    if len(shape) == 3 and shape[0] in (1, 3) and dataset.x.is_floating_point():
        x = dataset.test_x[: max(2, min(SAMPLES_FOR_IMAGES, SMALL_BYTES // (4 * prod(shape))))]
        x = x if dataset.scaling is None else dataset.scaling.restored(x)
        if float(x.min()) > -1e-3 and float(x.max()) < 1 + 1e-3:
            return ImageInputReader((shape[0], shape[1], shape[2]))
    return ArrayInputReader(shape, whole_numbers=not dataset.x.is_floating_point())


FORMAT = 1
"""The version of the file format. Later versions are refused."""

DTYPES = {"float32": torch.float32, "int64": torch.int64, "uint8": torch.uint8}


@dataclass(frozen=True)
class Preparation:
    """The preprocessing of a model's inputs and the meaning of its outputs.

    `shape` and `dtype` describe one sample as the model sees it, and `answer` is the shape of one target. For a table,
    `target` and `unit` name the predicted column and its unit. With `unit_norm`, each sample is divided by its L2 norm
    after the scaling. `output_kind` is the resolved `model.output_kind`, and `given_y` and `target_scaling` are those
    of `Dataset`; the module itself applies the latter. Neither scaling includes the `model_scaling`, which is folded
    into the saved weights. With `has_soft_labels`, the targets are numbers from 0 to 1, and the outputs their logits.
    It follows from the loss, and is not stored.
    """

    intake: InputReader
    shape: tuple[int, ...]
    dtype: torch.dtype
    scaling: Scaling | None
    targets: Targets
    answer: tuple[int, ...] = ()
    target: str = ""
    unit: str = ""
    unit_norm: bool = False
    output_kind: str = "legacy"
    given_y: tuple[str, tuple[int, ...]] | None = None
    target_scaling: Scaling | None = None
    model_scaling: Scalings = field(default_factory=Scalings)
    has_soft_labels: bool = False

    @classmethod
    def of(cls, dataset: Dataset) -> Preparation:
        """Derive the preparation from the data set that an experiment trains on."""
        columns = dataset.schema.columns if dataset.schema else ()
        target = next((column for column in columns if column.role == "target"), None)
        given = dataset.given_y if dataset.is_converted else None
        return cls(
            intake_of(dataset),
            dataset.input_shape,
            dataset.x.dtype,
            dataset.outer_scaling.inputs,
            dataset.targets,
            tuple(dataset.y.shape[1:]),
            target.name if target else dataset.intake.target if dataset.intake else "",
            target.unit if target else "",
            given_y=None if given is None else (str(given.dtype).removeprefix("torch."), tuple(given.shape)),
            target_scaling=dataset.outer_scaling.targets,
            model_scaling=dataset.model_scaling,
        )

    def ready(self, raw: RawSamples) -> Tensor:
        """Return the model's input x[s, ...]. Raises SettingError if the shape differs from that in training."""
        x = torch.from_numpy(np.array(raw.x))
        takes_any_length = self.targets.text_form.task is not None
        if tuple(x.shape[1:]) != self.shape and not takes_any_length:
            raise SettingError(f"samples are {[*x.shape[1:]]}, and the model takes {[*self.shape]}")
        if self.dtype == torch.uint8 and bool((x != x.to(self.dtype)).any()):
            raise SettingError(f"samples run from {int(x.min())} to {int(x.max())}, and the model takes 0 to 255")
        if self.scaling is None:
            return self.normalise(x.to(self.dtype))
        return self.normalise(self.scaling.scaled(x.to(self.scaling.mean.dtype)))

    def with_named_labels(self, raw: RawSamples, path: Path) -> RawSamples:
        """Name the true labels of a Parquet file's `ClassLabel`, if the model's predictions are such names."""
        names = class_names_in(path, self.target) if self.target in raw.beside else []
        if {*names}.isdisjoint(self.targets.names):
            return raw
        labels = as_agreed(_cells(self.target, raw.beside, path), names, agreed=names)
        return replace(raw, beside={**raw.beside, self.target: labels})

    def normalise(self, x: Tensor) -> Tensor:
        """Apply the last step of the preprocessing to scaled samples x[s, ...]."""
        return nn.functional.normalize(x.flatten(1)).view(x.shape) if self.unit_norm else x

    def with_wrappers(self, wrappers: Iterable[Mapping[str, Any]]) -> Preparation:
        """Add the preprocessing that the tables of `training.wrappers` apply in training and evaluation."""
        return replace(self, unit_norm=has_unit_norm(wrappers))

    def logits(self, outputs: Tensor) -> Tensor | None:
        """Convert outputs[s, ...] as `OutputForm.logits` does; None if their shape does not fit the targets."""
        if outputs[0].numel() == self.targets.outputs and self.output_kind == "legacy":
            return outputs
        scale = cast(Scale, self.output_kind if self.output_kind in get_args(Scale) else "logits")
        form = form_of(self.targets, outputs.shape[1:], torch.Size(self.answer), scale)
        if form is None or self.output_kind == "legacy":
            return None
        count = outputs[0].numel() if self.targets.kind == "numbers" else form.logits(outputs[:1]).shape[-1]
        has_more = (self.targets.kind == "classes" or self.targets.are_tags) and count > self.targets.outputs
        return form.logits(outputs) if count == self.targets.outputs or has_more else None

    def output_names(self, count: int) -> tuple[str, ...]:
        """Name so many outputs. A user's module may have more of them than the data have classes."""
        names = self.targets.names
        prefix = "" if names == tuple(map(str, range(len(names)))) else "output "
        return (*names, *(f"{prefix}{number}" for number in range(len(names), count)))

    @property
    def outer_scaling(self) -> Scalings:
        """The scaling that the saved model's weights lack."""
        return Scalings(self.scaling, self.target_scaling)

    @property
    def example_data(self) -> Dataset:
        """Two samples of zeros with the same form, from which the model of an experiment can be made."""
        x = torch.zeros(2, *self.shape, dtype=self.dtype)
        y = torch.zeros(2, *self.answer, dtype=torch.int64)  # which `Dataset` casts to the dtype of the kind
        given = self.given_y and torch.zeros(self.given_y[1], dtype=DTYPES[self.given_y[0]])
        names, kind = self.targets.names, self.targets.kind
        return Dataset(
            "new samples",
            x,
            y,
            x,
            y,
            names,
            kind=kind,
            scaling=self.model_scaling.after(self.outer_scaling).inputs,
            shift=self.scaling if self.model_scaling.inputs else None,
            given_y=given,
            given_labels=self.targets.given,
            has_declared_order=self.targets.has_declared_order,
            text_form=self.targets.text_form,
            target_scaling=self.target_scaling or self.model_scaling.targets,
            model_scaling=self.model_scaling,
        )

    def record(self) -> dict[str, Json]:
        labels = self.targets.given
        return {
            "format": FORMAT,
            "intake": {"kind": self.intake.name, **self.intake.record()},
            "shape": [*self.shape],
            "dtype": str(self.dtype).removeprefix("torch."),
            "scaling": self.scaling.record() if self.scaling else None,
            "targets": {
                "kind": self.targets.kind,
                "outputs": self.targets.outputs,
                "names": [*self.targets.names],
                "shape": [*self.answer],
                "column": self.target,
                "unit": self.unit,
                **({"given": [self.given_y[0], [*self.given_y[1]]]} if self.given_y else {}),
                **({"labels": {**vars(labels), "values": [*labels.values]}} if labels else {}),
                **({"has_declared_order": True} if self.targets.has_declared_order else {}),
                **({"text_form": vars(self.targets.text_form)} if self.targets.text_form.task else {}),
                **({"scaling": self.target_scaling.record()} if self.target_scaling else {}),
            },
            **({"model_scaling": self.model_scaling.record()} if self.model_scaling else {}),
            **({"output_kind": self.output_kind} if self.output_kind != "legacy" else {}),
            **({"unit_norm": True} if self.unit_norm else {}),
        }

    @classmethod
    def read(cls, record: Mapping[str, Any], where: str) -> Preparation:
        """Parse a JSON record. Raises SettingError if it is damaged or from a later version of fedgen."""
        if isinstance(record.get("format"), int) and record["format"] > FORMAT:
            raise SettingError(
                f"{where} has format {record['format']}, from a later version of fedgen; this one reads {FORMAT}"
            )
        try:
            targets = record["targets"]
            labels = targets.get("labels")
            given = GivenLabels(tuple(labels["values"]), labels["ignore_index"], labels["first"]) if labels else None
            return cls(
                read_intake(record["intake"]),
                tuple(record["shape"]),
                DTYPES[record["dtype"]],
                Scaling.read(record["scaling"]),
                Targets(
                    targets["kind"],
                    targets["outputs"],
                    tuple(targets["names"]),
                    given,
                    "has_declared_order" in targets,
                    TextForm(**targets.get("text_form", {})),
                ),
                tuple(targets["shape"]),
                targets["column"],
                targets["unit"],
                bool(record.get("unit_norm")),
                record.get("output_kind", "legacy"),
                (targets["given"][0], tuple(targets["given"][1])) if "given" in targets else None,
                Scaling.read(targets.get("scaling")),
                Scalings.read(record.get("model_scaling", {})),
            )
        except (KeyError, TypeError, ValueError) as error:
            raise SettingError(
                f"{where} is damaged ({type(error).__name__}: {error}); delete it, and it is rebuilt from the data"
            ) from error


def has_unit_norm(wrappers: Iterable[Mapping[str, Any]]) -> bool:
    """Return whether the tables of `training.wrappers` divide every sample by its L2 norm."""
    return any(wrapper["name"] == "ggeur" and wrapper.get("normalise") for wrapper in wrappers)


LABEL = "label"
"""The name of the label column for arrays, which have no column names."""

AGREED = "or have the server's schema take it"
"""The remedy for an invalid cell that replaces skipping its row."""

FOLDERS = "file"
"""The column with the paths of images, whose class is their folder."""


def read_labelled(
    preparation: Preparation, path: Path, folder: Path, schema: TableSchema | None = None, every_row: bool = False
) -> Dataset:
    """Read a file or folder as a training set, with the same encoding in every file and at every site.

    `folder` is the data directory. With `every_row`, a row that would be left out is an error. One SettingError reports
    all invalid cells, each with its line, column and remedy.
    """
    x: list[Tensor] = []
    y: list[Tensor] = []
    errors = ErrorCollector()
    remarks: dict[str, None] = {}  # an ordered set
    try:
        for read in preparation.intake.read_labelled(path, folder):
            raw = _with_class_names(preparation, read, path)
            if every_row and raw.blank.any():
                errors.lines.append(f"{path}: {int(raw.blank.sum()):,} rows would be left out; fill their empty cells")
            with errors.collecting():
                x.append(preparation.ready(raw)[~torch.from_numpy(raw.blank)])
                y.append(_targets(preparation, raw, path)[~torch.from_numpy(raw.blank)])
            remarks |= dict.fromkeys(raw.remarks)
    except SettingError as error:
        errors.add(error)
        # A second pass skips the invalid rows and checks the targets of the others, so that one message reports both.
        is_about_target = f"column {preparation.target!r}" in str(error)
        if not is_about_target:
            with errors.collecting():
                for raw in preparation.intake.read(path, True, folder):
                    _targets(preparation, _with_class_names(preparation, raw, path), path)

    # The readers word their remedies for prediction, with options that a participant does not have.
    instead = AGREED if preparation.target else "or leave such samples out"
    errors.lines = [line.replace(SKIP, instead).replace(NAMELESS, "") for line in errors.lines]
    errors.check()
    if not sum(map(len, x)):
        raise SettingError(f"{path} has no sample; a participant needs some")

    # A participant's file has no test set, so its first sample stands in for one.
    samples, targets = torch.cat(x), torch.cat(y)
    return Dataset(
        name=path.stem,
        x=samples,
        y=targets,
        test_x=samples[:1],
        test_y=targets[:1],
        classes=preparation.targets.names,
        kind=preparation.targets.kind,
        scaling=preparation.scaling,
        target_scaling=preparation.target_scaling,
        schema=schema,
        remarks=tuple(remarks),
        intake=preparation.intake,
    )


def _with_class_names(preparation: Preparation, raw: RawSamples, path: Path) -> RawSamples:
    """Replace the numbers of a Parquet file's `ClassLabel` by its names, and leave out its rows without a label."""
    column, targets = preparation.target, preparation.targets
    names = class_names_in(path, column)
    learned_missing_label = str(MISSING_LABEL) in targets.names and str(MISSING_LABEL) not in names
    if not names or column not in raw.beside or learned_missing_label:
        return raw
    cells = _cells(column, raw.beside, path)
    is_labelled = np.array(cells) != str(MISSING_LABEL)
    agreed = names if targets.has_declared_order else targets.names
    return replace(
        raw,
        beside={**raw.beside, column: as_agreed(cells, names, agreed)},
        blank=raw.blank | ~is_labelled,
        remarks=(*raw.remarks, *warn_of_missing_labels(str(path), is_labelled)),
    )


def _targets(preparation: Preparation, raw: RawSamples, path: Path) -> Tensor:
    """Return the targets y[s, ...], or raise SettingError with every invalid cell."""
    targets = preparation.targets
    if targets.kind not in ("classes", "numbers"):
        raise SettingError(f"targets of kind {targets.kind!r} are not read from files of participants; take classes")

    column = preparation.target or LABEL
    cells = _cells(column, raw.beside, path)
    values = _classes(cells, targets.names) if targets.kind == "classes" else _numbers(cells)

    # An invalid cell has become NaN. Each distinct one is reported once, unless its rows are left out anyway.
    errors = ErrorCollector()
    rows_by_invalid_cell: dict[str, list[int]] = {}
    for row in np.isnan(values).nonzero()[0].tolist():
        if not raw.blank[row]:
            rows_by_invalid_cell.setdefault(cells[row], []).append(row)
    for cell, rows in rows_by_invalid_cell.items():
        where = place_of(*raw.places[rows[0]]) if raw.places else f"{path}, {_sample(raw, rows[0])}"
        more = f" and {len(rows) - 1:,} more" if len(rows) > 1 else ""
        known = (
            f"none of the classes that were agreed on ({suggest(cell, targets.names)}); correct it, or have it added "
            "to them"
            if targets.kind == "classes"
            else "no number; correct it"
        )
        problem = f"{cell!r}, {known}" if cell else "no value; fill it, or take the row out"
        errors.lines.append(f"{where}{more}: column {column!r} has {problem}")
    errors.check()

    if targets.kind == "classes":
        return torch.from_numpy(np.nan_to_num(values).astype(np.int64))
    return torch.from_numpy(values.astype(np.float32)).view(-1, *preparation.answer)


def _sample(raw: RawSamples, row: int) -> str:
    return str(raw.beside[FOLDERS][row]) if FOLDERS in raw.beside else f"sample {raw.beside['row'][row]}"


def _cells(column: str, beside: Mapping[str, Sequence[object]], path: Path) -> list[str]:
    if column in beside:
        return [*map(str, beside[column])]
    if FOLDERS in beside:
        return [Path(str(name)).parts[0] for name in beside[FOLDERS]]
    raise SettingError(f"{path} has no column {column!r}, which is to be predicted; add it, or name it so")


def _classes(cells: Sequence[str], names: Sequence[str]) -> np.typing.NDArray[np.float64]:
    """Return each cell's class index, or NaN for an unknown class."""
    places = {reading(name): place for place, name in enumerate(names)}
    agreed = answers(names) if len(names) == 2 else None
    by_answer: dict[bool | None, int] = {yes: names.index(name) for name, yes in (agreed or {}).items()}
    read = {cell: places.get(reading(cell), by_answer.get(parse_yes_no(cell), np.nan)) for cell in {*cells}}
    return np.array([read[cell] for cell in cells], np.float64)


def _numbers(cells: Sequence[str]) -> np.typing.NDArray[np.float64]:
    return np.array([float(cell) if number(cell) else np.nan for cell in cells], np.float64)
