"""Pretrained image encoders, and the preprocessing that pretrained image models expect."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Annotated, Any, ClassVar

from pydantic import Field
from torch import Tensor, nn
from torch.nn import functional

from fedgen.basics.annotations import signature_of
from fedgen.data.embedded.embeddings import LearnedEncoder
from fedgen.data.hub_models import HubSnapshot, Revision, display_name, settings_in
from fedgen.errors import SettingError
from fedgen.machine.device import constant
from fedgen.models.hub.pretrained import from_folder
from fedgen.registry import register

PREPROCESSOR = "preprocessor_config.json"


@dataclass(frozen=True)
class ImageFormat:
    """The input (height, width) of a model, and each colour's mean and standard deviation for pixels in 0..1."""

    size: tuple[int, int]
    mean: tuple[float, ...]
    deviation: tuple[float, ...]

    @classmethod
    def of(cls, folder: str) -> ImageFormat:
        """Read the format from a model's files. Raises SettingError if it is not a model for images."""
        if timm := settings_in(folder, "config.json").get("pretrained_cfg"):
            _, height, width = timm["input_size"]
            return cls((height, width), tuple(timm["mean"]), tuple(timm["std"]))
        known = settings_in(folder, PREPROCESSOR)
        size = known.get("crop_size") if known.get("do_center_crop", True) else None
        size = size or known.get("size")
        if size is None:
            raise SettingError(f"{display_name(folder)!r} names no size of images; it is not a model for them")
        side = size if isinstance(size, int) else size.get("shortest_edge")
        height, width = (side, side) if side else (size["height"], size["width"])
        is_scaled = known.get("do_normalize", True)
        mean, deviation = (known.get(key) if is_scaled else None for key in ("image_mean", "image_std"))
        return cls((height, width), tuple(mean or [0.0] * 3), tuple(deviation or [1.0] * 3))

    def apply_to(self, x: Tensor) -> Tensor:
        """Images x[b, channels, h, w] with 0 .. 1, grey or coloured, as the model has learned from them."""
        x = x.expand(-1, len(self.mean), -1, -1) if x.shape[1] == 1 else x
        if x.shape[2:] != self.size:
            x = functional.interpolate(x, self.size, mode="bicubic", antialias=True).clamp(0, 1)
        mean, deviation = (constant(each, x.device, x.dtype)[:, None, None] for each in (self.mean, self.deviation))
        return (x - mean) / deviation


@register("encoder", "hub")
@dataclass(frozen=True, kw_only=True)
class HubEncoder(LearnedEncoder):
    """Any model of the Hugging Face hub for images by its name, or a folder: encoder = "facebook/dinov2-small".

    Raises SettingError where the model cannot be had, or is none for images.
    """

    pretrained: str = "hub"
    revision: Revision = None
    size: Annotated[
        int | None,
        Field(ge=1, description="height and width of the images; less than the model's native size saves time"),
    ] = None
    together: ClassVar[int] = 16  # more take memory, and no less time

    @property
    def learned(self) -> tuple[str, ...]:
        return ()

    def restored(self, learned: Mapping[str, Tensor]) -> nn.Module:
        folder = str(HubSnapshot.of(self.pretrained, self.revision).folder)
        form = ImageFormat.of(folder)
        form = form if self.size is None else replace(form, size=(self.size, self.size))
        model, loading_info = from_folder("AutoModel", folder, use_safetensors=True, output_loading_info=True)
        return ImageEmbeddings(model.float(), form, any("pooler" in name for name in loading_info["missing_keys"]))

    def module(self, x: Tensor) -> nn.Module:
        if x.dim() != 4:
            raise SettingError(
                f"encoder {self.pretrained!r} needs images [channels, height, width], the data has {tuple(x.shape[1:])}"
            )
        return self.restored({})


class ImageEmbeddings(nn.Module):
    """Images x[b, channels, h, w] -> [b, d]: the pooled output, or the first token's state if `unpooled`."""

    def __init__(self, model: Any, form: ImageFormat, unpooled: bool) -> None:
        super().__init__()
        self.model, self.form, self.unpooled = model, form, unpooled
        other_sizes = "interpolate_pos_encoding"  # which some models take only if they are configured to
        parameters = signature_of(getattr(model, "get_image_features", model.forward)).parameters
        self.settings = {other_sizes: True} if other_sizes in parameters else {}

    def forward(self, x: Tensor) -> Tensor:
        x = self.form.apply_to(x)
        if hasattr(self.model, "get_image_features"):  # one for images and texts, such as CLIP
            features = self.model.get_image_features(pixel_values=x, **self.settings)
            return features if isinstance(features, Tensor) else features.pooler_output
        outputs = self.model(pixel_values=x, **self.settings)
        pooled: Tensor | None = None if self.unpooled else getattr(outputs, "pooler_output", None)
        return outputs.last_hidden_state[:, 0] if pooled is None else pooled.flatten(1)
