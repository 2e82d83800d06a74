"""Selects the trained parameters of a model. The others stay frozen and are never sent."""

from abc import ABC, abstractmethod
from collections.abc import Collection
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Annotated, Any, ClassVar

from pydantic import Field
from torch import nn
from torch.nn.utils.parametrize import is_parametrized

from fedgen.errors import SettingError, suggest
from fedgen.models.frozen_cache import override_members, stay_in_evaluation
from fedgen.models.hub.task_modules import Pretrained, with_wrapper_prefix
from fedgen.models.inspection.last_layer import FindLastLayer, made_last
from fedgen.models.tensor_kinds import FROZEN_STATISTICS
from fedgen.registry import register

Patterns = Annotated[tuple[str, ...], Field(strict=False)]

Legacy = Annotated[
    bool,
    Field(description="train and initialise what older runs did, including a language-model head"),
]


class Subset(ABC):
    """A registered "subset". `finetuning_lr` is Adam's default learning rate for it in a pretrained model."""

    finetuning_lr: ClassVar[float] = 3e-3

    @abstractmethod
    def choose(self, module: nn.Module) -> None:
        """Freeze what is not trained, in place; parameters may be added."""


@register("subset", "all")
@dataclass(frozen=True, kw_only=True)
class All(Subset):
    """Everything that the module itself does not freeze."""

    finetuning_lr: ClassVar[float] = 5e-5

    def choose(self, module: nn.Module) -> None:
        pass


@register("subset", "head")
@dataclass(frozen=True, kw_only=True)
class HeadAlone(Subset):
    """The last layer."""

    find_last_layer: FindLastLayer = made_last

    def choose(self, module: nn.Module) -> None:
        train_only(module, self.find_last_layer(module))


@register("subset", "biases")
@dataclass(frozen=True, kw_only=True)
class Biases(Subset):
    """Biases, the weights of norms, and the last layer unless it is a pretrained language-model head.

    Source: E. Ben Zaken, S. Ravfogel, Y. Goldberg, BitFit, arXiv 2106.10199 (2022), with norms.
    """

    legacy: Legacy = False

    find_last_layer: FindLastLayer = made_last

    def choose(self, module: nn.Module) -> None:
        flat = {name for name, parameter in module.named_parameters() if parameter.dim() <= 1}
        head = self.find_last_layer(module)
        train_only(module, flat | (head if self.legacy else head - vocabulary_parameters(module)))


@register("subset", "names")
@dataclass(frozen=True, kw_only=True)
class ByName(Subset):
    """Parameters whose names fit a pattern, such as "encoder.layer.5.*"."""

    finetuning_lr: ClassVar[float] = 5e-5

    patterns: Annotated[Patterns, Field(min_length=1, description="parameter names, with * as a wildcard")] = ("*",)

    def choose(self, module: nn.Module) -> None:
        train_only(module, fitting(module, self.patterns) | reinitialised_parameters(module))


def fitting(module: nn.Module, patterns: Collection[str]) -> set[str]:
    """Return the names of the parameters that match a pattern. Raises SettingError for one that matches none."""
    names = [name for name, _ in module.named_parameters()]
    patterns = [with_wrapper_prefix(module, pattern) for pattern in patterns]
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in names):
            raise SettingError(f"model.trained: no parameter is called {pattern!r}; {suggest(pattern, names)}")
    return {name for name in names if any(fnmatchcase(name, pattern) for pattern in patterns)}


def reinitialised_parameters(module: nn.Module) -> frozenset[str]:
    """Names of the parameters of a pretrained module that have learned nothing yet: they are always trained."""
    return module.new if isinstance(module, Pretrained) else frozenset()


def vocabulary_parameters(module: nn.Module) -> set[str]:
    """Return the names of the parameters of a pretrained language-model head, or of a head tied to the embeddings."""
    parts: list[Any] = [*module.modules()]
    heads = [part.get_output_embeddings() for part in parts if hasattr(part, "get_output_embeddings")]
    ids = {id(each) for head in heads if isinstance(head, nn.Linear) for each in head.parameters()}
    linear = {id(part.weight) for part in parts if isinstance(part, nn.Linear)}
    ids |= linear & {id(part.weight) for part in parts if isinstance(part, nn.Embedding)}
    return {name for name, each in module.named_parameters() if id(each) in ids} - reinitialised_parameters(module)


def freeze_statistics(module: nn.Module) -> None:
    """Keep frozen normalisation layers in evaluation mode, so that their running statistics are constants.

    A layer without parameters of its own is frozen if the last layer with parameters before it is.
    """
    is_frozen = False
    for layer in module.modules():
        is_norm = isinstance(layer, nn.modules.batchnorm._NormBase)
        if parameters := [*layer.parameters(recurse=is_norm or is_parametrized(layer))]:
            is_frozen = not any(parameter.requires_grad for parameter in parameters)
        if is_norm and is_frozen and layer.track_running_stats:
            _keep_statistics(layer)


def keep_evaluation_mode(module: nn.Module, dropout: bool) -> None:
    """Keep BatchNorm layers and (unless `dropout`) frozen parts in evaluation mode if the module put them there.

    Other parts in that mode are trained as usual, because transformers returns every model in it.
    """
    if not module.training or isinstance(module, Pretrained):
        return
    for part in module.children():
        if part.training:
            keep_evaluation_mode(part, dropout)
        elif isinstance(part, nn.modules.batchnorm._NormBase):
            _keep_statistics(part)
        elif not dropout and not any(parameter.requires_grad for parameter in part.parameters()):
            override_members(part, {"train": stay_in_evaluation})


def _keep_statistics(norm: nn.Module) -> None:
    override_members(norm.eval(), {"train": stay_in_evaluation, FROZEN_STATISTICS: True})


def train_only(module: nn.Module, names: Collection[str]) -> None:
    """Freeze all other parameters; one that the module has frozen itself stays so."""
    for name, parameter in module.named_parameters():
        if name not in names:
            parameter.requires_grad_(False)
