"""One rank of a gloo all-reduce of a model; rank 0 prints the median seconds.

python -m benchmarks.traffic.all_reduce HOST RANK RANKS WEIGHTS
"""

import sys
from statistics import median
from time import monotonic

import torch
from torch import distributed


def main(host: str, rank: int, ranks: int, weights: int) -> None:
    distributed.init_process_group("gloo", init_method=f"tcp://{host}:29555", rank=rank, world_size=ranks)
    model = torch.ones(weights)
    seconds = []
    for _ in range(7):
        distributed.barrier()
        began = monotonic()
        distributed.all_reduce(model)
        distributed.barrier()
        seconds.append(monotonic() - began)
    if rank == 0:
        print(median(seconds))
    distributed.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:]))
