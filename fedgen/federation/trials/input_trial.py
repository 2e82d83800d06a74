"""Decides by trials whether the user's module and loss can take the samples and labels of a data set unchanged.

The aim is to give the user's code what a plain loop would, and to convert only what it would fail on. The reader of a
data set asks three questions. `numbering` and `takes_numbers` are about labels, and are passed on to `label_trial.py`.
`byte_form` chooses one of three forms for samples of uint8:

- "bytes": unchanged.
- "floats": float32 from 0 to 255.
- "pixels": float32 images from 0 to 1, with channels first.
"""

from functools import cached_property
from typing import Any

import torch
from torch import Tensor, nn

from fedgen import registry
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.origin import is_pretrained_model, names_custom_code
from fedgen.custom.weight_copies import has_custom_forward
from fedgen.data.embedded.custom_encoder import EncoderAndHead
from fedgen.data.embedded.embeddings import encoder_of
from fedgen.data.torch_sets.receiver import Numbering
from fedgen.data.vision.image_decoding import pixels
from fedgen.errors import SettingError
from fedgen.federation.trials.label_trial import LabelTrial, needs_classes
from fedgen.lazy_samples import ByteForm
from fedgen.machine.random_generator import own_global_generators
from fedgen.models.objectives import AlternatingModel
from fedgen.settings.choice import name_of
from fedgen.settings.experiment import Experiment


def has_custom_module(experiment: Experiment) -> bool:
    """Return whether the model is the user's module, as opposed to one whose outputs fedgen sizes."""
    name = experiment.model.name
    if not names_custom_code(name):
        return False
    is_sized_by_fedgen = hasattr(registry.find("model", name), "module")  # its `module` takes the data's shapes
    return not is_sized_by_fedgen


def has_custom_encoder(experiment: Experiment) -> bool:
    encoder = experiment.data.encoder
    return encoder is not None and names_custom_code(encoder.name)


def has_custom_networks(experiment: Experiment) -> bool:
    """Return whether the model is a GAN of the user's modules."""
    if experiment.model.name != "gan":
        return False
    settings = experiment.model.params
    return bool(settings["generator"]) or names_custom_code(str(name_of(settings["networks"])))


class InputTrial:
    """Answers a reader's questions, and builds the user's module only if an answer needs it.

    With `data.encoder`, the module is that encoder, followed by the model if that is the user's too.

    Attributes:
        remarks: Notes for the user on how the samples were converted.
        was_tried: Whether an answer has needed the module, and so depends on it.
    """

    def __init__(self, experiment: Experiment) -> None:
        self._experiment = experiment
        self._byte_form: ByteForm | None = None
        encoder = experiment.data.encoder
        self._model_name = f"model.name {experiment.model.name!r}"
        self._first_module_name = self._model_name if encoder is None else f"data.encoder {encoder.name!r}"
        self.remarks: tuple[str, ...] = ()
        self.was_tried = False

    @property
    def cache_key(self) -> str:
        """All settings that the answers depend on, apart from the module, as a key for caching the data set."""
        experiment = self._experiment
        float_setting = _find_setting_that_needs_floats(experiment)
        return repr((experiment.model.loss, float_setting, needs_classes(experiment), experiment.training.fit is None))

    @cached_property
    def _module(self) -> nn.Module | None:
        """The module to try. It is None for a GAN, and if it cannot be built, which a later step reports."""
        self.was_tried = True
        try:
            with own_global_generators():
                module = self._build_module()
        except SettingError:
            return None
        if not isinstance(module, nn.Module) or isinstance(module, AlternatingModel):
            return None
        return module.cpu()

    def _build_module(self) -> object:
        """Join the encoder and the user's model. If either is no torch module, neither is the result."""
        section = self._experiment.model
        model: object = nn.Identity()  # in place of a built-in model, which fedgen fits to the samples
        if has_custom_module(self._experiment):
            model = registry.build("model", section.name, section.params)
        encoder_choice = self._experiment.data.encoder
        if encoder_choice is None or not isinstance(model, nn.Module):
            return model
        encoder = encoder_of(encoder_choice.name, encoder_choice.params)
        return EncoderAndHead.of(encoder, model) if isinstance(encoder, nn.Module) else None

    def _try_module(self, x: Tensor) -> Any:
        """Return the outputs for two copies of the first sample; None if the module fails in both of its modes."""
        if self._module is None:
            return None
        for training in (False, True):
            try:
                with own_global_generators(), torch.no_grad():
                    module = self._module.train(training)
                    first_sample_twice = x[[0, 0]]
                    outputs = module(first_sample_twice)
                    return getattr(outputs, "logits", outputs) if is_pretrained_model(module) else outputs
            except Exception:
                raise_if_bug()
                continue
        return None

    def count_outputs(self, x: Tensor) -> int:
        """Return the number of outputs for a sample like x[1, ...], or 0 if the module gives no tensor for it."""
        outputs = self._try_module(x.float() if x.is_floating_point() else x)
        return outputs[0].numel() if isinstance(outputs, Tensor) and outputs.dim() else 0

    def byte_form(self, x: Tensor) -> ByteForm:
        """Return the form for samples like x. The first call decides it for all samples."""
        if self._byte_form is None:
            self._byte_form, why = self._find_byte_form(x)
            self.remarks = (why,) if why else ()
        return self._byte_form

    def _find_byte_form(self, x: Tensor) -> tuple[ByteForm, str]:
        """Return the form in which the module gets uint8 samples, and a remark if they are converted."""
        if self._module is None or (is_pretrained_model(self._module) and not has_custom_forward(self._module)):
            return "pixels", ""
        takes_bytes = self._try_module(x) is not None
        if not takes_bytes and self._takes_pixels(x):
            reason = f"{self._first_module_name} cannot take the uint8 samples of the data set"
            return "pixels", self._remark_on_pixels(reason)
        setting = _find_setting_that_needs_floats(self._experiment)
        if not setting:
            return "bytes", ""
        if self._distinguishes_floats_from_bytes(x):  # as a module does that divides only uint8 samples by 255
            reason = f"{setting} needs floats, which {self._model_name} treats differently from uint8 samples"
            return "pixels", self._remark_on_pixels(reason)
        return "floats", self._remark_on_floats(setting)

    def _remark_on_pixels(self, reason: str) -> str:
        remark = f"{reason}, so they are divided by 255 and given to it as float32 images with channels first"
        if self._experiment.training.fit is not None:
            remark += "; training.fit gets them so, and must not scale them again"
        return remark

    def _remark_on_floats(self, setting: str) -> str:
        remark = f"{setting} needs floats, so the uint8 samples become float32 from 0 to 255"
        if self._experiment.data.standardise is True:
            remark += ", and are then standardised, so the module must not scale them again"
        return remark

    def _distinguishes_floats_from_bytes(self, x: Tensor) -> bool:
        """Return whether the module takes uint8 samples like x, but does not give the same outputs for x.float()."""
        # The values 0, 1, 2, ... replace those of x, as a black image would be the same at any scale.
        values = torch.arange(x.numel()) % 256
        ramp = values.to(x).view(x.shape)
        byte_outputs = self._try_module(ramp)
        float_outputs = self._try_module(ramp.float())
        if byte_outputs is None:
            return False
        are_tensors = isinstance(byte_outputs, Tensor) and isinstance(float_outputs, Tensor)
        return not are_tensors or not torch.allclose(byte_outputs, float_outputs)

    def _takes_pixels(self, x: Tensor) -> bool:
        try:
            images = pixels(x.numpy(), where="")  # `where` serves only the error message
            return self._try_module(images) is not None
        except SettingError:  # they are no images
            return False

    @cached_property
    def _label_trial(self) -> LabelTrial:
        return LabelTrial(self._experiment)

    def numbering(self, x: Tensor, labels: tuple[int, ...]) -> Numbering | None:
        """Decide what the sorted, distinct labels mean. None leaves the decision to the reader."""
        if not has_custom_module(self._experiment):
            return None
        numbering = self._label_trial.decide_by_settings(labels)
        if numbering is not None:
            return numbering
        if self._module is None:
            return None
        return self._label_trial.decide_by_outputs(labels, self._try_module(x))

    def takes_numbers(self, values: tuple[int, ...]) -> bool:
        """Return whether targets of several integers each, with these distinct values, are a regression."""
        return has_custom_module(self._experiment) and self._label_trial.is_vector_regression(values)


def _find_setting_that_needs_floats(experiment: Experiment) -> str:
    """Return a setting that computes with the samples, as the subject of "... needs floats", or ""."""
    data = experiment.data
    if data.encoder is not None:  # the settings then act on its embeddings
        return ""
    if data.standardise is True:
        return "data.standardise"
    if data.augment:
        return "data.augment"
    if data.feature_skew.name != "none":
        return "data.feature_skew"
    if data.synthetic.generator:
        return "data.synthetic"
    if experiment.aggregation.unlearning_samples:
        return "aggregation.unlearning_samples"
    if any(wrapper.name == "ggeur" for wrapper in experiment.training.wrappers):
        return "training.wrappers"
    if "value" in experiment.byzantine.attack.params:
        return "byzantine.attack, whose trigger has a `value` in the data's units,"
    return ""
