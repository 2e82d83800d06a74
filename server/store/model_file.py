"""Writes model.safetensors and best.safetensors."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from torch import Tensor

from fedgen.basics.scaling import Scalings
from fedgen.federation.components import Components
from fedgen.files.shared.outages import with_retries
from fedgen.models.hub.centred_head import centred_head_names, plain_names
from fedgen.models.model import DeferredTensor, Model
from fedgen.models.weights_on_demand import SavedModel
from fedgen.parameters import Tensors
from fedgen.server.store.tensor_file import Pieces, save_tensors


def write_model(path: Path, components: Components, row: Tensor, metadata: dict[str, str]) -> None:
    """Write the merged model of row[d] one tensor at a time, or only the row with `model.save_trained_only`."""
    with_retries(lambda: _write_model_once(path, components, row, metadata))


def _write_model_once(path: Path, components: Components, row: Tensor, metadata: dict[str, str]) -> None:
    model = components.learner.model
    scaling = components.weights_scaling
    metadata = metadata | scaling.metadata
    if components.method.layout != model.layout:
        save_tensors(path, components.to_state_dict(row), metadata)
    elif components.experiment.model.save_trained_only and model.has_frozen_weights:
        unfolded = replace(scaling, folded=Scalings(), outer=scaling.folded | scaling.outer)
        save_tensors(path, _trained_tensors(model, row), metadata | unfolded.metadata)
    else:
        state = model.deferred_state(row)
        save_tensors(path, {name: Pieces(t.shape, t.dtype, _compute_lazily(t)) for name, t in state.items()}, metadata)


def _trained_tensors(model: Model, row: Tensor) -> Tensors:
    """Return the tensors of row[d]. A centred head is merged, with all new layers, so that any run can load it."""
    trained = model.layout.view(row)
    if not centred_head_names(model.skeleton):
        return trained
    state = model.deferred_state(row)
    names = plain_names(model.skeleton, trained)
    return {name: trained[name] if name in trained else state[name.removeprefix("model.")].compute() for name in names}


def needs_frozen_weights(components: Components) -> bool:
    """Whether `write_model` reads the frozen weights of a pretrained model from their files."""
    model = components.learner.model
    is_merged = not components.experiment.model.save_trained_only or bool(centred_head_names(model.skeleton))
    return isinstance(model, SavedModel) and is_merged and model.has_frozen_weights


def _compute_lazily(tensor: DeferredTensor) -> Iterator[Tensor]:
    yield tensor.compute()
