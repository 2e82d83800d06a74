"""Names `data.standardise` if the size of the inputs may be why a model does not learn."""

from fedgen.federation import Federation
from fedgen.federation.data.scaling_constants import is_private
from fedgen.federation.data.standardising import normalises_itself

SAMPLES = 2000
"""The number of evenly spaced samples that are measured."""

TINY = 0.1
"""The standard deviation below which features are too small for the default learning rates."""

UNEQUAL = 100
"""The ratio of two features' standard deviations from which no learning rate suits both."""


def advise_standardising(federation: Federation) -> str:
    """Return the advice if the inputs are tiny or of very unequal sizes, and the run could standardise them."""
    dataset, experiment = federation.dataset, federation.experiment
    is_scaled = dataset.is_standardised or dataset.model_scaling.inputs or normalises_itself(experiment)
    may_measure = not (is_private(experiment) or experiment.cross_silo or federation.method_traits.own_data)
    if is_scaled or not may_measure or not dataset.x.is_floating_point():
        return ""
    x = dataset.x[:: -(-len(dataset.x) // SAMPLES)]
    measured = x.reshape(len(x), -1).std(0, correction=0)
    deviations = sorted(measured[measured > 0].tolist())
    if not deviations:
        return ""
    small, large, largest = deviations[len(deviations) // 4], deviations[len(deviations) * 9 // 10], deviations[-1]
    if largest > UNEQUAL * small and not dataset.has_images:
        cause = f"the features have very unequal sizes, with standard deviations from {small:.2g} to {largest:.2g}"
    elif large < TINY:
        cause = f"the inputs are tiny, with standard deviations of about {large:.2g}"
    else:
        return ""
    return f"{cause}: set data.standardise = true"
