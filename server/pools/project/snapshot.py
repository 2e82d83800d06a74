"""Takes the snapshot of a project once per run or study, and fits it to each receiver."""

from __future__ import annotations

import os
import re
import sys
import sysconfig
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from time import time_ns
from uuid import uuid4

import numpy as np

from fedgen import registry
from fedgen.basics.notes import Topic, WarningNote
from fedgen.clients.project.files import InputFile, ProjectFile, hash_file
from fedgen.clients.project.imports import has_other_code
from fedgen.clients.project.snapshot import NOTE_PREFIX, ProjectSnapshot
from fedgen.custom import objects
from fedgen.custom.origin import is_user_code
from fedgen.custom.reach import Reach, find_reach
from fedgen.data.adapter_files import ADAPTER_CONFIG
from fedgen.data.archive import ADAPTER_WEIGHTS
from fedgen.errors import SettingError
from fedgen.server.pools.project import credentials
from fedgen.server.pools.project.environment import read_variables
from fedgen.server.pools.project.files import (
    TOO_LARGE,
    FileSelection,
    entries_of,
    root_of,
    source_of,
    user_module_files,
)
from fedgen.server.pools.project.variables import record_variables, without_credentials
from fedgen.server.store import own_sources
from fedgen.server.store.file_names import CARD
from fedgen.server.store.pickled_objects import pickle_objects
from fedgen.server.words import clip_text, join_words
from fedgen.settings.experiment import Experiment
from fedgen.topology.file import KEY as GRAPH

INPUT_BYTES_MOST = 2_000_000_000
"""The largest file of start weights that is sent. Nodes need their own copy of a larger one."""

WORDS = re.compile(r"""(?:^|(?<=["'/=]))[^"'/=\n]+(?=["'/]|$)""", re.MULTILINE)
"""Finds what may be the name of a file: a string, an argument, or a part of a path in one."""

_OF_STUDY: ContextVar[tuple[ProjectSnapshot | None, Sequence[str]]] = ContextVar("of_study", default=(None, ()))
_OF_RUN: ContextVar[Callable[[], ProjectSnapshot] | None] = ContextVar("project_of_run", default=None)


def install_for_next_run(snapshot: ProjectSnapshot) -> None:
    """Install the snapshot of a study in one of its processes, whose next run then uses it."""
    notes = replace(snapshot, has_baseline=False).install()  # this is the driver's machine
    _OF_STUDY.set((snapshot, notes))


@contextmanager
def project_of_run(experiment: Experiment, search_path: Sequence[str], for_cluster: bool) -> Iterator[Sequence[str]]:
    """Give a run one snapshot, that of its study or its own, and yield notes on how this process differs from it.

    For a cluster, it is taken now, before trials fill the caches of the user's code for this machine. Otherwise it
    is taken when a process first needs it, which then begins with the state that a fork would have.
    """
    of_study, notes = _OF_STUDY.get()
    _OF_STUDY.set((None, ()))
    take = cache(lambda: of_study or take_snapshot([experiment], search_path, for_cluster))
    if for_cluster:
        take()
    elif _custom_parts([experiment]):
        _read_modules()  # before they can be edited for a later run
    token = _OF_RUN.set(take)
    try:
        yield notes
    finally:
        _OF_RUN.reset(token)


def snapshot_for(
    experiment: Experiment, search_path: Sequence[str], is_remote: bool, known: Collection[str] = ()
) -> ProjectSnapshot:
    """Return the current snapshot with an experiment's objects, except for the `known` ones, and its input files."""
    take = _OF_RUN.get() or partial(take_snapshot, [experiment], search_path, is_remote)
    snapshot = for_experiment(take(), experiment)
    main = own_sources.by_value(own_sources.named_in_main(experiment))
    snapshot = replace(snapshot, main=main, objects=pickle_objects([experiment], known))
    return _for_nodes(snapshot, experiment.runtime.send) if is_remote else snapshot


def for_experiment(snapshot: ProjectSnapshot, experiment: Experiment) -> ProjectSnapshot:
    """Keep only the input files of one experiment, with the hashes that they had when the snapshot was taken."""
    inputs = {setting: snapshot.inputs.get(setting, files) for setting, files in _input_files([experiment]).items()}
    return replace(snapshot, inputs=inputs)


def take_snapshot(experiments: Sequence[Experiment], search_path: Sequence[str], for_cluster: bool) -> ProjectSnapshot:
    """Record the project of these experiments. Only for a cluster does it have other files than code."""
    snapshot = ProjectSnapshot(
        id=uuid4().hex,
        argv=tuple(sys.argv),
        working_directory=Path.cwd(),
        import_path=tuple(map(os.path.abspath, sys.path)),
        search_path=tuple(search_path),
        inputs=_input_files(experiments),
    )
    send = [*dict.fromkeys(name for experiment in experiments for name in experiment.runtime.send)]
    if not (send or _custom_parts(experiments)):
        return snapshot
    named = own_sources.modules_of(name for each in experiments for name in own_sources.named_modules(each))
    reach = _reach_of(experiments, named)
    modules, sources = _read_modules()
    wanted = {*named, *own_sources.modules_of(reach.modules - {"__main__"}), *reach.modules}
    used = tuple(name for name in modules if name in reach.modules)
    edited = tuple(name for name in used if has_other_code(sys.modules[name], sources[modules[name]]))
    variables = record_variables(reach, used, send)
    snapshot = replace(snapshot, modules=modules, used=used, edited=edited, variables=variables)
    code = {**named, **{name: path for name, path in modules.items() if name in wanted}}
    return _with_files(snapshot, code, FileSelection(send, sources), "__main__" in reach.modules, for_cluster)


def _custom_parts(experiments: Sequence[Experiment]) -> list[str]:
    """Return the import paths of custom code, and the references of Python objects."""
    tables = [experiment.model_dump(exclude={"runtime", "tracking", "experiment"}) for experiment in experiments]
    paths = (f"{module}:{name}" for module, name in own_sources.named_parts(tables))
    references = (reference for _, reference in objects.references_in(tables))
    return sorted({*paths, *references})


def _reach_of(experiments: Sequence[Experiment], named: Collection[str]) -> Reach:
    def is_flower_app(experiment: Experiment) -> bool:  # which only the processes of its run may import
        return bool(registry.declared_class("method", experiment.training.method.name).traits.own_data)

    roots, attributes = [], set()
    for part in _custom_parts([experiment for experiment in experiments if not is_flower_app(experiment)]):
        module, _, name = part.partition(":")
        if module in (*named, "__main__") or objects.is_reference(part):
            with suppress(SettingError):  # the run reports it
                roots.append(registry.import_object("", part))
                attributes.add((module, name))
    reach = find_reach(roots, {*named, *dict(user_module_files())})
    reach.variables |= attributes
    reach.modules |= {module for module, _ in attributes} & {*named, "__main__"}
    return reach


def _read_modules() -> tuple[dict[str, Path], dict[Path, bytes]]:
    modules = dict(user_module_files())
    return modules, {path: source_of(name, path) for name, path in modules.items()}


def _with_files(
    snapshot: ProjectSnapshot, code: dict[str, Path], selection: FileSelection, uses_script: bool, for_cluster: bool
) -> ProjectSnapshot:
    """Add the files around the modules `code`, and the environment variables that they read."""
    code = {name: Path(os.path.abspath(path)) for name, path in code.items()}
    script = "\n".join(own_sources.main_texts()) if uses_script else ""
    homes = [*(root_of(name, path) for name, path in code.items()), *map(Path, snapshot.search_path)]
    homes += _script_folders() if uses_script else []
    homes = [*dict.fromkeys(Path(os.path.abspath(home)) for home in homes)]
    for home in homes:
        packages = {name.partition(".")[0] for name, path in code.items() if root_of(name, path) == home}
        selection.add_code(home, packages, script)
    texts = [script, *(selection.files.get(path, b"").decode("utf-8", "replace") for path in code.values())]
    mentions = set(WORDS.findall("\n".join([*texts, *snapshot.argv])))
    if for_cluster:
        below = (
            folder for name, path in code.items() for folder in path.parents if root_of(name, path) in folder.parents
        )
        named_here = [entry for entry in entries_of(Path.cwd()) if entry.name in mentions]
        selection.add_neighbours({*homes, *below}, named_here)
        selection.add_requested([Path.cwd(), *homes])
    environment, unsent = read_variables(texts, selection.send) if for_cluster else ({}, {})
    roots = [*dict.fromkeys([*homes, *(root_of(name, path) for name, path in snapshot.modules.items())])]
    tops = [*roots, Path.cwd()]
    files = {
        path: ProjectFile(contents, time_ns(), path.suffix == ".py" or _is_mentioned(path, tops, mentions))
        for path, contents in selection.files.items()
    }
    left_out = {str(path): reason for path, reason in selection.left_out.items()} | unsent
    return replace(snapshot, roots=tuple(roots), files=files, left_out=left_out, environment=environment)


def _script_folders() -> list[Path]:
    """Return the folder from which the script imports, or the working directory of a notebook."""
    main = vars(sys.modules["__main__"])
    if "__file__" not in main:
        return [Path.cwd()]
    name = getattr(main.get("__spec__"), "name", "__main__")
    path = Path(os.path.abspath(main["__file__"]))
    return [root_of(name, path)] if is_user_code(str(path)) else []


def _below_roots(path: Path, roots: Sequence[Path]) -> list[Path]:
    """Return a file, and the folders between it and the roots."""
    return [path, *(folder for folder in path.parents if any(root in folder.parents for root in roots))]


def _is_mentioned(path: Path, roots: Sequence[Path], mentions: Collection[str]) -> bool:
    return path.stem in mentions or any(each.name in mentions for each in _below_roots(path, roots))


def _input_files(experiments: Sequence[Experiment]) -> dict[tuple[str, str], list[InputFile]]:
    inputs = {}
    for experiment in experiments:
        settings = own_sources.input_settings(experiment)
        with suppress(SettingError):  # the run reports a missing file
            for key, path in own_sources.input_files(experiment):
                if key != own_sources.GENERATOR:  # workers get its samples
                    beside = [ADAPTER_CONFIG, CARD] if path.name == ADAPTER_WEIGHTS else []
                    paths = filter(Path.is_file, [path.absolute(), *map(path.absolute().with_name, beside)])
                    inputs[key, settings[key]] = [InputFile(each, hash_file(each)) for each in paths]
        topology = experiment.gossip.topology
        if topology.name == "file" and experiment.runtime.is_collective:  # only then do workers build the graph
            graph = registry.build("topology", topology.name, topology.params)
            paths = filter(Path.is_file, [graph.file.absolute()])
            inputs[GRAPH, graph.path] = [InputFile(each, hash_file(each)) for each in paths]
    return {setting: files for setting, files in inputs.items() if files}


def _for_nodes(snapshot: ProjectSnapshot, send: Sequence[str]) -> ProjectSnapshot:
    """Add the contents of the input files, and remove the credentials and what describes this machine."""
    requested = FileSelection(send)
    requested.add_requested([*filter(None, [snapshot.working_directory]), *snapshot.roots])
    unrequested = snapshot.files.keys() - requested.files.keys()
    secret = {path for path in unrequested if _is_credential(path, snapshot.roots)}
    modules = {name: path for name, path in snapshot.modules.items() if path not in secret}
    library = (
        snapshot.import_path.index(stdlib) if (stdlib := sysconfig.get_path("stdlib")) in snapshot.import_path else 0
    )
    roots = [str(root) for root in snapshot.roots]
    first = [folder for folder in snapshot.import_path[:library] if folder in roots]
    last = [root for root in roots if root not in (*first, *snapshot.search_path) and root in snapshot.import_path]
    return replace(
        snapshot,
        is_remote=True,
        import_path=tuple(first),
        search_path=(*last, *snapshot.search_path),
        modules=modules,
        used=tuple(name for name in snapshot.used if name in modules),
        files={path: file for path, file in snapshot.files.items() if path not in secret},
        left_out={**snapshot.left_out, **dict.fromkeys(map(str, secret), credentials.WHY)},
        inputs={setting: [*map(_with_contents, files)] for setting, files in snapshot.inputs.items()},
        variables=without_credentials([each for each in snapshot.variables if each.module in modules]),
    )


def _is_credential(path: Path, roots: Sequence[Path]) -> bool:
    nearest = [root for root in path.parents if root in roots][:1]
    return any(map(credentials.is_credential_file, _below_roots(path, nearest)))


def _with_contents(file: InputFile) -> InputFile:
    if not file.is_here():
        raise SettingError(f"{file.path} has changed since the run or study began; restore it, or start again")
    is_small = file.path.stat().st_size <= INPUT_BYTES_MOST
    return replace(file, contents=np.fromfile(file.path, np.uint8)) if is_small else file


def size_limit_note(snapshot: ProjectSnapshot) -> str:
    """Name the files and folders that a size limit has left out, if there are any."""
    names = [name for name, reason in snapshot.left_out.items() if reason == TOO_LARGE]
    if not names:
        return ""
    return WarningNote(
        f"{NOTE_PREFIX}a size limit leaves out {clip_text(join_words(names))}; if workers read these, put them on "
        "every node at the same path, or name them in runtime.send",
        Topic.PROJECT,
    )
