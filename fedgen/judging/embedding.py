"""The features of images in a pretrained or custom encoder, for distances between synthetic and real data."""

from dataclasses import dataclass

import torch
from torch import Tensor, nn

from fedgen import registry
from fedgen.basics.scaling import Scaling
from fedgen.custom.analysis.variable_hashes import variables_read_by
from fedgen.data.embedded.custom_encoder import embed, join_batches
from fedgen.data.embedded.embeddings import encoder_of, module_of
from fedgen.errors import SettingError
from fedgen.machine.device import HOST, on_host
from fedgen.settings.choice import Choice

BATCH_SIZE = 16


@dataclass(frozen=True, eq=False)
class ImageEmbedding:
    """Encodes images x[s, c, h, w] as float64[s, f], after undoing `scaling` and mapping low .. high to 0 .. 1.

    A custom encoder also takes other samples, in the data's units. The module computes on the `device`, and the
    features are on that of the samples.
    """

    module: nn.Module
    scaling: Scaling | None
    low: float
    high: float
    device: torch.device = HOST

    @classmethod
    def of(cls, encoder: Choice, real: Tensor, scaling: Scaling | None, device: torch.device = HOST) -> ImageEmbedding:
        """Load an encoder for images like the real ones. Raises SettingError."""
        if real.dim() != 4 and ":" not in encoder.name:
            shape = list(real.shape[1:])
            raise SettingError(f"encoder {encoder.name!r} embeds images, and a sample has shape {shape}; leave it out")
        pixels = real if scaling is None else scaling.on(real.device).restored(real)
        low, high = min(0.0, float(pixels.min())), max(1.0, float(pixels.max()))
        module = module_of(encoder_of(encoder.name, encoder.params), lambda: (on_host(pixels) - low) / (high - low))
        return cls(module.to(device), scaling, low, high, device)

    def __call__(self, x: Tensor) -> Tensor:
        if not len(x):  # which encoders cannot take
            return self(x.new_zeros(1, *x.shape[1:]))[:0]
        pixels = x if self.scaling is None else self.scaling.on(x.device).restored(x)
        if x.dim() == 4:
            pixels = ((pixels - self.low) / (self.high - self.low)).clamp(0, 1)
        with torch.no_grad():
            batches = (embed(self.module, each.to(self.device)).flatten(1) for each in pixels.split(BATCH_SIZE))
            return join_batches(batches, len(pixels)).to(x.device, torch.float64)


def code_of(encoder: Choice | None) -> object:
    """Return a value that changes with the code and the variables of a custom encoder."""
    if encoder is None or ":" not in encoder.name:
        return None
    return variables_read_by({"encoder": registry.import_object("encoder", encoder.name)}).hashes
