"""Resolves a GAN's `model.output = "auto"` to the range that its samples need."""

from fedgen.contracts.dataset import Dataset
from fedgen.federation.data.scaling_constants import is_private
from fedgen.settings.experiment import Experiment


def with_gan_output(experiment: Experiment, example_data: Dataset) -> Experiment:
    """Choose "linear" for tables and for samples beyond 0 to 1, and else "unit".

    The choice of a private run must not depend on the values of samples, and sites must all make the same one.
    """
    model = experiment.model
    if model.name != "gan" or model.params["output"] != "auto":
        return experiment
    if model.params["generator"]:  # it has its own last activation, so the setting has no effect
        is_linear = False
    elif example_data.schema is not None or example_data.is_standardised:
        is_linear = True
    else:
        may_measure = not (is_private(experiment) or experiment.cross_silo)
        is_linear = may_measure and bool(example_data.x.min() < 0 or example_data.x.max() > 1)
    # `with_values` would complete the default components, and so change the identity.
    section = model.model_copy(update={"params": {**model.params, "output": "linear" if is_linear else "unit"}})
    return experiment.model_copy(update={"model": section})
