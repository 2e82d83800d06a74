"""The memory of a long SPSA run does not grow with its steps."""

import gc
import tracemalloc

import pytest

from fedgen import Observer, run
from fedgen.spsa import state


@pytest.mark.release
def test_a_step_of_spsa_does_not_keep_the_earlier_states_alive(tiny, tmp_path):
    live_blocks = []

    class Counting(Observer):
        def round(self, record):
            if record.round in (10, 50):
                gc.collect()
                snapshot = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, state.__file__)])
                live_blocks.append(sum(trace.size > 80 for trace in snapshot.traces))  # such as arrays, unlike names
            if record.round == 0:
                tracemalloc.start()

    experiment = tiny(training={"method": "spsa", "steps": None}, federation={"rounds": 51, "evaluate_every": 51})
    try:
        run(experiment, tmp_path, observers=[Counting()])
    finally:
        tracemalloc.stop()
    assert live_blocks[1] < live_blocks[0] + 20
