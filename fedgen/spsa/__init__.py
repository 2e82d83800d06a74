"""One-byte SPSA: clients train with forward passes alone, and exchange one number per random direction.

A *direction* is a random vector with one entry per weight, which every client can generate from the seed. A client
estimates the *derivative* of its loss along a direction, and sends it as a quantised *number*. Every client applies
the numbers of all clients to its own *replica* of the weights. A *step* is one round.

These files have the steps of algorithm 1 in E. Zelikman et al., Just One Byte (per gradient), arXiv 2306.10015:

1. Generate a direction from the shared seed: `directions`, with one of `kernels/`.
2. Compute the losses at w + eps z and w - eps z: `Replica.measure` in `replica`, called from `perturbed_losses`.
3. Quantise the derivative: `byte_codes`.
4. Exchange the numbers: `Spsa.client_update` and `Spsa.relay` in `method`.
5. Generate all directions again, and step along them: `Replica.apply`.

The other files go beyond the paper:

- `parameters` has the settings, `recipe` those that all clients share, and `state` the tensors that a run stores.
- `default_eps` chooses eps, and `rounding_noise` checks it.
- `default_rate` chooses the learning rate from the `rate_measurement` that clients report in `rate_exchange`.
- `weight_grid` makes every sum exact, so that replicas stay equal bit for bit. `update_log` records the steps.
- `star_loop`, `replica_pool` and `replica_tasks` keep a replica on each worker, so that no weights are sent.
- `audits` excludes clients that fail audits. With `shared_directions`, a robust rule combines the derivatives instead.
- `gossip/` runs the rounds without a server, and `exhibits` has the tables of the report.
"""
