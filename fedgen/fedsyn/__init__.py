"""FedSyn: federated training of GANs (M. Behera et al., arXiv 2203.05931), and a variant with a server's generator.

The steps of the paper are in `method.py`:

1. The server sends the generator and the discriminator: `FedSyn.training_broadcast`.
2. Each client trains both on its own samples: `FedSyn.train_clients`.
3. It adds Laplace noise to its update: `FedSyn._draw_laplace_noise`.
4. The server aggregates the updates: `FedSyn.apply_updates`.
5. The global generator draws synthetic samples: `FedSyn.generators_of`, and `fedgen/generative/sampling.py`.

The other files are fedgen's own:

- `replay.py`: the loss by which a client's generator keeps the classes that the client lacks.
- `servergen.py`: the variant in which clients train only discriminators, and the server trains the generator.
- `base.py`: what both methods share.
- `gaussian_setup.py`: an exchange before round 0, for generators that start from a Gaussian per class.
- `evaluation.py` and `exhibits.py`: the metrics of the synthetic samples, and their part of the report.

The networks and their losses are in `fedgen/generative/`.
"""
