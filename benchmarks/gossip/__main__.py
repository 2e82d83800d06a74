"""Gossip with and without variance correction: digits over 64 peers, one batch a round, rounds to 80 and 90 %.

python -m benchmarks.gossip [--tiny] [SEED ...] [PART ...]

Parts: topologies, delta, byzantine, events, speed; example (writes docs/images/gossip-variance.svg); curves (MNIST,
needs FEDGEN_DATA_DIR; writes docs/images/gossip.svg). The parts diffusion, diffusion_attacked, persistent and
rules, and with FEDGEN_DATA_DIR diffusion_cifar, have the setting of `label_skew`. server_optimizers has its own.

Standardised inputs, MLP 64-64-64-10, Xavier initialisation with a different seed at every peer, Dirichlet .5, SGD .01
with momentum .9 and weight decay 5e-4, batch 16, keep .5, evaluated every round (plain averaging every fifth). A cell
is the first round in which the mean accuracy over the honest peers is 80 or 90 %, median of the seeds.
"""

from collections.abc import Callable

from benchmarks.gossip import label_skew, rounds
from benchmarks.gossip.byzantine import byzantine
from benchmarks.gossip.cifar_ring import diffusion_cifar
from benchmarks.gossip.curves import curves, example
from benchmarks.gossip.server_optimizers import server_optimizers
from benchmarks.gossip.speed import speed
from benchmarks.helpers.harness import run_benchmark

PARTS: dict[str, Callable[[list[int], bool], str]] = {
    **label_skew.PARTS,
    "diffusion_cifar": diffusion_cifar,
    **rounds.PARTS,
    "byzantine": byzantine,
    "example": example,
    "curves": curves,
    "server_optimizers": server_optimizers,
    "speed": speed,
}
SEEDED = {*label_skew.PARTS, *rounds.PARTS, "diffusion_cifar", "byzantine", "curves", "server_optimizers"}


if __name__ == "__main__":
    run_benchmark("gossip", ("torch", "numpy", "scipy"), PARTS, SEEDED, seeds=5)
