"""Tests draw the same numbers whenever they run (tests/helpers/seeded_tests.py)."""

import random

import numpy as np
import torch
from seeded_tests import seeded_randomness

from fedgen.machine.random_generator import secret_bytes


def draw():
    return [torch.rand(1).item(), np.random.random(), random.random(), secret_bytes(8)]


def test_every_source_is_seeded_and_does_not_repeat_itself():
    first, second = draw(), draw()
    assert set(first).isdisjoint(second)
    with seeded_randomness(1_000_002):
        assert draw() == first
