"""Matches the classes of a `ClassLabel` with the outputs that a model brings.

A reader numbers the classes that have samples. That suits a model which fedgen builds for the data. A pretrained head,
`model.weights` or the user's module has its outputs already, so the data set takes over their names, or else keeps its
own numbers.
"""

from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from fedgen import registry
from fedgen.contracts.dataset import Dataset
from fedgen.custom.origin import is_pretrained_model
from fedgen.custom.weight_copies import has_custom_forward
from fedgen.data.adapter_files import read_adapter
from fedgen.data.archive import weights_file
from fedgen.data.hub_models import HubSnapshot, settings_in
from fedgen.federation.defaults.model_objects import load_custom_module
from fedgen.federation.trials.input_trial import InputTrial, has_custom_module
from fedgen.files.keys import get
from fedgen.models.hub.pretrained import from_folder, have_names
from fedgen.settings.experiment import Experiment


def match_classes_to_model(experiment: Experiment, dataset: Dataset, input_trial: InputTrial | None) -> Dataset:
    """Return the data set with a class for each output of the model, if it has a `ClassLabel`."""
    has_own_values = dataset.given_labels is not None and dataset.given_labels.values
    has_classes = dataset.kind == "classes" or dataset.targets.are_tags
    if not dataset.label_names or not has_classes or has_own_values:
        return dataset
    declared, of_weights = dataset.label_names, _classes_of_weights(experiment.model.weights)
    head = of_weights or _names_of_outputs(experiment)
    numbers = torch.cat([dataset.y, dataset.test_y]).unique().tolist()
    present = [dataset.classes[number] for number in numbers if number >= 0]
    if by_name := _match_by_name(present, head):
        # The wrapper of a pretrained model puts its outputs into the data's order, but loads weights as they are.
        orders = () if of_weights else (tuple(present), declared)
        in_order_of_data = (names for names in orders if _casefolded(names) == _casefolded(head))
        return _with_classes(dataset, next(in_order_of_data, by_name))
    if dataset.classes == declared:
        return dataset

    if input_trial is not None and has_custom_module(experiment):
        outputs = len(head) or input_trial.count_outputs(dataset.x[:1]) or len(declared)
        by_number = declared[: max(2, outputs)]  # a single output stands for two classes
    else:  # a pretrained head of another size is replaced, and a built-in model has none
        by_number = declared if len(head) == len(declared) else ()
    return _with_classes(dataset, by_number) if {*present} <= {*by_number} else dataset


def _classes_of_weights(weights: str | None) -> Sequence[str]:
    """Return the classes that a run or an export has recorded beside `model.weights`; none for other weights."""
    if weights is None:
        return ()
    if adapter := read_adapter(weights):
        return adapter.classes
    targets = settings_in(str(weights_file(weights).parent), "preparation.json").get("targets", {})
    has_classes = targets.get("kind") == "classes" or get(targets, "text_form.task") == "tags"
    return tuple(targets["names"]) if has_classes else ()


def _names_of_outputs(experiment: Experiment) -> list[str]:
    """Return the labels in the configuration of a Hugging Face model; none for any other model."""
    section = experiment.model
    if section.name == "transformers":
        config = from_folder("AutoConfig", section.params["folder"])
    elif registry.is_pretrained(section.name) and section.params.get("prompt") is None:
        snapshot = HubSnapshot.of(section.name, section.params.get("revision"), weights=False)
        config = from_folder("AutoConfig", str(snapshot.folder))
    else:
        module = load_custom_module(section)
        if module is None or not is_pretrained_model(module) or has_custom_forward(module):
            return []
        config = module.config
    return [name for _, name in sorted(config.id2label.items())]


def _match_by_name(present: Sequence[str], head: Sequence[str]) -> tuple[str, ...]:
    """Return the classes in the order of the head if it has the names of all that are `present`, and otherwise none.

    >>> _match_by_name(["good", "bad"], ["BAD", "FAIR", "GOOD"])
    ('bad', 'FAIR', 'good')
    """
    of_head = _casefolded(head)
    spellings = {name.casefold(): name for name in present}
    are_distinct = len(of_head) == len(head) and len(spellings) == len(present)
    if not (have_names(head) and are_distinct and spellings.keys() <= of_head):
        return ()
    return tuple(spellings.get(name.casefold(), name) for name in head)


def _casefolded(names: Sequence[str]) -> set[str]:
    return {name.casefold() for name in names}


def _with_classes(dataset: Dataset, classes: tuple[str, ...]) -> Dataset:
    """Renumber the labels for other classes, which include all that have samples."""
    if classes == dataset.classes:
        return dataset
    number_of = {name: number for number, name in enumerate(classes)}
    new_numbers = torch.tensor([number_of.get(name, 0) for name in dataset.classes])

    def renumber(y: Tensor) -> Tensor:
        return new_numbers[y.clamp_min(0)].where(y >= 0, y)

    raw_test = dataset.raw_test and replace(dataset.raw_test, y=None)
    return replace(dataset, classes=classes, y=renumber(dataset.y), test_y=renumber(dataset.test_y), raw_test=raw_test)
