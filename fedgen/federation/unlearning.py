"""The trusted samples with which the server unlearns backdoors."""

from __future__ import annotations

from torch import Tensor

from fedgen.errors import SettingError
from fedgen.federation.client_split import shuffle_indices
from fedgen.federation.components import Components
from fedgen.streams import Streams


def split_off_unlearning(federation: Components, held_out: Tensor) -> tuple[Tensor, Tensor]:
    """Split the numbers of the held-out samples into those for unlearning and those for validation."""
    experiment = federation.experiment
    wanted = experiment.aggregation.unlearning_samples
    if not wanted:
        return held_out[:0], held_out
    setting = f"aggregation.unlearning_samples = {wanted}"
    if wanted > len(held_out):
        raise SettingError(
            f"{setting} takes its samples from the validation set, and data.validation = {experiment.data.validation} "
            f"leaves {len(held_out)}; raise data.validation or lower unlearning_samples"
        )
    shuffled = shuffle_indices("unlearning_samples", held_out, Streams(experiment.split_seed))
    return shuffled[:wanted].sort().values, shuffled[wanted:].sort().values
