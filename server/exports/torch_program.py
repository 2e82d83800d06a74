"""A module of any kind as a program of torch.export."""

import io
import json
import warnings
from collections.abc import Sequence
from contextlib import redirect_stderr
from inspect import unwrap
from pathlib import Path

import torch
from torch import Tensor, nn

from fedgen.basics.annotations import annotations_as_text, signature_of
from fedgen.basics.json_types import Json
from fedgen.basics.sharing.masking import mask_settings
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.objects import is_reference
from fedgen.data.preparation import Preparation
from fedgen.server.exports.standalone import sequence
from fedgen.server.store.file_names import MAIN
from fedgen.server.store.own_sources import modules_of
from fedgen.settings.experiment import Experiment

VERSION = torch.__version__.partition("+")[0]
"""The version of torch that writes the programs, which are not guaranteed to load in other versions."""


def program_of(module: nn.Module, *inputs: Tensor) -> tuple[bytes, bool] | None:
    """Export a module for inputs like these, each [2, ...] or a scalar; None if torch cannot trace it.

    Returns a file for `torch.export.load`, and whether it takes only one sample at a time.
    """
    for alone in (False, True):
        batch = tuple(each[:1] if alone and each.dim() else each for each in inputs)
        samples = torch.export.Dim("samples")
        dimensions = None if alone else tuple({0: samples} if each.dim() else None for each in batch)
        try:
            # torch prints the whole graph when tracing fails
            with torch.no_grad(), warnings.catch_warnings(), redirect_stderr(io.StringIO()):
                warnings.simplefilter("ignore")
                with annotations_as_text(unwrap(type(module).forward)):
                    program = torch.export.export(module, batch, dynamic_shapes=dimensions)
                _without_traces(program)
                buffer = io.BytesIO()
                torch.export.save(program, buffer)
                again = torch.export.load(io.BytesIO(buffer.getvalue())).module()
                # A traced text model keeps the padding that its module cuts off, and so rounds differently.
                if torch.allclose(again(*batch), module(*batch), atol=1e-5 if batch[0].is_floating_point() else 1e-3):
                    return buffer.getvalue(), alone
        except Exception:  # torch names many causes by many types
            raise_if_bug()
            continue
    return None


def _without_traces(program: torch.export.ExportedProgram) -> None:
    """Forget example inputs, which are saved as a pickle, and lines of code with their paths on this machine."""
    program.example_inputs = None
    for part in program.graph_module.modules():
        for node in part.graph.nodes if isinstance(part, torch.fx.GraphModule) else ():
            node.meta.pop("stack_trace", None)


ELSEWHERE = ("device", "dtype", "_weight", "_freeze")
"""Arguments of layers that say nothing of what they compute."""


def layers_of(module: nn.Module, x: Tensor) -> list[Json] | None:
    """Return [[name, settings], ...] from which `sequence` rebuilds the module with equal outputs for x; or None."""
    layers = _list_layers(module)
    if layers is None:
        return None
    layers = json.loads(json.dumps(layers))
    try:
        with torch.no_grad():
            again = sequence(layers)
            again.load_state_dict({name: value.clone() for name, value in module.state_dict().items()})
            same = torch.equal(again.eval()(x), module(x))
    except Exception:  # whatever a layer raises that has settings of another form
        raise_if_bug()
        return None
    return layers if same else None


def _list_layers(module: nn.Module) -> list[Json] | None:
    if type(module) is not nn.Sequential:
        return None
    layers: list[Json] = []
    for layer in module:
        inner = _list_layers(layer) if isinstance(layer, nn.Sequential) else _settings(layer)
        if inner is None:
            return None
        layers.append([type(layer).__name__, inner])
    return layers


def _settings(layer: nn.Module) -> dict[str, Json] | None:
    """The arguments that make a layer; None where one is no plain value."""
    kind = type(layer)
    if getattr(nn, kind.__name__, None) is not kind or [*layer.children()]:
        return None
    settings: dict[str, Json] = {}
    for name in signature_of(kind).parameters:
        if name in ELSEWHERE:
            continue
        if name not in {*vars(layer), *layer._parameters}:
            return None
        value = layer._parameters[name] is not None if name in layer._parameters else vars(layer)[name]
        if not _is_plain(value):
            return None
        settings[name] = value
    return settings


def _is_plain(value: object) -> bool:
    if isinstance(value, Sequence) and not isinstance(value, str):
        return all(map(_is_plain, value))
    return value is None or isinstance(value, str | int | float)


FOLDER = "source"


def source_of(run: Path, experiment: Experiment, preparation: Preparation) -> tuple[dict[str, bytes], dict[str, Json]]:
    """({file: its contents}, how the card says to make the module); nothing for a built-in model or an object."""
    module, colon, name = experiment.model.name.partition(":")
    if not colon or is_reference(experiment.model.name):
        return {}, {}
    if module == "__main__":
        module = Path(MAIN).stem
        files = {f"{FOLDER}/{MAIN}": (run / MAIN).read_bytes()}
    else:
        files = {f"{FOLDER}/{_place(name, file)}": file.read_bytes() for name, file in modules_of([module]).items()}
    recipe: dict[str, Json] = {
        "source": f"{module}:{name}",
        "parameters": mask_settings(experiment.model.params),
        "made_for": [[*preparation.shape], preparation.targets.outputs],
    }
    return files, recipe


def _place(module: str, file: Path) -> str:
    """Return the relative path under which a module is imported again."""
    return f"{module.replace('.', '/')}{'/__init__' if file.name == '__init__.py' else ''}{file.suffix}"
