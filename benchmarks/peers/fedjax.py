"""FedJAX: its `federated_averaging` with the default backend, which compiles a client's step.

python -m benchmarks.peers.fedjax WORK
"""
# mypy: disable-error-code="import-not-found"

import sys

import jax
import numpy as np
import torch

from benchmarks.peers.common import Batch, Work, load, measure
from benchmarks.peers.jax_network import initial_parameters, inputs_of, losses, outputs


def main(work: Work) -> None:
    jax.tree_map = jax.tree_util.tree_map  # FedJAX 0.0.17 uses this removed name
    import fedjax

    def dataset_of(batches: list[Batch]) -> fedjax.ClientDataset:
        x, y = (torch.cat(each) for each in zip(*batches, strict=True))
        return fedjax.ClientDataset({"x": inputs_of(x), "y": y.int().numpy()})

    datasets = [dataset_of(batches) for batches in work.clients]
    batch_size = min(len(batches[0][1]) for batches in work.clients)  # FedJAX has one size for all batches
    algorithm = fedjax.algorithms.fed_avg.federated_averaging(
        jax.grad(lambda parameters, batch, _: losses(parameters, batch["x"], batch["y"]).mean()),
        client_optimizer=fedjax.optimizers.sgd(work.lr),
        server_optimizer=fedjax.optimizers.sgd(1.0),
        client_batch_hparams=fedjax.ShuffleRepeatBatchHParams(
            batch_size=batch_size, num_epochs=None, num_steps=work.steps, skip_shuffle=True
        ),
    )
    state = algorithm.init(initial_parameters(work))
    key, random = jax.random.PRNGKey(0), np.random.default_rng(0)

    def run_rounds(rounds: int) -> None:
        nonlocal state
        for _ in range(rounds):
            cohort = random.choice(len(datasets), work.cohort, replace=False).tolist()
            state, _ = algorithm.apply(state, [(client, datasets[client], key) for client in cohort])
        jax.block_until_ready(state.params)

    measure(work, ("fedjax", "jax"), run_rounds, lambda x: outputs(state.params, x))


if __name__ == "__main__":
    main(load(sys.argv[1]))
