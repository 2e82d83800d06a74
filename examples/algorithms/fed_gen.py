"""FedGen (Z. Zhu et al., arXiv 2105.10056): the server learns to generate features, on which clients train their heads.

The losses are those of the paper's equations 4 and 5, with its diversity loss.
"""

import torch
from digits_cnn import CLASSES, WIDTH
from torch import nn
from torch.nn.functional import cross_entropy, one_hot

NOISE = 16


def generator_of(weights, device):
    module = nn.Sequential(nn.Linear(NOISE + CLASSES, 64), nn.ReLU(), nn.Linear(64, WIDTH)).to(device)
    if weights:
        module.load_state_dict(weights)
    return module


def generate(generator, prior, count):
    labels, noise = torch.multinomial(prior, count, replacement=True), torch.rand(count, NOISE, device=prior.device)
    return generator(torch.cat([noise, one_hot(labels, CLASSES)], 1)), labels, noise


def fit(model, loader, context, weight: float = 1.0):
    generator = generator_of(context.received.get("generator"), context.device).requires_grad_(False)
    optimizer = context.optimizer(model)
    for _ in range(context.epochs):
        for x, y in loader:
            total = loss = cross_entropy(model(x), y)
            if context.received:
                features, labels, _ = generate(generator, context.received["prior"], len(y))
                total = loss + weight * cross_entropy(model.head(features), labels)
            optimizer.zero_grad()
            total.backward()
            optimizer.step()
    context.send["counts"] = sum(y.bincount(minlength=CLASSES) for _, y in loader)
    return loss


def server(model, replies, context, steps: int = 20, lr: float = 0.01):
    counts = torch.stack([reply.sent["counts"] for reply in replies]).float()
    prior, shares = counts.sum(0), counts / counts.sum(0).clamp(min=1)
    generator = generator_of(context.state.get("generator"), context.device)
    optimizer = torch.optim.Adam(generator.parameters(), lr)
    for _ in range(steps):
        features, labels, noise = generate(generator, prior, 32)
        logits = torch.stack([reply.model.head(features) for reply in replies])
        loss = cross_entropy((shares[:, labels, None] * logits).sum(0), labels)
        diversity = (-(torch.pdist(noise) ** 2 / NOISE * torch.pdist(features, 1) / WIDTH).mean()).exp()
        optimizer.zero_grad()
        (loss + diversity).backward()
        optimizer.step()
    context.state["generator"] = generator.state_dict()
    context.send = {"generator": generator.state_dict(), "prior": prior}
    return {"generator_loss": loss}
