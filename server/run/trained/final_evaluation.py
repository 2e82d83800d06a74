"""Evaluates the state in which a run has ended, whatever ended it.

A run that completes has evaluated its last round, so only its saved model is left to score. A signal or a failure can
end a run between two evaluations. Its last round is then evaluated here, for the result alone: the logs of the rounds
stay as they are, so that a resumed run equals an uninterrupted one.
"""

from contextlib import nullcontext
from dataclasses import replace

from fedgen.basics.amounts import human_bytes
from fedgen.basics.notes import Topic
from fedgen.custom.bugs import raise_if_bug, raise_unless_custom
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import FedgenError, StopRequested
from fedgen.machine.device import on_host
from fedgen.server.formatting import after_rounds
from fedgen.server.pools.pool import SerialPool
from fedgen.server.pools.system_limits import free_bytes
from fedgen.server.rounds.loop import Loop
from fedgen.server.rounds.metrics.undefined_metrics import screen_metrics
from fedgen.server.rounds.session import Session
from fedgen.server.run.trained.peer_choice import choose_peer
from fedgen.server.run.trained.scoring import Scorer, is_scored, scores_rows, with_saved_metrics
from fedgen.server.store.checkpoint import RunState
from fedgen.server.store.file_names import BEST, MODEL
from fedgen.server.store.logs import Journal
from fedgen.server.store.model_file import write_model
from fedgen.server.store.stored_warnings import logged_warnings
from fedgen.tracking.record import Metrics
from fedgen.tracking.result import Result

STOPPED_EVALUATION_S = 30.0
"""How long a stopped run may evaluate. Schedulers kill a job soon after their signal."""


class FinalEvaluation:
    """Adds the metrics of the final state to a result.

    Attributes:
        obstacle: Why the evaluation could not be completed, or "".
        mismatch: How the user's module differs from the model that was evaluated, or "".
    """

    def __init__(self, result: Result, may_choose_peer: bool = False) -> None:
        self._may_choose_peer = may_choose_peer
        self.obstacle = ""
        self.mismatch = ""
        self._result = result
        self._is_outdated = result.rounds > 0 and bool(result.records) and not result.records[-1].evaluated

    @property
    def result(self) -> Result:
        """The result so far, with a warning if its metrics are older than the saved model."""
        result = self._result
        evaluated = [record.round for record in result.records if record.evaluated]
        if not (self._is_outdated and evaluated):
            return result
        text = (
            f"the metrics were measured {after_rounds(evaluated[-1] + 1)}, and do not describe the "
            f"saved model, which has had {result.rounds:,}; finish the run to evaluate its model"
        )
        return replace(result, warnings=(*result.warnings, Topic.SAVED_MODEL.warning(text)))

    def run(self, scorer: Scorer, loop: Loop, run_state: RunState, journal: Journal) -> None:
        """Evaluate as much as possible. An error becomes the `obstacle`, as it must not change how the run ended."""
        is_stopped = self._result.state == "stopped"
        too_slow = f"a stopped run evaluates for at most {STOPPED_EVALUATION_S:g} s"
        if is_stopped and self._last_evaluation_s() > STOPPED_EVALUATION_S:
            self.obstacle = too_slow
            return
        try:
            with scorer.interrupt.postpone(STOPPED_EVALUATION_S) if is_stopped else nullcontext():
                if self._is_outdated:
                    self._evaluate_last_round(scorer, loop, run_state, journal)
                if is_scored(scorer.federation):
                    self._save_better_peer(scorer, loop, run_state)
                    self._score_saved_model(scorer, loop, run_state)
        except FedgenError as error:
            raise_if_bug()
            self.obstacle = too_slow if is_stopped and isinstance(error, StopRequested) else str(error)
        except Exception as error:  # what has failed the run, such as a missing file, may fail again
            raise_unless_custom()
            self.obstacle = format_exception(error)

    def _last_evaluation_s(self) -> float:
        evaluated = [record for record in self._result.records if record.evaluated]
        return evaluated[-1].seconds.get("evaluate", 0.0) if evaluated else 0.0

    def _evaluate_last_round(self, scorer: Scorer, loop: Loop, run_state: RunState, journal: Journal) -> None:
        """Evaluate as a round does, but in this process, as the workers have stopped."""
        federation = scorer.federation
        needs_workers = federation.only_workers_have_gpus or federation.experiment.cross_silo
        if needs_workers or federation.method_traits.own_server:
            return
        size, free = run_state.size_bytes(), free_bytes()
        if free is not None and 2 * size > free:
            raise FedgenError(f"the state has {human_bytes(size)}, and {human_bytes(free)} are free")
        in_last_round = replace(run_state, round=run_state.round - 1)
        session = Session(federation, SerialPool(federation, scorer.interrupt), in_last_round, journal)
        try:
            self._update_metrics(screen_metrics(session, loop.evaluate_committed(session)))
        finally:
            journal.drop_round()
        journal.flush()  # warnings about undefined metrics
        warnings = dict.fromkeys([*self._result.warnings, *logged_warnings(self._result.folder)])
        self._result = replace(self._result, warnings=tuple(warnings))

    def _save_better_peer(self, scorer: Scorer, loop: Loop, run_state: RunState) -> None:
        """In gossip, save the median peer's model if it beats the mean model."""
        result, federation = self._result, scorer.federation
        try:
            chosen = choose_peer(scorer, loop, run_state) if self._may_choose_peer else None
        except StopRequested:
            raise
        except FedgenError:  # without a score, the mean model stays
            raise_if_bug()
            return
        if chosen is None:
            return
        row = loop.saved_model(federation, run_state, chosen.number)
        for name in (MODEL, BEST) if chosen.replaces_best else (MODEL,):
            write_model(result.folder / name, federation, row, {"sha256": result.sha256})
        best = replace(result.best, saved_peer=chosen.number) if result.best and chosen.replaces_best else result.best
        message = "; ".join(filter(None, [result.message, chosen.reason]))
        self._result = replace(result, saved_peer=chosen.number, best=best, message=message)

    def _score_saved_model(self, scorer: Scorer, loop: Loop, run_state: RunState) -> None:
        federation = scorer.federation
        if scores_rows(federation):
            final = on_host(loop.saved_model(federation, run_state, self._result.saved_peer))
            best = on_host(run_state.best["model"]) if run_state.best else None
            if self._result.best is not None and self._result.best.saved_peer is not None:
                best = final
            scorer = replace(scorer, rows=(final, best))
        if federation.method_traits.replicated and federation.experiment.training.on_gpu:
            run_state.state = {}  # it is saved, and the scored module needs its memory
        # The metrics of gossip are means over the peers, which can be far from the scores of their mean model.
        replaces_metrics = self._is_outdated and federation.experiment.federation.mode != "gossip"
        self._result, self.mismatch = with_saved_metrics(self._result, scorer, replaces_metrics)
        if replaces_metrics:
            self._is_outdated = False

    def _update_metrics(self, held_out_metrics: Metrics) -> None:
        training_metrics = self._result.records[-1].metrics
        undefined = dict.fromkeys(self._result.metrics)
        self._result = replace(self._result, metrics={**undefined, **held_out_metrics, **training_metrics})
        self._is_outdated = False
