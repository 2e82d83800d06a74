"""Calls an encoder on samples, and joins it with the head that was trained on its embeddings."""

from collections import OrderedDict
from collections.abc import Iterable

import torch
from torch import Tensor, nn

from fedgen.errors import SettingError


def embed(encoder: nn.Module, x: Tensor) -> Tensor:
    """Return the embeddings [b, d] of x[b, ...]. The encoder may have another precision, or give [b, d, 1, 1]."""
    try:
        outputs: object = encoder(x)
    except RuntimeError:
        dtype = next((each.dtype for each in encoder.parameters() if each.is_floating_point()), x.dtype)
        if dtype == x.dtype or not x.is_floating_point():
            raise
        outputs = encoder(x.to(dtype))
    if not isinstance(outputs, Tensor):
        raise SettingError(
            f"the encoder {type(encoder).__name__} gives a {type(outputs).__name__}; wrap it in a module that returns "
            "one tensor [samples, features]"
        )
    if outputs.dim() > 2 and outputs.shape[2:].numel() == 1:
        outputs = outputs.flatten(1)
    return outputs.float() if outputs.is_floating_point() else outputs


def join_batches(batches: Iterable[Tensor], samples: int) -> Tensor:
    """Concatenate embeddings [b, ...] as they come. None is kept, as it may be a view of all tokens of its batch."""
    joined, done = torch.empty(0), 0
    for batch in batches:
        if not done:
            joined = batch.new_empty(samples, *batch.shape[1:])
        joined[done : done + len(batch)] = batch
        done += len(batch)
    return joined[:done]


class EncoderAndHead(nn.Sequential):
    """Raw inputs -> scores, by the modules `encoder` and `head`."""

    @classmethod
    def of(cls, encoder: nn.Module, head: nn.Module) -> EncoderAndHead:
        return cls(OrderedDict(encoder=encoder, head=head))

    def forward(self, input: Tensor) -> Tensor:
        first, *others = self
        outputs = embed(first, input)
        for module in others:
            outputs = module(outputs)
        return outputs
