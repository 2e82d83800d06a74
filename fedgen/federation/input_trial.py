"""Decides by trials whether the user's module and loss can take their bytes and labels unchanged.

The reader of a data set asks two questions (see `Receiver`): `byte_form`, whether uint8 samples stay bytes or become
floats, and `numbering`, what integer labels mean. The aim is to give the user's code what a plain loop would, and to
convert only what it would fail on. `width` is the number of the module's outputs for one sample.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from fedgen import registry
from fedgen.basics.lazy import lazy_property
from fedgen.basics.lazy_samples import ByteForm
from fedgen.contracts.targets import IGNORED, Targets
from fedgen.custom.bugs import raise_if_bug
from fedgen.data.embeddings import encoder_of
from fedgen.data.images import pixels
from fedgen.data.own_encoder import EncoderAndHead
from fedgen.data.receiver import Numbering
from fedgen.data.targets import MOST_TOKENS, VOID, describe_outputs
from fedgen.errors import SettingError
from fedgen.evaluation.losses import absolute_error, huber, mean_squared_error
from fedgen.evaluation.measure import declared_traits
from fedgen.evaluation.torch_losses import OF_CLASSES, TorchLoss
from fedgen.federation.checks import supported_kinds, target_types
from fedgen.federation.measures import build_measure, find_measure
from fedgen.machine.generator import own_global_generators
from fedgen.models.objectives import AlternatingModel
from fedgen.settings.choice import name_of
from fedgen.settings.experiment import Experiment

MARKERS = (IGNORED, -1, VOID)
"""The usual labels of samples that have no class."""

_INDEX_LOSSES = (
    *OF_CLASSES,
    functional.multi_margin_loss,
    functional.binary_cross_entropy,
    functional.binary_cross_entropy_with_logits,
)
"""The losses of torch whose integer targets can only be class indices."""


def has_own_model(experiment: Experiment) -> bool:
    """Return whether the model is the user's module, as opposed to one whose outputs fedgen sizes."""
    name = experiment.model.name
    return ":" in name and not hasattr(registry.find("model", name), "module")


def has_own_encoder(experiment: Experiment) -> bool:
    encoder = experiment.data.encoder
    return encoder is not None and ":" in encoder.name


def has_custom_networks(experiment: Experiment) -> bool:
    """Return whether the model is a GAN of the user's modules."""
    settings = experiment.model.params
    return experiment.model.name == "gan" and bool(settings["generator"] or ":" in str(name_of(settings["networks"])))


class OwnModel:
    """The `Receiver` of an experiment. It builds the module only for bytes, or labels that are not 0, 1, 2, ...

    With `data.encoder`, the module is that encoder, followed by the model if that is the user's too.
    """

    def __init__(self, experiment: Experiment) -> None:
        self._experiment = experiment
        self._byte_form: ByteForm | None = None
        encoder = experiment.data.encoder
        self._model_name = f"model.name {experiment.model.name!r}"
        self._first_module_name = self._model_name if encoder is None else f"data.encoder {encoder.name!r}"
        self.remarks: tuple[str, ...] = ()

    @property
    def settings(self) -> str:
        """All that the answers depend on, apart from the module."""
        experiment = self._experiment
        needs = _needs_floats(experiment), _needs_classes(experiment), experiment.training.fit is None
        return repr((experiment.model.loss, needs))

    @property
    def was_tried(self) -> bool:
        """Whether the answers depend on the module."""
        return "_module" in vars(self)

    @lazy_property
    def _module(self) -> nn.Module | None:
        """The module; None if it is of another kind, or cannot be built, which building the model reports."""
        section, encoder = self._experiment.model, self._experiment.data.encoder
        try:
            with own_global_generators():
                module: object = nn.Identity()
                if has_own_model(self._experiment):
                    module = registry.build("model", section.name, section.params)
                if encoder is not None and isinstance(module, nn.Module):
                    first = encoder_of(encoder.name, encoder.params)
                    module = EncoderAndHead.of(first, module) if isinstance(first, nn.Module) else None
        except SettingError:
            return None
        if not isinstance(module, nn.Module) or isinstance(module, AlternatingModel):
            return None
        return module.cpu()

    def _try_module(self, x: Tensor) -> Any:
        """Return the outputs for two copies of the first sample; None if the module fails in both of its modes."""
        if self._module is None:
            return None
        for training in (False, True):
            try:
                with _trying():
                    return self._module.train(training)(x[[0, 0]])
            except Exception:
                raise_if_bug()
                continue
        return None

    def byte_form(self, x: Tensor) -> ByteForm:
        if self._byte_form is None:
            self._byte_form, why = self._find_byte_form(x)
            self.remarks = (why,) if why else ()
        return self._byte_form

    def _find_byte_form(self, x: Tensor) -> tuple[ByteForm, str]:
        """Return the form in which the module gets uint8 samples, and a remark if they are converted."""
        scaling_remark = "so they are divided by 255 and given to it as float32 images with channels first"
        if self._experiment.training.fit is not None:
            scaling_remark += "; training.fit gets them so, and must not scale them again"
        if self._module is None:
            return "pixels", ""
        if self._try_module(x) is None and self._takes_pixels(x):
            return (
                "pixels",
                f"{self._first_module_name} cannot take the uint8 samples of the data set, {scaling_remark}",
            )
        if not (setting := _needs_floats(self._experiment)):
            return "bytes", ""
        x = torch.arange(x.numel()).remainder(256).to(x).view(x.shape)  # a black sample would hide a scale
        byte_outputs, float_outputs = self._try_module(x), self._try_module(x.float())
        are_tensors = isinstance(byte_outputs, Tensor) and isinstance(float_outputs, Tensor)
        if byte_outputs is None or (are_tensors and torch.allclose(byte_outputs, float_outputs)):
            remark = f"{setting} needs floats, so the uint8 samples become float32 from 0 to 255"
            if self._experiment.data.standardise is True:
                remark += ", and are then standardised, so the module must not scale them again"
            return "floats", remark
        return (
            "pixels",
            f"{setting} needs floats, which {self._model_name} treats differently from uint8 samples, {scaling_remark}",
        )

    def _takes_pixels(self, x: Tensor) -> bool:
        try:
            return self._try_module(pixels(x.numpy(), "")) is not None
        except SettingError:  # they are no images
            return False

    @lazy_property
    def _loss(self) -> Any:
        return find_measure("loss", self._experiment.model.loss)

    @property
    def _takes_indices(self) -> bool:
        return declared_traits(self._loss).takes_logits or getattr(self._loss, "function", None) in _INDEX_LOSSES

    @property
    def _takes_values(self) -> bool:
        """Whether the loss is known to compare the outputs with the values of the targets."""
        is_known = isinstance(self._loss, TorchLoss) or self._loss in (mean_squared_error, absolute_error, huber)
        return is_known and not self._takes_indices

    @property
    def _ignore_index(self) -> int | None:
        if isinstance(self._loss, TorchLoss):
            return self._loss.ignore_index if self._loss.function in OF_CLASSES else None
        return IGNORED if self._takes_indices else None

    def numbering(self, x: Tensor, labels: tuple[int, ...]) -> Numbering | None:
        """Decide what the sorted, distinct labels mean. `Numbering()` makes them the targets of a regression.

        None leaves the decision to the reader.
        """
        if not has_own_model(self._experiment):
            return None

        # 1. The cases that need no module. These are the kinds of targets that the loss, and then each metric, accept.
        kinds_by_measure = supported_kinds(self._experiment)
        may_regress = (
            not self._takes_indices and "numbers" in kinds_by_measure[0] and not _needs_classes(self._experiment)
        )
        if may_regress and not all("classes" in kinds for kinds in kinds_by_measure):
            return Numbering()
        ignored = self._ignore_index if self._ignore_index in labels else None
        are_class_indices = labels == tuple(range(len(labels))) and ignored is None
        may_be_values = self._takes_values and len(labels) > 2
        if are_class_indices and not may_be_values:
            return Numbering(labels)

        # 2. Try the module and the loss, and find the label that means "no class", if there is one.
        outputs = self._try_module(x)
        if self._module is None:
            return None
        if not isinstance(outputs, Tensor) or not outputs.dim():  # it may need a GPU; assume that the labels fit
            outputs = torch.zeros(2, self._guess_width(labels, ignored))
        width = outputs[0].numel()
        if not self._takes_indices and not self._loss_accepts(outputs, labels):
            return self._renumbered(labels, ignored, width)
        if ignored is None:
            ignored = self._find_ignored_label(outputs, labels)
        scored = tuple(label for label in labels if label != ignored)
        if not scored:
            raise SettingError(f"data.dataset: all samples have the label {ignored}, which the loss ignores")

        # 3. A single output for labels that are not binary suggests a regression.
        if width == 1 and may_regress and not _are_two_classes(scored):
            if len(scored) > 2 or all("numbers" in kinds for kinds in kinds_by_measure):
                return Numbering()
            if self._takes_values:  # beside a metric of classes, which needs outputs around 0 or 1/2
                return self._renumbered(scored, ignored, width)
        return self._number_classes(scored, ignored, width)

    def _guess_width(self, labels: tuple[int, ...], ignored: int | None) -> int:
        if self._takes_values or labels == (-1, 1):
            return 1
        largest = max((label for label in labels if label != ignored and label < MOST_TOKENS), default=0)
        return max(2, 1 + largest)

    def _number_classes(self, scored: tuple[int, ...], ignored: int | None, width: int) -> Numbering:
        """Keep the `scored` labels if they index the outputs, or if the user's code interprets them. Else renumber."""
        remarks = () if ignored is None else (f"built-in losses and metrics ignore the samples with label {ignored}",)
        if scored[0] >= 0 and scored[-1] < min(max(2, width), MOST_TOKENS):
            return Numbering(tuple(range(max(2, 1 + scored[-1]))), ignored, remarks=remarks)
        has_own_loop = self._experiment.training.fit is not None and width == 1 and scored == (-1, 1)
        if self._takes_indices and not has_own_loop:
            return self._renumbered(scored, ignored, width)
        mapping = (
            "your code gets the labels unchanged; in built-in metrics and predictions, "
            f"{_describe_mapping(scored, width)}"
        )
        return Numbering(scored, ignored, remarks=(*remarks, mapping) if len(scored) <= max(2, width) else remarks)

    def takes_numbers(self, values: tuple[int, ...]) -> bool:
        if not has_own_model(self._experiment):
            return False
        if self._takes_indices or not all("numbers" in kinds for kinds in supported_kinds(self._experiment)):
            return False
        are_no_classes = values == (-1, 1) or sum(value < 0 for value in values) > 1
        return are_no_classes or (self._takes_values and not {*values} <= {0, 1})

    def _losses(self, outputs: Tensor, labels: tuple[int, ...]) -> Tensor:
        """Return the loss of the first outputs with each of the labels."""
        targets = Targets("classes", len(labels), tuple(map(str, labels)))
        with _trying():
            loss: Callable[[Tensor, Tensor], Tensor] = build_measure("loss", self._experiment.model.loss, targets)
            return loss(outputs[[0] * len(labels)], torch.tensor(labels))

    def _loss_accepts(self, outputs: Tensor, labels: tuple[int, ...]) -> bool:
        """Return False if the loss fails on the extreme labels, but not on the first class indices."""

        def works(tried: tuple[int, ...]) -> bool:
            try:
                self._losses(outputs, tried)
            except Exception:
                raise_if_bug()
                return False
            return True

        return works((labels[0], labels[-1])) or not works((0, 1))

    def _find_ignored_label(self, outputs: Tensor, labels: tuple[int, ...]) -> int | None:
        """Return the one label without an output, if the user's loss or loop seems to take it for "no class"."""
        width = max(2, outputs[0].numel())
        without_output = [label for label in labels if not 0 <= label < width]
        if len(without_output) != 1 or without_output[0] not in MARKERS or len(labels) < 3 or self._takes_values:
            return None
        if self._takes_indices:
            has_own_loop = self._experiment.training.fit is not None and declared_traits(self._loss).takes_logits
            return without_output[0] if has_own_loop and len(labels) != width else None
        if len(labels) > width and outputs[0].numel() > 1:
            return without_output[0]
        try:
            losses = self._losses(outputs + 0.5, (without_output[0],) * 2)
            return None if losses.any() else without_output[0]  # a loss of 0 shows that it is ignored
        except Exception:  # the trial of the model reports it
            raise_if_bug()
            return None

    def _renumbered(self, labels: tuple[int, ...], ignored: int | None, width: int) -> Numbering:
        """Number the labels from 0, as torch would fail on them. Raises SettingError if that does not help."""
        misfit = (
            f"the labels run from {labels[0]} to {labels[-1]}, which does not fit model.loss "
            f"{self._experiment.model.loss_name!r} and the {width} output{'s' * (width > 1)} of {self._model_name}"
        )
        if len(labels) > max(2, width) or self._ignore_index in range(len(labels)):
            marker = next((label for label in MARKERS if label in labels), None)
            if marker is not None:
                raise SettingError(
                    f"{misfit}; if {marker} marks samples without a class, set model.loss to "
                    f"torch.nn.CrossEntropyLoss(ignore_index={marker})"
                )
            if len(labels) <= max(2, width):
                raise SettingError(f"{misfit}; number the labels from 0, or change the last layer")
        remark = f"{misfit}, so they are renumbered from 0: {_describe_mapping(labels, width)}"
        if self._experiment.training.fit is not None:
            remark += "; training.fit gets the new numbers"
        return Numbering(labels, ignored, renumbers=True, remarks=(remark,))


@contextmanager
def _trying() -> Iterator[None]:
    with own_global_generators(), torch.no_grad():
        yield


def _are_two_classes(labels: tuple[int, ...]) -> bool:
    return {*labels} <= {0, 1} or labels == (-1, 1)


def _describe_mapping(labels: tuple[int, ...], width: int) -> str:
    return f"the output scores label {labels[-1]}" if width == 1 else describe_outputs(labels)


def _needs_classes(experiment: Experiment) -> bool:
    """Return whether the attack, the method or a wrapper cannot work on a regression."""
    training = experiment.training
    chosen = [("attack", experiment.byzantine.attack), ("method", training.method)]
    chosen += [("wrapper", wrapper) for wrapper in training.wrappers]
    return any("numbers" not in target_types(kind, each.name, registry.find(kind, each.name)) for kind, each in chosen)


def _needs_floats(experiment: Experiment) -> str:
    """Return a setting that computes with the samples, or ""."""
    data = experiment.data
    if data.encoder is not None:  # they compute with the embeddings
        return ""
    has_trigger_value = "value" in experiment.byzantine.attack.params
    settings = {
        "data.standardise": data.standardise is True,
        "data.augment": data.augment,
        "data.feature_skew": data.feature_skew.name != "none",
        "data.synthetic": data.synthetic.generator,
        "aggregation.unlearning_samples": experiment.aggregation.unlearning_samples,
        "training.wrappers": any(wrapper.name == "ggeur" for wrapper in experiment.training.wrappers),
        "byzantine.attack, whose trigger has a `value` in the data's units,": has_trigger_value,
    }
    return next((key for key, is_set in settings.items() if is_set), "")
