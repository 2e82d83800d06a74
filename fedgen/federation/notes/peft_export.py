"""Finds out before a run whether its LoRA adapter can be exported for the library peft.

fedgen attaches an adapter to a weight as a torch parametrisation, at a path such as "layer.parametrizations.weight.0".
peft wraps the whole layer instead. Both agree only if they adapt the same weights, and if the model calls these layers
rather than reading their weights directly.
"""

import re
import warnings
from collections.abc import Iterable
from contextlib import ExitStack
from copy import deepcopy
from functools import partial
from importlib.util import find_spec
from typing import Any

import torch
from torch import Tensor

from fedgen.basics.debugging import skipped_when_debugging
from fedgen.data.adapter_files import read_adapter
from fedgen.data.hub_models import package, quiet
from fedgen.errors import SettingError
from fedgen.federation.model.unprobed_model import is_pretrained
from fedgen.federation.trials.probing import TRIAL_TOKENS
from fedgen.machine.random_generator import evaluating, isolated_rng
from fedgen.models.hub.peft_adapters import ADAPTER_SUBSETS, adapter_of
from fedgen.models.hub.task_modules import LanguageModel, Pretrained
from fedgen.models.lora import LowRankUpdate
from fedgen.models.model import Model
from fedgen.settings.sections import ModelSection


def why_no_adapter(section: ModelSection) -> str:
    """Return why a run gives no adapter for peft, in words that follow "the run"; "" if it gives one."""
    if section.trained.name not in ADAPTER_SUBSETS:
        return f'has trained no adapter, as model.trained is {section.trained.name!r} and not "lora" or "shifts"'
    if not is_pretrained(section) or section.params.get("prompt"):
        return "has no model that peft can load, which takes a Hugging Face model without model.prompt"
    if section.init == "xavier" or (section.weights is not None and read_adapter(section.weights) is None):
        return "did not start from the weights of model.name, to which peft would apply the adapter"
    return ""


def why_not_exportable(section: ModelSection, model: Model, x: Tensor) -> str:
    """Return why peft could not reproduce the run's adapter, or "". The samples `x` are for a trial forward pass."""
    why = why_no_adapter(section)
    if why:
        return f"the run {why}"
    module = model.skeleton
    assert isinstance(module, Pretrained)
    try:
        peft_config, _ = adapter_of(module, model.layout.shapes, section.trained.params["alpha"])
        adapted_by_peft = weights_adapted_by_peft(module, peft_config["target_modules"], rank=peft_config["r"])
        extra = adapted_by_peft - adapted_weights(module)
    except SettingError as error:
        return str(error).partition(";")[0]  # without the remedy
    if extra:
        return f"peft would also adapt {join_weight_names(extra)}"
    if not (model.can_be_tried and len(x)):
        return ""
    bypassed = _bypassed_names(model, x) & adapted_weights(module)
    if not bypassed:
        return ""
    remedy = "leave their layers out of model.trained.target_modules"
    return f"peft would ignore {join_weight_names(bypassed)}, which the model reads directly; {remedy}"


def weights_adapted_by_peft(module: Pretrained, targets: Any, rank: Any) -> set[str]:
    """Ask peft which weights it would adapt; none if it is not installed. Raises SettingError if it refuses."""
    if find_spec("peft") is None:
        return set()
    peft = package("peft")
    try:
        with torch.device("meta"), isolated_rng(), quiet(), warnings.catch_warnings(action="ignore"):
            base = type(module.model)(deepcopy(module.model.config))
            config = peft.LoraConfig(r=rank, target_modules=targets if isinstance(targets, str) else [*targets])
            tuner = peft.LoraModel(base, config, "default", low_cpu_mem_usage=True)
    except Exception as error:  # of several types
        raise SettingError(f"peft refuses it ({' '.join(str(error).split()):.300})") from error
    return {*(f"{name}.weight" for name in tuner.targeted_module_names), *tuner.targeted_parameter_names}


def adapted_weights(module: Pretrained) -> set[str]:
    """Return the names of the weights that have an adapter, under each of their names in the model."""
    layers = module.model.named_modules(remove_duplicate=False)
    # "layer.parametrizations.weight.0" becomes "layer.weight".
    paths = (path.rpartition(".")[0] for path, layer in layers if isinstance(layer, LowRankUpdate))
    return {path.replace(".parametrizations.", ".") for path in paths}


@skipped_when_debugging(set())
def _bypassed_names(model: Model, x: Tensor) -> set[str]:
    """Return the parametrised weights that a forward pass reads without calling their layers."""
    read: set[str] = set()
    called: set[str] = set()

    def record_call(path: str, *_: object) -> None:
        # Reading a weight runs its parametrisation, which is a submodule of the layer that owns the weight.
        owner, is_parametrisation, _weight = path.partition(".parametrizations.")
        if is_parametrisation:
            read.add(owner)
        else:
            called.add(owner)

    with model.trial_module() as module, ExitStack() as hooks, torch.no_grad(), isolated_rng(), evaluating(module):
        for path, layer in module.named_modules():
            hooks.enter_context(layer.register_forward_hook(partial(record_call, path)))
        module((x[..., :TRIAL_TOKENS] if isinstance(module, LanguageModel) else x).to(model.device))
    return {f"{name.removeprefix('model.')}.weight" for name in read - called}


def join_weight_names(names: Iterable[str]) -> str:
    """Join names without their block, so that "h.0.attn.weight" and "h.1.attn.weight" give "attn.weight"."""
    return ", ".join(sorted({re.sub(r".*\.\d+\.", "", name) for name in names}))
