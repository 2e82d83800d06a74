"""A small causal transformer, which predicts the next token."""

from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field
from torch import Tensor, nn
from torch.nn import functional

from fedgen.errors import SettingError
from fedgen.registry import register


class DecoderBlock(nn.Module):
    """Attention to earlier tokens, then two linear layers, each after a norm and added to its input; x[b, t, d]."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.attention_norm = nn.LayerNorm(width)
        self.attention = nn.Linear(width, 3 * width)
        self.mixed = nn.Linear(width, width)
        self.inner_norm = nn.LayerNorm(width)
        self.inner = nn.Linear(width, 4 * width)
        self.outer = nn.Linear(4 * width, width)

    def forward(self, x: Tensor) -> Tensor:
        parts = self.attention(self.attention_norm(x)).chunk(3, 2)
        query, key, value = (part.unflatten(2, (self.heads, -1)).transpose(1, 2) for part in parts)
        seen = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.mixed(seen.transpose(1, 2).flatten(2))
        return x + self.outer(functional.gelu(self.inner(self.inner_norm(x))))  # type: ignore[no-any-return]


class CausalTransformer(nn.Module):
    """Tokens int64[b, t] -> for each, a number for every token that may follow, [b, t, c]."""

    is_causal = True

    def __init__(self, tokens: int, context: int, width: int, layers: int, heads: int) -> None:
        super().__init__()
        self.tokens = nn.Embedding(tokens, width)
        self.places = nn.Embedding(context, width)
        self.blocks = nn.Sequential(*(DecoderBlock(width, heads) for _ in range(layers)))
        self.norm = nn.LayerNorm(width)
        self.head = nn.Linear(width, tokens)
        for name, parameter in self.named_parameters():
            if parameter.dim() > 1:
                added = name.endswith(("mixed.weight", "outer.weight"))
                nn.init.normal_(parameter, std=0.02 / (2 * layers) ** (0.5 * added))
            elif name.endswith("bias"):
                nn.init.zeros_(parameter)
        self.head.weight = self.tokens.weight

    def forward(self, ids: Tensor) -> Tensor:
        x = self.tokens(ids) + self.places.weight[: ids.shape[1]]
        return self.head(self.norm(self.blocks(x)))  # type: ignore[no-any-return]


@register("model", "gpt")
@dataclass(frozen=True, kw_only=True)
class Gpt:
    """A causal transformer without dropout, for data whose targets are tokens, such as the data set "corpus".

    The table of tokens is also the weight of the head, so that the last layer has a bias alone.

    >>> sum(p.numel() for p in Gpt().module((64,), 1024).parameters())
    933632

    Raises SettingError where the samples are no tokens, or the width is no multiple of the heads.
    Source: A. Radford et al., Language models are unsupervised multitask learners, 2019.
    """

    width: Annotated[int, Field(ge=1, description="embedding dimension")] = 128
    layers: Annotated[int, Field(ge=1, description="number of transformer layers")] = 4
    heads: Annotated[int, Field(ge=1, description="attention heads per layer")] = 4
    context: Annotated[int | None, Field(ge=1, description="maximum sequence length; default: that of the data")] = None
    each_token: ClassVar[bool] = True

    display_name = "GPT"

    def module(self, input_shape: tuple[int, ...], outputs: int) -> nn.Module:
        context = self.context or input_shape[0]
        if len(input_shape) != 1 or input_shape[0] > context:
            raise SettingError(f"model 'gpt' needs rows of up to {context} tokens, the data has {input_shape}")
        if self.width % self.heads:
            raise SettingError(f"model.width = {self.width} must be a multiple of model.heads = {self.heads}")
        return CausalTransformer(outputs, context, self.width, self.layers, self.heads)
