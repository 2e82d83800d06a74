"""The files that Hugging Face transformers needs besides the weights to open an exported folder."""

import json
from copy import deepcopy
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from safetensors.torch import save
from torch import nn

from fedgen.basics.json_types import Json
from fedgen.data.adapter_files import ADAPTER_CONFIG
from fedgen.data.archive import ADAPTER_WEIGHTS
from fedgen.data.embedded.embeddings import build_component
from fedgen.data.hub_models import package
from fedgen.data.language.prompts import Prompts
from fedgen.data.language.text_pairs import TokenPairs
from fedgen.data.language.texts import Tokens
from fedgen.data.language.token_intake import TokenInputReader
from fedgen.data.preparation import Preparation
from fedgen.data.vision.image_decoding import ImageInputReader
from fedgen.errors import SettingError
from fedgen.models.hub.images import PREPROCESSOR, ImageFormat
from fedgen.models.hub.model import ImageOutputs
from fedgen.models.hub.peft_adapters import adapter_of_added_biases
from fedgen.models.hub.pretrained import auto_class_of, causal_loader, filler, from_folder
from fedgen.models.hub.pretrained_tokens import SavedTokenizer
from fedgen.models.hub.task_modules import LanguageModel, Pretrained
from fedgen.models.shifts import added_biases
from fedgen.parameters import Tensors

TASKS = {
    "ForSequenceClassification": ("text-classification", '"a text", truncation=True'),
    "ForTokenClassification": ("token-classification", '"a text"'),
    "ForImageClassification": ("image-classification", '"image.png"'),
    "ForCausalLM": ("text-generation", '"a text"'),
    "LMHeadModel": ("text-generation", '"a text"'),
}
"""Suffix of a model class of transformers -> (its pipeline, the arguments of an example call)."""

PROBLEM_TYPES = {
    "classes": "single_label_classification",
    "labels": "multi_label_classification",
    "numbers": "regression",
}
"""Kind of targets -> the `problem_type` from which a pipeline chooses softmax, sigmoid or neither."""

BICUBIC = 3
"""Pillow's number of the filter."""

NEEDS_PEFT = (
    "**Install `peft` too.** The architecture has no biases for the trained shifts, so they are an adapter beside the "
    "weights, which `transformers` attaches only with that package.\n\n"
)


def files_of(module: Pretrained, preparation: Preparation) -> dict[str, bytes]:
    """Return the files of the configuration and the tokenizer or image processor, with the run's preprocessing."""
    config = deepcopy(module.model.config)
    config.architectures = [type(module.model).__name__]
    config.dtype = torch.float32  # transformers would otherwise round the weights to the original dtype
    kind = "labels" if preparation.has_soft_labels else preparation.targets.kind
    if config.architectures[0].endswith("Classification") and kind in PROBLEM_TYPES:
        config.problem_type = PROBLEM_TYPES[kind]
    with TemporaryDirectory() as scratch:
        if isinstance(preparation.intake, Prompts):
            _save_chat_format(preparation.intake, scratch)
        elif not isinstance(module, ImageOutputs):
            _save_tokenizer(module.home, preparation, scratch)
        elif hasattr(config, "pretrained_cfg"):
            config.pretrained_cfg = {**config.pretrained_cfg, **_timm_transform(module.form)}
        else:
            Path(scratch, PREPROCESSOR).write_text(json.dumps(_image_processor(module.form), indent=2))
        config.save_pretrained(scratch)
        if isinstance(module, LanguageModel):  # save_pretrained refuses settings that from_pretrained accepts
            generation_config_of(module, preparation).to_json_file(Path(scratch, "generation_config.json"))
        return read_files(scratch) | files_of_added_biases(module.model)


def adapter_files(config: dict[str, Json], tensors: Tensors) -> dict[str, bytes]:
    config_text = json.dumps(config, indent=2) + "\n"
    return {ADAPTER_CONFIG: config_text.encode(), ADAPTER_WEIGHTS: save(tensors, {"format": "pt"})}


def files_of_added_biases(model: nn.Module) -> dict[str, bytes]:
    """Return an adapter with the biases that a model's architecture lacks, which transformers loads with its folder."""
    adapter = adapter_of_added_biases(model)
    if adapter is None:
        return {}
    package("peft")  # without which the export could not be verified
    return adapter_files(*adapter)


def remark_on_added_biases(model: nn.Module) -> str:
    return NEEDS_PEFT if added_biases(model) else ""


def _image_processor(form: ImageFormat) -> dict[str, Any]:
    """Resize the whole image, as training did; most original processors crop it."""
    height, width = form.size
    return {
        "image_processor_type": "ViTImageProcessor",
        "do_resize": True,
        "size": {"height": height, "width": width},
        "resample": BICUBIC,
        "do_rescale": True,
        "do_normalize": True,
        "image_mean": form.mean,
        "image_std": form.deviation,
    }


def _timm_transform(form: ImageFormat) -> dict[str, Any]:
    """Express `_image_processor` in timm's terms."""
    size = [3, *form.size]
    crop = {"crop_mode": "squash", "crop_pct": 1.0, "test_crop_pct": 1.0}
    return {"input_size": size, "test_input_size": size, "interpolation": "bicubic", **crop}


def _save_chat_format(prompts: Prompts, folder: str) -> None:
    form = prompts.chat_format()
    tokenizer = form.tokenizer.backend
    if not form.tokenizer.is_encoder_decoder:
        tokenizer.chat_template = form.template
    tokenizer.save_pretrained(folder)


def generation_config_of(module: LanguageModel, preparation: Preparation) -> Any:
    """Return the model's generation config, with the tokens that end an answer in the run."""
    generation = deepcopy(module.model.generation_config)
    if isinstance(preparation.intake, Prompts):
        generation.eos_token_id = [*preparation.intake.chat_format().stop] or None
    return generation


def loader_of(module: Pretrained) -> str:
    if isinstance(module, LanguageModel):
        return "AutoModelForSeq2SeqLM" if module.is_encoder_decoder else causal_loader(module.model.config)
    return auto_class_of(type(module.model.config), type(module.model).__name__)


def tokenizer_files(preparation: Preparation) -> dict[str, bytes]:
    """Return the files of the data's pretrained tokenizer, for a model that is not one of transformers; else {}."""
    intake = preparation.intake
    if not isinstance(intake, Tokens) or intake.learned or not isinstance(used := intake.built(), SavedTokenizer):
        return {}
    with TemporaryDirectory() as scratch:
        _save_tokenizer(used.home, preparation, scratch)
        return read_files(scratch)


def read_files(folder: str) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in sorted(Path(folder).iterdir())}


def _save_tokenizer(home: str, preparation: Preparation, folder: str) -> None:
    """Save the tokenizer of the data; that of a classifier truncates, pads and ends texts as in training."""
    intake = preparation.intake
    if isinstance(intake, Tokens | TokenInputReader) and intake.tokenizer:
        used = build_component("tokenizer", "data.dataset.tokenizer", intake.tokenizer, intake.parameters)
        home = used.home if isinstance(used, SavedTokenizer) else home
    try:
        tokenizer = from_folder("AutoTokenizer", home)
    except SettingError:  # the data were token numbers
        return
    if isinstance(intake, Tokens) and preparation.targets.kind != "tokens":
        tokenizer.model_max_length = intake.length
        tokenizer.pad_token = tokenizer.convert_ids_to_tokens(filler(tokenizer))
        tokenizer.padding_side = tokenizer.truncation_side = "right"
        is_added = tokenizer("a", return_special_tokens_mask=True)["special_tokens_mask"] or [0]
        if tokenizer.eos_token is not None and not is_added[-1] and not isinstance(intake, TokenPairs):
            tokenizer.add_bos_token = bool(is_added[0])
            tokenizer.add_eos_token = True
    tokenizer.save_pretrained(folder)


def remark_on(module: Pretrained, preparation: Preparation) -> str:
    """Return the README's paragraph on using the folder with transformers."""
    kind = type(module.model).__name__
    task, arguments = next((words for end, words in TASKS.items() if kind.endswith(end)), ("", ""))
    if isinstance(module, LanguageModel) and module.is_encoder_decoder:
        return f'`transformers` opens the folder with `{loader_of(module)}.from_pretrained(".")`.\n'
    if isinstance(preparation.intake, Prompts):
        task, arguments = "text-generation", '[{"role": "user", "content": "a prompt"}]'
    elif isinstance(preparation.intake, TokenPairs):
        arguments = '{"text": "a text", "text_pair": "another text"}, truncation=True'
    if not task:
        return ""
    if preparation.scaling is not None:
        return "Use `model.py`: a pipeline of `transformers` would not standardise the inputs as this run did.\n"
    lines = f'from transformers import pipeline\n\nprint(pipeline("{task}", model=".")({arguments}))\n'
    also = "" if isinstance(preparation.intake, Prompts) else " also"
    remark = remark_on_added_biases(module)
    remark += f"`transformers`{also} opens the folder:\n\n```python\n{lines}```\n"
    intake = preparation.intake
    if isinstance(module, ImageOutputs) and isinstance(intake, ImageInputReader):
        remark += "\nUse `model.py` for transparent, 16-bit or non-sRGB images, which the pipeline reads differently.\n"
        _, height, width = intake.shape
        if intake.scales and (height, width) != module.form.size:
            remark += f"\nThe run first resized images to {height} x {width} pixels. Do the same before the pipeline.\n"
    return remark
