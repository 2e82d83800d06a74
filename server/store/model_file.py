"""Writes model.safetensors and best.safetensors."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from torch import Tensor

from fedgen.federation.components import Components
from fedgen.files.shared.outages import with_retries
from fedgen.models.model import DeferredTensor, Model
from fedgen.models.weights_on_demand import SavedModel
from fedgen.server.store.tensor_file import Pieces, save_tensors


def write_model(path: Path, components: Components, row: Tensor, metadata: dict[str, str]) -> None:
    """Write the merged model of row[d] one tensor at a time, or only the row with `model.save_trained_only`."""
    with_retries(lambda: _write_model_once(path, components, row, metadata))


def _write_model_once(path: Path, components: Components, row: Tensor, metadata: dict[str, str]) -> None:
    model = components.learner.model
    if components.method.layout != model.layout:
        save_tensors(path, components.to_state_dict(row), metadata)
    elif components.experiment.model.save_trained_only and _has_frozen_weights(model):
        save_tensors(path, model.layout.view(row), metadata)
    else:
        state = model.deferred_state(row)
        save_tensors(path, {name: Pieces(t.shape, t.dtype, _compute_lazily(t)) for name, t in state.items()}, metadata)


def needs_frozen_weights(components: Components) -> bool:
    """Whether `write_model` reads the frozen weights of a pretrained model from their files."""
    model = components.learner.model
    is_merged = not components.experiment.model.save_trained_only
    return isinstance(model, SavedModel) and is_merged and _has_frozen_weights(model)


def _has_frozen_weights(model: Model) -> bool:
    """Return whether a predictive model has frozen weights. A generator is always saved whole."""
    is_trained = [parameter.requires_grad for parameter in model.skeleton.parameters()]
    return not all(is_trained) and not model.alternates


def _compute_lazily(tensor: DeferredTensor) -> Iterator[Tensor]:
    yield tensor.compute()
