"""A data set of precomputed features from an .npz file, with targets of any kind."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, cast

import numpy as np
import torch
from pydantic import Field

from fedgen.basics.scaling import Scaling
from fedgen.contracts.dataset import Dataset
from fedgen.contracts.targets import KINDS, TargetKind
from fedgen.data.archive import (
    Arrays,
    as_real_arrays,
    has_owner_array,
    note_unused_arrays,
    read_user_arrays,
    scale_to_norm,
)
from fedgen.data.dataset import Source
from fedgen.data.splitting.holdout import ShareOfFile, places_of, with_test_part
from fedgen.data.targets import (
    FirstReading,
    checked_class_indices,
    class_indices,
    labels_as_read,
    owner_indices,
    owners,
    owners_as_read,
    token_names,
)
from fedgen.errors import SettingError, suggest
from fedgen.files.folders import OwnFile, locate
from fedgen.parameters import Array
from fedgen.registry import register

OPTIONAL = ("x_test", "y_test", "targets", "classes", "domain_train", "domain_test", "client_train")


@register("dataset", "features")
@dataclass(frozen=True, kw_only=True)
class Features(Source):
    """Precomputed embeddings from an .npz file with x_train[s, d], y_train[s, ...], x_test and y_test.

    y are classes, numbers from 0 on or names, unless an array `targets` of one word says that they are "numbers"
    (regression), "labels" (y[s, c], each 0 or 1; `classes` has their names) or "tokens" (y[s, t], -100 for those that
    do not count; integers x stay whole).  Read where the file has them: `domain_train[s]` and `domain_test`,
    numbers or names; `client_train[s]`, each sample's client.  With `norm` the features are scaled to that mean norm.
    Without x_test, a fraction of the samples is the test set.

    Raises SettingError where the file is not there, damaged, or its arrays do not fit together.
    """

    path: OwnFile = "features.npz"
    norm: Annotated[float | None, Field(gt=0, description="mean L2 norm of a training embedding")] = None
    test: ShareOfFile = 0.2
    reading: FirstReading = 2

    def names_owners(self, folder: Path) -> bool:
        return has_owner_array(folder, self.path)

    def has_numeric_targets(self, folder: Path) -> bool:
        arrays = read_user_arrays(locate(folder, self.path, "data.dataset.path"), (), ("targets",))
        return str(arrays.get("targets")) == "numbers"

    def load(self, folder: Path) -> Dataset:
        path = locate(folder, self.path, "data.dataset.path")
        arrays = read_user_arrays(path, ("x_train", "y_train"), OPTIONAL)

        # A drawn test set is stratified by class. If the array `targets` names a kind, y need not hold classes.
        labels = None if "targets" in arrays else arrays["y_train"]
        arrays = with_test_part(arrays, self.test, labels, str(path), self.reading)
        x, test_x = _samples(path, arrays, self.reading)
        if x.ndim != 2 or test_x.ndim != 2 or x.shape[1] != test_x.shape[1]:
            raise SettingError(
                f"data.dataset 'features': {path} has x_train {x.shape} and x_test {test_x.shape}; expected [s, d] and "
                "[t, d]"
            )

        # The test samples are scaled by the factor of the training samples, which `scaling` records for new inputs.
        scaling = None
        if self.norm is not None:
            factor = float(self.norm / np.linalg.norm(x, axis=1).mean())
            scaling = Scaling(torch.zeros(x.shape[1]), torch.full((x.shape[1],), 1 / factor))
            x, test_x = scale_to_norm(x, self.norm), scale_to_norm(test_x, self.norm, like=x)

        kind, classes, (y, test_y) = _targets(path, arrays, self.reading)
        owner = arrays.get("client_train")
        clients, client = owners_as_read(self.reading, owners(owner, len(x), str(path)), owner)

        # Domains count only if both splits have them.
        domains: tuple[str, ...] = ()
        domain = test_domain = None
        if "domain_train" in arrays and "domain_test" in arrays:
            both = arrays["domain_train"], arrays["domain_test"]
            domains, (domain, test_domain) = labels_as_read(self.reading, class_indices(*both), *both)

        # The user is told of arrays that have no effect. `classes` names only multiple labels and tokens.
        unused = {"domain_train", "domain_test"} if domain is None else set()
        unused |= {"classes"} if kind in ("classes", "numbers") else set()
        return Dataset(
            scaling=scaling,
            name=path.stem,
            x=torch.from_numpy(x),
            y=y,
            test_x=torch.from_numpy(test_x),
            test_y=test_y,
            classes=classes,
            domain=domain,
            test_domain=test_domain,
            domains=domains,
            kind=kind,
            clients=clients,
            places=places_of(arrays),
            test_origin=f"x_test in {path.name!r}",
            test_owner=owner_indices(clients, arrays.get("client_test")),
            client=client,
            remarks=note_unused_arrays(path, arrays.keys() - unused),
        )


def _samples(path: Path, arrays: Arrays, reading: int) -> list[Array]:
    """Return the training and test samples: token ids as int64, anything else converted by `single`."""
    parts = [arrays[name] for name in ("x_train", "x_test")]
    if str(arrays.get("targets")) == "tokens" and np.issubdtype(parts[0].dtype, np.integer):
        return [array.astype(np.int64) for array in parts]
    return as_real_arrays(*parts, where=f"{path}: x_train", reading=reading)


def _targets(path: Path, arrays: Arrays, reading: int) -> tuple[TargetKind, tuple[str, ...], list[torch.Tensor]]:
    """Return the kind of the targets, their names, and the training and test targets."""
    kind = str(arrays.get("targets", "classes"))
    both = [arrays["y_train"], arrays["y_test"]]
    if kind not in KINDS:
        raise SettingError(f"data.dataset 'features': {path} has targets = {kind!r}; {suggest(kind, KINDS)}")
    if kind == "classes":
        known = checked_class_indices(both[0], both[1], str(path), 'the array targets = "numbers"')
        return "classes", *labels_as_read(reading, known, *both)
    try:
        dtype = np.int64 if kind == "tokens" else np.float32
        y, test_y = (each.astype(dtype, casting="same_kind" if kind == "tokens" else "unsafe") for each in both)
    except (TypeError, ValueError) as error:
        raise SettingError(f"data.dataset 'features': {path} has y that are no {kind} ({error})") from error
    names: tuple[str, ...] = ()
    if kind == "tokens":
        names = token_names(arrays.get("classes"), [y.clip(0), test_y.clip(0)], str(path))
    if kind == "labels":
        names = tuple(map(str, arrays.get("classes", range(y.shape[-1]))))
    return cast(TargetKind, kind), names, [torch.from_numpy(y), torch.from_numpy(test_y)]
