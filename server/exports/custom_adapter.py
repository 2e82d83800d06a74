"""The adapter of a model of transformers or peft that the user's own code has made."""

import json
import warnings
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from safetensors.torch import load_file

from fedgen.basics.json_types import Json
from fedgen.custom.weight_copies import has_layer_from_package, is_from_package, is_hugging_face
from fedgen.data.adapter_files import ADAPTER_CONFIG
from fedgen.data.archive import ADAPTER_WEIGHTS
from fedgen.errors import SettingError
from fedgen.models.hub.peft_adapters import ADAPTER_SUBSETS, adapter_of
from fedgen.models.hub.task_modules import Pretrained, without_wrapper
from fedgen.models.model import Model
from fedgen.parameters import Tensors
from fedgen.settings.sections import ModelSection


def custom_adapter(section: ModelSection, model: Model, module: Any) -> tuple[dict[str, Json], Tensors]:
    """Return peft's configuration and tensors for a trained module. Raises SettingError if it has no adapter."""
    own: Any = without_wrapper(module)
    if _saves_adapter(own) and section.trained.name != "lora":
        return _saved_by_peft(own)
    if not is_hugging_face(own) or has_layer_from_package("peft", own) or section.trained.name not in ADAPTER_SUBSETS:
        raise SettingError(
            f"model.name {section.name!r} gives no adapter, which takes a model from peft.get_peft_model, or one of "
            'transformers with model.trained = "lora" or "shifts"; export the whole model, without --adapter'
        )
    trained = [*model.layout.shapes]
    if own is module:
        module = Pretrained(own, own.config.name_or_path)
        trained = [f"model.{name}" for name in trained]
    config, tensors = adapter_of(module, trained, section.trained.params.get("alpha", 1.0))
    return config | {"base_model_name_or_path": module.home}, tensors


def _saves_adapter(model: Any) -> bool:
    """Return whether a model is one of peft, or one of transformers after `add_adapter` or `load_adapter`."""
    if is_from_package("peft", model):
        return hasattr(model, "save_pretrained")
    return is_from_package("transformers", model) and bool(getattr(model, "peft_config", None))


def _saved_by_peft(model: Any) -> tuple[dict[str, Json], Tensors]:
    active = model.active_adapters if is_from_package("peft", model) else model.active_adapters()
    if len(active) > 1:
        raise SettingError(
            f"the model has the active adapters {', '.join(active)}, and peft loads one from a folder; save them all "
            "with result.model().save_pretrained(FOLDER)"
        )
    options = {"selected_adapters": [model.active_adapter]} if is_from_package("peft", model) else {}
    with TemporaryDirectory() as scratch, warnings.catch_warnings(action="ignore"):
        model.save_pretrained(scratch, **options)
        folder = next(Path(scratch).rglob(ADAPTER_CONFIG)).parent
        tensors = {name: tensor.clone() for name, tensor in load_file(folder / ADAPTER_WEIGHTS).items()}
        return json.loads((folder / ADAPTER_CONFIG).read_text()), tensors


def custom_usage(config: dict[str, Json]) -> list[str]:
    revision = f" at the revision {config['revision']}" if config["revision"] else ""
    return [
        f"An adapter for peft. Load its base model, {config['base_model_name_or_path']!r}{revision}, as the run did, "
        "with the same class, dtype and quantisation. Then, in this folder:\n",
        '```python\nfrom peft import PeftModel\n\nmodel = PeftModel.from_pretrained(base, ".")\n```\n',
    ]
