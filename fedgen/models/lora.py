"""Parameter-efficient fine-tuning: LoRA adapters, and a random subspace."""

import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Annotated, Any

import torch
from pydantic import Field
from torch import Tensor, nn
from torch.nn.functional import conv2d, embedding, linear
from torch.nn.utils.parametrize import is_parametrized, register_parametrization, remove_parametrizations

from fedgen.errors import SettingError, suggest
from fedgen.models.hub.task_modules import Pretrained, inner_model
from fedgen.models.inspection.last_layer import FindLastLayer, made_last
from fedgen.models.quantised import is_packed, packed_forward
from fedgen.models.trained_subsets import Legacy, Patterns, Subset, fitting, train_only, vocabulary_parameters
from fedgen.registry import register

ALL_LINEAR = "all-linear"

CLASSIFIERS = ("classifier", "score", "pre_classifier")
"""The layers that peft trains whole in a classifier."""


class WeightUpdate(nn.Module):
    """A parametrisation that adds something trained to a frozen tensor, into which it can be merged."""


class LowRankUpdate(WeightUpdate):
    """weight + scale * b @ a, where the weight is seen as a matrix of its first dimension."""

    def __init__(self, a: nn.Parameter, b: nn.Parameter, scale: float) -> None:
        super().__init__()
        self.a, self.b, self.scale = a, b, scale

    def forward(self, weight: Tensor) -> Tensor:
        return weight + self.scale * (self.b @ self.a).view_as(weight)


def _parts(layer: Any) -> tuple[Tensor, Tensor, Tensor]:
    """W, a and scale * b of a layer."""
    weight = layer.parametrizations.weight.original
    (adapter,) = layer.parametrizations.weight
    return weight, adapter.a, adapter.scale * adapter.b


def _linear(layer: Any, x: Tensor) -> Tensor:
    weight, a, b = _parts(layer)
    frozen = packed_forward(layer, x) if is_packed(layer) else linear(x, weight, layer.bias)
    return frozen + linear(linear(x, a), b)


def _conv1d_forward(layer: Any, x: Tensor) -> Tensor:
    weight, a, b = _parts(layer)
    if is_packed(layer):
        return packed_forward(layer, x) + x @ b @ a
    return linear(x, weight.T) + x @ b @ a + layer.bias  # type: ignore[no-any-return]


def _embedding(layer: Any, x: Tensor) -> Tensor:
    weight, a, b = _parts(layer)
    return embedding(x, weight, layer.padding_idx) + embedding(x, b) @ a


def _conv2d(layer: Any, x: Tensor) -> Tensor:
    """Convolve with a and then b, so that the backward pass needs no gradient of the whole weight."""
    weight, a, b = _parts(layer)
    frozen: Tensor = layer._conv_forward(x, weight, layer.bias)
    return frozen + conv2d(layer._conv_forward(x, a.view(-1, *weight.shape[1:]), None), b[..., None, None])


BESIDE: Mapping[str, Callable[[Any, Tensor], Tensor]] = {
    "torch.nn.modules.linear.Linear": _linear,
    "torch.nn.modules.sparse.Embedding": _embedding,
    "transformers.pytorch_utils.Conv1D": _conv1d_forward,
}
"""The layers that compute x W + (x b) a without a weight-sized matrix. Others add the adapter to the weight."""


def _adapt(module: nn.Module, adapters: Mapping[int, nn.Module]) -> None:
    """Put the adapters {id of a weight: adapter} wherever the module has their weights, which layers may share."""
    for name, weight in list(module.named_parameters(remove_duplicate=False)):
        if (adapter := adapters.get(id(weight))) is not None:
            path, _, attribute = name.rpartition(".")
            owner = module.get_submodule(path)
            kind = f"{type(owner).__module__}.{type(owner).__name__}"
            register_parametrization(owner, attribute, adapter, unsafe=True)  # its checks would read the whole weight
            if isinstance(adapter, LowRankUpdate) and kind in BESIDE and getattr(owner, "max_norm", None) is None:
                type(owner).forward = BESIDE[kind]  # the class is this layer's own until the adapter is taken away


def is_transposed(layer: nn.Module) -> bool:
    """Return whether the inputs are the first dimension of the weight, as in embeddings and in GPT-2's Conv1D."""
    return isinstance(layer, nn.Embedding) or any(kind.__name__ == "Conv1D" for kind in type(layer).__mro__)


def is_ordinary(layer: nn.Module) -> bool:
    is_linear = isinstance(layer, nn.Linear) or (is_transposed(layer) and not isinstance(layer, nn.Embedding))
    return is_linear or isinstance(layer, nn.Conv1d | nn.Conv2d | nn.Conv3d)


def is_named(path: str, names: Collection[str]) -> bool:
    """Return whether a layer's path ends with one of the names, as peft matches them."""
    return any(f".{path}".endswith(f".{name}") for name in names)


@register("subset", "lora")
@dataclass(frozen=True, kw_only=True)
class Lora(Subset):
    """LoRA: low-rank adapters, and the last layer unless it is a pretrained language-model head.

    weight = frozen + alpha / rank * B A, where B starts at zero. In a Hugging Face model, A is initialised as in peft.
    Elsewhere it is normal with variance 1 / columns.

    Source: E. Hu et al., LoRA, arXiv 2106.09685 (2021), equation 3; Y. Sun et al., FFA-LoRA, arXiv 2403.12313 (2024).
    """

    rank: Annotated[int, Field(ge=1, description="rank of the LoRA adapters")] = 4
    alpha: Annotated[float, Field(gt=0, description="LoRA alpha; the adapters are scaled by alpha / rank")] = 8.0
    patterns: Annotated[Patterns, Field(description="name patterns of the weights that get an adapter")] = ("*",)
    target_modules: Annotated[
        str | Patterns | None,
        Field(description="instead of patterns, as in peft: names of layers, a regular expression or all-linear"),
    ] = None
    freeze_a: Annotated[bool, Field(description="FFA-LoRA: train only B, so that averaging is exact")] = False
    grouped: Annotated[
        bool,
        Field(description="by default also adapt the grouped convolutions of a Hugging Face model, unlike peft"),
    ] = False
    legacy: Legacy = False

    find_last_layer: FindLastLayer = made_last

    display_name = "LoRA"

    def choose(self, module: nn.Module) -> None:
        self.attach(module, is_hugging_face=isinstance(module, Pretrained))

    def attach(self, module: nn.Module, is_hugging_face: bool) -> None:
        """Add the adapters and freeze the rest. A Hugging Face model gets the adapters that peft would give it."""
        as_peft = is_hugging_face and not self.legacy
        parameters = dict(module.named_parameters())
        layers = {name: module.get_submodule(name.rpartition(".")[0]) for name in parameters}

        # The head is trained whole and gets no adapter. A language model's output layer does not count as a head.
        head = self.find_last_layer(module)
        vocabulary = set() if self.legacy else vocabulary_parameters(module) & head
        head = head - vocabulary

        # `usual` are the matrices that patterns select by default. peft adapts fewer kinds, and trains more layers
        # whole.
        matrices = {name for name, each in parameters.items() if each.dim() > 1}
        usual = matrices - vocabulary
        if as_peft:
            paths = tuple(f"{path}." for path, _ in module.named_modules() if is_named(path, CLASSIFIERS))
            head |= {name for name in parameters if name.startswith(paths)}
            usual = {name for name in usual if is_ordinary(layers[name])}
            usual = {name for name in usual if self.grouped or getattr(layers[name], "groups", 1) == 1}
        chosen = self._choose_weights(module, matrices, usual) - head
        if not chosen:
            raise SettingError(
                "model.trained 'lora': no weight beside the last layer gets an adapter; set model.trained = \"head\", "
                "or give other patterns"
            )

        train_only(module, head)
        weights = [(weight, layers[name]) for name, weight in parameters.items() if name in chosen]
        _adapt(module, {id(weight): self._adapter(weight, layer, as_peft) for weight, layer in weights})

        # Convolutions apply the two factors in turn, which is faster than adding them to the kernel. torch gives each
        # parametrised layer a subclass of its own, so replacing `forward` affects no other layer.
        if as_peft:
            for _, layer in weights:
                if type(layer).__base__ is nn.Conv2d and layer.groups == 1 and is_parametrized(layer, "weight"):
                    type(layer).forward = _conv2d

    def _choose_weights(self, module: nn.Module, matrices: set[str], usual: set[str]) -> set[str]:
        """Return the names of the weights to adapt. A pattern takes unusual ones only if it matches no others."""
        targets = self.target_modules
        if targets is None:
            matches = (fitting(module, [pattern]) for pattern in self.patterns)
            return {name for matched in matches for name in matched & usual or matched & matrices}
        if self.patterns != ("*",):
            raise SettingError("model.trained has both patterns and target_modules; leave one out")
        names = {id(each): name for name, each in module.named_parameters() if name in matrices}
        layers = dict(inner_model(module).named_modules())
        weights = {path: names[key] for path in layers if (key := id(layers[path]._parameters.get("weight"))) in names}
        if isinstance(targets, str) and targets.lower() == ALL_LINEAR:
            linear = (path for path in weights if is_ordinary(layers[path]) and layers[path].weight.dim() == 2)
            return {weights[path] for path in linear} & usual
        wanted = [targets] if isinstance(targets, str) else targets
        chosen = {name for path, name in weights.items() if any(self._matches(path, target) for target in wanted)}
        if wanted and not chosen:  # as in peft, one match is enough
            known, target = {path.rpartition(".")[2] for path in weights}, wanted[0]
            advice = f'write a name as a list, ["{target}"]' if target in known else suggest(target, sorted(known))
            raise SettingError(f"model.trained.target_modules: no layer with a weight matches {target!r}; {advice}")
        return chosen

    def _matches(self, path: str, target: str) -> bool:
        if not isinstance(self.target_modules, str):
            return is_named(path, [target])
        try:
            return bool(re.fullmatch(target, path))
        except re.error as error:
            raise SettingError(
                f"model.trained.target_modules = {target!r} is not a regular expression ({error}); give a list of names"
            ) from None

    def _adapter(self, weight: Tensor, layer: nn.Module, as_peft: bool) -> LowRankUpdate:
        """One factor is random and one is zero. FFA-LoRA freezes the random one."""
        rows, columns = weight.flatten(1).shape
        rank, scale = self.rank if as_peft else min(self.rank, rows, columns), self.alpha / self.rank
        if not as_peft:
            random = torch.randn(rank, columns) / columns**0.5
        elif isinstance(layer, nn.Embedding):
            random = torch.randn(rank, columns)
        elif is_transposed(layer):
            random = torch.empty(rows, rank).uniform_(-(rows**-0.5), rows**-0.5)
            return LowRankUpdate(
                nn.Parameter(torch.zeros(rank, columns)), nn.Parameter(random, not self.freeze_a), scale
            )
        else:
            random = torch.empty(rank, columns).uniform_(-(columns**-0.5), columns**-0.5)
        return LowRankUpdate(nn.Parameter(random, not self.freeze_a), nn.Parameter(torch.zeros(rows, rank)), scale)


class Spread(WeightUpdate):
    """weight_i + sign_i * coordinate[place_i]: every weight follows one coordinate, with a random sign."""

    places: Tensor
    signs: Tensor

    def __init__(self, weight: Tensor, coordinates: nn.Parameter, generator: torch.Generator) -> None:
        super().__init__()
        self.coordinates = coordinates
        places = torch.randint(len(coordinates), weight.shape, generator=generator, dtype=torch.int32)
        signs = torch.randint(2, weight.shape, generator=generator, dtype=torch.int8) * 2 - 1
        self.register_buffer("places", places, persistent=False)
        self.register_buffer("signs", signs, persistent=False)

    def forward(self, weight: Tensor) -> Tensor:
        return weight + self.coordinates[self.places] * self.signs


@register("subset", "subspace")
@dataclass(frozen=True, kw_only=True)
class Subspace(Subset):
    """A random low-dimensional subspace: each coordinate moves its own subset of the weights, with random signs.

    Source: C. Li et al., Measuring the intrinsic dimension of objective landscapes, arXiv 1804.08838 (2018), with one
    coordinate a weight.
    """

    size: Annotated[int, Field(ge=1, description="dimension of the subspace")] = 1000
    seed: Annotated[int, Field(ge=0, description="seed of the random projection")] = 0

    def choose(self, module: nn.Module) -> None:
        chosen = [each for each in module.parameters() if each.requires_grad]
        train_only(module, ())
        coordinates = nn.Parameter(torch.zeros(self.size))
        generator = torch.Generator().manual_seed(self.seed)
        _adapt(module, {id(weight): Spread(weight, coordinates, generator) for weight in chosen})


@torch.no_grad()
def merge_adapters(module: nn.Module) -> nn.Module:
    """Add the adapters to the weights and remove them, in place. Copies that share weights are not affected."""
    adapted = _adapted_weights(module)
    weights: dict[Tensor, nn.Parameter] = {}
    for part, name in adapted:
        original = part.parametrizations[name].original  # type: ignore[index, union-attr]
        if original not in weights:  # layers may share it
            weights[original] = nn.Parameter(getattr(part, name).detach().clone(), requires_grad=False)
    for part, name in adapted:
        remove_parametrizations(part, name, leave_parametrized=False)
        setattr(part, name, weights[getattr(part, name)])
    return module


def detach_adapters(module: nn.Module) -> dict[int, list[nn.Module]]:
    """Remove the adapters without merging them; returns {id of a weight: what was applied to it, in order}."""
    adapters = {}
    for part, name in _adapted_weights(module):
        applied = [*part.get_submodule(f"parametrizations.{name}").children()]
        remove_parametrizations(part, name, leave_parametrized=False)
        adapters[id(getattr(part, name))] = applied
    return adapters


def _adapted_weights(module: nn.Module) -> list[tuple[nn.Module, str]]:
    adapted = []
    for part in filter(is_parametrized, module.modules()):
        assert isinstance(part.parametrizations, nn.ModuleDict)
        for name, parametrizations in part.parametrizations.items():
            if any(isinstance(each, WeightUpdate) for each in parametrizations.children()):
                adapted.append((part, name))
    return adapted
