"""The coordinator's loop for `runtime.transport = "collective"`, which lets the workers run each round.

Between rounds, the coordinator's run state consists of remote tensors. Checkpoints and exhibits fetch what they need.
A task of the pool would end the group, and that state with it, so all work between rounds is a command to the group.
"""

from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Self, cast

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.leaves import extract_leaves, restore_leaves, with_leaves
from fedgen.basics.used_settings import mark_used
from fedgen.clients.remote_tensors import Form, Remote, fetch_remote
from fedgen.clients.sharded_tables import Sharded, as_sharded, form_of
from fedgen.errors import FedgenError, StopRequested
from fedgen.federation import Federation
from fedgen.federation.components import Components
from fedgen.parameters import Tensors
from fedgen.server.pools.on_ray.ray_group import RayGroup
from fedgen.server.pools.pool import Pool, WorkLost
from fedgen.server.rounds.collective import rank_commands, rank_loading
from fedgen.server.rounds.collective.rank_records import JournalCalls, RoundReport, TensorPlaceholder
from fedgen.server.rounds.loop import Loop
from fedgen.server.rounds.session import Session
from fedgen.server.run.observers import Counted
from fedgen.server.store.checkpoint import RunState
from fedgen.server.store.per_client.client_store import PIECE_BYTES
from fedgen.server.store.pickled_objects import dumps
from fedgen.tracking.record import Metrics, RoundRecord
from fedgen.training.learner import Learner


class ResidentTensor(Remote):
    """A tensor that the workers send when it is first needed."""

    _read: Callable[[Tensor | None], Tensor]
    _whole: Tensor | None = None

    @classmethod
    def of(cls, form: Form, read: Callable[[Tensor | None], Tensor]) -> Self:
        tensor = cls.blank(form)
        tensor._read = read
        return tensor

    def fetch(self) -> Tensor:
        if self._whole is None:
            self._whole = self._read(None)
        return self._whole


class ResidentTable(ResidentTensor):
    """The only page of a `Sharded` table, of which the workers send the rows that are needed."""

    fetches_rows = True

    def fetch_rows(self, index: Any) -> Tensor:
        return self._read(torch.arange(len(self))[index])


class ResidentLoop(Loop):
    """Runs `inner` on every worker of a `RayGroup`, with one call per round."""

    _group: RayGroup

    def __init__(self, inner: Loop) -> None:
        self._inner = inner
        self._mirrored: Tensors | None = None  # the `RunState.state` whose values the workers have
        self._round = 0
        self._losses = Counter[int]()  # by round
        self._client_tables: dict[str, ResidentTable] = {}

    def initial_state(self, federation: Federation) -> Tensors:
        return self._inner.initial_state(federation)

    def initial_handles(self, federation: Federation) -> Tensors:
        return self._inner.initial_handles(federation)

    def adopt(self, federation: Federation, state: Tensors) -> Tensors:
        return self._inner.adopt(federation, state)

    def evaluate_committed(self, session: Session) -> Metrics:
        return self._inner.evaluate_committed(session)

    def final_model(self, federation: Components, run_state: RunState) -> Tensor:
        return self._inner.final_model(federation, run_state)

    def current_model(self, session: Session) -> Tensor:
        model: Tensor = self._group.call(rank_commands.read_model)
        return model

    def call_on_gpu[Result](
        self, session: Session, function: Callable[[Learner, Tensors], Result], tensors: Tensors
    ) -> Result:
        # Pickling fetches the remote tensors that the function holds, which is not possible during a command.
        pickled_call = dumps((function, fetch_remote(tensors)))
        try:
            result: Result = self._group.call(rank_commands.call_on_gpu, pickled_call)
        except WorkLost:
            if session.run_state.is_remote:
                raise
            # The round is committed and will not be repeated, so a worker outside the ended group takes the call.
            result = super().call_on_gpu(session, function, tensors)
        return result

    def wrap_pool(self, pool: Pool) -> Pool:
        assert isinstance(pool, Counted)
        self._group, self._backlog = cast(RayGroup, pool.pool), pool.backlog
        return pool

    def changes_workers(self, session: Session) -> bool:
        return self._group.has_newcomers()

    def run_round(self, session: Session, evaluate: bool) -> RoundRecord:
        round = session.run_state.round
        try:
            return self._run_on_group(session, evaluate)
        except WorkLost:
            self._losses[round] += 1
            if self._losses[round] > 1 and session.federation.experiment.training.on_gpu:
                self._group.replace_survivors()
            raise

    def _run_on_group(self, session: Session, evaluate: bool) -> RoundRecord:
        # 1. Send the state to the workers, unless they still hold it from the last round.
        run_state = session.run_state
        if run_state.state is not self._mirrored or not (run_state.is_remote or self._group.is_intact):
            self._load(session)

        # 2. The workers run the whole round.
        only_warns = torch.is_deterministic_algorithms_warn_only_enabled()
        arguments = evaluate, session.attempts, session.stopping, only_warns
        try:
            report: RoundReport = self._group.call(
                rank_commands.run_round, *arguments, on_progress=self._backlog.estimate
            )
        except FedgenError as error:
            # An intact group still has the journal entries of the failed round. In a broken group, a surviving worker
            # may have the whole state, which saves a return to the last checkpoint.
            if self._group.is_intact:
                with suppress(WorkLost):
                    _repeat(session, self._group.call(rank_commands.read_unfinished_calls))
            elif not isinstance(error, StopRequested):
                run_state.state_tree = (
                    self._group.ask_survivors(rank_commands.read_whole_state, run_state.round) or run_state.state_tree
                )
            raise
        finally:
            self._backlog.blocks = 0

        # 3. Apply to the coordinator's session what the round has done to that of the workers.
        _repeat(session, report.journal_calls)
        self._mirror(run_state, report, session.federation.run_info.clients)
        session.tallies = report.metric_tallies
        session.reading += report.reading
        mark_used(*report.used)
        return report.record

    def _load(self, session: Session) -> None:
        """Form a group and send it the state, large tables piece by piece."""
        group, run_state = self._group, session.run_state
        self._mirrored = None
        group.form()
        log = session.journal.updates()
        group.call(rank_loading.begin, self._inner, run_state.round, run_state.ledger, session.failed_blocks, log)
        if session.federation.experiment.faults.churn:
            churn = session.federation.participants.churn
            group.call(rank_loading.load_absences, churn.returning_rounds(run_state.round - 1))
        if run_state.round == -session.federation.method.setup_rounds:
            group.call(rank_loading.load_state, None)
            return
        outline, tensors = extract_leaves(run_state.state_tree, Tensor)
        for number, tensor in enumerate(tensors):
            if isinstance(tensor, Sharded) and len(tensor):
                for piece in tensor.pieces(PIECE_BYTES):
                    group.call(rank_loading.load_piece, number, piece)
                tensors[number] = TensorPlaceholder(number, form_of(tensor), is_sharded=True)
        for name, clients, rows in run_state.clients.by_piece():
            group.call(rank_loading.load_clients, name, clients, rows)
        group.call(rank_loading.load_state, fetch_remote(restore_leaves(outline, tensors)), run_state.on_host)

    def _mirror(self, run_state: RunState, report: RoundReport, clients: int) -> None:
        """Let the run state stand for that of the workers after a round."""
        self._round = run_state.round = run_state.round + 1
        run_state.state_tree = with_leaves(report.state_tree, TensorPlaceholder, self._remote)
        run_state.on_host = report.tensors_on_host
        run_state.ledger = run_state.ledger if report.ledger is None else report.ledger
        for name, ((shape, dtype), changed) in report.changed_clients.items():
            if name not in self._client_tables:  # the server's own state follows that of the clients
                read = partial(self._read_clients, name)
                self._client_tables[name] = ResidentTable.of(((clients + 1, *shape[1:]), dtype), read)
            pages, rows = [(self._client_tables[name], 0)], np.array(changed, np.int64)
            run_state.clients.commit(torch.from_numpy(rows), {name: Sharded.of((shape, dtype), pages, 0 * rows, rows)})
        self._mirrored = run_state.state

    def _remote(self, placeholder: TensorPlaceholder) -> Tensor:
        read = partial(self._group.call, rank_commands.read_tensor, self._round, placeholder.number)
        if placeholder.is_sharded:
            return as_sharded(ResidentTable.of(placeholder.form, read))
        return ResidentTensor.of(placeholder.form, read)

    def _read_clients(self, name: str, clients: Tensor | None) -> Tensor:
        state: Tensor = self._group.call(rank_commands.read_clients, self._round, name, clients)
        return state


def _repeat(session: Session, calls: JournalCalls) -> None:
    for name, arguments, details in calls:
        getattr(session.journal, name)(*arguments, **details)
