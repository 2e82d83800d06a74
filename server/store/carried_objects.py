"""Lets an experiment or a result carry its Python objects when a user pickles it, as a process pool does."""

import pickle
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

from fedgen.custom.bugs import suppress_unless_bug
from fedgen.custom.left_out_samples import BuiltModel, WithoutSamples
from fedgen.custom.object_names import has_changed
from fedgen.custom.objects import HeldObject, PickledObject, absent, is_module, lookup, references_in
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import FedgenError, SettingError
from fedgen.files.keys import drop, get, paths
from fedgen.server.store.own_sources import named_parts
from fedgen.server.store.pickled_objects import dumps
from fedgen.server.store.stored_experiments import resolved_experiment
from fedgen.server.store.stored_run import StoredRun
from fedgen.settings.experiment import Experiment
from fedgen.tracking.result import Result

Dump = Callable[[object], bytes]
"""Pickles an object without its samples."""

COMPARED_AT_ONCE = 1024
"""The number of custom samples that are read at a time to be compared with a constant."""


def state_with_objects(experiment: Experiment, state: dict[str, Any]) -> dict[str, Any]:
    """Add an experiment's objects to the state that pickle stores. Raises SettingError if one cannot be pickled."""
    tables = experiment.model_dump()
    keys = {reference: key for key, reference in references_in(tables)}
    records = []
    for held in experiment.objects:
        try:
            records.append(_pickled_record(held))
        except Exception as error:
            raise SettingError(
                f"{keys.get(held.reference, 'the object')} {held.reference!r} cannot be pickled "
                f"({format_exception(error)}); create the Experiment in the process that runs it"
            ) from error
    of_results = _picklable_records(vars(experiment).get("_of_results", ()))
    attributes = state["__dict__"] | {"_objects": tuple(records), "_of_results": of_results}
    return state | {"__dict__": attributes, "definitions": _definitions_in(tables)}


def state_of_result(result: Result) -> dict[str, Any]:
    """Return the attributes that pickle stores, with the code that the run's model needs, and without samples."""
    state = vars(result) | {"objects": ()}
    with suppress(FedgenError):  # the folder is gone
        run = StoredRun(result.folder)
        needed = _without_data(run.config)
        references = {reference for _, reference in references_in(needed)}
        dump = partial(_dumps_without_samples, run)
        held = (each for each in filter(None, result.objects) if references & {each.reference, *each.aliases})
        state["objects"] = _picklable_records(held, dump)
        others = _script_names(run.config) - _script_names(needed)
        state["_definitions"] = [*_definitions_in(needed, dump), *map(_AbsentDefinition, sorted(others))]
    return state


def _dumps_without_samples(run: StoredRun, value: object) -> bytes:
    """Pickle an object without samples. If the model's function or class refers to some, pickle what it builds."""
    from fedgen.custom.analysis.sample_remover import SampleRemover
    from fedgen.federation.model.module_factory import build_with_seed

    readers = _named_objects([*_readers(run.config), get(run.config, "data.encoder")])
    data = [each for each in _named_objects(run.setting("data", "dataset")) if not _is_among(each, readers)]
    load_samples = cache(partial(_load_samples, run))
    read_samples = partial(_parts_of_samples, cache(partial(_read_dataset, run)))
    training_size = get(run.environment, "data.training", 0)
    remover = SampleRemover(data, _split_sizes(run), training_size, load_samples, read_samples)
    stand_ins = remover.stand_ins(value, prepares_samples=_is_among(value, readers))
    is_model = _is_among(value, _named_objects(run.setting("model", "name")))
    if is_model and not is_module(value) and remover.refers_to_arrays(value):
        module, *_ = build_with_seed(resolved_experiment(run))
        if is_module(module):
            value, stand_ins = BuiltModel(module), remover.stand_ins(module)
    return pickle.dumps(WithoutSamples(dumps(value, stand_ins=stand_ins)))


def _load_samples(run: StoredRun) -> list[Any]:
    """Return the inputs and targets of each split, or nothing if they are not tensors in memory."""
    from fedgen.federation.samples import load_dataset
    from fedgen.lazy_samples import LazySamples

    dataset = load_dataset(resolved_experiment(run)).dataset
    if dataset.kind == "custom" or isinstance(dataset.x, LazySamples):
        return []
    return [each for each in (dataset.x, dataset.y, dataset.test_x, dataset.test_y) if len(each)]


def _read_dataset(run: StoredRun) -> Any:
    from fedgen.federation.data.reading import read_dataset

    return read_dataset(resolved_experiment(run))


def _parts_of_samples(read_dataset: Callable[[], Any]) -> Iterator[Any]:
    """Yield the inputs and targets as tensors [s, ...]. Of custom samples, the tensors of each shape are stacked."""
    import numpy as np
    import torch
    from torch.utils._pytree import tree_leaves

    from fedgen.lazy_samples import LazySamples, chunks

    dataset = read_dataset()
    if dataset.samples is None:
        for samples in (dataset.x, dataset.y, dataset.test_x, dataset.test_y):
            yield from chunks(samples) if isinstance(samples, LazySamples) else [samples]
        return
    for numbers in torch.cat([dataset.x, dataset.test_x]).split(COMPARED_AT_ONCE):
        by_shape = defaultdict[object, list[Any]](list)
        for leaf in tree_leaves(dataset.samples.read(numbers.tolist(), seed=1)):
            if isinstance(leaf, torch.Tensor) or (isinstance(leaf, np.ndarray) and leaf.dtype.kind in "biuf"):
                by_shape[tuple(leaf.shape)].append(torch.asarray(leaf, dtype=torch.float32, device="cpu", copy=True))
        yield from map(torch.stack, by_shape.values())


def _is_among(value: object, others: Iterable[object]) -> bool:
    return any(value is each for each in others)


def _named_objects(settings: object) -> list[object]:
    """Return the objects of this process that some settings name by a reference or an import path."""
    held = (lookup(reference) for _, reference in references_in(settings))
    defined = (getattr(sys.modules.get(module), name, None) for module, name in named_parts(settings))
    return [*(each.value for each in held if each), *(each for each in defined if each is not None)]


def _readers(tables: Mapping[str, Any]) -> list[Any]:
    """Return the settings of the data set's tokenizer and encoder."""
    dataset = paths(get(tables, "data.dataset", {}))
    return [value for key, value in dataset if {"tokenizer", "encoder"} & {*key.split(".")}]


def _without_data(tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings without the data set, and without the loops, which often refer to samples."""
    readers = _readers(tables)
    for key in ("data.dataset", "training.evaluate", "training.fit"):
        tables = drop(tables, key)
    return {**tables, "readers": readers}


def _split_sizes(run: StoredRun) -> set[int]:
    """Return the number of samples of each split, and of each union of them."""
    counts = {0}
    for split in ("training", "validation", "test"):
        counts |= {count + get(run.environment, f"data.{split}", 0) for count in counts}
    return counts - {0}


def _picklable_records(records: Iterable[HeldObject], dump: Dump | None = None) -> tuple[PickledObject, ...]:
    """Pickle the objects of a result. One that cannot be pickled is left out, as few uses of a result need it."""
    pickled = []
    for held in filter(None, records):
        with suppress_unless_bug():
            pickled.append(_pickled_record(held, dump=dump))
    return tuple(pickled)


def _pickled_record(held: HeldObject, contents: bytes = b"", dump: Dump | None = None) -> PickledObject:
    if isinstance(held, PickledObject) and dump is None:
        return held
    contents = contents or (dump or dumps)(held.value)
    aliases = {
        name: _pickled_record(alias, contents if alias.value is held.value else b"", dump)
        for name, alias in held.aliases.items()
    }
    fields = {name: getattr(held, name) for name in ("reference", "modules", "earlier_reference")}
    # Pickling may change the hash of code, so the receiver checks only an object that has changed already.
    return PickledObject(contents, fields | {"aliases": aliases, "may_change": has_changed(held)})


def _script_names(tables: object) -> set[str]:
    return {name for module, name in named_parts(tables) if module == "__main__"}


def _definitions_in(tables: object, dump: Dump | None = None) -> list[_ScriptDefinition]:
    names = sorted(_script_names(tables))
    return [_ScriptDefinition(name, dump) for name in names if hasattr(sys.modules["__main__"], name)]


@dataclass(frozen=True)
class _ScriptDefinition:
    """A class or function of `__main__`. Unpickling defines it in a process that has not run the script."""

    name: str
    dump: Dump | None

    def __reduce__(self) -> tuple[object, ...]:
        with suppress_unless_bug():  # the receiver may have its own, and otherwise names it in an error
            contents = (self.dump or dumps)(getattr(sys.modules["__main__"], self.name))
            return _define, (self.name, contents, self.dump is None)
        return type(None), ()


@dataclass(frozen=True)
class _AbsentDefinition:
    """A name of `__main__` that a result leaves out. It gets a stand-in, so that the settings can be read."""

    name: str

    def __reduce__(self) -> tuple[object, ...]:
        return _define, (self.name, b"", False)


_RECEIVED_NAMES: dict[str, bool] = {}
"""{name: whether it is whole} of what `_define` has set, and sets again, as a worker may outlive an edit."""


def _define(name: str, contents: bytes, is_whole: bool = True) -> None:
    """Define a name in `__main__`. A definition without its samples does not replace a whole one."""
    script = vars(sys.modules["__main__"])
    if name not in script or (name in _RECEIVED_NAMES and (is_whole or not _RECEIVED_NAMES[name])):
        script[name] = pickle.loads(contents) if contents else absent(f"__main__:{name}")
        _RECEIVED_NAMES[name] = is_whole
