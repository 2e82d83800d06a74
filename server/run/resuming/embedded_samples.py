"""Recognises the samples of a stored run in embeddings whose last bits differ, as another kernel has computed them."""

from collections.abc import Mapping
from dataclasses import replace
from hashlib import sha256
from typing import Any

import numpy as np
import torch

from fedgen.basics.json_types import Json
from fedgen.clients.worker import divide_loaded
from fedgen.contracts.dataset import Dataset
from fedgen.data.embedded.encoder_device import encoding_here
from fedgen.federation.samples import load_dataset
from fedgen.machine.products import PLAIN_KERNEL, kernel_name
from fedgen.settings.experiment import Experiment

EMBEDDED = "embedded"
"""In the "data" of environment.json: the hash of what was encoded with its targets, its statistics and kernel."""

TOLERANCE = 0.01
"""The change of a statistic, relative to the root mean square of the embeddings, that is put down to rounding."""


def embedding_record(dataset: Dataset) -> dict[str, Json]:
    """Return what environment.json adds to the hash of embeddings; nothing for other samples."""
    origin = dataset.embedding_origin
    if origin is None:
        return {}
    without_inputs = replace(dataset, x=torch.zeros(len(dataset.y), 1), test_x=torch.zeros(len(dataset.test_y), 1))
    digest = sha256(f"{origin.sha256} {without_inputs.sha256}".encode()).hexdigest()
    return {EMBEDDED: {"sha256": digest, "statistics": [*origin.statistics], "kernel": kernel_name()}}


def embeds_same_samples(
    before: Mapping[str, Any], experiment: Experiment, dataset: Dataset, has_moved: bool = False
) -> bool:
    """Compare a data set whose hash differs with the "data" of an environment.json.

    If the run `has_moved` to another kind of device, the embeddings may differ by more than rounding.
    """
    now: Any = embedding_record(dataset).get(EMBEDDED)
    has_other_kernel = before.get(EMBEDDED, {}).get("kernel", PLAIN_KERNEL) != kernel_name()
    if now is None or not (experiment.training.on_gpu or has_moved or has_other_kernel):
        return False
    if EMBEDDED not in before:  # up to version 0.7, the coordinator encoded, and only it can repeat those bits
        with encoding_here():
            return bool(_hash_of_samples(experiment) == before["sha256"])
    old, new = before[EMBEDDED]["statistics"], now["statistics"]
    is_close = len(old) == len(new) and np.allclose(old, new, rtol=0, atol=TOLERANCE * old[0])
    return before[EMBEDDED]["sha256"] == now["sha256"] and (is_close or has_moved)


def _hash_of_samples(experiment: Experiment) -> str:
    data = load_dataset(experiment)
    if experiment.data.feature_skew.name != "none":
        data, _ = divide_loaded(experiment, data)
    return data.dataset.sha256
