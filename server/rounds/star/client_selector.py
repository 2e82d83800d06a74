"""Lets the strategy of `federation.selection` choose the clients of a round.

A strategy such as Power-of-Choice first *polls* some clients for their loss, which takes simulated time.
"""

from dataclasses import dataclass, field
from math import inf

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.evaluate import training_losses
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import FedgenError
from fedgen.network.scheduling.selection import Candidates
from fedgen.parameters import Array, Tensors
from fedgen.server.formatting import round_name
from fedgen.server.rounds.session import Session
from fedgen.server.rounds.star.client_timing import ClientTiming
from fedgen.settings.conflicts import why_no_losses

SELECTION_MEMORY = "selection."
"""The prefix in `RunState.schedule` of the tensors that the selection strategy remembers."""


FORWARD_PASS = 1 / 3
"""The duration of evaluating a batch, as a fraction of a training step."""


@dataclass
class Polls:
    """The simulated cost of asking clients for their loss during one selection.

    Attributes:
        has_answered: Each client that was asked -> whether its answer came in time.
        waited_s: The seconds for which the server has waited for the answers.
    """

    has_answered: dict[int, bool] = field(default_factory=dict)
    waited_s: float = 0.0


class ClientSelector:
    """Calls the selection strategy in one round."""

    def __init__(self, session: Session, timing: ClientTiming) -> None:
        self._session = session
        self._federation = session.federation
        self._round = session.run_state.round
        self._timing = timing

    def select(self, available: Array, count: int) -> tuple[Array, Polls]:
        """Return up to `count` of the available clients, and the polls that the strategy has made to choose them."""
        polls = Polls()
        if not len(available):
            return available, polls
        name = self._federation.experiment.federation.selection.name
        subject = f"{round_name(self._round)}: federation.selection {name!r}"
        try:
            candidates = self._describe_candidates(torch.from_numpy(available), polls)
            chosen = np.asarray(self._federation.selection.select(candidates, count))
        except FedgenError:
            raise
        except Exception as error:
            raise FedgenError(f"{subject} failed: {format_exception(error)}") from error
        if not _is_valid_selection(chosen, available, count):
            raise FedgenError(
                f"{subject} must return at most {count} different integers of candidates.clients, and returned "
                f"{str(chosen.tolist())[:80]}"
            )
        return chosen.astype(np.int64), polls

    def remember(self, admitted: Tensor) -> Tensors:
        """Tell the strategy whose updates were admitted. Return its new memory, as entries of `RunState.schedule`."""
        if self._federation.experiment.federation.selection.name == "uniform":
            return {}
        memory = self._federation.selection.remember(self._describe_candidates(admitted.sort().values, polls=None))
        return {SELECTION_MEMORY + name: value for name, value in memory.items()}

    def _describe_candidates(self, clients: Tensor, polls: Polls | None) -> Candidates:
        """Build the strategy's input. If it asks for losses, the time is added to `polls`; with None they are free."""

        def estimate_seconds(asked: Tensor) -> Tensor:
            return torch.from_numpy(self._timing.round_trip_s(np.asarray(asked)))

        def poll_losses(asked: Tensor) -> list[Tensor]:
            return self._ask_for_losses(torch.as_tensor(asked), polls)

        memory = {}
        for name, value in self._session.run_state.schedule.items():
            if name.startswith(SELECTION_MEMORY):
                memory[name.removeprefix(SELECTION_MEMORY)] = value
        sample_counts = self._federation.client_split.counts
        streams = self._federation.streams
        return Candidates(clients, sample_counts, self._round, streams, memory, estimate_seconds, poll_losses)

    def _ask_for_losses(self, clients: Tensor, polls: Polls | None) -> list[Tensor]:
        """Return each client's training losses under the global model, or -inf if its answer is too late."""
        experiment = self._federation.experiment
        refusal = why_no_losses(experiment, self._federation)
        if refusal:
            raise FedgenError(refusal)
        is_in_time = np.ones(len(clients), bool) if polls is None else self._simulate_poll(clients.numpy(), polls)
        requests = [(self._round, block) for block in clients.split(int(experiment.training.block)) if len(block)]
        results = self._session.run_evaluation(training_losses, requests, self._session.run_state.state)
        losses = [client_losses for result in results for client_losses in result]
        for position in np.flatnonzero(~is_in_time):
            losses[position] = torch.full_like(losses[position], -inf)
        return losses

    def _simulate_poll(self, clients: Array, polls: Polls) -> Array:
        """Add to `polls` that clients[n] download the model and evaluate it. Return bool[n], whose answers count.

        The server does not wait for a client that could not also train before the deadline.
        """
        timing = self._timing
        batch_size = self._federation.experiment.training.batch_size
        sample_counts = self._federation.counts.numpy()[clients]
        batches = np.ceil(sample_counts / batch_size)
        transfer_s = 2 * timing.devices.latency_s[clients] + timing.download_s(clients)
        answer_s = transfer_s + FORWARD_PASS * batches * timing.devices.step_s[clients]
        remaining_work_s = timing.round_trip_s(clients) - timing.download_s(clients)
        is_in_time: Array = polls.waited_s + answer_s + remaining_work_s <= timing.deadline_s
        polls.waited_s += float(answer_s[is_in_time].max(initial=0))
        polls.has_answered.update(zip(clients.tolist(), is_in_time.tolist(), strict=True))
        return is_in_time


def _is_valid_selection(chosen: Array, candidates: Array, count: int) -> bool:
    """Return whether `chosen` lists at most `count` different ones of the sorted candidates."""
    is_integer_list = chosen.ndim == 1 and (chosen.dtype.kind in "iu" or not len(chosen))
    if not is_integer_list:
        return False
    # A binary search is faster than `np.isin` among many candidates.
    nearest = candidates.take(candidates.searchsorted(chosen), mode="clip")
    are_candidates = bool((nearest == chosen).all())
    are_distinct = len(set(chosen.tolist())) == len(chosen)
    return are_candidates and are_distinct and len(chosen) <= count
