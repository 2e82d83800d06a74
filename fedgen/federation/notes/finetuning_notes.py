"""Notes on fine-tuning: on a loaded *head*, the last layer, and on LoRA adapters that differ from those of peft."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from torch import nn

from fedgen.basics.notes import Topic
from fedgen.contracts.dataset import Dataset
from fedgen.custom.origin import is_pretrained_model
from fedgen.custom.weight_copies import has_layer_from_package
from fedgen.data.adapter_files import read_adapter
from fedgen.data.archive import read_weights, without_prefix
from fedgen.data.loaded_revision import has_unknown_weights
from fedgen.errors import SettingError
from fedgen.federation.model.unprobed_model import is_pretrained
from fedgen.federation.notes.peft_export import (
    adapted_weights,
    join_weight_names,
    weights_adapted_by_peft,
    why_not_exportable,
)
from fedgen.models.hub.peft_adapters import head_order
from fedgen.models.hub.pretrained import class_order, head_of
from fedgen.models.hub.task_modules import LanguageModel, Pretrained, without_wrapper
from fedgen.models.lora import ALL_LINEAR, is_named
from fedgen.models.model import Model
from fedgen.models.weight_files import find_mismatched_head
from fedgen.settings.sections import ModelSection

NEW_HEAD_REMEDY = "train the new head, or use data with the classes of these weights"


def finetuning_notes(section: ModelSection, model: Model, dataset: Dataset) -> Iterator[str]:
    if section.weights is not None:
        yield from _head_notes(section.weights, model)
    if section.trained.name == "all" and _is_quantised_without_adapters(model.skeleton):
        yield Topic.UNTRAINED.warning(
            "the quantised matrices of the model stay frozen; to fine-tune them, add adapters with peft"
        )
    module: Any = model.skeleton
    if dataset.kind == "classes" and is_pretrained_model(module):  # which has no wrapper to order its outputs
        yield from _class_order_notes(module.config.id2label, dataset.classes)
    loaded: Any = without_wrapper(module)
    if not is_pretrained(section) and not section.weights and is_pretrained_model(loaded):
        yield from _revision_notes(loaded)
    if section.trained.name == "lora":
        yield from _lora_notes(section, model, dataset)


def _revision_notes(loaded: Any) -> Iterator[str]:
    if has_unknown_weights(loaded):
        yield (
            f"no cached revision of {loaded.config.name_or_path!r} has the model's weights, so its revision is "
            "unknown; if it needs another tokenizer or image processor than the latest, set data.dataset.revision, or "
            "load the model from a folder with these files"
        )


def _class_order_notes(labels: Mapping[int, str], classes: Sequence[str]) -> Iterator[str]:
    order = class_order(labels, classes)
    if order is not None and order != sorted(order):
        yield Topic.HEAD.warning(
            f"the data number their classes as {', '.join(classes):.200}, and the model's head has another order, "
            f"which your code gets unchanged; unless it does so already, let it select logits[:, {order}]"
        )


def _lora_notes(section: ModelSection, model: Model, dataset: Dataset) -> Iterator[str]:
    module = model.skeleton
    if has_layer_from_package("peft", module):
        yield Topic.COMBINATION.warning(
            'model.trained = "lora" adds a second adapter on top of those of peft, and it cannot be exported; leave '
            "model.trained out to train peft's"
        )
    targets = section.trained.params["target_modules"]
    if targets and not isinstance(targets, str):  # a list of layers, rather than a regular expression
        yield from _absent_layer_notes(module, targets)
    has_default_patterns = section.trained.params["patterns"] == ("*",)
    if has_default_patterns and (missing := _weights_that_only_peft_adapts(model, targets or ALL_LINEAR)):
        yield (
            f"peft would also adapt {join_weight_names(missing)}, and fedgen keeps these weights frozen; "
            "to adapt them for the merged export only, name them in model.trained.patterns"
        )
    trial_inputs = dataset.x[: 0 if dataset.kind == "custom" else 2]  # only the user's code can pass custom samples
    if is_pretrained(section) and (why := why_not_exportable(section, model, trial_inputs)):
        yield f"`fedgen export` will write the merged model only, and refuse --adapter: {why}"


def _absent_layer_notes(module: nn.Module, layer_names: Sequence[str]) -> Iterator[str]:
    paths = [path for path, _ in module.named_modules()]
    absent = [name for name in layer_names if not any(is_named(path, [name]) for path in paths)]
    if absent:
        yield Topic.UNTRAINED.warning(
            f"model.trained.target_modules: the model has no layer {', '.join(map(repr, absent))}; "
            "use the names of model.named_modules()"
        )


def _weights_that_only_peft_adapts(model: Model, targets: str | Sequence[str]) -> set[str]:
    module = model.skeleton
    if not isinstance(module, Pretrained):
        return set()
    try:
        adapted_by_peft = weights_adapted_by_peft(module, targets, rank=1)
    except SettingError:  # peft refuses these targets, which the note on the export reports
        return set()
    trained_directly = {name.removeprefix("model.") for name in model.layout.shapes}
    return adapted_by_peft - adapted_weights(module) - trained_directly


def _is_quantised_without_adapters(module: nn.Module) -> bool:
    return has_layer_from_package("bitsandbytes", module) and not has_layer_from_package("peft", module)


def _head_notes(weights: str, model: Model) -> Iterator[str]:
    """Warn if the head in `model.weights` does not fit the classes of the data; say if it names none."""
    module = model.skeleton
    subject = f"the head of model.weights = {weights!r}"

    adapter = read_adapter(weights)
    if adapter is None:  # the file has plain weights
        tensors = without_prefix(read_weights(weights), module.state_dict())
        if find_mismatched_head(module, model.find_last_layer, tensors):
            yield Topic.HEAD.warning(f"{subject} has another number of outputs, and is not loaded; {NEW_HEAD_REMEDY}")
        return

    # An adapter needs a note only if it brings the head of a classifier.
    assert isinstance(module, Pretrained)
    config = module.model.config
    if isinstance(module, LanguageModel):
        return
    head_name, _ = head_of(module.model, config.num_labels)
    adapter_has_head = f"{head_name}.weight" in adapter.saved
    if not adapter_has_head:
        return

    # Only fedgen's exports record their classes. The order of any other head cannot be checked.
    if not adapter.classes:
        classes = ", ".join(name for _, name in sorted(config.id2label.items()))
        yield (
            f"{subject} does not name its classes; its outputs are taken to be, in this order: {classes:.200}; if it "
            "was trained with another order, number the labels of the data alike"
        )
    elif head_order(module.model, adapter) is None:  # no order of its classes gives those of the data
        classes = ", ".join(adapter.classes)
        yield Topic.HEAD.warning(
            f"{subject} is for other classes ({classes:.200}), and is not loaded; {NEW_HEAD_REMEDY}"
        )
