"""Two conditional GANs for USPS as a user would write them: fully connected, and convolutional with BatchNorm."""

import torch
from torch import Tensor, nn
from torch.nn.functional import one_hot

CLASSES, LATENT, SIDE = 10, 32, 16


class DenseGenerator(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.labels = nn.Embedding(CLASSES, CLASSES)
        hidden = nn.Linear(LATENT + CLASSES, 128), nn.LeakyReLU(0.2), nn.Linear(128, 128), nn.LeakyReLU(0.2)
        self.body = nn.Sequential(*hidden, nn.Linear(128, SIDE * SIDE), nn.Sigmoid())

    def forward(self, z: Tensor, y: Tensor) -> Tensor:
        x: Tensor = self.body(torch.cat([z, self.labels(y)], 1))
        return x


class DenseDiscriminator(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.labels = nn.Embedding(CLASSES, CLASSES)
        hidden = nn.Linear(SIDE * SIDE + CLASSES, 128), nn.LeakyReLU(0.2), nn.Linear(128, 128), nn.LeakyReLU(0.2)
        self.body = nn.Sequential(*hidden, nn.Linear(128, 1))

    def forward(self, x: Tensor, y: Tensor) -> Tensor:
        scores: Tensor = self.body(torch.cat([x.flatten(1), self.labels(y)], 1))
        return scores


class BatchNormGenerator(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Sequential(
            *(nn.Linear(LATENT + CLASSES, 32 * 4 * 4), nn.Unflatten(1, (32, 4, 4)), nn.BatchNorm2d(32), nn.ReLU()),
            *(nn.ConvTranspose2d(32, 16, 4, 2, 1), nn.BatchNorm2d(16), nn.ReLU()),
            *(nn.ConvTranspose2d(16, 1, 4, 2, 1), nn.Sigmoid()),
        )

    def forward(self, z: Tensor, y: Tensor) -> Tensor:
        x: Tensor = self.body(torch.cat([z, one_hot(y, CLASSES).to(z)], 1))
        return x


class ProjectionDiscriminator(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Sequential(
            *(nn.Conv2d(1, 16, 4, 2, 1), nn.LeakyReLU(0.2), nn.Conv2d(16, 32, 4, 2, 1), nn.LeakyReLU(0.2)), nn.Flatten()
        )
        self.scores = nn.Linear(32 * 4 * 4, 1 + CLASSES)

    def forward(self, x: Tensor, y: Tensor) -> Tensor:
        scores: Tensor = self.scores(self.body(x))
        return scores[:, :1] + scores[:, 1:].gather(1, y[:, None])
