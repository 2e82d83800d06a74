"""Collects *exhibits*, the tables and plots that the method, rule, attack and metrics add to the report."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from torch import Tensor

from fedgen.clients.remote_tensors import fetch_remote
from fedgen.contracts import Block, ReportContext
from fedgen.custom.bugs import raise_unless_custom
from fedgen.custom.tracebacks import format_exception
from fedgen.evaluation.measure import exhibits_of
from fedgen.exhibits import KINDS, ReportItem
from fedgen.federation.real_data import shows_real_data
from fedgen.machine.random_generator import isolated_rng
from fedgen.server.pools.pool import WorkLost
from fedgen.server.rounds.loop import Loop
from fedgen.server.rounds.presence import counted_participants
from fedgen.server.rounds.session import Session
from fedgen.server.store.checkpoint import flatten_memories
from fedgen.settings.choice import name_with_wrappers
from fedgen.tracking.record import RoundRecord


@dataclass(frozen=True)
class _Source:
    """A component that may have exhibits. `kind` is logged with them, and `label` names it in error messages."""

    kind: str
    label: str
    make_exhibits: Callable[[ReportContext], Sequence[ReportItem]]


def note_exhibits(session: Session, loop: Loop, record: RoundRecord, note: Callable[[str], None]) -> None:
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
        block=partial(_build_block, session),
        names=federation.owners,
        metrics=record.metrics,
        common=federation.common_state,
        training=federation.real_indices,
        on_gpu=partial(loop.call_on_gpu, session) if federation.only_workers_have_gpus else None,
        shows_real_data=shows_real_data(federation.experiment),
    )

    def report_problem(reason: str) -> None:
        session.journal.event("exhibits_failed", context.round, reason=reason)
        note(reason)

    for source in _list_sources(session):
        for exhibit in _ask_exhibits(source, context, report_problem):
            session.journal.exhibit({"round": context.round, "by": source.kind, **exhibit.to_json()})


def _list_sources(session: Session) -> list[_Source]:
    federation = session.federation
    experiment = federation.experiment
    run_state = session.run_state
    measures = federation.learner.model.measures
    # A metric shows its tally: the sums from its last evaluation, such as a confusion matrix.
    metric_sources = [
        _Source("metric", f"model.metrics {name!r}", partial(_tally_exhibits, measures[name], tally))
        for name, tally in session.tallies.items()
    ]
    # In gossip, `memories` has a further memory for each receiver.
    rule_memory = run_state.rule_memory | flatten_memories(run_state.memories.rule)
    attack_memory = run_state.attack_memory | flatten_memories(run_state.memories.attack)
    method_label = f"training.method {name_with_wrappers(experiment.training.method, experiment.training.wrappers)}"
    rule_label = f"aggregation.rule {name_with_wrappers(experiment.aggregation.rule, experiment.aggregation.wrappers)}"
    attack_label = f"byzantine.attack {experiment.byzantine.attack.name!r}"
    return [
        *metric_sources,
        _Source("method", method_label, partial(federation.method.exhibits, run_state.state)),
        _Source("rule", rule_label, partial(federation.rule.exhibits, rule_memory)),
        _Source("attack", attack_label, partial(federation.attack.exhibits, attack_memory)),
    ]


def _tally_exhibits(measure: object, tally: Tensor, context: ReportContext) -> Sequence[ReportItem]:
    return exhibits_of(measure, tally)


def _ask_exhibits(
    source: _Source, context: ReportContext, report_problem: Callable[[str], None]
) -> Iterator[ReportItem]:
    """Yield the valid exhibits of a component, and report the others."""
    try:
        with isolated_rng():  # random numbers drawn for a plot must not change those of training
            exhibits: object = source.make_exhibits(context)
    except WorkLost:  # a worker has died, which is not the component's fault
        raise
    except Exception as error:
        raise_unless_custom()
        report_problem(f"{source.label}: its exhibits are left out ({format_exception(error)})")
        return
    valid_types = ", ".join(kind.__name__ for kind in KINDS.values())
    if not isinstance(exhibits, list | tuple):
        found = type(exhibits).__name__
        report_problem(
            f"{source.label}: exhibits must return a list of fedgen.exhibits ({valid_types}); it returned {found}"
        )
        return
    for position, exhibit in enumerate(exhibits):
        if isinstance(exhibit, ReportItem) and isinstance(exhibit, tuple(KINDS.values())):
            yield exhibit
        else:
            found = type(exhibit).__name__
            report_problem(
                f"{source.label}: exhibit {position} is left out, it must be one of {valid_types}; got {found}"
            )


def _build_block(session: Session, clients: Tensor) -> Block:
    """Return the samples and state of these clients, with the global model [d], or with their own ones in gossip."""
    run_state = session.run_state
    model = run_state.state["model"]
    start = fetch_remote(model) if model.dim() == 1 else model[clients]
    return session.federation.block(clients, start, run_state.clients.take(clients), run_state.round)
