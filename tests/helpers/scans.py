"""A segmentation task that trains on patches, and is tested on whole scans of different sizes."""

import torch
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits

import fedgen

SITES = ("a", "b", "c", "d")


def scans(sizes, seed):
    generator = torch.Generator().manual_seed(seed)
    images = [torch.randn(1, size, size, generator=generator) for size in sizes]
    return [(image, (image + torch.randn(image.shape, generator=generator) > 0.5).float()) for image in images]


TRAIN = {site: scans([6] * 4, seed) for seed, site in enumerate(SITES)}
TEST = {site: scans([7, 9 + 4 * seed], 10 + seed) for seed, site in enumerate(SITES)}
VALIDATION = {site: scans([8, 11], 20 + seed) for seed, site in enumerate(SITES)}


def pooled(by_site):
    return [sample for samples in by_site.values() for sample in samples]


def network():
    return nn.Sequential(nn.Conv2d(1, 2, 3, padding=1), nn.Tanh(), nn.Conv2d(2, 1, 1))


def compute_loss(model, batch):
    assert model.training
    return binary_cross_entropy_with_logits(model(batch[0]), batch[1])


@torch.no_grad()
def plain_test_loop(model, samples):
    found = torch.cat([model(image).sigmoid().flatten() for image, _ in samples])
    true = torch.cat([mask.flatten() for _, mask in samples])
    dice = 2 * (found * true).sum() / (found.sum() + true.sum())
    return {"dice": float(dice), "miss": float((found - true).abs().mean()), "pixels": len(true)}


def evaluate(model, loader, context):
    return plain_test_loop(model, loader.dataset)


evaluate.leading = "miss"
evaluate.lower_is_better = {"miss": True}
evaluate.weight = "pixels"


def experiment(train=TRAIN, test=TEST, validation=VALIDATION, **tables):
    base = {
        "data": {"dataset": {"train": train, "validation": validation, "test": test}},
        "model": {"name": network},
        "training": {"compute_loss": compute_loss, "evaluate": evaluate, "batch_size": 2, "optimizer": {"lr": 1.0}},
        "federation": {"rounds": 3, "evaluate_every": 1},
        "runtime": {"backend": "serial", "loader_workers": 0},
        "tracking": {"report": False},
    }
    return fedgen.Experiment(**{name: base.get(name, {}) | tables.get(name, {}) for name in base | tables})
