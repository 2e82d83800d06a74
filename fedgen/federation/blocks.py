"""Automatic block sizes and slice widths, chosen identically on every machine.

A *block* is the clients that a worker trains together: in *lockstep*, or one by one with an engine in `ALONE`.
A *row* is one client's flattened model, and a *slice* is the columns of all rows that a rule reads at a time.
"""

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
        row_bytes = 4 * model.layout.size  # float32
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
    # The smallest size at which the overhead of the extra blocks stays within `COST`.
    overhead_per_block = OPERATIONS_OF_BLOCK + OPERATIONS_OF_WEIGHT * work.row_bytes / 4
    affordable_blocks = 1 + int(COST * cohort * work.operations / overhead_per_block)
    efficient_size = _divide_up(cohort, affordable_blocks)

    # The largest size.
    max_bytes = BLOCK_BYTES_MOST if experiment.training.device == "cpu" else experiment.training.gpu_budget_mb << 20
    min_bytes = max_bytes * BLOCK_BYTES_LEAST // BLOCK_BYTES_MOST
    if experiment.federation.mode == "gossip":
        blocks_to_fit_cache = _divide_up(cohort * work.row_bytes, 2 * min_bytes)
        max_size = _divide_up(cohort, blocks_to_fit_cache)
    else:
        min_rows = min_bytes // work.row_bytes
        rows_in_memory = max(1, max_bytes // work.row_bytes)
        max_size = min(max(_divide_up(cohort, BLOCKS_LEAST), min_rows), rows_in_memory)
        if not work.operations:  # the clients train in lockstep
            efficient_size = max(LOCKSTEP_LEAST, 2 * min_rows)

    size = min(max(1, cohort // BLOCKS, efficient_size), max_size)
    block_count = _divide_up(cohort, size)
    return _divide_up(cohort, block_count)  # blocks of equal size


def _divide_up(dividend: int, divisor: int) -> int:
    return -(-dividend // divisor)


def slice_width(experiment: Experiment) -> int:
    """Choose the columns per slice. A GPU synchronises once per slice, so it fills its budget (float32 + float64)."""
    if experiment.training.device == "cpu":
        return SLICE
    column_bytes = 12 * experiment.cohort_size
    columns_in_budget = (experiment.training.gpu_budget_mb << 20) // column_bytes
    return max(1, columns_in_budget // SLICE) * SLICE
