"""The practical limit for small MLPs: a JAX loop that compiles a whole round, keeps no logs and checks no updates.

python -m benchmarks.peers.jax_loop WORK
"""
# mypy: disable-error-code="import-not-found,untyped-decorator"

import sys

import jax
import numpy as np
from jax import Array
from jax import numpy as jnp

from benchmarks.peers.common import Work, load, measure
from benchmarks.peers.jax_network import Parameters, initial_parameters, losses, outputs


def padded_batches(work: Work) -> list[Array]:
    """Return x[clients, steps, size, features], y[clients, steps, size], and a mask that is 0 at the padding."""
    shape = len(work.clients), work.steps, max(len(y) for batches in work.clients for _, y in batches)
    features = work.clients[0][0][0].shape[1]
    xs, ys, masks = np.zeros((*shape, features), np.float32), np.zeros(shape, np.int32), np.zeros(shape, np.float32)
    for client, batches in enumerate(work.clients):
        for step, (x, y) in enumerate(batches):
            place = client, step, slice(len(y))
            xs[place], ys[place], masks[place] = x.numpy(), y.numpy(), 1
    return [jnp.asarray(each) for each in (xs, ys, masks)]


def main(work: Work) -> None:
    xs, ys, masks = padded_batches(work)
    gradients_of = jax.grad(lambda parameters, x, y, mask: (losses(parameters, x, y) * mask).sum() / mask.sum())

    def train_client(parameters: Parameters, x: Array, y: Array, mask: Array) -> Parameters:
        for step in range(work.steps):
            gradients = gradients_of(parameters, x[step], y[step], mask[step])
            parameters = [each - work.lr * gradient for each, gradient in zip(parameters, gradients, strict=True)]
        return parameters

    @jax.jit
    def run_round(parameters: Parameters, cohort: Array) -> Parameters:
        trained = jax.vmap(train_client, (None, 0, 0, 0))(parameters, xs[cohort], ys[cohort], masks[cohort])
        counts = masks[cohort].sum((1, 2))
        return [jnp.tensordot(counts / counts.sum(), each, 1) for each in trained]

    parameters, random = initial_parameters(work), np.random.default_rng(0)

    def run_rounds(rounds: int) -> None:
        nonlocal parameters
        for _ in range(rounds):
            parameters = run_round(parameters, random.choice(len(work.clients), work.cohort, replace=False))
        jax.block_until_ready(parameters)

    measure(work, ("jax",), run_rounds, lambda x: outputs(parameters, x))


if __name__ == "__main__":
    main(load(sys.argv[1]))
