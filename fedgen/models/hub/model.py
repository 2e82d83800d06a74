"""Fine-tuning of a pretrained model."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field
from torch import Tensor, nn

from fedgen.basics.idle import NoEffect
from fedgen.contracts.targets import Targets
from fedgen.data.hub_models import HubSnapshot, Revision
from fedgen.errors import SettingError
from fedgen.models.hub.images import ImageFormat
from fedgen.models.hub.pretrained import KeepHead, SavedNetwork, language_model, model_for_custom_samples, with_head
from fedgen.models.hub.prompt import load_prompted_model
from fedgen.models.hub.task_modules import Pretrained
from fedgen.registry import register
from fedgen.settings.idle import without


@register("model", "hub")
@dataclass(frozen=True, kw_only=True)
class HubModel(SavedNetwork):
    """Any model of the Hugging Face hub by its name, or a folder: name = "distilbert/distilbert-base-uncased".

    For images a classifier of images; for tokens a classifier of texts, a tagger or a language model, as the targets
    need.  A head for the same classes is kept, any other is newly initialised. For the samples of
    `training.compute_loss`, the model has the class as which it was saved.

    Raises SettingError where the model cannot be had, or does not fit the data.
    """

    targets: Targets
    pretrained: str = "hub"
    revision: Revision = None
    prompt: Annotated[
        str | None,
        Field(
            description="for texts: a cloze prompt whose mask position predicts the class, as in '{text} It was {gap}.'"
        ),
    ] = None
    words: Annotated[
        tuple[str, ...],
        Field(
            strict=False,
            description="with prompt: one label word per class; default for two classes: terrible and great",
        ),
    ] = ()
    keep_head: KeepHead = False
    ignored_settings: ClassVar[tuple[NoEffect, ...]] = (without("prompt", "words"),)
    each_token: ClassVar[bool] = True

    def map_weights(self, input_shape: tuple[int, ...], outputs: int) -> nn.Module:
        snapshot = HubSnapshot.of(self.pretrained, self.revision, weights=self.prompt is not None)
        folder = str(snapshot.folder)
        if self.targets.kind == "custom":
            return model_for_custom_samples(folder, self.targets, use_safetensors=True)
        if len(input_shape) == 3:
            loader = "AutoModelForImageClassification"
            keep = bool(self.keep_head)
            model, new, order = with_head(loader, folder, self.targets, outputs, keep, use_safetensors=True)
            return ImageOutputs(model, folder, ImageFormat.of(folder), new, order)
        named = f"model.name {self.pretrained!r}"
        if self.prompt is not None:
            if len(input_shape) != 1:
                raise SettingError("model.prompt takes one text per sample; leave it or data.dataset.text_pair out")
            return load_prompted_model(snapshot, named, self.targets, self.prompt, self.words, input_shape[0])
        return language_model(folder, named, self.targets, input_shape, outputs, self.keep_head, use_safetensors=True)


class ImageOutputs(Pretrained):
    """An image classifier, for x[b, channels, h, w] in 0..1."""

    def __init__(
        self, model: nn.Module, home: str, form: ImageFormat, new: Sequence[str], order: Sequence[int] | None
    ) -> None:
        super().__init__(model, home, new, order)
        self.form = form

    def forward(self, x: Tensor) -> Tensor:
        return self.ordered(self.model(pixel_values=self.form.apply_to(x)).logits)
