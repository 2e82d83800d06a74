"""Lets SPSA train the new head of a sentence encoder as if its inputs were centred and scaled.

transformers puts that head on a pooler that such an encoder has never trained, and whose outputs x are nearly the same
for all texts. Random steps then mostly shift all logits at once. The head is therefore frozen, and gets an update:

    logits = head(x) + scale * matrix @ (x - mean) + offset

It merges into the head's weight and bias, so saved models have the plain architecture. The constants are measured on
seeded random tokens, and so reveal nothing about the data.
"""

from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils.parametrize import register_parametrization
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_map_only

from fedgen.data.hub_models import is_planning
from fedgen.errors import SettingError
from fedgen.machine.random_generator import isolated_rng
from fedgen.models.hub.pretrained import from_folder, head_of, saved_quantisation
from fedgen.models.hub.task_modules import Pretrained
from fedgen.models.lora import WeightUpdate
from fedgen.models.trained_subsets import reinitialised_parameters

TEXTS, TOKENS = 32, 8
"""The shape of the random input, without special tokens."""

NORM = 10.0
"""The mean L2 norm of its centred and scaled features, as in the model `minilm`."""

_MEASURED: dict[tuple[str, bytes], tuple[Tensor, float]] = {}
"""(folder, a sample of the weights below the head) -> mean and scale. A run builds its module several times."""


class HeadWeight(WeightUpdate):
    """weight + scale * matrix."""

    def __init__(self, matrix: nn.Parameter, scale: float) -> None:
        super().__init__()
        self.matrix, self.scale = matrix, scale

    def forward(self, weight: Tensor) -> Tensor:
        return weight + self.scale * self.matrix


class HeadBias(WeightUpdate):
    """bias + offset - matrix @ scaled_mean, with the matrix of the `HeadWeight`."""

    def __init__(self, matrix: nn.Parameter, scaled_mean: Tensor) -> None:
        super().__init__()
        self.matrix, self.offset = matrix, nn.Parameter(torch.zeros(len(matrix)))
        self.scaled_mean: Tensor
        self.register_buffer("scaled_mean", scaled_mean, persistent=False)

    def forward(self, bias: Tensor) -> Tensor:
        return bias + self.offset - (self.matrix * self.scaled_mean).sum(1)  # autocast would round a product


def centre_head(module: nn.Module) -> None:
    """If a sentence encoder's new head is trained, train its update instead, and freeze all new layers, in place."""
    if not _classifies_by_sentence_encoder(module):
        return
    assert isinstance(module, Pretrained)
    path, head = head_of(module.model, module.model.config.num_labels)
    names = {f"model.{path}.weight", f"model.{path}.bias"}
    new = {name: weight for name, weight in module.named_parameters() if name in module.new and weight.requires_grad}
    if head is None or not names <= new.keys():
        return
    mean, scale = _constants_of(module, head)
    for weight in new.values():
        weight.requires_grad_(False)
    module.new -= names  # which are no parameters any more
    matrix = nn.Parameter(torch.zeros(head.weight.shape))
    register_parametrization(head, "weight", HeadWeight(matrix, scale), unsafe=True)
    register_parametrization(head, "bias", HeadBias(matrix, scale * mean), unsafe=True)


def centred_head_names(module: nn.Module) -> set[str]:
    """Return the names of the weight and the bias into which a centred head merges; none for any other module."""
    paths = (path for path, layer in module.named_modules() if isinstance(layer, HeadWeight | HeadBias))
    return {path.replace(".parametrizations.", ".").removesuffix(".0") for path in paths}


def plain_names(module: nn.Module, trained: Collection[str]) -> list[str]:
    """Return the names of the tensors to save: the `trained` ones, with all new layers in place of a head's update."""
    head = centred_head_names(module)
    if not head:
        return [*trained]
    update = f"{min(head).rpartition('.')[0]}.parametrizations."
    return sorted({name for name in trained if not name.startswith(update)} | head | reinitialised_parameters(module))


def _classifies_by_sentence_encoder(module: nn.Module) -> bool:
    if not isinstance(module, Pretrained) or not type(module.model).__name__.endswith("ForSequenceClassification"):
        return False
    return not module.is_custom and Path(module.home, "modules.json").exists() and not saved_quantisation(module.home)


def _constants_of(module: Pretrained, head: nn.Linear) -> tuple[Tensor, float]:
    """Return the mean [features] of the head's inputs, and their scale."""
    if is_planning():  # which may lack the weights
        return torch.zeros(head.in_features), 1.0
    below_head = [weight for weight in module.parameters() if weight is not head.weight and weight is not head.bias]
    key = module.home, b"".join(weight.detach().flatten()[:8].float().numpy().tobytes() for weight in below_head)
    if key not in _MEASURED:
        features = _features_of_random_texts(module, head)
        mean = features.mean(0)
        _MEASURED[key] = mean.float(), float(f"{NORM / (features - mean).norm(dim=1).mean():.3g}")
    return _MEASURED[key]


def _features_of_random_texts(module: Pretrained, head: nn.Linear) -> Tensor:
    """Return the head's inputs float64[TEXTS, features]. In float32, their last bits would depend on the machine."""
    model, was_training = module.model, module.model.training
    generator = torch.Generator().manual_seed(0)
    tokens = torch.randint(len(model.get_input_embeddings().weight), (TEXTS, TOKENS), generator=generator)
    first, last = _special_tokens(module.home)
    tokens = torch.cat([first.expand(TEXTS, -1), tokens, last.expand(TEXTS, -1)], 1)
    inputs: list[Tensor] = []
    with head.register_forward_pre_hook(lambda _, x: inputs.append(x[0])), torch.no_grad(), isolated_rng(), _Float64():
        model.eval()(input_ids=tokens, attention_mask=torch.ones_like(tokens))
    model.train(was_training)
    return inputs[0] if inputs[0].dim() == 2 else inputs[0][:, -1]  # a decoder scores all positions, and takes the last


def _special_tokens(folder: str) -> tuple[Tensor, Tensor]:
    """Return the tokens that the folder's tokenizer puts before and after a text."""
    try:
        encoded = from_folder("AutoTokenizer", folder)("a", return_special_tokens_mask=True)
    except SettingError:  # the data need none
        encoded = {"input_ids": [0], "special_tokens_mask": [0]}
    tokens, is_special = torch.tensor(encoded["input_ids"]), torch.tensor(encoded["special_tokens_mask"]).bool()
    is_before = (~is_special).cumsum(0) == 0
    return tokens[is_before], tokens[is_special & ~is_before]


class _Float64(TorchFunctionMode):
    """Converts each parameter only while it is used, so that the model is not held twice."""

    def __torch_function__(
        self, function: Callable[..., Any], types: object, args: Sequence[object] = (), kwargs: Any = None
    ) -> Any:
        args, kwargs = tree_map_only(nn.Parameter, Tensor.double, (args, kwargs or {}))
        return function(*args, **kwargs)
