"""Notes on data that would give a misleading result, or on which a model would not learn.

A *one-shot* method trains no model. *Setup rounds* precede the training, and exchange statistics of the clients' data.
"""

from math import inf

import torch
from torch import Tensor

from fedgen import registry
from fedgen.basics.debugging import is_debugging
from fedgen.basics.duplicates import fingerprints, is_first
from fedgen.basics.notes import Topic
from fedgen.contracts.dataset import Dataset
from fedgen.data.dataset import count_duplicates
from fedgen.federation import Federation
from fedgen.federation.data.reading import find_hidden_files
from fedgen.federation.data.scaling_constants import is_private
from fedgen.federation.trials.input_trial import has_custom_networks
from fedgen.lazy_samples import chunks, is_random, subset
from fedgen.settings.predicates import DENSE_MODELS

GAN_SAMPLES = 256
"""The number of training samples whose range is compared with that of a custom generator."""

MAX_SCALE = 10.0
"""The size of features or targets above which models barely learn at the default learning rates."""


def hidden_files_note(federation: Federation) -> str:
    """Name both paths if the data directory and the user's folders have a file or folder of one name."""
    pairs = find_hidden_files(federation.experiment)
    texts = [f"{name!r} is read from {used}, and not from {hidden}" for name, (used, hidden) in pairs.items()]
    return f"{'; '.join(texts)}; give the whole path for the other one" if texts else ""


def large_features_note(federation: Federation) -> str:
    dataset = federation.dataset
    if federation.method_traits.one_shot or federation.method_traits.own_data:  # nothing is trained on these samples
        return ""
    if dataset.x.dim() != 2 or not dataset.x.is_floating_point() or dataset.model_scaling.inputs:
        return ""
    deviations = dataset.x.std(0, correction=0)
    largest = float(deviations.max())
    if largest <= MAX_SCALE:
        return ""
    remedy = "scale it down" if dataset.is_standardised else f"set data.standardise = {_scaling_value(federation)}"
    which = f"column {dataset.schema.features[int(deviations.argmax())]!r}" if dataset.schema else "a feature"
    return Topic.DATA_SCALE.warning(
        f"data.dataset {dataset.name!r}: {which} has a standard deviation of {largest:.3g}, and the default learning "
        f"rates are for features of about size one; {remedy}"
    )


def _scaling_value(federation: Federation) -> str:
    """Return the value that switches scaling on. Inside the model, it keeps the function of foreign weights."""
    section = federation.experiment.model
    return '"model"' if section.weights and section.name in DENSE_MODELS else "true"


def large_targets_note(federation: Federation) -> str:
    dataset = federation.dataset
    if federation.method_traits.one_shot or federation.method.chooses_lr or dataset.kind != "numbers":
        return ""
    size = float(dataset.y.double().square().mean().sqrt())
    if dataset.target_scaling is not None or not MAX_SCALE < size < inf:
        return ""
    columns = dataset.schema.columns if dataset.schema else ()
    column = next((column.name for column in columns if column.role == "target"), "")
    which = f"the targets, column {column!r}," if column else "the targets"
    experiment, traits = federation.experiment, federation.method_traits
    remedy = "scale them yourself"
    if is_private(experiment):  # which statistics of the data would void
        declare = "declare their range in a schema for a built-in model, or " if dataset.schema else ""
        remedy = f"{declare}{remedy}, by numbers that are not computed from the data"
    elif traits.gradients and not traits.own_data and not experiment.training.compute_loss:
        own_loop = " and let training.fit minimise model.loss" if experiment.training.fit else ""
        remedy = f"set data.standardise_targets = {_scaling_value(federation)}{own_loop}, or {remedy}"
    return Topic.DATA_SCALE.warning(
        f"data.dataset {dataset.name!r}: {which} are of size {size:,.0f}, and the default learning rates are for "
        f"targets of about size one; {remedy}"
    )


def single_class_note(federation: Federation) -> str:
    dataset = federation.dataset
    trains_gan = federation.alternates  # a GAN needs no classes
    if dataset.kind != "classes" or trains_gan or len(dataset.y.unique()) > 1:
        return ""
    return Topic.CLASSES.warning(
        f"data.dataset {dataset.name!r}: all training samples are of one class, so that there is nothing to learn; "
        "check the labels"
    )


def missing_training_classes_note(federation: Federation) -> str:
    held_by_clients = torch.cat(federation.shards)
    has_unassigned_samples = len(federation.training_indices) > len(held_by_clients)
    subject = "no client's sample" if has_unassigned_samples else "no training sample"
    missing = _describe_missing(federation.dataset, subset(federation.dataset.y, held_by_clients), subject)
    if not missing:
        return ""
    return Topic.CLASSES.warning(f"{missing}, so that no model can learn it; check the labels and their division")


def missing_test_classes_note(federation: Federation) -> str:
    dataset = federation.dataset
    missing = _describe_missing(dataset, dataset.test_y, "no test sample", training_y=dataset.y)
    if not missing:
        return ""
    return Topic.CLASSES.warning(
        f"{missing}, so that nothing says how well a model knows it; add test samples of every class"
    )


def _describe_missing(dataset: Dataset, y: Tensor, subject: str, training_y: Tensor | None = None) -> str:
    """Describe the classes or labels that y lacks. With `training_y`, only those that occur there count."""
    if dataset.kind not in ("classes", "labels"):
        return ""
    is_missing = _count_by_class(dataset, y) == 0
    if training_y is not None:
        is_missing &= _count_by_class(dataset, training_y) > 0
    missing = [dataset.classes[label] for label in is_missing.nonzero().flatten().tolist()]
    if not missing:
        return ""
    noun = "class" if dataset.kind == "classes" else "label"
    listing = ", ".join(map(repr, missing[:5]))
    if len(missing) > 5:
        listing += f" and {len(missing) - 5} others"
    return f"data.dataset {dataset.name!r}: {subject} is of {noun} {listing} (of {len(dataset.classes)})"


def _count_by_class(dataset: Dataset, y: Tensor) -> Tensor:
    if dataset.kind == "labels":  # multi-label targets, with a column per label
        return y.sum(0)
    return torch.bincount(y[y >= 0], minlength=len(dataset.classes))


def leaked_test_samples_note(federation: Federation) -> str:
    dataset = federation.dataset
    if federation.method_traits.one_shot or dataset.kind == "custom":
        return ""
    duplicates = count_duplicates(dataset.x, dataset.test_x)
    if not duplicates:
        return ""
    return Topic.LEAK.warning(
        f"data.dataset {dataset.name!r}: {duplicates:,} of {len(dataset.test_y):,} test samples also occur in the "
        "training set; if they are duplicates, the test metrics are too optimistic, so remove them from one of the sets"
    )


def duplicate_samples_note(federation: Federation) -> str:
    """Name the classes of which a tenth or more are duplicates, if clients share class statistics."""
    dataset = federation.dataset
    if not federation.method.setup_rounds or federation.method_traits.one_shot or dataset.kind != "classes":
        return ""
    hashes = torch.cat([fingerprints(chunk) for chunk in chunks(dataset.x)])
    hashes_with_class = hashes + dataset.y  # equal inputs of different classes are distinct
    is_first_copy = is_first(hashes_with_class)
    counts = torch.bincount(dataset.y, minlength=len(dataset.classes))
    distinct = torch.bincount(dataset.y[is_first_copy], minlength=len(dataset.classes))
    has_many_copies = (distinct < counts) & (distinct <= 0.9 * counts)
    labels = has_many_copies.nonzero().flatten().tolist()
    if not labels:
        return ""
    listing = ", ".join(
        f"{dataset.classes[label]!r} has {distinct[label]} distinct of {counts[label]}" for label in labels[:5]
    )
    if len(labels) > 5:
        listing += ", ..."
    return Topic.DUPLICATES.warning(
        f"data.dataset {dataset.name!r} has duplicate training samples ({listing}); a client counts them once, and "
        "withholds the statistics of a class with too few distinct samples; remove the copies, or add distinct samples"
    )


def transforms_drawn_once_note(federation: Federation) -> str:
    wrapper_reads_samples = federation.experiment.training.wrappers and federation.method.setup_rounds
    has_random_transforms = is_random(federation.dataset.x)
    if not wrapper_reads_samples or not has_random_transforms:
        return ""
    name = federation.dataset.name
    return f"the setup exchange reads {name!r} only once, so its random transforms are drawn once per sample"


def old_reading_note(federation: Federation) -> str:
    """Warn if the parameter `reading` selects an earlier version of a built-in reader."""
    dataset = federation.experiment.data.dataset
    if "reading" not in dataset.params:
        return ""
    source = registry.find("dataset", dataset.name)
    is_built_in = source.__module__.startswith("fedgen.")
    is_users_parameter = not is_built_in or "reading" in getattr(source, "user_parameters", ())
    if is_users_parameter:
        return ""
    newest_reading = registry.parameters(source).model_fields["reading"].default
    if dataset.params["reading"] == newest_reading:
        return ""
    return Topic.LEGACY.warning(
        f"data.dataset.reading = {dataset.params['reading']} reproduces older runs, including faults in reading the "
        "samples that have since been corrected; leave it out of new experiments"
    )


def gan_notes(federation: Federation) -> list[str]:
    if not has_custom_networks(federation.experiment) or is_debugging():
        return []
    check_gan = registry.plugin("gan_notes")  # from a package that this one may not import
    new_module = federation.learner.model.fresh()
    return [*check_gan(new_module, federation.dataset.x[:GAN_SAMPLES])]
