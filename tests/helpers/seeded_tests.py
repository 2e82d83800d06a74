"""Seeds what a test may draw from, so that its result depends neither on chance nor on the tests before it."""

import os
import secrets
from contextlib import contextmanager
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

from fedgen.machine import random_generator


@contextmanager
def seeded_randomness(seed):
    """Seed the global generators, and the entropy from which private runs draw their batches and noise.

    Two runs in one test still draw different noise. Forks keep the system's entropy, or all would draw the same.
    """
    stream, pid = Random(f"entropy {seed}"), os.getpid()

    def token_bytes(count):
        return stream.randbytes(count) if os.getpid() == pid else secrets.token_bytes(count)

    random_generator.seed_global_generators(seed)
    with patch.object(random_generator, "secrets", SimpleNamespace(token_bytes=token_bytes)):
        yield
