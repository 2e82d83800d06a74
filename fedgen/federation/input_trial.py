"""Decides by trials whether the user's module and loss can take their bytes and labels unchanged."""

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

_OF_INDICES = (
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
        self._model = f"model.name {experiment.model.name!r}"
        self._first = self._model if encoder is None else f"data.encoder {encoder.name!r}"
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
        return module.cpu() if isinstance(module, nn.Module) and not isinstance(module, AlternatingModel) else None

    def _outputs(self, x: Tensor) -> Any:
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
        scaled = "so they are divided by 255 and given to it as float32 images with channels first"
        if self._experiment.training.fit is not None:
            scaled += "; training.fit gets them so, and must not scale them again"
        if self._module is None:
            return "pixels", ""
        if self._outputs(x) is None and self._takes_pixels(x):
            return "pixels", f"{self._first} cannot take the uint8 samples of the data set, {scaled}"
        if not (setting := _needs_floats(self._experiment)):
            return "bytes", ""
        x = torch.arange(x.numel()).remainder(256).to(x).view(x.shape)  # a black sample would hide a scale
        of_bytes, of_floats = self._outputs(x), self._outputs(x.float())
        are_tensors = isinstance(of_bytes, Tensor) and isinstance(of_floats, Tensor)
        if of_bytes is None or (are_tensors and torch.allclose(of_bytes, of_floats)):
            became = f"{setting} needs floats, so the uint8 samples become float32 from 0 to 255"
            then = ", and are then standardised, so the module must not scale them again"
            return "floats", became + (then if self._experiment.data.standardise is True else "")
        return "pixels", f"{setting} needs floats, which {self._model} treats differently from uint8 samples, {scaled}"

    def _takes_pixels(self, x: Tensor) -> bool:
        try:
            return self._outputs(pixels(x.numpy(), "")) is not None
        except SettingError:  # they are no images
            return False

    @lazy_property
    def _loss(self) -> Any:
        return find_measure("loss", self._experiment.model.loss)

    @property
    def _takes_indices(self) -> bool:
        return declared_traits(self._loss).takes_logits or getattr(self._loss, "function", None) in _OF_INDICES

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
        if not has_own_model(self._experiment):
            return None
        of_measures = supported_kinds(self._experiment)
        may_regress = not self._takes_indices and "numbers" in of_measures[0] and not _needs_classes(self._experiment)
        if may_regress and not all("classes" in kinds for kinds in of_measures):
            return Numbering()
        ignored = self._ignore_index if self._ignore_index in labels else None
        if labels == tuple(range(len(labels))) and ignored is None and not (self._takes_values and len(labels) > 2):
            return Numbering(labels)
        outputs = self._outputs(x)
        if self._module is None:
            return None
        if not isinstance(outputs, Tensor) or not outputs.dim():  # it may need a GPU; assume that the labels fit
            largest = max((label for label in labels if label != ignored and label < MOST_TOKENS), default=0)
            outputs = torch.zeros(2, 1 if self._takes_values or labels == (-1, 1) else max(2, 1 + largest))
        width = outputs[0].numel()
        if not self._takes_indices and not self._is_taken(outputs, labels):
            return self._renumbered(labels, ignored, width)
        ignored = self._marker(outputs, labels) if ignored is None else ignored
        scored = tuple(label for label in labels if label != ignored)
        if not scored:
            raise SettingError(f"data.dataset: all samples have the label {ignored}, which the loss ignores")
        if width == 1 and may_regress and not _are_two_classes(scored):
            if len(scored) > 2 or all("numbers" in kinds for kinds in of_measures):
                return Numbering()
            if self._takes_values:  # beside a metric of classes, which needs outputs around 0 or 1/2
                return self._renumbered(scored, ignored, width)
        remarks = () if ignored is None else (f"built-in losses and metrics ignore the samples with label {ignored}",)
        if scored[0] >= 0 and scored[-1] < min(max(2, width), MOST_TOKENS):
            return Numbering(tuple(range(max(2, 1 + scored[-1]))), ignored, remarks=remarks)
        has_own_loop = self._experiment.training.fit is not None and width == 1 and scored == (-1, 1)
        if self._takes_indices and not has_own_loop:
            return self._renumbered(scored, ignored, width)
        mapping = f"your code gets the labels unchanged; in built-in metrics and predictions, {_mapping(scored, width)}"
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

    def _is_taken(self, outputs: Tensor, labels: tuple[int, ...]) -> bool:
        """Return False if the loss fails on the extreme labels, but not on the first class indices."""

        def works(tried: tuple[int, ...]) -> bool:
            try:
                self._losses(outputs, tried)
            except Exception:
                raise_if_bug()
                return False
            return True

        return works((labels[0], labels[-1])) or not works((0, 1))

    def _marker(self, outputs: Tensor, labels: tuple[int, ...]) -> int | None:
        """Return the one label without an output, if the user's loss or loop seems to take it for "no class"."""
        width = max(2, outputs[0].numel())
        outside = [label for label in labels if not 0 <= label < width]
        if len(outside) != 1 or outside[0] not in MARKERS or len(labels) < 3 or self._takes_values:
            return None
        if self._takes_indices:
            has_own_loop = self._experiment.training.fit is not None and declared_traits(self._loss).takes_logits
            return outside[0] if has_own_loop and len(labels) != width else None
        if len(labels) > width and outputs[0].numel() > 1:
            return outside[0]
        try:
            return None if self._losses(outputs + 0.5, (outside[0],) * 2).any() else outside[0]
        except Exception:  # the trial of the model reports it
            raise_if_bug()
            return None

    def _renumbered(self, labels: tuple[int, ...], ignored: int | None, width: int) -> Numbering:
        """Number the labels from 0, as torch would fail on them. Raises SettingError if that does not help."""
        misfit = (
            f"the labels run from {labels[0]} to {labels[-1]}, which does not fit model.loss "
            f"{self._experiment.model.loss_name!r} and the {width} output{'s' * (width > 1)} of {self._model}"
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
        remark = f"{misfit}, so they are renumbered from 0: {_mapping(labels, width)}"
        remark += "" if self._experiment.training.fit is None else "; training.fit gets the new numbers"
        return Numbering(labels, ignored, renumbers=True, remarks=(remark,))


@contextmanager
def _trying() -> Iterator[None]:
    with own_global_generators(), torch.no_grad():
        yield


def _are_two_classes(labels: tuple[int, ...]) -> bool:
    return {*labels} <= {0, 1} or labels == (-1, 1)


def _mapping(labels: tuple[int, ...], width: int) -> str:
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
    settings = {
        "data.standardise": data.standardise is True,
        "data.augment": data.augment,
        "data.feature_skew": data.feature_skew.name != "none",
        "data.synthetic": data.synthetic.generator,
        "aggregation.unlearning_samples": experiment.aggregation.unlearning_samples,
        "training.wrappers": any(wrapper.name == "ggeur" for wrapper in experiment.training.wrappers),
        "byzantine.attack, whose trigger has a `value` in the data's units,": "value"
        in experiment.byzantine.attack.params,
    }
    return next((key for key, is_set in settings.items() if is_set), "")
