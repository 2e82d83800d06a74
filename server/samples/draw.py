"""Samples of a run or of an exported generator: the Python API and the commands."""

import io
import re
from math import ceil, sqrt
from pathlib import Path

import numpy as np
import torch
from PIL import Image

from fedgen import registry
from fedgen.basics.amounts import format_count
from fedgen.basics.table_file_format import Format
from fedgen.contracts.table import Where
from fedgen.errors import SettingError
from fedgen.exhibits import Pixels
from fedgen.files.atomic import check_new, write_files
from fedgen.files.shared.outages import unavailable_as_setting_error
from fedgen.files.table_file import LIBRARIES as TABLES
from fedgen.files.table_file import check_library
from fedgen.files.workbook import check_sheet_rows
from fedgen.generative.gan import is_image, pixels_of, range_of
from fedgen.generative.labels import Labels
from fedgen.server.drawing.canvas import mosaic, png
from fedgen.server.run.trained.without_gpu import also_without_gpu
from fedgen.server.samples.exported import is_exported, load_generator
from fedgen.server.samples.trained import UNLABELLED, GeneratedSamples, TrainedGenerator, generators_of_run
from fedgen.tracking.result import Result

SUFFIXES = (".png", *TABLES, ".npz")
FEWEST_COLUMNS, MOST_COLUMNS = 10, 100
TILE = 32
"""Side that an image of the grid has at least, in pixels, while the image is small."""
SMALL_GRID, LARGEST_GRID = 1 << 22, 1 << 26
"""Pixels of an image up to which images are enlarged, and of the largest image."""


def check_target(path: Path, generator: TrainedGenerator | None = None) -> None:
    """Raise SettingError if samples cannot be written to this path, before any are drawn."""
    if is_folder(path):
        _check_folder(path, generator)
        return
    check_new(
        path,
        SUFFIXES,
        "samples are written to a folder (image files by class), .png (a grid of images), .csv, .xlsx or .parquet (a "
        "table), or .npz (arrays)",
    )
    if path.suffix.lower() in TABLES:
        check_library(path)
    if generator and path.suffix.lower() in TABLES and generator.schema is None:
        raise SettingError(
            f"--out {str(path)!r}: the generator learned from no table; write samples to "
            f"{path.with_suffix('.npz').name}"
        )
    if generator and path.suffix.lower() == ".png":
        _check_images(path, generator)


def is_folder(path: Path) -> bool:
    return not path.suffix or (path.is_dir() and path.suffix.lower() not in SUFFIXES)


def _check_folder(path: Path, generator: TrainedGenerator | None) -> None:
    if path.exists() and (not path.is_dir() or any(path.iterdir())):
        raise SettingError(f"--out {str(path)!r} exists already; name a new or empty folder")
    if generator is None:
        return
    _check_images(path, generator)
    for name in class_names(generator):
        if not name or name.startswith(".") or re.search(r"[/\\\x00]", name):
            raise SettingError(f"--out {str(path)!r}: the class {name!r} cannot name a folder; write samples to .npz")


def _check_images(path: Path, generator: TrainedGenerator) -> None:
    if not is_image(generator.sampler.shape):
        shape = list(generator.sampler.shape)
        suffix = ".npz" if generator.schema is None else ".csv"
        raise SettingError(
            f"--out {str(path)!r}: samples of shape {shape} are not images [1 or 3 channels, height, width]; write "
            f"them to {path.absolute().with_suffix(suffix).name}"
        )


def class_names(generator: TrainedGenerator) -> tuple[str, ...]:
    """Return the name under which files have the samples of each label."""
    return generator.classes if generator.has_labels else ("unlabelled",) * len(generator.classes)


def write_samples(path: Path, samples: GeneratedSamples, generator: TrainedGenerator, format: Format = "plain") -> None:
    """Write samples to a new file or folder. `format` applies to tables."""
    check_target(path, generator)
    if is_folder(path):
        write_image_files(path, samples, generator)
        return
    if path.suffix.lower() in TABLES:
        write_table(path, samples, generator, format)
        return
    data = WRITERS[path.suffix.lower()](samples, generator)
    try:
        with path.open("xb") as file:
            file.write(data)
    except OSError as error:
        raise SettingError(f"--out {str(path)!r} cannot be written: {error.strerror}") from error


def arrays(samples: GeneratedSamples, generator: TrainedGenerator) -> bytes:
    """x, y, and the names of the classes, without pickle."""
    buffer = io.BytesIO()
    np.savez_compressed(buffer, x=samples.x, y=samples.y, classes=np.array(class_names(generator), dtype=np.str_))
    return buffer.getvalue()


def write_image_files(folder: Path, samples: GeneratedSamples, generator: TrainedGenerator) -> None:
    """Write one PNG per sample as CLASS/NUMBER.png, the layout that the data set "images" reads."""
    names, digits = class_names(generator), len(str(len(samples.y) - 1))
    for number, (label, pixels) in enumerate(zip(samples.y, _pixels(samples, generator), strict=True)):
        buffer = io.BytesIO()
        Image.fromarray(pixels).save(buffer, "PNG")
        write_files(folder, {f"{names[label]}/{number:0{digits}}.png": buffer.getvalue()})


def _pixels(samples: GeneratedSamples, generator: TrainedGenerator) -> Pixels:
    x = torch.from_numpy(samples.x)
    return pixels_of(x, *(generator.shown or range_of("linear", x)))


def sample_grid(samples: GeneratedSamples, generator: TrainedGenerator) -> bytes:
    """Draw a PNG grid in which every label begins a row. Raises SettingError for too many samples."""
    rows = label_rows(samples, generator)
    side = max(rows[0].shape[1:3])
    pixels = len(rows) * max(map(len, rows)) * (side + 1) ** 2
    if pixels > LARGEST_GRID:
        raise SettingError(f"{len(samples.y)} samples are too many for one image; write them to .npz, or set fewer")
    scale = ceil(TILE / side)
    while scale > 1 and pixels * scale**2 > SMALL_GRID:
        scale -= 1
    return png(mosaic(rows, scale))


def write_table(path: Path, samples: GeneratedSamples, generator: TrainedGenerator, format: Format) -> None:
    registry.tables().write_rows(path, generator.schema, generator.table(samples), format)


WRITERS = {".png": sample_grid, ".npz": arrays}


def label_rows(samples: GeneratedSamples, generator: TrainedGenerator) -> list[Pixels]:
    """Rows of images, each of one label, in the order of the labels."""
    images = _pixels(samples, generator)
    most = int(np.bincount(samples.y).max())
    columns = min(most, max(FEWEST_COLUMNS, ceil(sqrt(len(samples.y)))), MOST_COLUMNS)
    rows = []
    for label in np.unique(samples.y):
        of_label = images[samples.y == label]
        rows += [of_label[start : start + columns] for start in range(0, len(of_label), columns)]
    return rows


@unavailable_as_setting_error()
@also_without_gpu
def sample(
    run: str | Path | Result,
    n: int,
    labels: Labels = None,
    seed: int = 0,
    own_code: bool = False,
    best: bool = False,
    where: Where = None,
) -> GeneratedSamples:
    """Draw synthetic samples from a trained generator.

    Args:
        run: A run folder (its newest checkpoint is used), an exported folder or a `Result`.
        n: The number of samples.
        labels: One label for all samples, or one for each: a class name, or a class number if no class is named by a
            number. "balanced" cycles through the classes. The default, "like-data", follows the label distribution of
            the training data. An unconditional generator takes only the default, and its labels mean nothing.
        seed: The random seed. Each call loads the generator anew, so new samples need another seed.
        own_code: Allow importing, and so executing, a module that an exported model card names.
        best: Use the round with the best validation metric instead of the last one.
        where: Conditions that every row of a table must satisfy: "age >= 40", several such texts, or {"sex": "Female"}.

    Returns:
        The samples `x` and their labels `y`.

    Raises:
        SettingError: There is no generator, or no such label or column.
    """
    return open_generator(run, own_code, best).sample(n, labels, seed, where)


def open_generator(run: str | Path | Result, own_code: bool, best: bool = False) -> TrainedGenerator:
    """Load the generator of a run or an exported folder."""
    folder = run.folder if isinstance(run, Result) else Path(run)
    if not is_exported(folder):
        return generators_of_run(folder, best).trained
    if best:
        raise SettingError(f"{folder} holds one generator, not the rounds of a run: export the best one of the run")
    return load_generator(folder, own_code)


@also_without_gpu
def sample_into(
    run: str,
    target: Path,
    n: int,
    labels: Labels,
    seed: int,
    own_code: bool,
    best: bool = False,
    where: Where = None,
    format: Format = "plain",
) -> str:
    """Draw samples like `sample`, write them to a file or folder, and return a summary."""
    check_target(target)
    if target.suffix.lower() == ".xlsx":
        check_sheet_rows(n)
    generator = open_generator(run, own_code, best)
    check_target(target, generator)
    chosen = generator.chosen(n, labels, seed, where)
    samples = GeneratedSamples(chosen.x.numpy(), chosen.y.numpy())
    write_samples(target, samples, generator, format)
    counts = np.bincount(samples.y, minlength=len(generator.classes))
    listed = ", ".join(f"{name}: {count}" for name, count in zip(generator.classes, counts, strict=True) if count)
    listed = listed if generator.has_labels else UNLABELLED
    sentences = f"Wrote {target}: {format_count(n, 'sample')} of {generator.origin} ({listed})."
    if chosen.again:
        sentences += f" {format_count(chosen.again, 'row')} broke a rule or condition, and others were drawn for them."
    return f"{sentences} {generator.notice}"
