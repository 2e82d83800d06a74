"""Lets a stopped run continue with a module that has other initial weights, as an unseeded `Net()` has.

The checkpoint replaces what is trained. Everything else must match, so a run records two more hashes: of each given
module without the values of its tensors, and of the model's tensors that no checkpoint holds.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from fedgen.basics.json_types import Table
from fedgen.basics.notes import Topic, WarningNote
from fedgen.custom import objects
from fedgen.custom.analysis.fingerprint import fingerprint
from fedgen.custom.analysis.variable_hashes import VariableReader
from fedgen.custom.bugs import suppress_unless_bug
from fedgen.custom.objects import HeldObject
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.files.keys import get
from fedgen.server.store.stored_run import StoredRun
from fedgen.settings.experiment import Experiment

GIVEN_MODULES = "given_modules"
"""In environment.json: the hashes of the "structures" by dotted key, and that of the "frozen" tensors."""

OTHER_WEIGHTS = "other_initial_weights"
"""In environment.json, once a run has continued with them: "replaced" by a checkpoint, or "used" for lack of one."""

TRAINED_KEYS = ("model", "model.generator", "model.discriminator")

SINGULAR_VECTORS = ("weight_u", "._u")
"""Buffers of spectral normalisation. For a layer with one output, this is a constant whose random sign cancels."""

SEED_ADVICE = "call torch.manual_seed before you create the module"


class _StructureHasher(VariableReader):
    """Hashes a module with its code and attributes, but only the shapes of its parameters and buffers."""

    def __init__(self, module: nn.Module) -> None:
        super().__init__(roots={})
        tensors: list[Any] = [*module.parameters(), *module.buffers()]
        for layer in module.modules():  # spectral and weight normalisation keep the weight that they have computed
            tensors += [getattr(layer, getattr(hook, "name", ""), None) for hook in layer._forward_pre_hooks.values()]
        self._skipped = {id(tensor) for tensor in tensors if not nn.parameter.is_lazy(tensor)}

    def _array_parts(self, value: Any) -> Any:
        if id(value) in self._skipped:
            return str(value.dtype), tuple(value.shape), value.requires_grad
        return super()._array_parts(value)


def _hash_structure(module: nn.Module) -> tuple[str, str]:
    """Return the stable and the exact hash, or "" for both if the user's own code fails while it is read."""
    with suppress_unless_bug():
        hasher = _StructureHasher(module)
        stable = exact = hasher.digest(module).hex()[:16]
        if hasher.has_irrelevant_state:
            stable = _StructureHasher(module).stable_after(hasher).digest(module).hex()[:16]
        return stable, exact
    return "", ""


def _hash_frozen(federation: Federation) -> str:
    model = federation.learner.model
    stored = {*model.layout.shapes, *model.client_buffers}
    tensors: Iterable[tuple[str, Tensor]] = (*model.module.named_parameters(), *model.module.named_buffers())
    frozen = {name: tensor for name, tensor in tensors if name not in stored and not name.endswith(SINGULAR_VECTORS)}
    return fingerprint(frozen)[0][:16]


def given_modules(experiment: Experiment) -> dict[str, HeldObject]:
    """Return, by dotted key, the modules that are trained from the weights with which they were given."""
    modules = {}
    for key, reference in objects.references_in(experiment.model.model_dump(), "model"):
        held = objects.lookup(reference)
        if key.removesuffix(".name") in TRAINED_KEYS and held is not None and objects.is_module(held.value):
            modules[key] = held
    return modules


def modules_record(federation: Federation) -> Table:
    """Return what environment.json says about the given modules, if there are any."""
    structures = {key: _hash_structure(held.value)[0] for key, held in given_modules(federation.experiment).items()}
    return {GIVEN_MODULES: {"structures": structures, "frozen": _hash_frozen(federation)}} if structures else {}


def find_substitutes(
    given: Experiment, stored: Mapping[str, Any], environment: Mapping[str, Any]
) -> dict[str, HeldObject]:
    """Return, by dotted key, the given modules that differ from the `stored` ones only in their tensors."""
    objects.prefer(given.objects)
    structures = get(environment, f"{GIVEN_MODULES}.structures", {})
    substitutes = {}
    for key, held in given_modules(given).items():
        is_same = get(stored, key) in (held.reference, *held.aliases)
        if not is_same and structures.get(key) and structures[key] in _hash_structure(held.value):
            substitutes[key] = held
    return substitutes


def has_other_module(experiment: Experiment, environment: Mapping[str, Any]) -> bool:
    """Return whether `accept_code` has let a module with other attributes take the place of a run's own."""
    structures = get(environment, f"{GIVEN_MODULES}.structures", {})
    modules = given_modules(experiment)
    return any(structures.get(key) and structures[key] not in _hash_structure(modules[key].value) for key in modules)


@contextmanager
def standing_in(substitutes: Mapping[str, HeldObject], folder: Path) -> Iterator[None]:
    """Let the run's references mean the substitutes, for as long as its result exists, or until it is refused."""
    stored = StoredRun(folder)
    aliases = [HeldObject(get(stored.config, key), held.value, held.modules) for key, held in substitutes.items()]
    try:
        yield
    except SettingError:
        objects.forget(aliases)
        raise


def check_frozen(federation: Federation, folder: Path, environment: Mapping[str, Any]) -> None:
    """Raise SettingError if the tensors that no checkpoint holds differ from those with which the run began."""
    if _hash_frozen(federation) != environment[GIVEN_MODULES]["frozen"]:
        raise SettingError(
            f"{folder} began with other frozen weights or constant buffers, which its checkpoints do not hold; pass a "
            f"module with the same, or start a new run and {SEED_ADVICE}"
        )


def finished_error(folder: Path, keys: Iterable[str] = ("model",)) -> SettingError:
    return SettingError(
        f"{folder} holds a finished run that began with other initial weights ({', '.join(keys)}); read it with "
        f"fedgen.Result.open({str(folder)!r}), or name another folder and {SEED_ADVICE}"
    )


def substitution_warning(has_checkpoint: bool) -> WarningNote:
    effect = "The checkpoint replaces them" if has_checkpoint else "It has no checkpoint, so it starts again from these"
    return Topic.INITIAL_WEIGHTS.warning(
        f"the module has other initial weights than when this run began. {effect}. To make runs repeatable, "
        f"{SEED_ADVICE}"
    )
