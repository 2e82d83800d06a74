"""python -m benchmarks.efficiency [--tiny] [SEED ...] [PART ...]

Finished runs are kept in runs/efficiency, so that an interrupted benchmark continues. `compression` writes its plot
there.
"""

from benchmarks.efficiency.compression import compression
from benchmarks.efficiency.fedbuff import fedbuff
from benchmarks.helpers.harness import run_benchmark

PARTS = {"fedbuff": fedbuff, "compression": compression}

if __name__ == "__main__":
    run_benchmark("efficiency", ("torch", "numpy"), PARTS, seeded=("fedbuff", "compression"), seeds=3)
