"""Training without gradients (SPSA): speed of directions, accuracy by code and attack, flooding.

python -m benchmarks.spsa [--tiny] [SEED ...] [PART ...]

Parts: kernel, memory, codes, byzantine, flooding (writes docs/images/spsa-flooding.svg), adaptation and defences (these
two need MNIST and USPS), and rates (needs USPS, Adult, Office-Caltech, Banking77, SST-2 and the extra `hub`).
"""

from __future__ import annotations

from collections.abc import Callable

from benchmarks.helpers.harness import run_benchmark
from benchmarks.spsa.adaptation import adaptation, defences
from benchmarks.spsa.digits import byzantine, codes
from benchmarks.spsa.flooding import flooding
from benchmarks.spsa.kernel import kernel
from benchmarks.spsa.memory import memory
from benchmarks.spsa.rates import rates

PARTS: dict[str, Callable[[list[int], bool], str]] = {
    "kernel": kernel,
    "memory": memory,
    "codes": codes,
    "rates": rates,
    "byzantine": byzantine,
    "flooding": flooding,
    "adaptation": adaptation,
    "defences": defences,
}


if __name__ == "__main__":
    run_benchmark("spsa", ("torch", "numpy", "numba"), PARTS, PARTS.keys() - {"kernel", "memory"}, seeds=3)
