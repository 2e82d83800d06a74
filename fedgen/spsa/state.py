"""SPSA's state as named tensors, which runs store and send, and its conversion to and from a `Replica`.

Besides the flat model [d] under "model", the state has:

- "unit": the spacing of the grid on which the weights lie, or 0 before the grid is chosen.
- "level": the level of the code, which sets the scale of the numbers.
- "agreement" and "audits": each client's results in the audits (see `Trust`).
- "sums": only with a pool of directions, the grid units moved along each of them.
- "record": the last step's record in the update log, encoded as bytes and padded with zeros to a fixed size.
- "rate" and "mean_square": only once a learning rate is measured, the fields of `MeasuredRate`, and the moving average
  by which steps are normalised.
- "revised_rate": only if that rate was replaced (`rate_revision.py`), the first step and the fields of the new one.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from fedgen.errors import FedgenError
from fedgen.machine.device import on_host
from fedgen.parameters import Layout, Tensors
from fedgen.spsa.audits import Trust
from fedgen.spsa.default_rate import MeasuredRate, RateRevision
from fedgen.spsa.recipe import Recipe
from fedgen.spsa.replica import Replica, SpsaMessages
from fedgen.spsa.update_log import LogFormat, LogRecord, read_records
from fedgen.spsa.weight_grid import Grid

RECORD_KEY = "record"
SUMS_KEY = "sums"
RATE_KEY = "rate"
MEAN_SQUARE_KEY = "mean_square"
REVISION_KEY = "revised_rate"

REPLICATED_KEYS = (
    "unit",
    "level",
    "agreement",
    "audits",
    RECORD_KEY,
    SUMS_KEY,
    RATE_KEY,
    MEAN_SQUARE_KEY,
    REVISION_KEY,
)
"""The state that clients have besides the weights. All of it follows from the log."""


@dataclass(frozen=True)
class StateFormat:
    """Creates, reads and advances the states of one experiment. `layout` is that of the model."""

    recipe: Recipe
    log_format: LogFormat
    layout: Layout

    def create(self, model: Tensor) -> Tensors:
        """Build the state before the first step, around model[d]."""
        sender_count = self.log_format.clients
        state = {
            "model": model,
            "unit": torch.zeros((), dtype=torch.float64),
            "level": torch.zeros((), dtype=torch.int64),
            "agreement": torch.zeros(sender_count, dtype=torch.float64),
            "audits": torch.zeros(sender_count, dtype=torch.int64),
            RECORD_KEY: torch.zeros(self.log_format.longest_record_bytes, dtype=torch.uint8),
        }
        if self.recipe.pool:
            state[SUMS_KEY] = torch.zeros(self.recipe.pool, dtype=torch.int64)
        return state

    def read_recipe(self, state: Tensors) -> Recipe:
        """Return the recipe, with the state's measured rate if it has one."""
        rate = read_rate(state)
        recipe = self.recipe if rate is None else self.recipe.with_rate(rate)
        revision = read_revision(state)
        return recipe if revision is None else recipe.with_revision(revision)

    def to_replica(self, state: Tensors, model: Tensor) -> Replica:
        """Build the replica of a state. Its weights are a view of model[d], so its steps change that in place."""
        weights = model[..., self.layout.parameters]
        unit = float(state["unit"])
        recipe = self.read_recipe(state)
        if unit == 0:
            return Replica.from_initial(recipe, weights)
        return Replica(
            recipe=recipe,
            weights=weights,
            grid=Grid(unit),
            level=int(state["level"]),
            trust=read_trust(state),
            sums=on_host(state[SUMS_KEY]).numpy() if self.recipe.pool else np.zeros(0, np.int64),
            mean_square=float(state.get(MEAN_SQUARE_KEY, 0.0)),
        )

    def from_replica(self, state: Tensors, replica: Replica, encoded_record: bytes) -> Tensors:
        """Return the state with the fields of a replica that has changed its model in place, and with a new record."""
        # The arrays are copied. They may be views of the last state, so sharing them would keep every state alive.
        next_state = {
            **state,
            "unit": torch.tensor(replica.grid.unit, dtype=torch.float64),
            "level": torch.tensor(replica.level),
            "agreement": torch.tensor(replica.trust.agreement),
            "audits": torch.tensor(replica.trust.audits),
            RECORD_KEY: self._pad_record(encoded_record),
        }
        if self.recipe.pool:
            next_state[SUMS_KEY] = torch.tensor(replica.sums)
        if RATE_KEY in state:
            next_state[MEAN_SQUARE_KEY] = torch.tensor(replica.mean_square, dtype=torch.float64)
        return next_state

    def apply_step(self, state: Tensors, round: int, received: SpsaMessages) -> Tensors:
        """Apply the messages of a round to the state's model in place, and return the state with the step's record."""
        replica = self.to_replica(state, state["model"])
        replica.apply(round, received)
        digest = replica.digest() if self.log_format.has_hash(round) else b""
        encoded_record = self.log_format.encode(LogRecord(round, received, digest), self.read_encoded_record(state))
        return self.from_replica(state, replica, encoded_record)

    # The update log

    def with_record(self, state: Tensors, record: LogRecord) -> Tensors:
        """Return the state with a new last record, and otherwise unchanged."""
        encoded_record = self.log_format.encode(record, self.read_encoded_record(state))
        return {**state, RECORD_KEY: self._pad_record(encoded_record)}

    def _pad_record(self, encoded_record: bytes) -> Tensor:
        padded_record = encoded_record.ljust(self.log_format.longest_record_bytes, b"\0")
        return torch.from_numpy(np.frombuffer(padded_record, np.uint8).copy())

    def read_encoded_record(self, state: Tensors) -> bytes:
        """Return the bytes of the last record. Before the first step they are zeros, which mean that nobody sent."""
        return self.log_format.cut_first_record(on_host(state[RECORD_KEY]).numpy().tobytes())

    def read_record(self, state: Tensors) -> LogRecord | None:
        """Return the decoded last record, or None if it has no senders."""
        record = self.log_format.decode(self.read_encoded_record(state))
        return record if len(record.received.clients) else None

    def build_log_entry(self, state: Tensors) -> tuple[bytes, bytes]:
        """Return the header of the log, and the bytes that the last step appends to it."""
        header = replace(self.log_format, rate=read_rate(state)).header
        if self.read_record(state) is None:
            return header, b""
        return header, self.read_encoded_record(state)

    def replay_log(self, state: Tensors, log: bytes, final_step: int | None) -> Iterator[tuple[int, Tensors]]:
        """Apply the records that follow the state, up to the final step, and yield each step with its state."""
        header = log[: log.find(b"\n") + 1]
        rate = LogFormat.parse(header).rate
        if rate is not None and RATE_KEY not in state:
            state |= build_rate_tensors(rate)
        if log == header:  # without a step, the weights are not rounded to the grid either
            return
        model = state["model"]
        initial_weights = None  # a replay from the start keeps them, to check the sums of a pool at its end
        if self.recipe.pool and float(state["unit"]) == 0:
            initial_weights = model[self.layout.parameters].clone()
        replica = self.to_replica(state, model)
        encoded_record = self.read_encoded_record(state)
        last_record = self.read_record(state)
        applied_step = last_record.step if last_record else -1

        for record in read_records(log, self.log_format, encoded_record):
            if record.step <= applied_step:
                continue
            if final_step is not None and record.step > final_step:
                return
            if isinstance(record, RateRevision):
                state = state | build_revision_tensors(record)
                replica.recipe = self.read_recipe(state)
                yield applied_step, self.from_replica(state, replica, encoded_record)
                continue
            replica.apply(record.step, record.received)
            if record.digest and record.digest != replica.digest():
                raise FedgenError(
                    f"round {record.step}: the log leads to other weights than the run had (their SHA-256 differs); "
                    "was it made by another version of fedgen?"
                )
            if initial_weights is not None and replica.is_near_limit():
                initial_weights = None  # weights may have been clamped, which the sums do not record
            encoded_record = self.log_format.encode(record, encoded_record)
            applied_step = record.step
            yield applied_step, self.from_replica(state, replica, encoded_record)

        if initial_weights is not None:
            _check_pool_sums(replica, initial_weights)


def build_rate_tensors(rate: MeasuredRate) -> Tensors:
    """Return what a measured rate changes in the state before the first step. The grid has to be chosen again."""
    return {
        RATE_KEY: torch.tensor([*rate.to_dict().values()], dtype=torch.float64),
        MEAN_SQUARE_KEY: torch.zeros((), dtype=torch.float64),
        "unit": torch.zeros((), dtype=torch.float64),
    }


def build_revision_tensors(revision: RateRevision) -> Tensors:
    return {REVISION_KEY: torch.tensor([revision.step, *revision.rate.to_dict().values()], dtype=torch.float64)}


def read_rate(state: Tensors) -> MeasuredRate | None:
    """Return the rate that was measured before the first step."""
    return MeasuredRate.from_numbers(state[RATE_KEY].tolist()) if RATE_KEY in state else None


def read_revision(state: Tensors) -> RateRevision | None:
    if REVISION_KEY not in state:
        return None
    step, *numbers = state[REVISION_KEY].tolist()
    return RateRevision(int(step), MeasuredRate.from_numbers(numbers))


def read_trust(state: Tensors) -> Trust:
    return Trust(agreement=on_host(state["agreement"]).numpy(), audits=on_host(state["audits"]).numpy())


def _check_pool_sums(replica: Replica, initial_weights: Tensor) -> None:
    """Check that a client which joins with the sums of the pool alone comes to the weights of this replica."""
    if Replica.from_pool_sums(replica.recipe, initial_weights, replica.sums).digest() != replica.digest():
        raise FedgenError("the sums of the pool lead to other weights than the log: this is a bug in fedgen")
