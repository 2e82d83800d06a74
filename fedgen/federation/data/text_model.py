"""Describes the model of an experiment for the readers of tokens, if it is one of transformers or peft."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from fedgen import registry
from fedgen.basics.annotations import signature_of
from fedgen.contracts.text_model import TextModel, TextTask
from fedgen.custom.origin import is_pretrained_model
from fedgen.custom.weight_copies import has_custom_forward
from fedgen.data.hub_models import TOKENIZER_FILES, HubSnapshot, origin_of, package
from fedgen.data.loaded_revision import loaded_snapshot
from fedgen.errors import SettingError
from fedgen.federation.defaults.model_objects import load_custom_module
from fedgen.models.hub.pretrained import filler, from_folder, is_masked_language_model
from fedgen.settings.sections import ModelSection

TEXT_HEADS = ("SEQUENCE_CLASSIFICATION", "TOKEN_CLASSIFICATION", "MASKED_LM", "CAUSAL_LM", "SEQ_TO_SEQ_CAUSAL_LM")
"""The heads with which a model by name can be loaded, as transformers' mappings call them."""


def describe_text_model(section: ModelSection) -> TextModel | None:
    """Return None for any other model, also for a subclass whose own `forward` takes the samples."""
    if section.name == "transformers":
        folder = section.params["folder"]
        return _describe_saved(folder, "transformers", {"folder": folder})
    if not registry.is_pretrained(section.name):
        return _describe_object(load_custom_module(section))
    snapshot = HubSnapshot.of_small_files(section.name, section.params.get("revision"))
    return _describe_saved(str(snapshot.folder), section.name, {"revision": snapshot.revision})


def _describe_saved(folder: str, name: str, parameters: Mapping[str, object]) -> TextModel:
    transformers = package("transformers")
    config = from_folder("AutoConfig", folder)
    saved_class = (config.architectures or [""])[0]
    mappings = (getattr(transformers, f"MODEL_FOR_{head}_MAPPING") for head in TEXT_HEADS)
    classes = [mapping[type(config)] for mapping in mappings if type(config) in mapping]
    classes += [getattr(transformers, saved_class)] if hasattr(transformers, saved_class) else []
    return _describe(config, saved_class, classes, _find_tokenizer(folder), name, parameters)


def _describe_object(model: Any) -> TextModel | None:
    if not is_pretrained_model(model) or (has_custom_forward(model) and not model.can_generate()):
        return None
    base = model.get_base_model() if hasattr(model, "get_base_model") else model
    own_class = next(each for each in type(base).__mro__ if each.__module__.startswith("transformers."))
    name, tokenizer, parameters = origin_of(model.config), None, {}
    with suppress(SettingError):  # records need no tokenizer
        if name:
            snapshot = loaded_snapshot(model)
            tokenizer, parameters = _find_tokenizer(str(snapshot.folder)), {"revision": snapshot.revision}
    described = _describe(model.config, own_class.__name__, [own_class], tokenizer, name, parameters)

    # An object has its head already.
    task: TextTask = "answers" if model.config.is_encoder_decoder else "next_tokens"
    if own_class.__name__.endswith("ForTokenClassification"):
        task = "tags"
    elif not described.is_causal and task != "answers":
        task = "masked_tokens"
    has_token_head = task == "tags" or base.get_output_embeddings() is not None
    return replace(described, is_object=True, token_task=task, has_token_head=has_token_head)


def _describe(
    config: Any, class_name: str, classes: list[Any], tokenizer: Any, name: str, parameters: Mapping[str, object]
) -> TextModel:
    """`class_name` is that of the saved model, and `classes` are all as which it may be loaded."""
    transformers = package("transformers")
    generators = transformers.MODEL_FOR_CAUSAL_LM_MAPPING, transformers.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING
    generates = any(type(config) in mapping for mapping in generators)
    is_causal = generates and not (config.is_encoder_decoder or is_masked_language_model(config))
    is_tagger = class_name.endswith("ForTokenClassification")
    task: TextTask = "answers" if config.is_encoder_decoder else "next_tokens" if is_causal else "tags"
    text_config = config.get_text_config()
    padding = _choose_padding(text_config, tokenizer)
    return TextModel(
        is_causal=is_causal,
        token_task="tags" if is_tagger else task,
        is_object=False,
        has_token_head=is_tagger,
        labels=tuple(label for _, label in sorted(config.id2label.items())) if "Classification" in class_name else (),
        problem_type=getattr(config, "problem_type", None) or "",
        arguments=frozenset(name for each in classes for name in signature_of(each.forward).parameters),
        has_token_types=hasattr(text_config, "type_vocab_size"),
        vocabulary_size=getattr(text_config, "vocab_size", 0),
        padding=padding,
        padding_ends_texts=getattr(text_config, "eos_token_id", None) == padding,
        mask_token=None if tokenizer is None else tokenizer.mask_token_id,
        tokenizer="" if tokenizer is None else name,
        tokenizer_parameters=parameters,
    )


def _choose_padding(config: Any, tokenizer: Any) -> int:
    """Prefer the configured token, by which transformers finds the end of a text. It must have an embedding."""
    ends = getattr(config, "eos_token_id", None)
    of_tokenizer = None if tokenizer is None else filler(tokenizer)
    tokens = getattr(config, "pad_token_id", None), of_tokenizer, ends[0] if isinstance(ends, list) else ends
    return next((token for token in tokens if token is not None and 0 <= token < getattr(config, "vocab_size", 0)), 0)


def _find_tokenizer(folder: str) -> Any:
    """Without its files, transformers would return an empty tokenizer."""
    if any(Path(folder, name).exists() for name in TOKENIZER_FILES):
        with suppress(SettingError):
            return from_folder("AutoTokenizer", folder)
    return None
