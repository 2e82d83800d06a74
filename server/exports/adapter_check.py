"""Verifies an exported adapter as its user loads it: with `PeftModel.from_pretrained`, on a newly loaded base model."""

from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from fedgen.custom.bugs import suppress_unless_bug
from fedgen.custom.weight_copies import is_from_package
from fedgen.data.hub_models import package, quiet
from fedgen.errors import SettingError
from fedgen.machine.random_generator import isolated_rng, seed_rng
from fedgen.parameters import Tensors
from fedgen.rows import HALF
from fedgen.server.exports.verify import compare

PEFT_PREFIX = "base_model.model."

LOADING_SEED = 0x5EED
"""Differs from the seeds that scripts set, so that an adapter which depends on its run's seed fails."""


def load_adapter(folder: Path, base: nn.Module) -> Any:
    return package("peft").PeftModel.from_pretrained(in_float32(base), str(folder), torch_device="cpu").eval()


def in_float32(module: nn.Module) -> nn.Module:
    """Let a module compute in float32, in place, so that rounding hides no difference. Quantised weights stay."""
    for layer in module.modules():
        if is_from_package("bitsandbytes", layer):
            vars(layer).update(compute_dtype=torch.float32, support_avx512bf16_for_cpu=False)
    for tensor in (*module.parameters(), *module.buffers()):
        if tensor.is_floating_point() and not is_from_package("bitsandbytes", tensor):  # whose codes may have any dtype
            tensor.data = tensor.data.float()
    return module


def _base_of(model: Any) -> Any:
    return model.get_base_model() if is_from_package("peft", model) else model


def reload_base(model: Any, revision: str | None) -> nn.Module | None:
    """Load the base of a custom model from its files, with its class, dtype and quantisation; None without files."""
    base = _base_of(model)
    if not is_from_package("transformers", base) or not base.config.name_or_path:
        return None
    config = deepcopy(base.config)
    settings = {
        "config": config,
        "revision": revision or "main",
        "dtype": base.dtype if base.dtype in HALF else config.dtype,
        "ignore_mismatched_sizes": True,  # the adapter holds a new head or resized embeddings
    }
    if quantiser := getattr(base, "hf_quantizer", None):
        settings["device_map"] = "cpu"
        if quantiser.pre_quantized:
            config.quantization_config = quantiser.quantization_config.to_dict()
        else:
            settings["quantization_config"] = vars(config).pop("quantization_config")
    try:
        with quiet():
            loaded: nn.Module = type(base).from_pretrained(
                config.name_or_path, local_files_only=True, use_kernels=False, **settings
            )
    except OSError:  # the model was built from a configuration alone
        return None
    return loaded


def without_adapters(model: Any) -> Any:
    """Remove peft's adapters from an untrained model, in place."""
    if is_from_package("peft", model):
        return model.get_base_model() if model.active_peft_config.is_prompt_learning else model.unload()
    if getattr(model, "peft_config", None):
        model.delete_adapter(list(model.peft_config))
    return model


@dataclass(frozen=True)
class ExpectedResults:
    """What a custom model must have once its adapter is loaded.

    Attributes:
        inputs: A tensor or keyword arguments that the model accepts; None if none were found.
        outputs: The run's outputs for these inputs.
        base_weights: The trained weights outside peft's adapters, whose change may be too small to show in outputs.
        tolerance: The largest difference that counts as rounding, relative to the largest output.
    """

    inputs: Tensor | Tensors | None
    outputs: Tensor | None
    base_weights: Tensors
    tolerance: float

    @classmethod
    def of(cls, model: nn.Module, samples: Tensor | None, tolerance: float) -> ExpectedResults:
        """Run the trained model. `samples` have the form of the run's data, if fedgen knows it."""
        adapter_names = set(getattr(model, "peft_config", ()))
        base_weights = {
            name.removeprefix(PEFT_PREFIX): weight.detach()
            for name, weight in model.named_parameters()
            if weight.requires_grad and adapter_names and adapter_names.isdisjoint(name.split("."))
        }
        with torch.no_grad(), isolated_rng():
            seed_rng(0)
            for inputs in _candidate_inputs(_base_of(model), samples):
                with suppress_unless_bug():
                    return cls(inputs, _first_output(model.eval(), inputs), base_weights, tolerance)
        return cls(None, None, base_weights, tolerance)

    def compare(self, loaded: nn.Module) -> None:
        """Raise SettingError unless the loaded model equals the run's."""
        for name, weight in loaded.named_parameters():
            expected = self.base_weights.get(name.removeprefix(PEFT_PREFIX))
            if expected is not None and not torch.equal(weight, expected):
                raise SettingError(f"the adapter lacks the run's values of {name!r}; list its layer in modules_to_save")
        if self.inputs is None or self.outputs is None:
            return
        try:
            compare("the outputs of peft", _first_output(loaded, self.inputs), self.outputs, self.tolerance)
        except SettingError as error:
            raise SettingError(
                f"{error}. The run's frozen weights may differ from the base model's files, as after PiSSA, with a "
                "new layer that is not in modules_to_save, or if the Hub's cache lacks the revision that the run "
                "loaded; save result.model() whole, or export without --adapter"
            ) from error


def _first_output(model: nn.Module, inputs: Tensor | Tensors) -> Tensor:
    seed_rng(0)  # for a module that draws in evaluation too
    outputs = model(inputs.clone()) if isinstance(inputs, Tensor) else model(**inputs)
    return next(each for each in tree_leaves(outputs) if isinstance(each, Tensor) and each.is_floating_point())


def _candidate_inputs(base: Any, samples: Tensor | None) -> Iterator[Tensor | Tensors]:
    """Yield one random text, image or sound for a model of transformers, and then the run's samples."""
    if is_from_package("transformers", base):
        text_config = base.config.get_text_config()
        tokens = torch.randint(min(1000, getattr(text_config, "vocab_size", None) or 2), (1, 8))
        if isinstance(end_token := getattr(text_config, "eos_token_id", None), int):
            tokens[:, -1] = end_token  # at which some classifiers read their output
        image_config = getattr(base.config, "vision_config", base.config)
        size = getattr(image_config, "image_size", None) or 224
        image_shape = (size, size) if isinstance(size, int) else size
        pixels = torch.rand(1, getattr(image_config, "num_channels", 3), *image_shape)
        inputs = {"input_ids": tokens, "pixel_values": pixels, "input_values": torch.randn(1, 4000)}
        decoder = {"decoder_input_ids": tokens} if base.config.is_encoder_decoder else {}
        if base.main_input_name in inputs:
            yield {base.main_input_name: inputs[base.main_input_name], **decoder}
        yield {"input_ids": tokens, "pixel_values": pixels}
    if samples is not None:
        yield samples
