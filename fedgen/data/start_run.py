"""Reads how the run or export in `model.weights` has encoded, scaled and split its samples."""

import json
from collections.abc import Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from safetensors import SafetensorError

from fedgen import registry
from fedgen.basics.scaling import Scaling, Scalings
from fedgen.contracts.dataset import Dataset
from fedgen.contracts.intake import InputReader
from fedgen.data.archive import weights_file
from fedgen.data.hub_models import settings_in
from fedgen.data.preparation import Preparation
from fedgen.errors import SettingError
from fedgen.files.keys import get
from fedgen.files.shared.outages import is_file, read_utf8
from fedgen.files.tensor_reading import read_tensor_file
from fedgen.files.toml_json import load_toml

METADATA = "scaling"
"""The key of a `WeightsScaling` in the metadata of a safetensors file."""

_WEIGHTS: ContextVar[str | None] = ContextVar("start_weights", default=None)


def starting_from(weights: str | None) -> AbstractContextManager[object]:
    """Let the data sets that are read in this block find the `earlier_input_reader` of these weights."""
    return _WEIGHTS.set(weights)


def earlier_input_reader() -> InputReader | None:
    """Return how the samples were encoded for the weights of `starting_from`; None if that is not recorded."""
    preparation = earlier_preparation(_WEIGHTS.get())
    return None if preparation is None else preparation.intake


@dataclass(frozen=True)
class WeightsScaling:
    """The scaling with which weights were trained.

    Attributes:
        folded: The part that is in the weights of the first and the last linear layer.
        outer: The part that the weights lack.
        numbers: The number of a regression's targets, 0 for another task, or None for foreign weights.
        is_in_file: Whether their file records this, as it has since version 0.11.
    """

    folded: Scalings = field(default_factory=Scalings)
    outer: Scalings = field(default_factory=Scalings)
    numbers: int | None = None
    is_in_file: bool = False

    @classmethod
    def of(cls, data: Dataset | Preparation) -> WeightsScaling:
        """Describe the saved model of a run on these data."""
        return cls(
            data.model_scaling, data.outer_scaling, data.targets.outputs if data.targets.kind == "numbers" else 0
        )

    @classmethod
    def read(cls, weights: str | None) -> WeightsScaling:
        """Read it from the file that `model.weights` names, or else from the folder of that file."""
        if weights is None:
            return cls()
        try:
            text, units = read_tensor_file(weights_file(weights), _scaling_in_file)
        except OSError, SafetensorError:  # loading the weights explains it
            return cls()
        if text is None:
            if preparation := earlier_preparation(weights):
                return cls.of(preparation)
            return cls(outer=Scalings(targets=units))
        try:
            record = json.loads(text)
            return cls(Scalings.read(record["folded"]), Scalings.read(record["outer"]), record["numbers"], True)
        except AttributeError, KeyError, TypeError, ValueError:  # another program has used the same key
            return cls()

    @property
    def metadata(self) -> dict[str, str]:
        record = {"folded": self.folded.record(), "outer": self.outer.record(), "numbers": self.numbers}
        return {METADATA: json.dumps(record)}

    def of_inputs(self, dataset: Dataset) -> Scaling | None:
        """Return the scaling that turns these samples into inputs like the earlier ones; None if there is none."""
        earlier, own = self.folded.after(self.outer).inputs, dataset.scaling
        if not earlier or not dataset.x.is_floating_point() or not fits(earlier, dataset.input_shape):
            return None
        if own is None:
            return earlier
        if not earlier.mean.any():  # only the factor of `norm`, which the reader has computed for these samples too
            return None
        return Scaling((earlier.mean - own.mean) / own.deviation, earlier.deviation / own.deviation)

    def of_targets(self, dataset: Dataset) -> Scaling | None:
        """Return the statistics of the earlier targets, if they were standardised and the head stays."""
        earlier = (self.folded | self.outer).targets
        return earlier if earlier and len(earlier.mean) == dataset.targets.outputs else None

    def has_other_head(self, dataset: Dataset) -> bool:
        """Return whether the weights are known to have predicted something else than so many numbers."""
        return self.numbers not in (None, WeightsScaling.of(dataset).numbers)


def _scaling_in_file(file: Any) -> tuple[str | None, Scaling | None]:
    """Return the metadata on scaling, and the buffers of `TargetUnits`, which a saved `state_dict()` may have."""
    names = ["target_units.mean", "target_units.deviation"]
    units = Scaling(*map(file.get_tensor, names)) if {*names} <= {*file.keys()} else None
    return (file.metadata() or {}).get(METADATA), units


@dataclass(frozen=True)
class StartRun:
    """The settings of an earlier run and its environment.json or card.json. Both are empty if there is no such run."""

    tables: Mapping[str, Any] = field(default_factory=dict)
    record: Mapping[str, Any] = field(default_factory=dict)

    @classmethod
    def of_weights(cls, weights: str | None) -> StartRun:
        try:
            folder = None if weights is None else weights_file(weights).parent
        except SettingError:  # loading the weights explains it
            return cls()
        return cls() if folder is None else cls._read(folder)

    @classmethod
    def of_generator(cls, generator: str | None) -> StartRun:
        folders = [Path(folder, generator) for folder in ("", *registry.search_folders())] if generator else []
        return next((run for run in map(cls._read, folders) if run.tables), cls())

    @classmethod
    def _read(cls, folder: Path) -> StartRun:
        if is_file(folder / "resolved.toml"):
            return cls(_read(folder, "resolved.toml"), _read(folder, "environment.json"))
        card = _read(folder, "card.json") if is_file(folder / "card.json") else {}
        return cls(get(card, "training.experiment", {}), card)

    @property
    def split_seed(self) -> int | None:
        seed: int | None = get(self.tables, "data.split_seed", get(self.tables, "experiment.seed"))
        return seed

    def had_data(self, settings: Mapping[str, object], dataset: Dataset | None) -> bool:
        """Return whether the data are the same, by their `data.dataset` or by their hash."""
        earlier = get(self.tables, "data.dataset", {})
        shared_keys = (earlier.keys() & settings.keys()) - {"reading"}
        if "name" in shared_keys and all(earlier[key] == settings[key] for key in shared_keys):
            return True
        sha256 = get(self.record, "data.sha256")
        return sha256 is not None and dataset is not None and sha256 == dataset.sha256


def fits(scaling: Scaling, shape: tuple[int, ...]) -> bool:
    """Return whether statistics are those of samples of this shape, or of their channels."""
    sizes = scaling.mean.shape[-len(shape) :]
    return sizes.numel() == scaling.mean.numel() and all(a in (1, b) for a, b in zip(sizes, shape, strict=False))


def earlier_preparation(weights: str | None) -> Preparation | None:
    if weights is None:
        return None
    folder = weights_file(weights).parent
    record = _read(folder, "preparation.json")
    return Preparation.read(record, str(folder / "preparation.json")) if record else None


def _read(folder: Path, name: str) -> dict[str, Any]:
    """Read a file beside the weights, or return {} if there is none."""
    try:
        return load_toml(read_utf8(folder / name)) if name.endswith(".toml") else settings_in(str(folder), name)
    except ValueError as error:
        raise SettingError(f"{folder / name} is damaged ({error}); restore it from a copy") from error
