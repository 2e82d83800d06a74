"""The usual DCGAN with BatchNorm and dropout, as a user's own networks."""

from dataclasses import dataclass

from torch import nn

from fedgen.generative.gan import BodyDiscriminator, BodyGenerator


class Centred(nn.Module):
    """Mixes the samples of a batch without being BatchNorm."""

    def forward(self, x):
        return x - x.mean(0)


LAYERS = {"batch": lambda: nn.BatchNorm2d(4), "centred": Centred, "dropout": nn.Dropout, "none": nn.Identity}


def plain_generator():
    return nn.Sequential(nn.Linear(8, 64), nn.BatchNorm1d(64), nn.Dropout(0.1), nn.Sigmoid())


def plain_encoder():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 12), nn.Tanh())


def plain_critic():
    return nn.Sequential(nn.utils.spectral_norm(nn.Linear(64, 8)), nn.Dropout(), nn.Tanh(), nn.Linear(8, 1))


@dataclass(frozen=True)
class Dcgan:
    layer: str = "batch"

    def generator(self, latent, classes, shape):
        first = [nn.Unflatten(1, (-1, 1, 1)), nn.ConvTranspose2d(latent + classes, 4, 4), nn.BatchNorm2d(4)]
        return BodyGenerator(
            classes, nn.Sequential(*first, nn.ReLU(), nn.Dropout(0.3), nn.ConvTranspose2d(4, 1, 4, 2, 1))
        )

    def discriminator(self, shape):
        body = nn.Sequential(nn.Conv2d(1, 4, 4, 2, 1), LAYERS[self.layer](), nn.LeakyReLU(0.2), nn.Flatten())
        return BodyDiscriminator(64, body, nn.Linear(64, 1))
