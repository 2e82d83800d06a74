"""all-MiniLM-L6-v2: sentences to 384 numbers."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from fedgen.data.embedded.embeddings import TruncatingEncoder
from fedgen.data.embedded.encoder_device import encoded_batches, encoder_device
from fedgen.data.language.texts import pad_tokens
from fedgen.machine.fast_layers import fast_layers
from fedgen.models.builtin.minilm import Layers, WordPieces, minilm_encoder
from fedgen.registry import register


@register("text_encoder", "minilm")
@dataclass(frozen=True, kw_only=True)
class MiniLmEncoder(TruncatingEncoder):
    """all-MiniLM-L6-v2: sentence embeddings of dimension 384 and unit norm.

    Six layers of BERT, 12 heads, the mean over the tokens, divided by its length.

    Raises SettingError without the extra text.
    Source: W. Wang et al., MiniLM, arXiv 2002.10957 (2020); N. Reimers, I. Gurevych, arXiv 1908.10084 (2019).
    """

    tokens: Annotated[int, Field(ge=3, le=512, description="maximum sentence length, in tokens")] = 256
    batch: Annotated[int, Field(ge=1, description="number of sentences encoded per batch")] = 64
    layers: Layers = ()

    @property
    def limit(self) -> int:
        return self.tokens - 2  # [CLS] and [SEP] are around them

    def encode(self, texts: Sequence[str]) -> Tensor:
        """float32[s, 384], in the order of the texts; of several layers, 384 numbers each."""
        device = encoder_device()
        bert = minilm_encoder(self.layers).to(device)
        rows = [*WordPieces().encode(texts, Path())]
        # Of like length together, so that little is padded.
        order = sorted(range(len(rows)), key=lambda place: len(rows[place]))
        together = [order[first : first + self.batch] for first in range(0, len(order), self.batch)]

        def encode_batch(places: list[int]) -> Tensor:
            vectors: Tensor = bert(pad_tokens([rows[place] for place in places], self.tokens)[:].to(device))
            return vectors

        embeddings = torch.empty(len(rows), bert.width)
        with torch.no_grad(), fast_layers(bert):
            for places, vectors in zip(together, encoded_batches(encode_batch, together), strict=True):
                embeddings[places] = vectors
        return embeddings
