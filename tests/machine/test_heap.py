"""Memory that blocks of clients leave behind goes back to the system."""

import sys
from functools import partial
from pathlib import Path

import forked
import pytest

from fedgen.clients import worker

HOLES = """
import numpy as np
from fedgen.clients import worker
from fedgen.machine.memory import keep_heap

worker.GROWTH_BYTES = 20 << 20
keep_heap()
own = worker.Heap()
own.trim()  # the first block tells what is usual
blocks = [(np.ones(100_000), np.ones(100)) for _ in range(100)]  # 80 MB, and a small result of each
results = [result for _, result in blocks]
del blocks
left = worker.resident_bytes()
own.trim()
given = left - worker.resident_bytes()
own.trim()
print(given > 40 << 20, abs(own.usual_bytes / worker.resident_bytes() - 1) < 0.1, len(results))
"""


@pytest.mark.ci
@pytest.mark.skipif(sys.platform != "linux", reason="glibc's heap")
def test_freed_memory_between_results_is_returned_to_the_system(tmp_path: Path) -> None:
    """In a process of its own, as one that has free memory does not grow."""
    done = forked.python(HOLES, tmp_path)
    assert (done.stdout, done.stderr) == ("True True 100\n", "")


def test_memory_is_not_returned_while_the_process_grows_by_its_data(monkeypatch: pytest.MonkeyPatch) -> None:
    """The next block would only fault the pages in again."""
    trims = []
    monkeypatch.setattr(worker, "free_heap", lambda: trims.append(gigabytes))
    heap = worker.Heap()
    for gigabytes, allocated in [(1, 1), (2, 2), (3, 3), (4, 3)]:
        for name, size in {"peak": gigabytes, "resident": gigabytes, "allocated": allocated}.items():
            monkeypatch.setattr(worker, f"{name}_bytes", partial(int, size << 30))
        heap.trim()
    assert trims == [4]


ROWS = """
import numpy as np
import torch
from fedgen.clients.sharded_tables import Sharded
from fedgen.clients.remote_tensors import Remote
from fedgen.machine.linux import resident_bytes
from fedgen.machine.memory import free_heap, keep_heap
from fedgen.server.rounds.gossip.peer_statistics import mean_of

PEERS, WEIGHTS = 40, 1_000_000
stored, sizes, small = torch.ones(1, 1 + WEIGHTS)[:, 1:], [], []  # not aligned, as in Ray's object store

class Stored(Remote):
    def fetch(self):
        sizes.append(resident_bytes())
        small.extend(np.ones(n) for n in range(1, 300))  # small objects divide the heap
        return stored

form = (1, WEIGHTS), torch.float32
table = Sharded.of(form, [(Stored.blank(form), 0)] * PEERS, np.arange(PEERS), np.zeros(PEERS, np.int64))
keep_heap()
mean_of(table, torch.arange(1))
free_heap()
small.clear()
before = resident_bytes()
assert mean_of(table, torch.arange(PEERS)).eq(1).all()
print((max(sizes[1:]) - before - sum(each.nbytes for each in small)) / (4 * WEIGHTS))
"""


@pytest.mark.release
@pytest.mark.skipif(sys.platform != "linux", reason="glibc's heap")
def test_reading_the_models_of_all_peers_takes_the_memory_of_a_few(tmp_path: Path) -> None:
    done = forked.python(ROWS, tmp_path)
    assert float(done.stdout) < 4.5, done.stderr
