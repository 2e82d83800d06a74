"""One-byte SPSA: clients train with forward passes alone, and exchange one number per random direction.

A *direction* is a random vector with one entry per weight, which every client can generate from the seed. A client
estimates the *derivative* of its loss along a direction, and sends it as a quantised *number*. Every client applies
the numbers of all clients to its own *replica* of the weights. A *step* is one round.

These files have the steps of algorithm 1 in E. Zelikman et al., Just One Byte (per gradient), arXiv 2306.10015:

1. Generate a direction from the shared seed: `directions`, with the kernels `by_numpy`, `by_numba`, `by_torch` and
   `by_triton`.
2. Compute the losses at w + eps z and w - eps z: `Replica.measure` in `replica`, called by a probe of `probe`.
3. Quantise the derivative: `codes`.
4. Exchange the numbers: `Spsa.client_update` and `Spsa.relay` in `method`.
5. Generate all directions again, and step along them: `Replica.apply`.

The other files go beyond the paper:

- `parameters` has the settings, `recipe` those that all clients share, and `state` the tensors that a run stores.
- `default_eps` chooses eps, and `rounding_noise` checks it.
- `default_rate` chooses the learning rate from the `radius` that clients report in `rate_exchange`.
- `grid` makes every sum exact, so that replicas stay equal bit for bit, and `log` records the steps for a replay.
- `star_loop`, `replica_pool` and `replica_tasks` keep a replica on each worker, so that no weights are sent.
- `trust` excludes clients that fail audits. With `shared`, a robust rule combines the derivatives instead.
- Without a server, `flooding_loop` runs the rounds, `flooding` and `flooding_network` deliver the messages,
  `commutative` applies them in any order, and `shared_flooding` does so with a rule.
- `exhibits` and `flooding_report` have the tables of the report.
"""
