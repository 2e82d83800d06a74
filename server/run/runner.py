"""Execution of a run in this process: its rounds, its checkpoints, and its end."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from time import monotonic

from torch import Tensor

from fedgen.basics.debugging import is_debugging, stop_on_quit
from fedgen.basics.json_types import Json
from fedgen.clients.readers import add_readers
from fedgen.custom.origin import notebook
from fedgen.custom.tracebacks import Trace, describe_exception, place_of, trace_of
from fedgen.errors import GPU_ASSERTION, FedgenError
from fedgen.federation import Federation
from fedgen.files.atomic import Unwritable
from fedgen.machine.device import GpuLost, gpu_errors
from fedgen.machine.gpu_notes import take_gpu_notes
from fedgen.machine.process import deterministic_if_possible
from fedgen.server.pools.limits import limit_reached
from fedgen.server.pools.pool import Interrupt, Node, Pool, SerialPool, StopRequested, WorkLost, default_workers
from fedgen.server.pools.project.snapshot import snapshot_for
from fedgen.server.pools.shared_memory import Spare
from fedgen.server.pools.worker_output import append_output, copying_output
from fedgen.server.rounds.collect_exhibits import note_exhibits
from fedgen.server.rounds.loop import Control, Session
from fedgen.server.rounds.spending import draws_noise, overspent
from fedgen.server.run import guard
from fedgen.server.run.backend import Backend, spare_cores
from fedgen.server.run.cluster_plan import check_needs
from fedgen.server.run.deployment import Deployment
from fedgen.server.run.ending import note_end
from fedgen.server.run.exclusions import exclusion_note
from fedgen.server.run.finish import finish, finish_without_gpu
from fedgen.server.run.memory_report import with_memory_advice
from fedgen.server.run.observers import Counted, Observers
from fedgen.server.run.opening import Opening
from fedgen.server.run.recorded import record_of, tries_before, write_privacy
from fedgen.server.run.recovery import Recovery
from fedgen.server.run.rejections import with_rejections
from fedgen.server.run.result import BUDGET_SPENT, Result, RunFailed, RunStopped, State, verdict
from fedgen.server.run.scoring import INITIAL_METRICS, Scorer, read_initial_metrics, score_initial_weights
from fedgen.server.run.tracebacks import Tracebacks
from fedgen.server.run.unused_settings import UnusedSettings
from fedgen.server.run.utilisation import OBSERVED_S, ReadingNotes, idle_note, stripe_note, transport_note, write_usage
from fedgen.server.store import file_names
from fedgen.server.store.checkpoint import RunState
from fedgen.server.store.client_store import Unreadable
from fedgen.server.store.guarantee import with_epsilon
from fedgen.server.store.journal import Journal, read_lines, read_rounds
from fedgen.server.words import format_count, format_metric, leading_metric, members_of, round_name
from fedgen.tracking.record import Event, RoundRecord, final_metrics, strict

REPLAYS = 5
"""The maximum number of times that a round is re-run after its results were lost with a machine."""


class Runner:
    """Executes a run in this process. `began` is the value of `monotonic()` when the run started."""

    def __init__(
        self,
        folder: Path,
        federation: Federation,
        search_path: tuple[str, ...],
        observers: Observers,
        interrupt: Interrupt,
        began: float,
        deployment: Deployment,
    ) -> None:
        self.deployment = deployment
        self.folder = folder
        self.federation = federation
        self.search_path = search_path
        self.observers = observers
        self.tracebacks = observers.tracebacks = Tracebacks(folder)
        self.interrupt = interrupt
        self.opening = Opening(folder, federation, deployment)
        self.recovery = Recovery(folder, federation, interrupt, began, deployment)
        self.loop = self.recovery.loop
        self._usage = self.recovery.usage
        self._unused = UnusedSettings(federation)
        self._reading_notes = ReadingNotes()
        self._began = began
        self._rounds_s = 0.0
        self._nodes: list[Node] = []  # of a cluster that the run has joined
        self._ray_workers = 0
        self._pools = ExitStack()  # closes them
        self._open_pool: Pool | None = None
        self._room_bytes: int | None = None  # for client state with the workers
        self._all_started = True  # whether these nodes have all workers that the run asks for
        self._reported: int | None = None  # the last round that was reported to the observers

    def restore(self) -> RunState:
        """Load the newest valid checkpoint, with the events that announce the resume."""
        run_state, troubles = self.recovery.restore()
        for trouble in troubles:
            self.opening.add("checkpoint_fell_back", trouble)
        self.opening.add("resumed", f"continued before {_next(run_state.round)}")
        if reason := self.recovery.stopping.reason:
            change = "once the cause is fixed" if self.recovery.stopping.gives_up else "with another federation.stop"
            self.opening.add(
                "note",
                f"no round is left to run, with any --rounds: this run {reason}; for more, start a new run {change}",
            )
        return run_state

    def _rounds_left(self, run_state: RunState) -> int:
        return 0 if self.recovery.stopping.reason else self.federation.experiment.federation.rounds - run_state.round

    def run(self, run_state: RunState) -> Result:
        """Run the remaining rounds. End as completed, degraded, failed or stopped, with a complete run folder."""
        guard.begin(self.folder)
        self.opening.add_notes()
        backend = self._backend(run_state)
        cause: Exception | None = None
        with closing(Journal(self.folder, self.observers.event, self.federation.owners)) as journal, self._pools:
            rounds, earlier_s = self._rounds_left(run_state), self.recovery.seconds()
            self.opening.announce(journal, self.observers, backend, run_state.round, rounds, earlier_s, self._usage)
            self._pools.enter_context(copying_output(partial(append_output, self.folder / file_names.WORKER_OUTPUT)))
            self._usage.record_time("preparation", monotonic() - self._began)
            try:
                with gpu_errors(), stop_on_quit(StopRequested):
                    state, message = self._run_rounds(run_state, journal, backend)
            except StopRequested:
                state, message = "stopped", f"before {_next(run_state.round)}"
            except FedgenError as error:
                state, message, cause = "failed", str(error), error
                self._report_traceback(trace_of(error))
            except Exception as error:
                lost = backend.name == "ray" and isinstance(error, OSError)
                known = limit_reached(error) or (f"the Ray cluster was lost ({error})" if lost else "")
                state, message, cause = "failed", known or describe_exception(error), error
                self._report_traceback(Trace.of(error))
                is_bug = not known and not place_of(error)  # in fedgen: the traceback says where
                if is_bug or is_debugging():
                    finish(self.recovery, run_state, journal, self.observers, state, message)
                    raise
            if cause is not None:
                message = with_memory_advice(message, cause, self.federation, self.loop, self._ray_workers)
            room = not isinstance(cause, Unwritable | Unreadable)
            scorer = Scorer(self.federation, self.interrupt, partial(self._scoring_pool, journal, backend))
            try:
                with gpu_errors():
                    result = finish(self.recovery, run_state, journal, self.observers, state, message, room, scorer)
            except GpuLost as error:  # the state cannot be read
                if state != "failed":
                    message, cause = str(error), error
                    journal.event("failed", reason=message)
                result = finish_without_gpu(self.recovery, run_state, journal, self.observers, message)
        if result.state == "failed":
            raise RunFailed(result) from cause
        if result.state == "stopped":
            raise RunStopped(result)
        return result

    def _report_traceback(self, trace: Trace | None) -> None:
        """Store the traceback that ends the run. Print it only on the command line: elsewhere the exception has it."""
        self.tracebacks.add(trace, show=self.observers.has_view and notebook() is None and not is_debugging())

    def conclude(self, reason: str) -> Result:
        """Mark a run whose process died as failed, at its newest checkpoint."""
        run_state = self.restore()
        with closing(Journal(self.folder, names=self.federation.owners)) as journal:
            return finish(self.recovery, run_state, journal, self.observers, "failed", reason)

    def _backend(self, run_state: RunState) -> Backend:
        backend = self.deployment.backend(self.federation)
        if backend.reason and self._rounds_left(run_state) > 0:
            self.opening.add("backend", f"{backend.name}, as {backend.reason}")
        return backend

    def _run_rounds(self, run_state: RunState, journal: Journal, backend: Backend) -> tuple[State, str]:
        if not self._rounds_left(run_state):
            self._deliver_again(run_state, journal, backend)
            return self._verdict(journal)
        with self._usage.outside_rounds("starting workers"):
            pool = self.loop.wrap_pool(Counted(self._pool(journal, backend), self.observers.backlog))
        self._ray_workers = len(pool.nodes) if backend.name == "ray" else 0
        self.observers.doing("")
        try:
            if self._nodes and not self.federation.declared.traits.own_server:
                plan = check_needs(self.federation, run_state.state, run_state.round, self._nodes, self._all_started)
                self._note(journal, "note", plan)
            spare = Spare(common=backend.name == "processes")
            given_up, stopping = self.recovery.given_up, self.recovery.stopping
            session = Session(self.federation, pool, run_state, journal, given_up, spare, stopping)
            self._score_start(session)
            run_rounds, commit = partial(self._rounds, session), partial(self._commit, session)
            self.loop.run(session, Control(run_rounds, commit, partial(self._note, journal, "note")))
            if not self._rounds_left(run_state):
                for note in self.deployment.notes_after(self.federation, run_state.state):
                    self._note(journal, "note", note)
                journal.flush()
                if note := exclusion_note(self.federation, self.folder):
                    self._note(journal, "note", note)
                self._deliver(lambda: pool, run_state, journal)
        finally:
            if self.federation.only_workers_have_gpus:  # one of them scores the saved model
                self._open_pool = self._pools.enter_context(closing(pool))
            ending = nullcontext() if self._open_pool else closing(pool)
            with self._usage.outside_rounds("stopping workers"), ending, self.interrupt.postpone():
                if run_state.is_remote:
                    self.recovery.retrieve(run_state, journal)
            if backend.name == "ray":
                write_usage(self.folder, self._usage.totals())
        return self._verdict(journal)

    def _scoring_pool(self, journal: Journal, backend: Backend) -> Pool:
        """Return the pool of the rounds, or start one if no round was left to run."""
        if self._open_pool is None:
            self._open_pool = self._pools.enter_context(closing(self._pool(journal, backend)))
        return self._open_pool

    def _score_start(self, session: Session) -> None:
        """Log the metrics of given or pretrained weights, once and before the first exchange."""
        if session.run_state.round > -self.federation.method.setup_rounds or read_initial_metrics(self.folder):
            return
        metrics = score_initial_weights(session)
        if name := leading_metric(metrics):
            reason = f"before training: {format_metric(name, metrics[name])}"
            self._note(session.journal, INITIAL_METRICS, reason, metrics=strict(metrics))

    def _rounds(self, session: Session) -> None:
        """Run the remaining rounds. After the loss of a node, repeat the round, or those since the last checkpoint."""
        run_state, journal = session.run_state, session.journal
        losses = Counter[int]()
        while self._rounds_left(run_state):
            self.interrupt.check()
            try:
                if self.loop.changes_workers(session):
                    self.recovery.retrieve(run_state, journal)
                    session.stopping = self.recovery.stopping
                if not self._round(session):
                    return
            except WorkLost as error:
                losses[run_state.round] += 1
                if losses[run_state.round] > (1 if GPU_ASSERTION in str(error) else REPLAYS):
                    raise
                journal.drop_round()
                again = f"{round_name(run_state.round)} is re-run: {error}"
                if run_state.is_remote:
                    with self._usage.outside_rounds("recovery"):
                        self.recovery.roll_back(run_state, journal)
                    session.stopping, session.ahead = self.recovery.stopping, {}
                    again = f"the run goes back to its last checkpoint, before {_next(run_state.round)}: {error}"
                self._note(journal, "retried", again)

    def _round(self, session: Session) -> bool:
        """Run and commit one round; returns False if the privacy budget does not allow it."""
        run_state, journal = session.run_state, session.journal
        experiment = self.federation.experiment
        drawn = draws_noise(self.federation, run_state.round)
        session.tries = 1 + (tries_before(self.folder, run_state.round) if drawn else 0)
        if session.tries > 1:
            again = f"{round_name(run_state.round)} was sent before the run ended, and is sent with new noise"
            self._note(journal, "note", f"{again}: both count, and epsilon is larger than planned")
        if why := overspent(session):
            self._note(journal, BUDGET_SPENT, why)
            self.recovery.save(run_state, journal)
            return False
        if drawn:
            write_privacy(self.folder, self.federation, run_state.ledger, (run_state.round, session.tries))
        after = run_state.round + 1
        due = after % self.federation.evaluate_every == 0 or after == experiment.federation.rounds
        due = due or after - 1 == experiment.byzantine.stop  # the durability of a backdoor is counted from there
        due = due or session.stopping.may_give_up
        before = run_state.ledger
        self._usage.split(0.0)  # what the workers did between the rounds
        record = deterministic_if_possible(lambda: self._attempt(session, due))
        # A noisy result may be released only once, so it is saved before it is reported.
        at_once = run_state.ledger is not before and not self.federation.run_info.repeatable_noise
        with self._usage.outside_rounds("logs and observers"):
            self._suggest_transport(journal, sum(record.seconds.values()))
            self._commit(session, record, at_once)
        return True

    def _suggest_transport(self, journal: Journal, round_s: float) -> None:
        """Decide once whether the collective transport would pay."""
        before_s, self._rounds_s = self._rounds_s, self._rounds_s + round_s
        is_due = before_s < OBSERVED_S <= self._rounds_s
        if is_due and (note := transport_note(self.federation, self._usage.dispatch_s, self._rounds_s)):
            self._note(journal, "note", note)

    def _commit(self, session: Session, record: RoundRecord, at_once: bool = False) -> None:
        """Log a round, write a checkpoint if one is due or `at_once`, and report the round to the observers."""
        run_state, journal, experiment = session.run_state, session.journal, self.federation.experiment
        for note in take_gpu_notes():
            self._note(journal, "note", note)
        if parts := self._usage.split(sum(record.seconds.values())):
            record = replace(record, worker_seconds=parts)
        record = with_rejections(self.federation, record, journal.pending)
        with self.interrupt.postpone():
            run_state.clients.settle(self._room_bytes)
            if record.evaluated and experiment.tracking.report and not self.loop.end_to_end_encrypted:
                note_exhibits(session, record, self.observers.note)
            self.recovery.stopping = session.stopping = self.recovery.stopping.after_record(record)
            note_end(journal, self.federation, record, self.recovery.stopping)
            is_last = not self._rounds_left(run_state)
            for note in self._unused.notes_after(record, is_last) + self._reading_notes.after(session.reading, is_last):
                self._note(journal, "note", note)
            journal.commit(record)
            self.recovery.best.see(record, session)
            must_save = at_once or self.loop.saves_every_round(session) or not self._rounds_left(run_state)
            if must_save or self.recovery.schedule.due(run_state.round, run_state.size_bytes):
                if run_state.clients.has_pages:
                    session.spare.clear()
                self.recovery.save(run_state, journal)
        if self._reported is None or record.round > self._reported:
            self._reported = record.round
            self.observers.round(record)

    def _attempt(self, session: Session, evaluate: bool) -> RoundRecord:
        session.journal.drop_round()  # of an attempt with a GPU kernel that is not deterministic
        began = monotonic()
        try:
            record = self.loop.run_round(session, evaluate)
        except WorkLost:
            self._usage.record_time("recovery", monotonic() - began)
            raise
        self._usage.record_time("sending state and commands", monotonic() - began - sum(record.seconds.values()))
        return record

    def _deliver(self, connect: Callable[[], Pool], run_state: RunState, journal: Journal) -> None:
        def describe_model() -> tuple[Tensor, dict[str, Json]]:
            return self.federation.for_evaluation(run_state.state)["model"], {
                "metrics": dict(final_metrics(tuple(read_rounds(self.folder)))),
                "privacy": with_epsilon(record_of(self.folder, self.federation, run_state.ledger)) or None,
            }

        for note in self.deployment.deliver(connect, self.federation, describe_model):
            self._note(journal, "note", f"{note}; `fedgen resume {self.folder}` gives it to those who are there then")

    def _deliver_again(self, run_state: RunState, journal: Journal, backend: Backend) -> None:
        """Send the model to the participants that were absent when the run ended."""
        with ExitStack() as stack:
            try:
                self._deliver(lambda: stack.enter_context(closing(self._pool(journal, backend))), run_state, journal)
            except FedgenError as error:
                self.observers.note(f"participants do not get the model: {error}")

    def _note(self, journal: Journal, event: str, reason: str, **details: Json) -> None:
        journal.note(Event(event, details={**details, "reason": reason}))
        self.observers.note(reason)

    def _verdict(self, journal: Journal) -> tuple[State, str]:
        journal.flush()
        return verdict(
            read_lines(self.folder / file_names.EVENTS), members_of(self.federation.experiment.federation.mode)
        )

    def _pool(self, journal: Journal, backend: Backend) -> Pool:
        runtime = self.federation.experiment.runtime
        note = partial(self._note, journal)
        remote = self.deployment.connect(self.federation, self.interrupt, note, self.folder, self.observers.doing)
        if remote is not None:
            return remote
        if backend.name != "ray" and not is_debugging():
            self._add_readers(backend)
        if backend.name == "serial":
            return SerialPool(self.federation, self.interrupt, note)
        if backend.name == "processes":
            from fedgen.server.pools.process_pool import ProcessPool

            if runtime.workers != "auto":
                self._note_idle(journal, runtime.workers)
            processes = default_workers if runtime.workers == "auto" else lambda: int(runtime.workers)
            return ProcessPool(
                self.federation, processes, self.interrupt, self.search_path, note, backend.sparing, self._usage
            )
        from fedgen.server.pools.ray_group import RayGroup
        from fedgen.server.pools.ray_pool import RayPool

        workers = "Ray workers" if runtime.workers == "auto" else format_count(int(runtime.workers), "Ray worker")
        self.observers.doing(f"starting {workers}")
        self.federation.learner.model.release()
        kind = RayGroup if runtime.is_collective else RayPool
        pool = kind(self.federation, runtime.workers, self.interrupt, self.search_path, note, self._usage)
        self._nodes = pool.cluster
        self._room_bytes = pool.room_bytes(self._nodes)
        running, wanted = pool.workers
        self._all_started = running == wanted
        self.observers.event(Event("workers", details={"running": running, "wanted": wanted}))  # no log needs it
        self._note_idle(journal, wanted)
        return pool

    def _add_readers(self, backend: Backend) -> None:
        """Give readers to this process and to its forks, until the run ends."""
        federation = self.federation
        cores = spare_cores(federation, backend)
        add_readers(federation, cores, partial(snapshot_for, federation.experiment, self.search_path, is_remote=False))
        self._pools.callback(federation.readers.close)

    def _note_idle(self, journal: Journal, workers: int) -> None:
        for note in filter(None, [idle_note(self.federation, workers), stripe_note(self.federation, workers)]):
            self._note(journal, "note", note)


def _next(round: int) -> str:
    return "training" if round < 0 else round_name(round)
