"""CIFAR-10: two of the methods beside their baselines.

python -m benchmarks.cifar [--tiny] [SEED ...] [PART ...]

Parts: gossip, fedsyn, membership, hour (writes docs/images/fedsyn-cifar.png), synthetic, synthetic_gaussian,
equal_time.
The generators and their figures are kept in runs/cifar; empty it when the code has changed.
FEDGEN_DATA_DIR must hold cifar10_jpeg/{train,test}/CLASS/*.jpg.
"""

from benchmarks.cifar.gans import fedsyn, fedsyn_hour
from benchmarks.cifar.membership import membership
from benchmarks.cifar.methods import gossip
from benchmarks.cifar.synthetic import equal_time, synthetic, synthetic_gaussian
from benchmarks.helpers.harness import run_benchmark

PARTS = {
    "gossip": gossip,
    "fedsyn": fedsyn,
    "membership": membership,
    "hour": fedsyn_hour,
    "synthetic": synthetic,
    "synthetic_gaussian": synthetic_gaussian,
    "equal_time": equal_time,
}

if __name__ == "__main__":
    run_benchmark("cifar", ("torch", "numpy"), PARTS, PARTS, seeds=3)
