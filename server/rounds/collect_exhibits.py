"""Collects *exhibits*, the tables and plots that the method, rule, attack and metrics add to the report."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial

from torch import Tensor

from fedgen.clients.remote import fetch_remote
from fedgen.contracts import Block, ReportContext
from fedgen.custom.bugs import raise_unless_custom
from fedgen.custom.tracebacks import format_exception
from fedgen.evaluation.measure import exhibits_of
from fedgen.exhibits import KINDS, ReportItem
from fedgen.machine.generator import isolated_rng
from fedgen.server.pools.pool import WorkLost
from fedgen.server.rounds.loop import Session
from fedgen.server.rounds.presence import counted_participants
from fedgen.server.store.checkpoint import flat
from fedgen.tracking.record import RoundRecord

Ask = Callable[[ReportContext], Sequence[ReportItem]]


def note_exhibits(session: Session, record: RoundRecord, note: Callable[[str], None]) -> None:
    """Log the exhibits of the round. A component that fails is reported, and does not end the run."""
    federation = session.federation
    run_state = session.run_state
    context = ReportContext(
        round=record.round,
        last=session.is_last(record),
        honest=counted_participants(federation, run_state),
        members="peers" if federation.experiment.federation.mode == "gossip" else "clients",
        dataset=federation.dataset,
        samples=federation.real_count,
        block=lambda clients: _block(session, clients),
        names=federation.owners,
        metrics=record.metrics,
        common=federation.common_state,
        training=federation.real_indices,
    )
    rule_memory = run_state.rule_memory | flat(run_state.memories.rule)
    attack_memory = run_state.attack_memory | flat(run_state.memories.attack)
    parts: list[tuple[str, str, Ask]] = [
        *_metric_exhibits(session),
        ("method", _describe_part(session, "method"), partial(federation.method.exhibits, run_state.state)),
        ("rule", _describe_part(session, "rule"), partial(federation.rule.exhibits, rule_memory)),
        ("attack", _describe_part(session, "attack"), partial(federation.attack.exhibits, attack_memory)),
    ]
    for kind, part, ask in parts:
        for exhibit in _ask_exhibits(part, ask, context):
            if isinstance(exhibit, ReportItem):
                session.journal.exhibit({"round": context.round, "by": kind, **exhibit.to_json()})
            else:
                session.journal.event("exhibits_failed", context.round, reason=exhibit)
                note(exhibit)


def _metric_exhibits(session: Session) -> Iterator[tuple[str, str, Ask]]:
    measures = session.federation.learner.model.measures
    for name, tally in session.tallies.items():
        yield "metric", f"model.metrics {name!r}", partial(_tally_exhibits, measures[name], tally)


def _tally_exhibits(measure: object, tally: Tensor, context: ReportContext) -> Sequence[ReportItem]:
    return exhibits_of(measure, tally)


def _ask_exhibits(part: str, ask: Ask, context: ReportContext) -> Iterator[ReportItem | str]:
    """The exhibits of a part, or a message for each that is invalid."""
    try:
        with isolated_rng():  # random numbers drawn for a plot must not change those of training
            exhibits: object = ask(context)
    except WorkLost:
        raise
    except Exception as error:
        raise_unless_custom()
        yield f"{part}: its exhibits are left out ({format_exception(error)})"
        return
    kinds = ", ".join(kind.__name__ for kind in KINDS.values())
    if not isinstance(exhibits, list | tuple):
        yield f"{part}: exhibits must return a list of fedgen.exhibits ({kinds}); it returned {type(exhibits).__name__}"
        return
    for position, exhibit in enumerate(exhibits):
        if isinstance(exhibit, ReportItem) and isinstance(exhibit, tuple(KINDS.values())):
            yield exhibit
        else:
            yield f"{part}: exhibit {position} is left out, it must be one of {kinds}; got {type(exhibit).__name__}"


def _describe_part(session: Session, part: str) -> str:
    experiment = session.federation.experiment
    chosen, wrappers = {
        "method": (f"training.method {experiment.training.method.name!r}", experiment.training.wrappers),
        "rule": (f"aggregation.rule {experiment.aggregation.rule.name!r}", experiment.aggregation.wrappers),
        "attack": (f"byzantine.attack {experiment.byzantine.attack.name!r}", ()),
    }[part]
    return chosen + "".join(f" in {wrapper.name!r}" for wrapper in wrappers)


def _block(session: Session, clients: Tensor) -> Block:
    run_state = session.run_state
    model = run_state.state["model"]
    start = fetch_remote(model) if model.dim() == 1 else model[clients]
    return session.federation.block(clients, start, run_state.clients.take(clients), run_state.round)
