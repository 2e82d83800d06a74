"""Finds out whether a classifier of transformers reads only the last position of a batch, even if it is padding."""

from typing import Any

import torch
from torch import Tensor, nn

from fedgen.custom.bugs import raise_if_bug
from fedgen.machine.compilation import without_compilation
from fedgen.machine.random_generator import evaluating, isolated_rng
from fedgen.models.inspection.padding_trial import disturbance, short_and_long_text

NOWHERE, LAST, BEFORE_LAST = slice(0), slice(-1, None), slice(-1)
"""The positions of a text that the trial disturbs."""


def reads_last_position(module: nn.Module, x: Tensor) -> bool:
    """Return whether the outputs for a padded text like those of x[s, ...] depend on its last position alone.

    The trial disturbs the final states of the tokens, so it does not count a model that mixes its padding into them.
    """
    batch = short_and_long_text(module, x)
    try:
        with torch.no_grad(), isolated_rng(), evaluating(module), without_compilation():
            plain = _classify_disturbed(module, batch, NOWHERE)
            if plain.dim() != 1:  # the model has outputs for each token
                return False
            if torch.equal(plain, _classify_disturbed(module, batch, LAST)):
                return False
            return torch.equal(plain, _classify_disturbed(module, batch, BEFORE_LAST))
    except Exception:  # the model cannot take these texts
        raise_if_bug()
        return False


def _classify_disturbed(module: Any, batch: Tensor, positions: slice) -> Tensor:
    """Return the outputs for the first text of a batch, after disturbing its final states at these positions."""

    def disturb(layer: nn.Module, inputs: object, outputs: Any) -> None:
        states = outputs[0]  # [texts, tokens, features]
        states[0, positions] += disturbance(states)

    classifier = module.model.get_base_model() if hasattr(module.model, "get_base_model") else module.model  # of peft
    with classifier.base_model.register_forward_hook(disturb):
        outputs: Tensor = module(batch)
    return outputs[0]
