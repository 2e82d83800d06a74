"""Logs the samples that models get, by device. `runtime.send` makes workers import this module, and so log too."""

import json
import os
from collections import Counter
from pathlib import Path

import torch
from torch import nn

LOG = "PASS_LOG"
"""The environment variable with the file of the log."""


class Counted(nn.Linear):
    """The first layer of a custom model or encoder."""

    def forward(self, x):
        return super().forward(x.flatten(1))


class Generator(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = Counted(8, 64)

    def forward(self, z, y):
        return self.layer(z).sigmoid().view(-1, 1, 8, 8)


class Discriminator(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = Counted(64, 1)

    def forward(self, x, y):
        return self.layer(x)


def _log(module, inputs):
    """A pretrained model is counted at its embeddings of tokens or patches."""
    is_token_embedding = isinstance(module, nn.Embedding) and module.padding_idx == 0
    is_first = isinstance(module, Counted) or is_token_embedding or type(module).__name__ == "ViTPatchEmbeddings"
    if is_first and LOG in os.environ and inputs and type(inputs[0]) is torch.Tensor:
        with open(os.environ[LOG], "a") as file:
            entry = inputs[0].device.type, len(inputs[0]), torch.cuda.memory_allocated() if inputs[0].is_cuda else 0
            print(json.dumps(entry), file=file)


def count_passes(path):
    """Log to this file from now on, and return the hook's handle."""
    os.environ[LOG] = str(path)
    Path(path).touch()
    return nn.modules.module.register_module_forward_pre_hook(_log)


def read_log(path):
    """Return the samples by device, and the most bytes that a GPU held when a pass began."""
    samples, most_bytes = Counter(), 0
    for device, count, allocated in map(json.loads, Path(path).read_text().splitlines()):
        samples[device] += count
        most_bytes = max(most_bytes, allocated)
    return samples, most_bytes


if LOG in os.environ:  # in a worker
    count_passes(os.environ[LOG])
