"""The Flag Aggregator as a communication hook of DistributedDataParallel. One of five ranks reverses its gradient."""

import tempfile

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits

import fedgen

RANKS = 5


def flag_hook(f, bucket):
    gradients = [torch.empty_like(bucket.buffer()) for _ in range(dist.get_world_size())]
    gathered = dist.all_gather(gradients, bucket.buffer(), async_op=True).get_future()

    def combine(_):
        if sum(not gradient.isfinite().all() for gradient in gradients) > f:
            return sum(gradients)  # an honest rank has overflowed, so GradScaler must skip the step on every rank
        return fedgen.aggregate(gradients, "flag", f=f, start=0).aggregate

    return gathered.then(combine)


def train(rank, folder):
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=RANKS)
    x, y = map(torch.tensor, load_digits(return_X_y=True))
    x = x.float() / 16
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 10))
    model.register_comm_hook(1, flag_hook)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for _ in range(100):
        loss = torch.nn.functional.cross_entropy(model(x[rank:1500:RANKS]), y[rank:1500:RANKS])
        optimizer.zero_grad()
        (-10 * loss if rank == RANKS - 1 else loss).backward()
        optimizer.step()
    if rank == 0:
        print(f"test accuracy {(model.module(x[1500:]).argmax(1) == y[1500:]).float().mean():.1%}")
    dist.destroy_process_group()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        torch.multiprocessing.spawn(train, (folder,), RANKS)
