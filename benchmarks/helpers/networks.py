"""Networks that papers on federated learning train, with random data of their shapes: right for time, not for accuracy.

Sources of the shapes: Y. LeCun et al., Gradient-based learning applied to document recognition, 1998; K. He et al.,
arXiv 1512.03385, with the GroupNorm of K. Hsieh et al., arXiv 1910.00189; S. Caldas et al., LEAF, arXiv 1812.01097.
"""

from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional

from fedgen.contracts.dataset import Dataset
from fedgen.contracts.targets import TargetKind
from fedgen.data.hub_models import package
from fedgen.models.builtin.gpt import CausalTransformer
from fedgen.models.builtin.minilm import SentenceEncoder, TextClassifier

CHARACTERS, LENGTH = 90, 80


class LeNet5(nn.Sequential):
    """Two convolutions and three linear layers for 32 x 32 x 3."""

    def __init__(self) -> None:
        convolutions = [nn.Conv2d(3, 6, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(6, 16, 5), nn.ReLU(), nn.MaxPool2d(2)]
        dense = [nn.Linear(400, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU(), nn.Linear(84, 10)]
        super().__init__(*convolutions, nn.Flatten(), *dense)


class Residual(nn.Module):
    """Two convolutions with norms, added to what came in."""

    def __init__(self, inputs: int, outputs: int, stride: int) -> None:
        super().__init__()
        self.first = nn.Sequential(nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False), nn.GroupNorm(8, outputs))
        self.second = nn.Sequential(nn.Conv2d(outputs, outputs, 3, 1, 1, bias=False), nn.GroupNorm(8, outputs))
        same = inputs == outputs and stride == 1
        self.skip = nn.Identity() if same else nn.Conv2d(inputs, outputs, 1, stride, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        return functional.relu(self.second(functional.relu(self.first(x))) + self.skip(x))


class ResNet(nn.Sequential):
    """For 32 x 32 x 3, of 6 `blocks` + 2 layers."""

    def __init__(self, blocks: int) -> None:
        widths = [16, *(width for width in (16, 32, 64) for _ in range(blocks))]
        residuals = [Residual(before, width, 1 + (width > before)) for before, width in pairwise(widths)]
        begin = [nn.Conv2d(3, 16, 3, 1, 1, bias=False), nn.GroupNorm(8, 16), nn.ReLU()]
        super().__init__(*begin, *residuals, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10))


class ResNet8(ResNet):
    def __init__(self) -> None:
        super().__init__(1)


class ResNet20(ResNet):
    def __init__(self) -> None:
        super().__init__(3)


class Lstm(nn.Module):
    """Two layers that read 80 characters and say the next one."""

    def __init__(self) -> None:
        super().__init__()
        self.characters = nn.Embedding(CHARACTERS, 8)
        self.lstm = nn.LSTM(8, 128, 2, batch_first=True)
        self.head = nn.Linear(128, CHARACTERS)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.lstm(self.characters(x))[0][:, -1])  # type: ignore[no-any-return]


class Transformer(nn.Module):
    """The same with two layers of attention, 64 numbers wide."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = CausalTransformer(CHARACTERS, LENGTH, 64, 2, 4)

    def forward(self, x: Tensor) -> Tensor:
        return self.inner(x)[:, -1]  # type: ignore[no-any-return]


class VisionTransformer(nn.Module):
    """Two layers of attention, 48 numbers wide, over the 16 patches of a colour image of 32 x 32 pixels."""

    def __init__(self) -> None:
        super().__init__()
        self.patches = nn.Conv2d(3, 48, 8, stride=8)
        self.positions = nn.Parameter(0.02 * torch.randn(16, 48))
        layers = (nn.TransformerEncoderLayer(48, 4, 96, 0.0, batch_first=True, norm_first=True) for _ in range(2))
        self.layers = nn.Sequential(*layers, nn.LayerNorm(48))
        self.head = nn.Linear(48, 10)

    def forward(self, x: Tensor) -> Tensor:
        tokens = self.patches(x).flatten(2).transpose(1, 2) + self.positions
        return self.head(self.layers(tokens).mean(1))  # type: ignore[no-any-return]


class MiniLm(TextClassifier):
    """The model "minilm" with random weights, so that nothing is downloaded. It needs the extra text."""

    def __init__(self) -> None:
        transformers = package("transformers", extra="text")
        sizes = {"hidden_size": 384, "intermediate_size": 1536, "num_hidden_layers": 6, "num_attention_heads": 12}
        config = transformers.BertConfig(**sizes, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0)
        super().__init__(SentenceEncoder(transformers.BertModel(config)), 2, 10.0)


@dataclass(frozen=True, kw_only=True)
class Pictures:
    """`samples` images of ten classes: one for each class, with noise."""

    shape: tuple[int, ...] = (3, 32, 32)
    samples: int = 3_200

    def load(self, folder: Path) -> Dataset:
        generator = torch.Generator().manual_seed(0)
        pictures = torch.rand(10, *self.shape, generator=generator)
        y = torch.randint(10, (self.samples + 100,), generator=generator)
        x = pictures[y] + 0.5 * torch.rand(len(y), *self.shape, generator=generator)
        first = slice(self.samples)
        rest = slice(self.samples, None)
        return Dataset("pictures", x[first], y[first], x[rest], y[rest], tuple(map(str, range(10))))


@dataclass(frozen=True, kw_only=True)
class Texts:
    """Random rows of `length` tokens.  target: "last" token, "each" next one, or one of two "classes"."""

    tokens: int = CHARACTERS
    length: int = LENGTH
    target: str = "last"

    def load(self, folder: Path) -> Dataset:
        generator = torch.Generator().manual_seed(0)
        x = torch.randint(1, self.tokens, (2_100, self.length), generator=generator)
        y = {"last": x[:, -1], "each": x.roll(-1, 1), "classes": x[:, 0] % 2}[self.target]
        names = tuple(map(str, range(2 if self.target == "classes" else self.tokens)))
        kind: TargetKind = "tokens" if self.target == "each" else "classes"
        return Dataset("texts", x[:2_000], y[:2_000], x[2_000:], y[2_000:], names, kind=kind)
