"""The tokens of any model of Hugging Face's transformers."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field

from fedgen.data.hub_models import quiet, settings_in
from fedgen.data.language.texts import PretrainedTokenizer
from fedgen.models.hub.pretrained import filler, from_folder
from fedgen.registry import register


class SavedTokenizer(PretrainedTokenizer):
    """The tokenizer in a model's folder. A text that ends without a special token gets the end-of-text token."""

    @cached_property
    def _tokenizer(self) -> Any:
        return from_folder("AutoTokenizer", self.home)

    @property
    def backend(self) -> Any:
        return self._tokenizer

    @cached_property
    def _has_encoder(self) -> bool:
        return bool(settings_in(self.home, "config.json") and from_folder("AutoConfig", self.home).is_encoder_decoder)

    @property
    def is_encoder_decoder(self) -> bool:
        return self._has_encoder

    @property
    def padding(self) -> int:  # type: ignore[override]
        return filler(self._tokenizer)

    def names(self, folder: Path) -> tuple[str, ...]:
        return tuple(self._tokenizer.convert_ids_to_tokens(range(len(self._tokenizer))))

    def encode(self, texts: Sequence[str], folder: Path) -> Iterator[list[int]]:
        marks = set(self._tokenizer.all_special_ids)
        end = self._tokenizer.eos_token_id
        with quiet():  # which would warn of every long text; the data set says how many are cut
            rows = self._tokenizer(list(texts))["input_ids"]
        for row in rows:
            ended = end is None or (row and row[-1] in marks)
            yield row if ended else [*row, end]


@register("tokenizer", "transformers")
@dataclass(frozen=True, kw_only=True)
class TransformersTokenizer(SavedTokenizer):
    """The tokenizer in the folder of a Hugging Face model, with the special tokens that the model expects.

    A text without a last mark gets the one that ends texts, if there is one.

    Raises SettingError where the package transformers is not installed, or the folder holds no tokenizer.
    """

    folder: Annotated[str, Field(description="folder of the model")] = "model"

    @property
    def home(self) -> str:
        return self.folder
