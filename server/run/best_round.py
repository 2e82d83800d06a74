"""The best round of a run with its model and generators, and early stopping: both follow one metric."""

import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from fedgen.basics.notes import Topic, WarningNote
from fedgen.clients.evaluate import state_of
from fedgen.contracts.method import CLIENT
from fedgen.errors import SettingError, suggest
from fedgen.evaluation.metric_names import MetricName
from fedgen.federation import Federation
from fedgen.server.early_stopping import Lead, Stopping, choosers
from fedgen.server.formatting import leading_metric, metric_words
from fedgen.server.metric_directions import directions, reported_metrics
from fedgen.server.rounds.loop import Loop
from fedgen.server.rounds.presence import counted_participants
from fedgen.server.rounds.session import Session
from fedgen.server.store.checkpoint import RunState
from fedgen.server.store.file_names import BEST, MODEL
from fedgen.server.store.model_file import needs_frozen_weights, write_model
from fedgen.tracking.record import RoundRecord
from fedgen.tracking.result import Best, Result

if TYPE_CHECKING:
    from fedgen.contracts.generators import GeneratorState


def generators_of(federation: Federation, run_state: RunState, holders: Tensor | None = None) -> GeneratorState | None:
    """Return the run's generators, or those of these participants; None if the method trains none."""
    generators = list(_generators(federation, run_state, holders))
    if not generators:
        return None
    from fedgen.generative.sampling import join_generators  # other runs need not import the networks of GANs

    return join_generators(generators)


def _generators(federation: Federation, run_state: RunState, chosen: Tensor | None) -> Iterator[GeneratorState]:
    """Yield the generators of the server or of each honest member. Of local generators, only honest clients' count."""
    evaluator = federation.method.state_evaluator()
    if evaluator is None:
        return
    honest = counted_participants(federation, run_state) if chosen is None else chosen
    if federation.experiment.federation.mode == "star":
        candidates = [(run_state.state, honest)]
    else:
        candidates = [(state_of(federation, run_state.state, peer), torch.tensor([peer])) for peer in honest.tolist()]
    names = federation.evaluator_client_state
    for state, holders in candidates:
        client_state = {**run_state.clients.take(holders, names), CLIENT: holders} if names else {}
        generator = evaluator.generators(state, client_state)
        if generator is None:
            return
        yield generator


def stopping_of(federation: Federation) -> Stopping:
    """Build the early stopping. Raises SettingError if its metric is not measured or has no declared direction."""
    section = federation.experiment.federation
    on = section.stop.on
    # Under central differential privacy, the length of a run must not reveal that nobody was admitted.
    on_rejections = federation.privacy_mechanism.fixed_divisor is None and not federation.method_traits.own_server
    if on is None:
        return Stopping(on_rejections=on_rejections)
    known = directions(federation)
    if on not in known:
        able = [name for name in known if MetricName.of(name).split != "test"]
        missing = (
            "declares no `lower_is_better`" if on in reported_metrics(federation) else "is not measured in this run"
        )
        raise SettingError(f"federation.stop.on = {on!r} {missing}; {suggest(on, able)}")
    lead = Lead(on, known[on], section.stop.min_delta)
    return Stopping(lead, section.stop.patience, federation.evaluate_every, on_rejections=on_rejections)


class BestModel:
    """The model and generators of the best round, kept in the run state and written with the next checkpoint.

    The metric of `federation.stop` chooses the round if it is a validation metric, else the leading metric does.
    For as long as that has never been defined, the validation loss does.
    """

    def __init__(self, folder: Path, federation: Federation, loop: Loop) -> None:
        self._file = folder / BEST
        self._federation = federation
        self._loop = loop
        self._leads = _build_leads(federation)
        self._written: int | None = None

    @property
    def _lead(self) -> Lead | None:
        return next((lead for lead in self._leads if lead.value is not None), None)

    def _count(self, record: RoundRecord) -> None:
        self._leads = [lead.after(record.round, record.metrics) for lead in self._leads]

    def restore(self, run_state: RunState, earlier: Iterable[RoundRecord]) -> None:
        """Continue after these rounds, or start afresh and remove the file if the run state has no best model."""
        if not run_state.best:
            self._file.unlink(missing_ok=True)
        else:
            for record in earlier:
                self._count(record)

    def update(self, record: RoundRecord, session: Session) -> None:
        """Keep the model if this round is the best so far."""
        earlier_lead = self._lead
        self._count(record)
        if self._lead is not earlier_lead:
            run_state = session.run_state
            generators = generators_of(self._federation, run_state)
            run_state.best = {
                "model": self._loop.current_model(session),
                **({} if generators is None else {**generators.tensors(), "round": torch.tensor(record.round)}),
            }

    def write(self, run_state: RunState, final: bool = True) -> None:
        """Write best.safetensors if it is out of date. Frozen weights are read only for the `final` write of a run."""
        if self._lead is None or not run_state.best or self._written == self._lead.round:
            return
        if not final and needs_frozen_weights(self._federation):
            self._file.unlink(missing_ok=True)  # of an earlier round, before a resume
            return
        facts = json.dumps({"round": self._lead.round, self._lead.by: self._lead.value})
        write_model(self._file, self._federation, run_state.best["model"], {"fedgen": facts})
        self._written = self._lead.round

    def warnings_if_beaten(self, result: Result) -> list[WarningNote]:
        """Return a warning if the evaluation after an interruption is better than the best round.

        That evaluation does not choose the best model, because a resumed run must equal an uninterrupted one.
        """
        lead = self._lead
        if lead is None or result.records[-1].evaluated or lead.after(result.rounds - 1, result.metrics) is lead:
            return []
        text = (
            f"the last round has a better {metric_words(lead.by)} than {BEST}, which is chosen only among the "
            f"scheduled evaluations; use the final model, {MODEL}"
        )
        return [Topic.SAVED_MODEL.warning(text)]

    def among(self, records: Iterable[RoundRecord]) -> Best | None:
        if self._lead is None:
            return None
        return next(
            Best(record.round, self._lead.by, dict(record.metrics))
            for record in records
            if record.round == self._lead.round
        )


def _build_leads(federation: Federation) -> list[Lead]:
    """List the validation metrics that may choose the round, in order; none with unlearning, or without a model."""
    if federation.experiment.aggregation.unlearning_samples or federation.method_traits.local:
        return []
    known = directions(federation)
    on = federation.experiment.federation.stop.on
    if on is not None and MetricName.of(on).split == "validation":
        return [Lead(on, known[on])]
    test_metrics = [name for name in reported_metrics(federation) if MetricName.of(name).split == "test"]
    leading = leading_metric(test_metrics, federation.leading_measure)
    return [Lead(name, known[name]) for name in choosers(str(leading)) if name in known]
