"""Lets runs continue that began before fedgen read a tokenizer's records by name, and gave encoders a head for tags.

Such a run has recorded the hash of its samples as a custom module would get them, so that is the one to compare. Its
files do not show whether these samples were wrong for its model, so a resume looks at the data, and records the faults.
"""

from contextlib import suppress

import torch
from torch import Tensor

from fedgen.contracts.dataset import Dataset
from fedgen.errors import SettingError
from fedgen.federation.data.reading import create_input_trial, may_feed_transformers, read_for
from fedgen.federation.data.text_model import describe_text_model
from fedgen.federation.model.unprobed_model import is_pretrained
from fedgen.files.keys import get
from fedgen.server.migrations.corrections import RECORDS_BY_POSITION, TAGS_AS_TOKENS, Correction
from fedgen.server.store.file_names import PREPARATION
from fedgen.server.store.stored_run import StoredRun
from fedgen.settings.experiment import Experiment, with_values


def with_saved_head(run: StoredRun, experiment: Experiment) -> Experiment:
    """Keep the head of a model by name that would now get a new one for its tags, as the run's weights need it."""
    section = experiment.model
    if not (TAGS_AS_TOKENS.is_missing_in(run) and is_pretrained(section)) or section.params["keep_head"]:
        return experiment
    has_token_targets = get(run.contents(PREPARATION), "targets.kind") == "tokens"
    if has_token_targets and experiment.data.dataset.name not in ("chat", "corpus"):
        with suppress(SettingError):  # whoever needs the model reports why it is missing
            if (model := describe_text_model(section)) and model.token_task == "tags":
                return with_values(experiment, model={"keep_head": "saved"})
    return experiment


def find_faults(run: StoredRun, experiment: Experiment, dataset: Dataset) -> list[Correction] | None:
    """Return the corrections that concern a run, given its samples as they are read now.

    Return None unless the run is an earlier one, with tokens for a model of transformers that have not changed.
    """
    if not (RECORDS_BY_POSITION.is_missing_in(run) and may_feed_transformers(experiment)):
        return None
    keeps_head = experiment.model.params.get("keep_head") == "saved"
    if dataset.text_form.task is None and dataset.text_form.padding is None and not keeps_head:
        return None
    try:
        earlier = read_for(experiment, create_input_trial(experiment), record_use=None)
    except SettingError:
        return None
    if earlier.sha256 != run.environment["data"]["sha256"]:
        return None

    model = describe_text_model(experiment.model)
    assert model is not None
    has_vocabulary_head = keeps_head and not dataset.targets.are_tags and not model.has_token_head
    has_masked_inputs = model.mask_token is not None and bool((earlier.x == model.mask_token).any())
    is_read_alike = _are_equal(earlier.x, dataset.x) and _are_equal(earlier.y, dataset.y)
    faults = {
        RECORDS_BY_POSITION: not is_read_alike,
        TAGS_AS_TOKENS: has_vocabulary_head and not has_masked_inputs,
    }
    return [correction for correction, has_occurred in faults.items() if has_occurred]


def _are_equal(earlier: Tensor, now: Tensor) -> bool:
    """Compare all but the padding that the rows had in common, and token types that were all zero."""
    earlier = earlier[:]  # which reads lazy samples
    if earlier.dim() == 3 and now.dim() == 2 and not earlier[:, 1:].any():
        earlier = earlier[:, 0]
    return torch.equal(earlier[..., : now.shape[-1]], now)
