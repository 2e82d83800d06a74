"""Rewrites the first and the last layer of `model.weights`, so that a run with another scaling starts as they do."""

from dataclasses import dataclass

import torch
from torch import nn

from fedgen.basics.scaling import Scaling, Scalings
from fedgen.contracts.dataset import Dataset
from fedgen.data.archive import without_prefix
from fedgen.data.start_run import WeightsScaling, fits
from fedgen.models.base.model_scaling import fold_into, linear_layers
from fedgen.parameters import Tensors
from fedgen.settings.experiment import Experiment
from fedgen.settings.predicates import DENSE_MODELS


@dataclass(frozen=True)
class Rescaling:
    """The scalings to fold into the loaded `inputs` and `targets` layers; None where a layer stays."""

    inputs: Scaling | None = None
    targets: Scaling | None = None

    @classmethod
    def of(cls, experiment: Experiment, dataset: Dataset, has_gradients: bool) -> Rescaling:
        """Compare the scaling of `model.weights` with that of this run on the data set."""
        if experiment.model.weights is None:
            return cls()
        section, start = experiment.model, WeightsScaling.read(experiment.model.weights)
        carried = dataset.model_scaling
        run = carried.after(dataset.outer_scaling)
        # Each run computes the `norm` of embeddings for its own data.
        has_norm = dataset.scaling is not None and not (dataset.is_standardised or dataset.shift)
        # A site builds frozen layers and the start of a log from the file of the weights, without its folder.
        sites_need_file = experiment.cross_silo and not (section.trained.name == "all" and has_gradients)
        is_recorded = start.is_in_file if sites_need_file else start.numbers is not None
        is_known = is_recorded and section.weights_reading > 0  # other weights are for the data as they are scaled now
        is_dense = section.name in DENSE_MODELS
        inputs = targets = None
        if start.folded.inputs or (is_dense and (is_known or carried.inputs) and not has_norm):
            inputs = _between(start.outer.inputs, run.inputs, dataset.input_shape)
        if start.folded.targets and (run.targets or start.has_other_head(dataset)):
            # The function stays if the new statistics cover the earlier targets. Otherwise, the scaled weights do.
            now, earlier = run.targets, start.folded.targets
            targets = (now if now and _covers(now, earlier) else earlier).inverse()
        elif is_dense and (is_known or carried.targets) and not start.has_other_head(dataset):
            if run.targets is None:
                targets = start.outer.targets
            elif start.outer.targets is None:
                targets = run.targets.inverse()
        return cls(inputs, targets)

    def __call__(self, module: nn.Module, tensors: Tensors) -> None:
        """Rewrite the layers of a module that has loaded these tensors. A new head is not among them."""
        if not (self.inputs or self.targets):
            return
        state = module.state_dict()
        shapes = {name: tensor.shape for name, tensor in without_prefix(tensors, state).items()}
        layers = linear_layers(module)
        in_file = [name for name in layers if f"{name}.weight" in shapes]
        loaded = [name for name in in_file if shapes[f"{name}.weight"] == state[f"{name}.weight"].shape]
        if self.inputs and layers[0] in loaded:
            fold_into(module, layers[0], Scalings(inputs=self.inputs))
        if self.targets and loaded and in_file[-1] in loaded:
            fold_into(module, in_file[-1], Scalings(targets=self.targets))


def _covers(now: Scaling, earlier: Scaling) -> bool:
    """Return whether the earlier targets lie within about one deviation of the present ones."""
    if now.mean.shape != earlier.mean.shape:
        return False
    return bool((torch.maximum((earlier.mean - now.mean).abs(), earlier.deviation) <= now.deviation).all())


def _between(earlier: Scaling | None, now: Scaling | None, shape: tuple[int, ...]) -> Scaling | None:
    """Return the scaling [features] that turns samples of this shape, scaled by `now`, into those of `earlier`."""
    if earlier is None:
        between = now and now.inverse()
    elif not fits(earlier, shape) or (now and now.record() == earlier.record()):
        return None
    else:
        between = earlier.after(now and now.inverse())
    return between and Scaling(*(torch.broadcast_to(each, (1, *shape)).flatten() for each in vars(between).values()))
