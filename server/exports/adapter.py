"""Exports the LoRA adapter of a run as a folder that Hugging Face peft loads."""

from __future__ import annotations

import json
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save

from fedgen import registry
from fedgen.basics.json_types import Json
from fedgen.data.adapter_files import ADAPTER_CONFIG
from fedgen.data.archive import ADAPTER_WEIGHTS
from fedgen.data.hub import COMMIT, display_name, package
from fedgen.errors import SettingError
from fedgen.federation.finetuning_notes import why_no_adapter
from fedgen.files.atomic import write_files
from fedgen.models.peft_adapters import adapter_of
from fedgen.models.pretrained import from_folder
from fedgen.models.task_modules import LanguageModel, Outputs, Pretrained
from fedgen.server.exports.folder import check_new_folder, origin_of, write_card
from fedgen.server.exports.pretrained import files_of, loader_of
from fedgen.server.exports.readme import LIMIT, page_of
from fedgen.server.exports.verify import verify_pretrained, verifying
from fedgen.server.run.recorded import Recorded
from fedgen.server.run.trained_model import StoredModels, preparation_of
from fedgen.server.store.file_names import CARD, README

UNCHECKED = 'The export is unchecked, because peft is not installed; pip install "fedgen[hub]".'


def export_adapter(run: Path, folder: Path, best: bool = False, client: str | int | None = None) -> Path:
    """Write a LoRA adapter for peft, with the tokenizer or image processor and a model card. Return the folder."""
    check_new_folder(folder, (ADAPTER_CONFIG, ADAPTER_WEIGHTS, CARD, README))
    recorded = Recorded.read(run)
    registry.search_in(recorded.search_path)
    experiment = recorded.experiment({})
    if why := why_no_adapter(experiment.model):
        raise SettingError(f"{run} {why}; export the whole model, without --adapter")
    recorded.check_code(experiment)
    preparation = preparation_of(recorded, experiment)
    stored = StoredModels.of(run, experiment.replace(model={"frozen_dtype": "float32"}), preparation.example_data)
    model = stored.components.learner.model
    module = model.module
    assert isinstance(module, Pretrained)
    with torch.no_grad():
        model.working_row.copy_(stored.row(client, best))
    config, tensors = adapter_of(module, model.layout.shapes, experiment.model.trained.params["alpha"])
    config |= _base_of(module)
    files = {name: data for name, data in files_of(module, preparation).items() if name != "config.json"}
    files[ADAPTER_CONFIG] = (json.dumps(config, indent=2) + "\n").encode()
    files[ADAPTER_WEIGHTS] = save(tensors, {"format": "pt"})
    parameters = sum(tensor.numel() for tensor in tensors.values())
    settings = _base_settings(module)
    usage = _usage(module, config, settings)
    described: dict[str, Any] = {"network": {"adapter": config["base_model_name_or_path"]}, "parameters": parameters}
    if "id2label" in settings:
        described["classes"] = [name for _, name in sorted(settings["id2label"].items())]
    if not (has_peft := find_spec("peft") is not None):
        described["unchecked"] = UNCHECKED
        usage.append(f"{UNCHECKED}\n")
    write_files(folder, files)
    described = origin_of(run, best, client) | described
    write_card(folder, files, described, lambda card: page_of(card, usage, parameters, LIMIT))
    if has_peft:
        with verifying(folder):
            base = from_folder(loader_of(module), module.home, **settings)
            verify_pretrained(folder, module, preparation, package("peft").PeftModel.from_pretrained(base, str(folder)))
    return folder


def _base_of(module: Pretrained) -> dict[str, Json]:
    """Return the name and commit of a model of the hub, or the path of a local one."""
    name, folder = display_name(module.home), Path(module.home)
    is_on_hub = name != module.home and COMMIT.fullmatch(folder.name)
    return {
        "base_model_name_or_path": name if is_on_hub else str(folder.resolve()),
        "revision": folder.name if is_on_hub else None,
    }


def _base_settings(module: Pretrained) -> dict[str, Any]:
    """Return the arguments with which transformers loads the base model for the adapter."""
    config = module.model.config
    settings: dict[str, Any] = {"dtype": "float32"}
    if not isinstance(module, LanguageModel):
        settings |= {"id2label": dict(config.id2label), "ignore_mismatched_sizes": True}
    if isinstance(module, Outputs) and config.get_text_config() is config:
        settings["pad_token_id"] = module.padding
    elif isinstance(module, Outputs):
        settings["text_config"] = {"pad_token_id": module.padding}
    return settings


def _usage(module: Pretrained, config: dict[str, Any], settings: dict[str, Any]) -> list[str]:
    settings = {**settings, "revision": config["revision"]} if config["revision"] else settings
    arguments = [repr(config["base_model_name_or_path"]), *(f"{key}={value!r}" for key, value in settings.items())]
    loader, generates = loader_of(module), isinstance(module, LanguageModel)
    lines = (
        f"from peft import PeftModel\nfrom transformers import {loader}{', GenerationConfig' * generates}\n\n"
        f"base = {loader}.from_pretrained({', '.join(arguments)})\n"
        + 'base.generation_config = GenerationConfig.from_pretrained(".")\n' * generates
        + 'model = PeftModel.from_pretrained(base, ".")\n'
    )
    return [
        "A LoRA adapter. It needs its base model, `transformers` and `peft`. In this folder:\n",
        f"```python\n{lines}```\n",
        "The folder also has the run's tokenizer or image processor. To train the adapter further with fedgen, name "
        "the folder in `model.weights`.\n",
    ]
