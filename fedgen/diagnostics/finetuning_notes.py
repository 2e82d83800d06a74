"""Notes before training on loaded heads, and on adapters that differ from peft's or cannot be exported for it."""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from copy import deepcopy
from importlib.util import find_spec
from typing import Any

import torch
from torch import Tensor, nn

from fedgen.basics.debugging import skipped_when_debugging
from fedgen.basics.notes import WarningNote
from fedgen.contracts.dataset import Dataset
from fedgen.custom.weight_copies import has_part_of
from fedgen.data.adapter_files import read_adapter
from fedgen.data.archive import read_weights, without_prefix
from fedgen.data.hub import package, quiet
from fedgen.errors import SettingError
from fedgen.federation.learning import is_pretrained
from fedgen.federation.probing import TOKENS
from fedgen.machine.generator import evaluating, isolated_rng
from fedgen.models.low_rank import ALL_LINEAR, LowRankUpdate, is_named
from fedgen.models.model import Model
from fedgen.models.peft_adapters import adapter_of, head_order
from fedgen.models.pretrained import head_of
from fedgen.models.task_modules import LanguageModel, Pretrained
from fedgen.models.weight_files import other_head
from fedgen.settings.sections import ModelSection

NEW_HEAD = "train the new head, or use data with the classes of these weights"


def why_no_adapter(section: ModelSection) -> str:
    """Return why the settings of a run give no adapter for peft, as a predicate of the run; "" if they give one."""
    if section.trained.name != "lora":
        return f'has trained no adapter, as model.trained is {section.trained.name!r} and not "lora"'
    if not is_pretrained(section) or section.params.get("prompt"):
        return "has no model that peft can load, which takes a Hugging Face model without model.prompt"
    if section.init == "xavier" or (section.weights is not None and read_adapter(section.weights) is None):
        return "did not start from the weights of model.name, to which peft would apply the adapter"
    return ""


def finetuning_notes(section: ModelSection, model: Model, dataset: Dataset) -> Iterator[str]:
    if section.weights is not None:
        yield from _head_notes(section.weights, model)
    if section.trained.name == "all" and _trains_beside_quantised(model.skeleton):
        yield WarningNote("the quantised matrices of the model stay frozen; to fine-tune them, add adapters with peft")
    module = model.skeleton
    if _has_balancing_loss(module):
        yield WarningNote(
            "the model's config asks for the balancing loss of its experts (output_router_logits), and fedgen trains "
            "on the cross-entropy alone; to include it, return the model's own loss from training.compute_loss"
        )
    if section.trained.name == "lora":
        yield from _lora_notes(section, model, dataset)


def _lora_notes(section: ModelSection, model: Model, dataset: Dataset) -> Iterator[str]:
    module = model.skeleton
    if has_part_of("peft", module):
        yield WarningNote(
            'model.trained = "lora" adds a second adapter on top of those of peft, and it cannot be exported; leave '
            "model.trained out to train peft's"
        )
    targets = section.trained.params["target_modules"]
    paths = [path for path, _ in module.named_modules()]
    names = () if isinstance(targets, str) else targets or ()  # a string is a pattern, and no list of layers
    if absent := [name for name in names if not any(is_named(path, [name]) for path in paths)]:
        yield WarningNote(
            f"model.trained.target_modules: the model has no layer {', '.join(map(repr, absent))}; "
            "use the names of model.named_modules()"
        )
    if isinstance(module, Pretrained) and section.trained.params["patterns"] == ("*",):
        with suppress(SettingError):  # what peft refuses is reported below, if it concerns the export
            adapted_by_peft = _peft_targets(module, targets or ALL_LINEAR, rank=1)
            missing = adapted_by_peft - _adapted_names(module) - _trained_names(model)
            if missing:
                yield (
                    f"peft would also adapt {_join_names(missing)}, and fedgen keeps these weights frozen; to adapt "
                    "them for the merged export only, name them in model.trained.patterns"
                )
    if is_pretrained(section) and (why := _why_not_exportable(section, model, dataset.x[:2])):
        yield f"`fedgen export` will write the merged model only, and refuse --adapter: {why}"


def _has_balancing_loss(module: nn.Module) -> bool:
    config = module.model.config.get_text_config() if isinstance(module, LanguageModel) else None
    return bool(getattr(config, "output_router_logits", False))


def _trains_beside_quantised(module: nn.Module) -> bool:
    return has_part_of("bitsandbytes", module) and not has_part_of("peft", module)


def _head_notes(weights: str, model: Model) -> Iterator[str]:
    """Warn if the head in `model.weights` does not fit the classes of the data, or does not name its own."""
    module, subject = model.skeleton, f"the head of model.weights = {weights!r}"
    if (adapter := read_adapter(weights)) is None:
        if other_head(module, model.find_last_layer, without_prefix(read_weights(weights), module.state_dict())):
            yield WarningNote(f"{subject} has another number of outputs, and is not loaded; {NEW_HEAD}")
        return
    assert isinstance(module, Pretrained)
    config = module.model.config
    if isinstance(module, LanguageModel):
        return
    head_name = head_of(module.model, config.num_labels)[0]
    if f"{head_name}.weight" not in adapter.saved:
        return
    if not adapter.classes:
        classes = ", ".join(name for _, name in sorted(config.id2label.items()))
        yield WarningNote(
            f"{subject} does not name its classes; its outputs are taken to be, in this order: {classes:.200}; if it "
            "was trained with another order, number the labels of the data alike"
        )
    elif head_order(module.model, adapter) is None:
        classes = ", ".join(adapter.classes)
        yield WarningNote(f"{subject} is for other classes ({classes:.200}), and is not loaded; {NEW_HEAD}")


def _why_not_exportable(section: ModelSection, model: Model, x: Tensor) -> str:
    """Return why peft could not reproduce the run's adapter, or "". The samples `x` are for a trial forward pass."""
    if why := why_no_adapter(section):
        return f"the run {why}"
    module = model.skeleton
    assert isinstance(module, Pretrained)
    try:
        config, _ = adapter_of(module, model.layout.shapes, section.trained.params["alpha"])
        extra = _peft_targets(module, config["target_modules"], config["r"]) - _adapted_names(module)
    except SettingError as error:
        return str(error).partition(";")[0]  # without the remedy
    if extra:
        return f"peft would also adapt {_join_names(extra)}"
    if not (model.can_be_tried and len(x)):
        return ""
    bypassed = _bypassed_names(model, x) & _adapted_names(module)
    remedy = "leave their layers out of model.trained.target_modules"
    return f"peft would ignore {_join_names(bypassed)}, which the model reads directly; {remedy}" if bypassed else ""


def _peft_targets(module: Pretrained, targets: Any, rank: Any) -> set[str]:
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


def _adapted_names(module: Pretrained) -> set[str]:
    """Return the names of the weights that have an adapter, under each of their names in the model."""
    layers = module.model.named_modules(remove_duplicate=False)
    paths = (path.rpartition(".")[0] for path, layer in layers if isinstance(layer, LowRankUpdate))
    return {path.replace(".parametrizations.", ".") for path in paths}


def _trained_names(model: Model) -> set[str]:
    return {name.removeprefix("model.") for name in model.layout.shapes}


@skipped_when_debugging(set())
def _bypassed_names(model: Model, x: Tensor) -> set[str]:
    """Return the parametrised weights that a forward pass reads without calling their layers."""
    read: set[str] = set()
    called: set[str] = set()
    with model.trial_module() as module, ExitStack() as hooks, torch.no_grad(), isolated_rng(), evaluating(module):
        # Reading a weight runs its parametrisation, which is a submodule of the layer that owns the weight.
        for path, layer in module.named_modules():
            owner, is_parametrisation, _ = path.partition(".parametrizations.")
            seen = read if is_parametrisation else called
            hooks.enter_context(layer.register_forward_hook(lambda *_, seen=seen, owner=owner: seen.add(owner)))
        module((x[..., :TOKENS] if isinstance(module, LanguageModel) else x).to(model.device))
    return {f"{name.removeprefix('model.')}.weight" for name in read - called}


def _join_names(names: Iterable[str]) -> str:
    """Join names, without what precedes the number of their block."""
    return ", ".join(sorted({re.sub(r".*\.\d+\.", "", name) for name in names}))
