"""The adapter of a model of transformers or peft that the user's own code has made, and its verification."""

from __future__ import annotations

import json
import warnings
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from safetensors.torch import load_file

from fedgen.basics.json_types import Json
from fedgen.custom.weight_copies import has_part_of, is_hugging_face, is_of
from fedgen.data.adapter_files import ADAPTER_CONFIG
from fedgen.data.archive import ADAPTER_WEIGHTS
from fedgen.data.hub import package
from fedgen.errors import SettingError
from fedgen.models.model import Model
from fedgen.models.peft_adapters import adapter_of
from fedgen.models.task_modules import Pretrained, without_wrapper
from fedgen.parameters import Tensors
from fedgen.server.exports.verify import compare
from fedgen.settings.sections import ModelSection


def custom_adapter(section: ModelSection, model: Model, module: Any) -> tuple[dict[str, Json], Tensors]:
    """Return peft's configuration and tensors for a trained module. Raises SettingError if it has no adapter."""
    own: Any = without_wrapper(module)
    if _saves_adapter(own) and section.trained.name != "lora":
        return _saved_by_peft(own)
    if not is_hugging_face(own) or has_part_of("peft", own) or section.trained.name != "lora":
        raise SettingError(
            f"model.name {section.name!r} gives no adapter, which takes a model from peft.get_peft_model, or one of "
            'transformers with model.trained = "lora"; export the whole model, without --adapter'
        )
    trained = [*model.layout.shapes]
    if own is module:
        module = Pretrained(own, own.config.name_or_path)
        trained = [f"model.{name}" for name in trained]
    config, tensors = adapter_of(module, trained, section.trained.params["alpha"])
    return config | {"base_model_name_or_path": module.home}, tensors


def _saves_adapter(model: Any) -> bool:
    """Return whether a model is one of peft, or one of transformers after `add_adapter` or `load_adapter`."""
    if is_of("peft", model):
        return hasattr(model, "save_pretrained")
    return is_of("transformers", model) and bool(getattr(model, "peft_config", None))


def _saved_by_peft(model: Any) -> tuple[dict[str, Json], Tensors]:
    options = {"selected_adapters": [model.active_adapter]} if is_of("peft", model) else {}
    with TemporaryDirectory() as scratch, warnings.catch_warnings(action="ignore"):
        model.save_pretrained(scratch, **options)
        folder = next(Path(scratch).rglob(ADAPTER_CONFIG)).parent
        tensors = {name: tensor.clone() for name, tensor in load_file(folder / ADAPTER_WEIGHTS).items()}
        return json.loads((folder / ADAPTER_CONFIG).read_text()), tensors


def verify_custom_adapter(folder: Path, untrained: Any, expected: Tensors) -> None:
    """Raise SettingError unless peft turns the user's untrained model into the run's, given the folder."""
    peft = package("peft")
    if not _saves_adapter(untrained):
        merged = peft.PeftModel.from_pretrained(untrained.float(), str(folder)).merge_and_unload()
        for name, value in merged.state_dict().items():
            compare(f"the values of {name!r}", value, expected[name])
        return
    tensors = load_file(folder / ADAPTER_WEIGHTS)
    if is_of("peft", untrained):
        peft.set_peft_model_state_dict(untrained, tensors, untrained.active_adapter)
    else:
        tensors = {name.removeprefix("base_model.model."): tensor for name, tensor in tensors.items()}
        peft.set_peft_model_state_dict(untrained, tensors, untrained.active_adapters()[0])
    for name, value in untrained.state_dict().items():
        if not value.is_floating_point():
            continue
        # 4-bit codes that are stored as floating-point numbers may read as NaN.
        if not torch.allclose(value.cpu(), expected[name].to("cpu", value.dtype), rtol=0, atol=0, equal_nan=True):
            raise SettingError(f"the adapter lacks the run's values of {name!r}; list its layer in modules_to_save")


def custom_usage(config: dict[str, Json]) -> list[str]:
    return [
        f"An adapter for peft. Load its base model, {config['base_model_name_or_path']!r}, as the run did, with the "
        "same class, dtype and quantisation. Then, in this folder:\n",
        '```python\nfrom peft import PeftModel\n\nmodel = PeftModel.from_pretrained(base, ".")\n```\n',
    ]
