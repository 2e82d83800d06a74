"""Custom token sequences from an .npz file."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import numpy as np
import torch
from pydantic import Field

from fedgen.basics.reading_rules import ReadingRules
from fedgen.contracts.dataset import Dataset
from fedgen.contracts.targets import IGNORED
from fedgen.data.archive import Arrays, has_owner_array, note_unused_arrays, read_user_arrays
from fedgen.data.dataset import Source
from fedgen.data.language.texts import padding_mask
from fedgen.data.splitting.holdout import ShareOfFile, places_of, with_test_part
from fedgen.data.targets import (
    Reading,
    checked_class_indices,
    labels_as_read,
    owner_indices,
    owners,
    owners_as_read,
    token_names,
)
from fedgen.errors import SettingError
from fedgen.files.folders import OwnFile, locate
from fedgen.parameters import Array
from fedgen.registry import register

OPTIONAL = ("x_test", "y_train", "y_test", "tokens", "client_train")
LENGTHS = ("length_train", "length_test")


@register("dataset", "sequences")
@dataclass(frozen=True, kw_only=True)
class OwnSequences(Source):
    """Your own token sequences from an .npz file with x_train[s, t], token ids from 0, and x_test.

    Without y_train and y_test the targets are the tokens that follow.  y[s] are classes of whole sequences, y[s, t]
    targets of each token, -100 for those that do not count.  Optional: `tokens`, the names of all tokens;
    client_train[s], each sample's client; length_train[s] and length_test, the number of tokens before the padding.
    Without x_test, a fraction of the sequences is the test set.

    Without lengths, trailing `padding` tokens are padding; if that token occurs inside sequences too, it also ends
    them, and the first one after each is a target.

    Raises SettingError where the file is damaged, or its arrays are no such numbers.
    """

    path: OwnFile = "sequences.npz"
    padding: Annotated[int | None, Field(ge=0, description="padding token")] = None
    test: ShareOfFile = 0.2
    reading: Reading = 2

    def names_owners(self, folder: Path) -> bool:
        return has_owner_array(folder, self.path)

    def load(self, folder: Path) -> Dataset:
        path = locate(folder, self.path, "data.dataset.path")
        length_names = LENGTHS if ReadingRules(self.reading).pads_only_at_end else ()
        arrays = read_user_arrays(path, ("x_train",), (*OPTIONAL, *length_names))
        if "x_test" in arrays and ("y_train" in arrays) != ("y_test" in arrays):
            raise SettingError(f"{path} has only one of y_train and y_test; add the other, or leave both out")
        arrays = with_test_part(arrays, self.test, arrays.get("y_train"), str(path), self.reading)

        x, test_x = parts = [_as_token_ids(arrays[name], f"{path}: {name}") for name in ("x_train", "x_test")]
        if x.ndim != 2 or x.shape[1:] != test_x.shape[1:]:
            raise SettingError(f"{path} has x_train {x.shape} and x_test {test_x.shape}; expected [s, t] with one t")

        # Without given targets, the task is to predict the next token.
        if "y_train" in arrays:
            targets = [arrays[name] for name in ("y_train", "y_test")]
        else:
            targets = [
                _next_tokens(part, filled)
                for part, filled in zip(parts, self._padding_masks(path, arrays), strict=True)
            ]

        owner = arrays.get("client_train")
        clients, client = owners_as_read(self.reading, owners(owner, len(x), str(path)), owner)

        # Targets y[s] classify whole sequences, and targets y[s, t] are tokens.
        tokens = token_names(arrays.get("tokens"), parts, str(path))
        if targets[0].ndim < 2:
            known = checked_class_indices(targets[0], targets[1], str(path))
            classes, (y, test_y) = labels_as_read(self.reading, known, *targets)
        else:
            classes = tokens
            y, test_y = (torch.from_numpy(_as_token_ids(each, f"{path}: y")) for each in targets)

        # Lengths serve only to derive next-token targets, and are otherwise reported as unused.
        has_lengths = "y_train" not in arrays and {*LENGTHS} <= arrays.keys()
        return Dataset(
            name=path.stem,
            x=torch.from_numpy(x),
            y=y,
            test_x=torch.from_numpy(test_x),
            test_y=test_y,
            classes=classes,
            kind="classes" if targets[0].ndim < 2 else "tokens",
            client=client,
            clients=clients,
            places=places_of(arrays),
            test_origin=f"x_test in {path.name!r}",
            test_owner=owner_indices(clients, arrays.get("client_test")),
            remarks=note_unused_arrays(path, arrays.keys() - (() if has_lengths else LENGTHS)),
        )

    def _padding_masks(self, path: Path, arrays: Arrays) -> list[Array]:
        """Return the padding masks bool[s, t] of the training and the test set."""
        parts = [arrays[name] for name in ("x_train", "x_test")]
        if "length_train" in arrays and "length_test" in arrays:
            lengths = [_as_token_ids(arrays[name], f"{path}: {name}") for name in ("length_train", "length_test")]
            if any(length.shape != part.shape[:1] for length, part in zip(lengths, parts, strict=True)):
                raise SettingError(
                    f"{path}: length_train and length_test are {[*lengths[0].shape]}; expected one per sequence"
                )
            return [np.arange(part.shape[1]) >= length[:, None] for length, part in zip(lengths, parts, strict=True)]
        if self.padding is None:
            return [np.zeros(part.shape, np.bool_) for part in parts]
        if not ReadingRules(self.reading).pads_only_at_end:
            return [part == self.padding for part in parts]
        endings = [padding_mask(torch.from_numpy(part.astype(np.int64)), self.padding).numpy() for part in parts]
        if all(np.array_equal(part == self.padding, ending) for part, ending in zip(parts, endings, strict=True)):
            return endings
        return [ending & np.roll(ending, 1, axis=1) & (np.arange(ending.shape[1]) > 0) for ending in endings]


def _next_tokens(x: Array, filled: Array) -> Array:
    """Return the next-token targets, with IGNORED at the last position and before padding."""
    y = np.where(filled, IGNORED, x)[:, 1:]
    return np.concatenate([y, np.full((len(x), 1), IGNORED)], axis=1)


def _as_token_ids(numbers: Array, what: str) -> Array:
    if not np.issubdtype(numbers.dtype, np.integer):
        raise SettingError(f"{what} is {numbers.dtype}; expected integer token ids, as by array.astype(int)")
    return numbers.astype(np.int64)
