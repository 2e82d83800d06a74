"""The tokenizer of a pretrained model."""

from dataclasses import dataclass

from fedgen.data.hub_models import HubSnapshot, Revision
from fedgen.models.hub.pretrained_tokens import SavedTokenizer
from fedgen.registry import register


@register("tokenizer", "hub")
@dataclass(frozen=True, kw_only=True)
class HubTokenizer(SavedTokenizer):
    """The tokenizer of a model of the Hugging Face hub, or of a folder, with the special tokens that the model expects.

    A data set takes that of a pretrained model by itself.

    Raises SettingError where it cannot be had.
    """

    pretrained: str = "hub"
    revision: Revision = None

    @property
    def home(self) -> str:
        return str(HubSnapshot.of_small_files(self.pretrained, self.revision).folder)
