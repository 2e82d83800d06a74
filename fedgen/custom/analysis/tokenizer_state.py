"""Separates the vocabulary and the settings of a tokenizer of transformers from what its calls leave behind."""

import re
from functools import cached_property
from typing import Any

from fedgen.custom.origin import is_from_transformers

LEFT_BY_CALLS = r"deprecation_warnings|_in_target_context_manager|(\w*_)?cache(_\w*)?"
LEFT_BY_LOADING = r"init_inputs|init_kwargs|name_or_path|files_loaded|\w+_file|verbose|tokens_trie"
"""Where a tokenizer came from, and copies of what its other attributes hold."""


def is_tokenizer(value: object) -> bool:
    return is_from_transformers(value, "PreTrainedTokenizerBase")


def tokenizer_settings(tokenizer: object) -> dict[str, object]:
    """Return the attributes that determine what a tokenizer does, including those of a subclass."""
    settings = {}
    for name, value in sorted(vars(tokenizer).items()):
        is_computed_on_use = isinstance(getattr(type(tokenizer), name, None), cached_property)
        if not (is_computed_on_use or re.fullmatch(f"{LEFT_BY_CALLS}|{LEFT_BY_LOADING}", name)):
            is_backend = name == "_tokenizer" and type(value).__module__ == "tokenizers"
            settings[name] = _backend_settings(value) if is_backend else value
    return settings


def _backend_settings(backend: Any) -> tuple[object, ...]:
    """Describe the `tokenizers.Tokenizer` of a fast tokenizer, without the padding and truncation of its last call."""
    steps = backend.normalizer, backend.pre_tokenizer, backend.model, backend.post_processor, backend.decoder
    return *steps, sorted(backend.get_added_tokens_decoder().items())
