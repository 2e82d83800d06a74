"""Training without gradients (SPSA): speed of directions, accuracy by code and attack, flooding.

python -m benchmarks.spsa [--tiny] [SEED ...] [PART ...]

Parts: kernel, memory, codes, byzantine, flooding (writes docs/images/spsa-flooding.svg), adaptation and defences (these
two need MNIST and USPS), rates (needs USPS, Adult and Office-Caltech), and language_models, language_attacked and
lower_blocks (these need Banking77, SST-2, GSM8K and the extra `hub`).
"""

from collections.abc import Callable

from benchmarks.helpers.harness import run_benchmark
from benchmarks.spsa.adaptation import adaptation, defences
from benchmarks.spsa.digits import byzantine, codes
from benchmarks.spsa.flooding import flooding
from benchmarks.spsa.kernel import kernel
from benchmarks.spsa.language_models import language_attacked, language_models
from benchmarks.spsa.lower_blocks import lower_blocks
from benchmarks.spsa.memory import memory
from benchmarks.spsa.rates import rates

PARTS: dict[str, Callable[[list[int], bool], str]] = {
    "kernel": kernel,
    "memory": memory,
    "lower_blocks": lower_blocks,
    "codes": codes,
    "rates": rates,
    "language_models": language_models,
    "language_attacked": language_attacked,
    "byzantine": byzantine,
    "flooding": flooding,
    "adaptation": adaptation,
    "defences": defences,
}


if __name__ == "__main__":
    run_benchmark(
        "spsa", ("torch", "numpy", "numba"), PARTS, PARTS.keys() - {"kernel", "memory", "lower_blocks"}, seeds=3
    )
