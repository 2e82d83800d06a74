"""Finds two changes of a custom model that its source code does not show: other loaded weights, and other shapes.

Native libraries such as safetensors read files unseen (`opened_files.py`). If such a file has changed, the tensors that
the model's function returns decide whether a run is stale.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from safetensors import SafetensorError
from torch import Tensor, nn

from fedgen.custom import objects
from fedgen.custom.analysis.fingerprint import fingerprint
from fedgen.custom.bugs import suppress_unless_bug
from fedgen.custom.origin import names_custom_code
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.model.module_factory import ON_BUILT, build_with_seed
from fedgen.files.keys import get
from fedgen.files.tensor_reading import read_tensor_file
from fedgen.machine.process import prepare_process, restoring_torch_settings
from fedgen.machine.random_generator import own_global_generators
from fedgen.server.store import checkpoint, file_names
from fedgen.server.store.code_identity import ACCEPTED, USED_CODE, CodeChanges, CodeIdentity, is_accepted
from fedgen.server.store.used_code import short_hash
from fedgen.settings.experiment import Experiment

TRAINED_SHAPES = "trained_shapes"
"""In environment.json: the hash of the shapes of the trained tensors, in their order."""


def _hash_tensors(module: nn.Module) -> str:
    """Hash the parameters and buffers of a module, and the tensors that its layers hold as plain attributes."""
    tensors: dict[str, Tensor] = dict([*module.named_parameters(), *module.named_buffers()])
    for path, layer in module.named_modules():
        tensors |= {f"{path}.{name}": value for name, value in vars(layer).items() if isinstance(value, Tensor)}
    with_values = {name: each.detach() for name, each in tensors.items() if not nn.parameter.is_lazy(each)}
    return fingerprint(with_values).stable[:16]


@contextmanager
def hashing_model(experiment: Experiment, code: CodeIdentity) -> Iterator[list[str]]:
    """Yield a list that gets the hash of what the model's function first returns, if the code names any files."""
    hashes: list[str] = []

    def record(module: nn.Module) -> None:
        if not hashes:
            with suppress_unless_bug():  # without a hash, a changed file gets a warning
                hashes.append(_hash_tensors(module))

    held = objects.lookup(experiment.model.name)
    is_function = names_custom_code(experiment.model.name) and not (held and objects.is_module(held.value))
    with ON_BUILT.set(record if is_function and code.inputs and code.inputs.files else None):
        yield hashes


class LoadedWeights:
    """Calls model functions again, at most twice for each model and seed."""

    def __init__(self) -> None:
        self._hashes: dict[tuple[str, int, int], str] = {}

    def compare(
        self,
        experiment: Experiment,
        folder: Path,
        environment: Mapping[str, Any],
        now: CodeIdentity,
        changes: CodeChanges,
    ) -> tuple[CodeIdentity, CodeChanges]:
        """Give `now` the hash of the model's tensors. If they are new, the guesses among `changes` become changes."""
        recorded = get(environment, f"{USED_CODE}.model_tensors")
        accepted = get(environment, f"{ACCEPTED}.{USED_CODE}.model_tensors")
        # If edited code is accepted, its tensors are those with which later calls must be compared.
        has_new_code = changes.changed and not is_accepted(now, environment, folder)
        current = self._hash(experiment, call=1) if recorded and (changes.guesses or has_new_code) else ""
        if current in ("", recorded, accepted) or current != self._hash(experiment, call=2):
            return replace(now, model_tensors=accepted or recorded), changes
        if changes.guesses:
            other_weights = CodeChanges(frozenset({"the model's initial weights"}), files=changes.guesses)
            changes = replace(changes, guesses=frozenset()) | other_weights
        return replace(now, model_tensors=current), changes

    def _hash(self, experiment: Experiment, call: int) -> str:
        """Return the hash of the tensors that the function returns with the run's seed, or "" if it fails."""
        key = (experiment.model.model_dump_json(), experiment.experiment.seed, call)
        if key not in self._hashes:
            self._hashes[key] = ""
            with suppress_unless_bug(), restoring_torch_settings(), own_global_generators():
                prepare_process(experiment.training.threads)
                module, _, _ = build_with_seed(experiment)
                self._hashes[key] = _hash_tensors(module)
        return self._hashes[key]


def hash_shapes(federation: Federation) -> str:
    """Return the value of `TRAINED_SHAPES`. It leaves out the names, as a layer may be renamed."""
    return short_hash(repr([tuple(shape) for shape in federation.learner.model.layout.shapes.values()]))


def check_shapes(
    federation: Federation, folder: Path, environment: Mapping[str, Any], remedy: str = "or start a new run"
) -> None:
    """Raise SettingError if the trained tensors have other shapes than those of the run in a folder."""
    if TRAINED_SHAPES in environment:
        has_other_shapes = environment[TRAINED_SHAPES] != hash_shapes(federation)
    else:
        has_other_shapes = _differs_from_files(federation, folder)
    if has_other_shapes:
        raise SettingError(
            f"the trained tensors of model.name {federation.experiment.model.name!r} have other shapes than when "
            f"{folder} began, which accept_code cannot accept; restore the model, {remedy}"
        )


def _differs_from_files(federation: Federation, folder: Path) -> bool:
    """Compare with the saved model and the checkpoints, as versions up to 0.8 recorded no shapes."""
    layout = federation.learner.model.layout
    if federation.method.layout != layout:  # the files hold the method's own form of the model
        return False
    saved = _shapes_in(folder / file_names.MODEL)
    if any(saved.get(name, tuple(shape)) != tuple(shape) for name, shape in layout.shapes.items()):
        return True
    rows = (_shapes_in(path).get("state/model") for path in checkpoint.newest_first(folder))
    return any(shape[-1] != layout.size for shape in rows if shape)


def _shapes_in(path: Path) -> dict[str, tuple[int, ...]]:
    """Return the shapes in a file of tensors, or none if it is missing or damaged."""

    def read(file: Any) -> dict[str, tuple[int, ...]]:
        return {name: tuple(file.get_slice(name).get_shape()) for name in file.keys()}  # noqa: SIM118

    with suppress(OSError, SafetensorError):
        return read_tensor_file(path, read)
    return {}
