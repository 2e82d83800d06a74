"""The predictions of a trained model, as a table, a data frame or a file."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from fedgen.basics.table_file_format import PLAIN, FileForm, Format
from fedgen.errors import SettingError
from fedgen.files.local_path import local_path
from fedgen.files.table_file import Cells, TableFile

if TYPE_CHECKING:
    import pandas


def frame_of(
    rows: Sequence[Mapping[str, object]] | Mapping[str, object], index: str | None = None
) -> "pandas.DataFrame":
    """Build a DataFrame from rows or columns, or raise SettingError if pandas is not installed."""
    try:
        import pandas
    except ImportError as error:
        raise SettingError("a frame needs pandas, which is not installed: pip install pandas") from error
    frame = pandas.DataFrame(rows)
    return frame if index is None else frame.set_index(index)


BETWEEN = "; "
"""The separator of the labels of a multi-label sample."""


@dataclass(frozen=True, eq=False, repr=False)
class Predictions:
    """A model's predictions, in the order of the samples.

    Fields that do not apply are empty. A sample without a prediction has "" or NaN.

    Attributes:
        labels: [s], the most likely of the `classes`; for multiple labels, those with a probability above 0.5.
            For masks, [s, ...] with the class of each pixel, and for tags [s, t], with "" for padding.
        probabilities: [s, classes], or [s, classes, ...] for masks, or [s, t, classes] for tags.
        values: [s] or [s, ...], the regression outputs in the target's `unit`, or masks of class numbers.
        beside: {column: cells[s]} with the identifiers and true labels of the samples.
        remarks: Notes on the samples, one sentence each.
        form: The format of the input file.
        texts: [s], the texts that a language model has generated.
    """

    classes: tuple[str, ...]
    labels: NDArray[np.str_]
    probabilities: NDArray[np.float32]
    values: NDArray[np.float32]
    beside: Mapping[str, Sequence[object]] = field(default_factory=dict)
    unit: str = ""
    remarks: tuple[str, ...] = ()
    form: FileForm = PLAIN
    texts: tuple[str, ...] = ()

    def __len__(self) -> int:
        return len(self.texts or (self.labels if self.classes else self.values))

    def __repr__(self) -> str:
        if self.texts:
            return f"<{len(self)} generated texts>"
        what = f"of the classes {', '.join(self.classes[:5])}" if self.classes else "of numbers"
        return f"<{len(self)} predictions {what}{', ...' if len(self.classes) > 5 else ''}>"

    def table(self) -> dict[str, Cells]:
        """Return the predictions as {column: cells[s]}, as they are written to a file."""
        columns: dict[str, Cells] = dict(self.beside)
        if self.texts:
            return {**columns, "prediction": self.texts}
        if self.classes and self.labels.ndim == 1:
            columns[_free("prediction", columns)] = self.labels
            for place, name in enumerate(self.classes):
                columns[_free(f"probability {name}", columns)] = self.probabilities[:, place]
            return columns
        if self.classes and not self.values.size:  # a tag for each token
            return {**columns, _free("prediction", columns): [" ".join(filter(None, tags)) for tags in self.labels]}
        values = self.values.reshape(len(self.values), -1)
        unit = f" ({self.unit})" if self.unit else ""
        for place in range(values.shape[1]):
            number = f" {place + 1}" if values.shape[1] > 1 else ""
            columns[_free(f"prediction{number}{unit}", columns)] = values[:, place]
        return columns

    def frame(self) -> pandas.DataFrame:
        """Return `table` as a pandas DataFrame. Raises SettingError if pandas is not installed."""
        return frame_of(self.table())

    def write(self, path: str | Path, format: Format = "plain") -> Path:
        """Write the predictions to a new .csv, .xlsx or .parquet file, or raise SettingError.

        `format` is "plain" for commas and decimal points, or "table" for the format of the input file.
        """
        with TableFile(local_path(path, "path"), self.form if format == "table" else PLAIN) as file:
            file.add(self.table())
        return Path(path)


def _free(name: str, taken: Mapping[str, object]) -> str:
    """Return a column name that is not taken yet."""
    while name in taken:
        name = f"{name} of the model"
    return name
