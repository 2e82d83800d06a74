"""Federated generators: accuracy of what is trained on their samples, and robustness.

python -m benchmarks.fedsyn [--tiny] [SEED ...] [PART ...]

Parts: defaults, longer, replay, digits, mnist, byzantine. All except digits need FEDGEN_DATA_DIR.
Runs that were measured before are read from the folder FEDGEN_BENCHMARK_RUNS, if it is set.

TSTR: a classifier is trained on samples and tested on real test images; its seed is fixed. Cells are the mean and the
standard deviation over the seeds. Everything was chosen on images of the training set that no participant held.
"""

from collections.abc import Callable

from benchmarks.fedsyn.byzantine import byzantine
from benchmarks.fedsyn.label_skew import defaults, longer, replay
from benchmarks.fedsyn.quality import digits, mnist
from benchmarks.helpers.harness import run_benchmark

PARTS: dict[str, Callable[[list[int], bool], str]] = {
    "defaults": defaults,
    "longer": longer,
    "replay": replay,
    "digits": digits,
    "mnist": mnist,
    "byzantine": byzantine,
}


if __name__ == "__main__":
    run_benchmark("fedsyn", ("torch", "numpy"), PARTS, PARTS, seeds=3)
