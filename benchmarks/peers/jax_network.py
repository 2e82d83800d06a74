"""The networks of `common.py` in JAX, with channels last, which XLA convolves fastest."""
# mypy: disable-error-code="import-not-found"

import jax
import numpy as np
import torch
from jax import Array
from jax import numpy as jnp
from torch import Tensor

from benchmarks.peers.common import Work, network

Parameters = list[Array]
"""The weights and biases in torch's order and layout."""


def initial_parameters(work: Work) -> Parameters:
    return [jnp.asarray(parameter.detach().numpy()) for parameter in network(work).parameters()]


def inputs_of(x: Tensor) -> np.ndarray:
    return x.movedim(1, -1).contiguous().numpy()


def logits(parameters: Parameters, x: Array) -> Array:
    *convolutions, hidden, last = zip(parameters[::2], parameters[1::2], strict=True)
    for kernel, bias in convolutions:
        x = jax.lax.conv_general_dilated(x, kernel, (1, 1), "VALID", dimension_numbers=("NHWC", "OIHW", "NHWC")) + bias
        x = jax.nn.relu(_max_pool(x))
    x = jnp.moveaxis(x, -1, 1).reshape(len(x), -1)
    return jax.nn.relu(x @ hidden[0].T + hidden[1]) @ last[0].T + last[1]


def _max_pool(x: Array) -> Array:
    """2 x 2 max pooling by a reshape, whose gradient is faster on a CPU than that of `reduce_window`."""
    count, height, width, channels = x.shape
    even = x[:, : height // 2 * 2, : width // 2 * 2]
    return even.reshape(count, height // 2, 2, width // 2, 2, channels).max((2, 4))


def losses(parameters: Parameters, x: Array, y: Array) -> Array:
    """Return the cross-entropy of each sample."""
    return -jnp.take_along_axis(jax.nn.log_softmax(logits(parameters, x)), y[:, None], 1)[:, 0]


def outputs(parameters: Parameters, x: Tensor) -> Tensor:
    return torch.from_numpy(np.array(logits(parameters, inputs_of(x))))
