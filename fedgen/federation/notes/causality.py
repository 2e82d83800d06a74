"""Refuses a model that can read the token that it is asked to predict.

A pretrained language model is first checked by its configuration. If that shows nothing, it is tried like any other
model: a change to the end of a sample must not change the outputs for its beginning.
"""

import torch
from torch import Tensor

from fedgen.basics.debugging import skipped_when_debugging
from fedgen.contracts.dataset import Dataset
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.cuda_redirection import cuda_as_host
from fedgen.errors import SettingError
from fedgen.federation.data.token_heads import SAMPLES, predicts_next_token
from fedgen.machine.compilation import without_compilation
from fedgen.machine.device import HOST
from fedgen.machine.random_generator import evaluating, isolated_rng, seed_rng
from fedgen.models.hub.pretrained import is_masked_language_model
from fedgen.models.hub.task_modules import LanguageModel
from fedgen.models.model import Model
from fedgen.settings.experiment import Experiment

TOKENS = 8
"""The number of tokens in a pretrained model's trial."""

BIDIRECTIONAL = {"attn_type": ("bi",), "use_bidirectional_attention": (True, "all")}
"""Configuration values with which XLNet and Gemma attend to later tokens, for models that cannot be tried."""

REMEDY = 'choose a causal language model, such as "distilbert/distilgpt2"'


@without_compilation()
def check_causal(experiment: Experiment, model: Model, dataset: Dataset) -> None:
    """Raise SettingError if the targets are the next tokens, and an output depends on a later input."""
    if not predicts_next_token(dataset):
        return
    subject = f"model.name {experiment.model.name!r}"
    module = model.skeleton
    if isinstance(module, LanguageModel):
        _check_architecture(subject, module)
        reads_ahead = _is_bidirectional(module) or (model.can_be_tried and _reads_ahead(model, dataset))
    else:
        reads_ahead = _reads_ahead(model, dataset)
    if reads_ahead:
        raise SettingError(
            f"{subject} is not causal: its outputs depend on later tokens, which are the targets; mask them, or "
            f"{REMEDY}"
        )


def _check_architecture(subject: str, module: LanguageModel) -> None:
    """Refuse a masked language model, and the decoder of an encoder-decoder model that gets no prompt."""
    if module.is_decoder_alone:
        raise SettingError(
            f"{subject} is an encoder-decoder model, and needs a prompt for its encoder; use the data set chat, or "
            f"{REMEDY}"
        )
    if is_masked_language_model(module.model.config):
        raise SettingError(
            f"{subject} is a masked language model, which reads the next token instead of predicting it; {REMEDY}"
        )


def _is_bidirectional(module: LanguageModel) -> bool:
    return any(getattr(module.model.config, key, None) in values for key, values in BIDIRECTIONAL.items())


@skipped_when_debugging(False)
def _reads_ahead(model: Model, dataset: Dataset) -> bool:
    """Return whether changing the second half of a sample changes the outputs of the first half."""
    x = dataset.x[:1, :TOKENS] if isinstance(model.skeleton, LanguageModel) else dataset.x[:1]
    half = x.shape[1] // 2
    altered_x = x.clone()
    # Only tokens of the data are sure to have an embedding, so each is replaced by the next larger of these.
    tokens = dataset.x[:SAMPLES].unique()
    ranks = torch.searchsorted(tokens, x[:, half:].contiguous())
    altered_x[:, half:] = tokens[(ranks + 1) % len(tokens)]
    original = _first_outputs(model, x, count=half)
    if original is None:  # other checks report a module that always fails
        return False
    altered = _first_outputs(model, altered_x, count=half)
    if altered is None or half == 0:  # the module rejects the changed tokens, or there is nothing to compare
        return False
    is_finite = original.isfinite() & altered.isfinite()  # a model may rule out a token with a logit of -inf
    if not is_finite.any():
        return False
    largest_change = float((original - altered)[is_finite].abs().max())
    return largest_change > 1e-4 * float(original[is_finite].abs().max())


def _first_outputs(model: Model, x: Tensor, count: int) -> Tensor | None:
    """Return the outputs for the first `count` tokens of x[1, t], with a fixed seed; None if the module fails."""
    with model.trial_module() as module, torch.no_grad(), isolated_rng(), evaluating(module):
        seed_rng(model.seed)
        try:
            with cuda_as_host(model.device == HOST):
                outputs: Tensor = module(x.to(model.device))
                return outputs[:, :count].float()
        except Exception:
            raise_if_bug()
            return None
