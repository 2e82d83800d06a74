"""Lists the files of an image folder with their classes, domains and splits."""

import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from fedgen.basics.amounts import note_unused
from fedgen.basics.notes import Topic
from fedgen.basics.reading_rules import ReadingRules
from fedgen.data.vision.image_decoding import visible, visible_names
from fedgen.errors import SettingError
from fedgen.files.split_names import SPLITS, split_of


class ImageFile(NamedTuple):
    """A file, with its domain ("" if there are none) and its class."""

    domain: str
    label: str
    file: str


Listing = list[list[ImageFile]]
"""The training and the test images, or one list if the folder has no splits."""


def list_images(path: Path, reading: int) -> Listing:
    """List the images below a folder."""
    folders = _folders(path)
    if not ReadingRules(reading).recognises_split_folders:
        has_splits = {"train", "test"} <= {folder.name for folder in folders}
        return [[*_list_classes(path / name)] for name in (("train", "test") if has_splits else (".",))]
    named = [folder for folder in folders if split_of(folder.name)]
    are_classes = not any(map(_folders, folders)) and 2 * len(named) <= len(folders)
    if not are_classes and (splits := _splits(folders)):  # `bullet_train` and `crash_test` may be classes
        return [[image for folder in split for image in _list_classes(folder)] for split in splits]
    inner = [_splits(own) if all(split_of(each.name) for each in own) else [] for own in map(_folders, folders)]
    if not any(inner):
        return [[*_list_classes(path)]]
    if not all(inner):
        raise SettingError(f"{folders[inner.index([])]} lacks the folders for training and testing that others have")
    return [
        [image for split in splits for each in split for image in _list_split(each)]
        for splits in zip(*inner, strict=True)
    ]


def remarks_on_images(path: Path, listing: Listing) -> tuple[str, ...]:
    """Name the files and folders that the listing leaves out, and a split that it takes for a domain."""
    classes = {*map(Path, {image.file.rpartition(os.sep)[0] for part in listing for image in part})}
    above = {parent for folder in classes for parent in folder.parents if parent.is_relative_to(path)}
    unused = sorted({entry for folder in above for entry in visible(folder)} - classes - above)
    has_validation = any(split_of(entry.name) == "val" for entry in unused)
    remedy = "data.validation holds out a fraction of the training images instead" if has_validation else ""
    remarks = note_unused(path.name, "files and folders", [entry.relative_to(path) for entry in unused], remedy)
    domains = sorted({image.domain for image in listing[0]}) if len(listing) == 1 else []
    if names := [*filter(names_split, domains)]:
        mixed = "is taken for a domain, and its images are divided at random; splits need both `train` and `test`"
        return (*remarks, Topic.SPLIT.warning(f"{path.name}: the folder {names[0]!r} {mixed}"))
    return remarks


def names_split(name: str) -> bool:
    """Return whether a folder's name, or a word in it, is that of a split."""
    return any(map(split_of, [name, *re.split("[-_ ]", name)]))


def _splits(folders: Sequence[Path]) -> list[list[Path]]:
    """Return [training folders, test folders], or [] without both. `val` replaces a missing or unlabelled `test`."""
    train, test, val = ([each for each in folders if split_of(each.name) == split] for split in SPLITS)
    if val and train and _folders(train[0]) and not any(map(_folders, test)):
        test = []
    return [train, test or val] if train and (test or val) else []


def _list_split(split: Path) -> Iterator[ImageFile]:
    """Yield the images of a split within a domain, as in photo/train/dog, or within a class, as in dog/train."""
    for folder in _folders(split) or [split]:
        domain, label = ("", split.parent.name) if folder == split else (split.parent.name, folder.name)
        yield from _of_class(folder, domain, label)


def _list_classes(path: Path) -> Iterator[ImageFile]:
    """Yield the images in the folders of a folder, which are classes, or domains with a folder for each class."""
    folders = _folders(path)
    if not folders:
        raise SettingError(
            f"{path} holds no folders; expected one for each class, with its images; images without classes go into "
            f"one folder, such as {path / 'all'}"
        )
    has_domains = [bool(_folders(folder)) for folder in folders]
    if any(has_domains) and not all(has_domains):
        inner, outer = (folders[has_domains.index(each)] for each in (True, False))
        raise SettingError(
            f"{inner} holds folders, and {outer} does not; expected a folder for each class, or for each domain one "
            "that has them"
        )
    for folder in folders:
        for label in _folders(folder) or [folder]:
            yield from _of_class(label, folder.name if any(has_domains) else "", label.name)


def _of_class(folder: Path, domain: str, label: str) -> list[ImageFile]:
    if not (names := visible_names(folder)):
        raise SettingError(f"{folder} holds no images; put some into it, or remove it")
    return [ImageFile(domain, label, f"{folder}{os.sep}{name}") for name in names]


def _folders(path: Path) -> list[Path]:
    return [path / name for name in visible_names(path, only_folders=True)]
