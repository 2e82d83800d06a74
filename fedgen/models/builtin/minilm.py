"""all-MiniLM-L6-v2 from the Hugging Face Hub: its tokenizer, and a classifier on its sentence embeddings."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import torch
from pydantic import Field
from torch import Tensor, nn
from torch.nn import functional

from fedgen.data.hub_models import HubSnapshot
from fedgen.errors import SettingError
from fedgen.machine.random_generator import isolated_rng
from fedgen.models.base.planned_sizes import used_width
from fedgen.models.hub.pretrained import from_folder
from fedgen.models.hub.pretrained_tokens import SavedTokenizer
from fedgen.registry import register

NAME, COMMIT = "sentence-transformers/all-MiniLM-L6-v2", "1110a243fdf4706b3f48f1d95db1a4f5529b4d41"


def minilm_folder() -> str:
    """Return the folder of the model, which is downloaded once. Raises SettingError if it cannot be had."""
    return str(HubSnapshot.of(NAME, COMMIT).folder)


@register("tokenizer", "word_pieces")
@dataclass(frozen=True, kw_only=True)
class WordPieces(SavedTokenizer):
    """The 30,522 word pieces of MiniLM, in lower case, between [CLS] and [SEP].

    Raises SettingError without the extra text.
    Source: J. Devlin et al., BERT, arXiv 1810.04805 (2018).
    """

    @property
    def home(self) -> str:
        return minilm_folder()

    def encode(self, texts: Sequence[str], folder: Path) -> Iterator[list[int]]:
        """Stored runs need their tokens: "[SEP]" in a text is no special token, and U+FFFD is an unknown symbol."""
        plain = [" ".join(text.lower().replace("\ufffd", "\N{GRINNING FACE}").split()) for text in texts]
        return iter(self.backend(plain, verbose=False)["input_ids"] if plain else ())


def minilm_encoder(layers: Sequence[int] = ()) -> SentenceEncoder:
    no_dropout = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    with isolated_rng():  # a head's initial weights do not depend on what transformers draws
        bert = from_folder("AutoModel", minilm_folder(), **no_dropout, attn_implementation="sdpa", use_safetensors=True)
    return SentenceEncoder(bert, layers)


def _count_tokens(ids: Tensor) -> int:
    """Return the number of tokens of the longest text."""
    return int((ids != 0).sum(1).max())


class SentenceEncoder(nn.Module):
    """The unit-norm token mean of a BERT's last layer, or the concatenated means of `layers` (from 1)."""

    def __init__(self, bert: Any, layers: Sequence[int] = ()) -> None:
        super().__init__()
        depth = bert.config.num_hidden_layers
        self.layers = tuple(layers) or (depth,)
        self.width: int = bert.config.hidden_size * len(self.layers)
        if max(self.layers) > depth:
            raise SettingError(f"layers = {list(layers)}: MiniLM has {depth}")
        self.embeddings: Any = bert.embeddings
        self.encoder: Any = bert.encoder

    def forward(self, ids: Tensor) -> Tensor:
        """Return vectors [b, d] for ids int64[b, t], which are padded with 0."""
        ids = ids[:, : used_width(ids, _count_tokens)]
        real = ids != 0
        # BertEmbeddings adds these in another order. That would change the last bits, and so the data of stored runs.
        parts = self.embeddings
        x = parts.word_embeddings(ids) + parts.position_embeddings(torch.arange(ids.shape[1], device=ids.device))
        x = parts.LayerNorm(x + parts.token_type_embeddings(torch.zeros_like(ids[:1])))
        means = {}
        for number, layer in enumerate(self.encoder.layer, 1):
            x = layer(x, real[:, None, None])
            if number in self.layers:
                mean = (x * real[..., None]).sum(1) / real.sum(1, keepdim=True)
                means[number] = functional.normalize(mean, dim=1)
        return torch.cat([means[number] for number in self.layers], 1)


class TextClassifier(nn.Module):
    """The vectors of an encoder, times a number, and a linear head. The token `padding` fills up the rows."""

    def __init__(self, encoder: SentenceEncoder, outputs: int, norm: float) -> None:
        super().__init__()
        self.encoder, self.norm, self.padding = encoder, norm, 0
        self.head = nn.Linear(encoder.width, outputs)

    def text_width(self, ids: Tensor) -> int:
        return _count_tokens(ids)

    def forward(self, ids: Tensor) -> Tensor:
        return self.head(self.norm * self.encoder(ids))  # type: ignore[no-any-return]


Layers = Annotated[
    tuple[Annotated[int, Field(ge=1)], ...],
    Field(
        strict=False, description="layers, from 1 to 6, whose mean-pooled outputs are the features; default: the last"
    ),
]


@register("model", "minilm")
@dataclass(frozen=True, kw_only=True)
class MiniLm:
    """MiniLM, 22 million weights, with a new linear head, for the data set "tokenised".

    Raises SettingError without the extra text, or if the samples are not tokens.
    Source: W. Wang et al., MiniLM, arXiv 2002.10957 (2020); N. Reimers, I. Gurevych, arXiv 1908.10084 (2019).
    """

    norm: Annotated[float, Field(gt=0, description="L2 norm of the head's input")] = 10.0
    layers: Layers = ()

    display_name = "MiniLM"

    def module(self, input_shape: tuple[int, ...], outputs: int) -> nn.Module:
        if len(input_shape) != 1:
            raise SettingError(f"model 'minilm' needs rows of tokens, the data has {input_shape}")
        return TextClassifier(minilm_encoder(self.layers), outputs, self.norm / max(1, len(self.layers)) ** 0.5)
