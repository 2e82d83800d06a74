"""A pretrained model that turns sentences into embeddings."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from typing import Annotated, Any

import torch
from pydantic import Field
from torch import Tensor

from fedgen.data.embedded.embeddings import TruncatingEncoder
from fedgen.data.embedded.encoder_device import encoded_batches, encoder_device
from fedgen.data.hub_models import HubSnapshot, Revision, display_name, package, quiet
from fedgen.errors import SettingError
from fedgen.machine.device import HOST
from fedgen.machine.fast_layers import fast_layers
from fedgen.registry import register


@register("text_encoder", "hub")
@dataclass(frozen=True, kw_only=True)
class HubTextEncoder(TruncatingEncoder):
    """Any sentence encoder of the hub, or a folder: encoder = "sentence-transformers/all-MiniLM-L6-v2".

    Tokens, their longest number, pooling and further layers are as the package sentence-transformers reads them from
    the files of the model.

    Raises SettingError where the model cannot be had, or reads no texts.
    """

    pretrained: str = "hub"
    revision: Revision = None
    batch: Annotated[int, Field(ge=1, description="number of sentences encoded per batch")] = 64

    @property
    def limit(self) -> int:
        return int(self._model().max_seq_length or 1_000_000) - 2  # the marks at both ends

    def encode(self, texts: Sequence[str]) -> Tensor:
        """float32[s, d], in the order of the texts."""
        device = encoder_device()
        model = self._model().to(device)
        order = sorted(range(len(texts)), key=lambda place: len(texts[place]))  # so that little is padded
        together = [order[first : first + self.batch] for first in range(0, len(order), self.batch)]

        def encode_batch(places: list[int]) -> Tensor:
            some = [texts[place] for place in places]
            vectors: Tensor = model.encode(some, convert_to_tensor=True, show_progress_bar=False, device=device)
            return vectors.float()

        try:
            with fast_layers(model):
                parts = [*encoded_batches(encode_batch, together)]
        finally:
            model.to(HOST)  # it stays loaded, and training needs the GPU
        embeddings = torch.empty(len(texts), parts[0].shape[1])
        for places, vectors in zip(together, parts, strict=True):
            embeddings[places] = vectors
        return embeddings

    def _model(self) -> Any:
        return _load_encoder(str(HubSnapshot.of(self.pretrained, self.revision).folder))


@cache
def _load_encoder(folder: str) -> Any:
    sentence_transformers = package("sentence_transformers")
    try:
        with quiet():
            return sentence_transformers.SentenceTransformer(
                folder,
                device="cpu",
                local_files_only=True,
                trust_remote_code=False,
                model_kwargs={"use_safetensors": True, "use_kernels": False},
            ).eval()
    except (OSError, ValueError, KeyError) as error:
        why = str(error).partition("\n")[0]
        raise SettingError(f"{display_name(folder)!r} holds no sentence encoder ({why})") from error
