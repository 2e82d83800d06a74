"""FedDF (T. Lin et al., arXiv 2006.07242): the server distils the ensemble of the clients' models into their average.

Clients train as in FedAvg, so there is no `fit`. The distillation has a fixed number of steps.
"""

import torch
from digits_cnn import public_images
from torch.nn.functional import cross_entropy


def server(model, replies, context, steps: int = 50, lr: float = 0.001, batch_size: int = 128):
    images = public_images().to(context.device)
    teacher = torch.stack([reply.model(images) for reply in replies]).mean(0).softmax(1)
    optimizer = torch.optim.Adam(model.parameters(), lr)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
    for _ in range(steps):
        batch = torch.randperm(len(images))[:batch_size]
        loss = cross_entropy(model(images[batch]), teacher[batch])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        schedule.step()
    return {"distillation_loss": loss}
