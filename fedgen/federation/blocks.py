"""Automatic block sizes and slice widths, chosen identically on every machine."""

from __future__ import annotations

from dataclasses import dataclass

from fedgen.contracts.dataset import Dataset
from fedgen.engines.choose import ALONE, operations
from fedgen.machine.memory import BLOCK_BYTES_LEAST, BLOCK_BYTES_MOST
from fedgen.models.model import Model
from fedgen.rows import SLICE
from fedgen.settings.experiment import Experiment

BLOCKS_LEAST, BLOCKS = 4, 16
"""The minimum number of blocks of a large cohort, and the number if extra blocks are cheap."""

COST = 0.02
"""The fraction of the training time that extra blocks may cost."""

OPERATIONS_OF_BLOCK, OPERATIONS_OF_WEIGHT, OPERATIONS_OF_STEP = 3e7, 100.0, 2e7
"""The overhead per block, per weight of a block and per client step, in equivalent floating-point operations."""

LOCKSTEP_LEAST = 32
"""The block size from which lockstep training is nearly as efficient per client as in larger blocks."""


@dataclass(frozen=True)
class ClientCost:
    """The cost of a client's round: its model's bytes, and its operations (0 if clients train in lockstep)."""

    row_bytes: int
    operations: float = 0.0

    @classmethod
    def of(
        cls,
        experiment: Experiment,
        model: Model,
        engine: str,
        example_data: Dataset,
        samples: float,
        counted: float | None = None,
    ) -> ClientCost:
        """Estimate the cost for a client with the mean number of `samples`. A trial may have `counted` operations."""
        row_bytes = 4 * model.layout.size
        if engine not in ALONE or experiment.training.block != "auto":
            return cls(row_bytes)
        training = experiment.training
        steps = training.steps or (training.epochs or 1) * max(1.0, samples / training.batch_size)
        batch = min(training.batch_size, samples)
        per_sample = operations(model, example_data.x, example_data.y) if counted is None else counted
        return cls(row_bytes, steps * (OPERATIONS_OF_STEP + batch * per_sample))


def block_size(experiment: Experiment, work: ClientCost) -> int:
    """Choose the clients per block: a sixteenth of the cohort if that is cheap, else up to a quarter.

    Blocks grow if sending rows costs more than training, and shrink to fit in memory, or in gossip in a core's cache.
    On a GPU the limits follow from `training.gpu_budget_mb`, never from the actual card.
    """
    cohort = experiment.cohort_size
    of_block = OPERATIONS_OF_BLOCK + OPERATIONS_OF_WEIGHT * work.row_bytes / 4
    cheap = -(-cohort // (1 + int(COST * cohort * work.operations / of_block)))
    most_bytes = BLOCK_BYTES_MOST if experiment.training.device == "cpu" else experiment.training.gpu_budget_mb << 20
    least_bytes = most_bytes * BLOCK_BYTES_LEAST // BLOCK_BYTES_MOST
    least = least_bytes // work.row_bytes
    if experiment.federation.mode == "gossip":
        most = -(-cohort // -(-cohort * work.row_bytes // (2 * least_bytes)))
    else:
        most = min(max(-(-cohort // BLOCKS_LEAST), least), max(1, most_bytes // work.row_bytes))
        if not work.operations:
            cheap = max(LOCKSTEP_LEAST, 2 * least)
    size = min(max(1, cohort // BLOCKS, cheap), most)
    return -(-cohort // -(-cohort // size))  # blocks of equal size


def slice_width(experiment: Experiment) -> int:
    """Choose the columns per slice. A GPU synchronises once per slice, so it fills its budget (float32 + float64)."""
    if experiment.training.device == "cpu":
        return SLICE
    fitting = (experiment.training.gpu_budget_mb << 20) // (12 * experiment.cohort_size)
    return max(1, fitting // SLICE) * SLICE
