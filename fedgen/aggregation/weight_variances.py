"""Measures and rescales the variance of each weight tensor, for variance correction.

A model is a flat row of d values. It has t weight tensors, which are its parameters with at least two dimensions.
"""

from dataclasses import dataclass
from math import prod

import numpy as np
import torch
from torch import Tensor

from fedgen.contracts import Columns, Rows
from fedgen.machine.device import HOST, on_host, to_device_of
from fedgen.network.topology.graph import Matrix, weighted_sums
from fedgen.parameters import Array, Layout
from fedgen.rows import inside


def measure_variances(models: Tensor, layout: Layout) -> Array:
    """Return float64[k, t], the population variance of each weight tensor of models[k, d]; not finite on overflow."""
    return np.asarray(on_host(measure_on_device(models, layout)).numpy())


def measure_on_device(models: Tensor, layout: Layout) -> Tensor:
    """Return the result of `measure_variances` on the device of the models. A GPU reads each value once."""
    if models.device == HOST or not layout.weights or not len(models):
        return torch.from_numpy(_measure_on_host(models, layout))
    variances = models.new_empty(len(layout.weights), len(models))
    for name, of_tensor in zip(layout.weights, variances, strict=True):
        torch.var(models[:, layout.columns_of(name)], dim=1, correction=0, out=of_tensor)
    return variances.T.to(torch.float64, memory_format=torch.contiguous_format)


def _measure_on_host(models: Tensor, layout: Layout) -> Array:
    rows = on_host(models).numpy()
    variances = np.empty((len(models), len(layout.weights)))
    with np.errstate(all="ignore"):
        for index, name in enumerate(layout.weights):
            values = rows[:, layout.columns_of(name)]
            size = values.shape[1]
            mean = (values @ np.ones(size, values.dtype)).astype(np.float64) / size
            mean_square = np.vecdot(values, values).astype(np.float64) / size
            variances[:, index] = mean_square - mean**2
    return np.maximum(variances, 0)


def measure_variances_of_updates(updates: Rows, reference: Tensor, layout: Layout) -> Array:
    """Return the variances float64[n, t] of the models reference[d] + updates[n, d], without gathering the updates."""
    sizes = np.array([prod(layout.shapes[name]) for name in layout.weights])
    by_slice = on_host(updates.map(SliceMoments(reference, layout)).collect()).numpy()
    slice_count = by_slice.shape[1] // max(1, 2 * len(sizes))
    # The axes are [update, slice of columns, sum or sum of squares, weight tensor].
    sums_by_slice = by_slice.reshape(len(by_slice), slice_count, 2, len(sizes))
    moments = sums_by_slice.sum(1) / sizes
    means = moments[:, 0]
    mean_squares = moments[:, 1]
    variances: Array = np.maximum(mean_squares - means**2, 0)
    return variances


@dataclass(frozen=True)
class SliceMoments:
    """Maps one slice of columns of the updates, chunk[n, c], to float64[n, 2 t].

    These are the sums and then the sums of squares of each weight tensor's values in that slice of reference + update.
    """

    reference: Tensor
    layout: Layout

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        models = chunk.double() + self.reference[columns].double()
        if not self.layout.weights:
            return models[:, :0]
        tensors = [models[:, inside(self.layout.columns_of(name), columns)] for name in self.layout.weights]
        sums = [values.sum(1) for values in tensors]
        sums_of_squares = [values.square().sum(1) for values in tensors]
        return torch.stack([*sums, *sums_of_squares], dim=1)


def rescale_weights(models: Tensor, factors: Array, layout: Layout) -> None:
    """Set v <- (v - mean(v)) * factor + mean(v) for every weight tensor v of models[k, d], with factors[k, t]."""
    on_device = to_device_of(factors, models).to(models.dtype)
    for index, name in enumerate(layout.weights):
        if (factors[:, index] == 1).all():
            continue
        values = models[:, layout.columns_of(name)]
        factor = on_device[:, index, None]
        if models.device != HOST:  # where two kernels do it
            torch.lerp(values.mean(1, keepdim=True), values, factor, out=values)
            continue
        values.mul_(factor)  # in place, the formula is v * factor + mean(v) * (1 - factor)
        original_mean = values.mean(1, keepdim=True).div(factor)
        values.add_(original_mean.mul_(1 - factor))


def mix_running_variances(
    merged: Tensor, own_models: Tensor, sent: Tensor, weights: Matrix, share: Array, layout: Layout
) -> None:
    """Add the variance between the peers' running means to the averaged running variances of merged[k, d].

    This is the law of total variance: var = E[var_j] + E[mean_j^2] - E[mean_j]^2, where E averages over a receiver and
    its neighbours j. Running means and variances are the statistics of layers such as BatchNorm.

    Args:
        merged: [k, d], the averaged models of k receivers. They are changed in place.
        own_models: [k, d], their models before averaging, which have the weight 1 - share in E.
        sent: [N, d], the models that were sent, which have the weights share * weights.
        weights: Sparse [k, N], each receiver's normalised weights of these models.
        share: [k], the total weight of each receiver's neighbours.
        layout: The layout of a model.
    """
    own_share = to_device_of(1 - share[:, None], merged)
    neighbours_share = to_device_of(share[:, None], merged)
    for variance_name, mean_name in layout.running.items():
        mean_columns = layout.columns_of(mean_name)
        own_squares = own_models[:, mean_columns].double().square()
        sent_squares = sent[:, mean_columns].double().square()
        mean_of_squares = own_share * own_squares + neighbours_share * weighted_sums(weights, sent_squares)
        between_peers = mean_of_squares - merged[:, mean_columns].double().square()
        merged[:, layout.columns_of(variance_name)].add_(between_peers.clamp_min(0).to(merged.dtype))
