"""One exchange with a star's clients: train, attack, admit; the rows are aggregated when the method asks for it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial, reduce

import torch
from torch import Tensor

from fedgen.aggregation.admission import AsSent, Decision, HonestMean, Quorum, decide
from fedgen.clients.cohort import (
    BlockReport,
    Members,
    Root,
    Trained,
    Training,
    corrupted,
    honest_among,
    train_block,
    train_root,
    view_of,
)
from fedgen.contracts import Aggregation, Broadcast, Inbox, Rows
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.own_code import explained
from fedgen.parameters import Tensors
from fedgen.privacy.secure_sums import off_grid
from fedgen.rows import SLICE, LocalRows, Select, columns_of, total
from fedgen.server.pools.pool import BlockFailure, OnDemand, Result, Shared, SlicedRows
from fedgen.server.rounds.derived import Derivation, TooFewRows, derivation_of, inbox_of_nobody, note_rejected, released
from fedgen.server.rounds.loop import Kept, Session, commit_clients
from fedgen.server.store.checkpoint import Standing
from fedgen.server.words import round_name

NOBODY = torch.empty(0, dtype=torch.int64)
"""The clients of a round in which all are away."""


@dataclass(frozen=True)
class Outcome:
    """An exchange after admission: the inbox for the method, and the state to keep if the round is committed.

    rejected: client -> reason. failed: number of clients that sent no update. late, lost: whose update came
    too late, or never. quorum: how many Byzantine updates the rule withstands among the admitted ones. honest: the mean
    of the honest ones among them, where there are Byzantine clients and a rule decides.
    """

    inbox: Inbox
    reports: list[BlockReport]
    rejected: dict[int, str]
    failed: int
    attack_memory: Tensors
    root: Root | None
    late: int
    lost: int
    quorum: Quorum
    honest: HonestMean | None = None

    @property
    def counts(self) -> dict[str, int]:
        return {
            "admitted": len(self.inbox.clients),
            "rejected": len(self.rejected),
            "failed": self.failed,
            "late": self.late,
            "lost": self.lost,
        }

    @property
    def aggregation(self) -> Aggregation | None:
        """What the rule returned, the last time in this round; None where it has not run."""
        derive = self.inbox.derive
        return derive.last if isinstance(derive, Derivation) else self.inbox.outcome

    @property
    def apart(self) -> dict[str, float]:
        """How far the aggregate is from the mean of the honest updates; empty where nothing can tell."""
        derive = self.inbox.derive
        honest = derive.honest if isinstance(derive, Derivation) else self.honest
        return {} if self.aggregation is None or honest is None else honest.apart(self.aggregation.aggregate)

    @property
    def decided(self) -> Quorum:
        """That of the rows which the rule got last."""
        derive = self.inbox.derive
        return derive.quorum if isinstance(derive, Derivation) and derive.quorum else self.quorum

    @property
    def kept(self) -> list[Kept]:
        """The state of the admitted clients."""
        return [Kept.of(report, self.inbox.clients) for report in self.reports if report.client_state]

    def commit(self, standing: Standing) -> None:
        """Keep the state of the admitted clients, of the rule (if it ran) and of the attack."""
        commit_clients(standing, self.reports, self.inbox.clients)
        if self.root is not None:
            standing.clients.commit(self.root.client, self.root.client_state)
        if self.aggregation is not None:
            standing.rule_memory = self.aggregation.memory
        standing.attack_memory = self.attack_memory


def exchange(session: Session, broadcast: Broadcast, blocks: list[Tensor]) -> Outcome:
    """Send `broadcast` to the clients of `blocks`, hear their updates, and decide what becomes of them.

    Raises FedgenError if every client failed, or the method asks for single rows that noise on aggregates leaves exact.
    """
    federation = session.federation
    if broadcast.reduce == "gather" and federation.release.linear and session.standing.round >= 0:
        raise FedgenError(
            "[privacy] adds noise to aggregates, and training.method asks for the rows of single clients; set "
            "privacy.epsilon with unit = 'sample', or privacy.release = 'local'"
        )
    averaged = broadcast.reduce == "aggregate" and federation.rule.linear
    summed = not federation.attack.omniscient and (averaged or broadcast.reduce == "sum")
    training = Training(session.standing.round, broadcast, summed)
    answers = _answers(session, training, blocks)
    if federation.release.expects is not None and not len(answers.clients):
        inbox = inbox_of_nobody(session, broadcast)
        nobody = Quorum(0, 0, 0, len(answers.rejected), 0)
        memory = session.standing.attack_memory
        return Outcome(inbox, answers.reports, answers.rejected, answers.failed, memory, None, 0, 0, nobody)
    return _of_sums(session, training, answers) if summed else _of_rows(session, training, answers)


@dataclass(frozen=True)
class Answers:
    """What the blocks of an exchange sent: admitted clients[n] with weights[n]; rejected, failed as in `Outcome`."""

    blocks: list[Trained]
    clients: Tensor
    weights: Tensor
    rejected: dict[int, str]
    failed: int

    @property
    def reports(self) -> list[BlockReport]:
        return [block.report for block in self.blocks]


def _answers(session: Session, training: Training, blocks: list[Tensor]) -> Answers:
    """Train the clients of `blocks`."""
    federation = session.federation
    keep = 0 if training.summed else len(columns_of(training.broadcast.expects.size, federation.slice_width))
    results = _added_up(train(session, train_block, training, blocks, keep), federation)
    answered = [result if isinstance(result, BlockFailure) else result.report for result in results]
    failed = note_failures(session, blocks, answered)
    answers = [result for result in results if not isinstance(result, BlockFailure)]
    reports = [answer.report for answer in answers]
    return Answers(
        blocks=answers,
        clients=torch.cat([NOBODY, *(report.clients for report in reports)]),
        weights=torch.cat([NOBODY.double(), *(report.weights for report in reports)]),
        rejected={client: reason for report in reports for client, reason in report.rejected.items()},
        failed=failed,
    )


def _added_up(results: Iterator[Trained | BlockFailure], federation: Federation) -> list[Trained | BlockFailure]:
    """All results, with one sum in the place of the first: of large models, few fit into memory.

    With Byzantine clients each sum is needed by itself, to tell how honest the aggregate is.
    """
    if federation.experiment.byzantine.clients:
        return [*results]
    results_left: list[Trained | BlockFailure] = []
    whole: Tensor | None = None
    for result in results:
        if isinstance(result, BlockFailure) or result.total is None:
            results_left.append(result)
        elif whole is None:
            whole = result.total.clone()  # a worker's memory is not to be written to
            results_left.append(replace(result, total=whole))
        else:
            whole.add_(result.total)
            results_left.append(replace(result, total=None))
        del result  # its sum, while the next block's is made
    return results_left


def _of_sums(session: Session, training: Training, answers: Answers) -> Outcome:
    """The decision on updates that the blocks have summed."""
    federation = session.federation
    totals = [answer.total for answer in answers.blocks if answer.total is not None]
    combine = released(
        session,
        training.broadcast,
        answers.clients,
        answers.weights,
        partial(_block_sums, totals, answers.weights, training.plain),
    )
    quorum = _asked_for(training, federation.quorum(len(answers.clients), len(answers.rejected)))
    expected = federation.release.expects
    inbox = Inbox(answers.clients, answers.weights, None, combine, quorum.f, expected=expected)
    memory = session.standing.attack_memory
    honest = _honest_of_sums(session, training, answers)
    return Outcome(inbox, answers.reports, answers.rejected, answers.failed, memory, None, 0, 0, quorum, honest)


def _honest_of_sums(session: Session, training: Training, answers: Answers) -> HonestMean | None:
    """From the blocks' sums, less what Byzantine clients sent."""
    if not session.federation.experiment.byzantine.clients or not training.broadcast.ruled:
        return None
    byzantine = session.federation.byzantine_among(answers.clients, training.round)
    weight = answers.weights[~byzantine].sum()
    totals = [
        each.total if each.forged is None else each.total - each.forged
        for each in answers.blocks
        if each.total is not None
    ]
    if not weight > 0:
        return None
    return HonestMean(
        LocalRows(off_grid(reduce(torch.add, totals))[None]), 1 / weight[None], training.broadcast.expects
    )


def _of_rows(session: Session, training: Training, answers: Answers) -> Outcome:
    """The decision on updates that lie with the workers, after an attack that knows all of them."""
    federation, standing = session.federation, session.standing
    broadcast = training.broadcast
    # Memories are about training updates; setup exchanges neither see nor change them.
    lasts = broadcast.phase == "train"
    memory, rule_memory = (standing.attack_memory, standing.rule_memory) if lasts else ({}, {})
    parts = tuple(zip(*(answer.slabs for answer in answers.blocks), strict=True))
    rows: Rows = SlicedRows(session.pool, parts, broadcast.expects.size, federation.slice_width)
    root = _root(session, training)
    root_row = None if root is None else root.row
    context = federation.context(
        broadcast.reference, broadcast.expects, answers.clients, standing.round, memory=rule_memory, root=root_row
    )
    weights = answers.weights
    limits = None
    expected = federation.quorum(len(weights), len(answers.rejected))
    view = view_of(federation, replace(context, f=expected.f), weights, memory=memory)
    if federation.attack.omniscient and bool(view.byzantine.any()):
        rows, weights, memory = corrupted(federation, rows, view)
        rows = rows.map(AsSent(broadcast.expects.dtype))
        limits = federation.limits(broadcast.changes)
    lost = federation.participants.lost(answers.clients, standing.round)
    late = federation.participants.late(answers.clients, standing.round) & ~lost
    heard = ~(lost | late)
    if not bool(heard.all()):
        rows = rows.map(Select(heard))
        weights = weights[heard]
        context = replace(context, clients=answers.clients[heard])
    decision = decide(federation.rule, rows, weights, context, limits, len(answers.rejected))
    refused = {} if decision.admission is None else decision.admission.of(context.clients)
    for client, reason in refused.items():
        note_rejected(session, client, reason)
    inbox = _inbox(session, broadcast, decision)
    kept_root = root if broadcast.reduce == "derive" else None
    attacked = memory if lasts else standing.attack_memory
    rejected = answers.rejected | refused
    quorum = _asked_for(training, decision.quorum)
    missing = int(late.sum()), int(lost.sum())
    honest = honest_among(federation, decision) if broadcast.ruled else None
    return Outcome(inbox, answers.reports, rejected, answers.failed, attacked, kept_root, *missing, quorum, honest)


def _asked_for(training: Training, quorum: Quorum) -> Quorum:
    """The quorum of an exchange; one row is enough where no rule decides."""
    return quorum if training.broadcast.ruled else replace(quorum, f=quorum.asked, needed=1)


def _inbox(session: Session, broadcast: Broadcast, decision: Decision) -> Inbox:
    """The inbox of rows that have not been summed."""
    federation = session.federation
    rows, weights, context = decision.rows, decision.weights, decision.context
    derivation = None
    if broadcast.reduce == "derive":
        asked = replace(context, f=decision.quorum.asked)
        derivation = derivation_of(session, broadcast, asked, weights, decision.quorum.rejected)

    def aggregation() -> Aggregation:
        return Aggregation(rows.map(total).collect()[0]) if broadcast.reduce == "sum" else decision.aggregation

    combine = released(session, broadcast, context.clients, weights, aggregation)
    expected = federation.release.expects
    return Inbox(context.clients, weights, rows, combine, context.f, derivation, context.root, expected)


def train(
    session: Session,
    task: Callable[[Federation, Shared, Members], Result],
    training: Shared,
    blocks: list[Tensor],
    keep: int = 0,
) -> Iterator[Result | BlockFailure]:
    """One result per block; a block that failed before this run was resumed counts as failed again."""
    standing = session.standing
    reasons = [session.given_up.get((standing.round, number)) for number in range(len(blocks))]
    wanted = [clients for clients, reason in zip(blocks, reasons, strict=True) if reason is None]
    members = OnDemand(wanted, lambda clients: Members(clients, standing.clients.take(clients)))
    computed = session.pool.map(task, members, training, keep)
    return (next(computed) if reason is None else BlockFailure(reason) for reason in reasons)


def _root(session: Session, training: Training) -> Root | None:
    """The server's own update, if the rule trusts one.

    Raises FedgenError if it cannot be computed.
    """
    if session.federation.root is None or not training.broadcast.ruled:
        return None
    server = session.federation.server
    state = session.standing.clients.take(server) if training.broadcast.reduce == "derive" else {}
    try:
        (root,) = session.pool.map(train_root, [Members(server, state)], training)
        if not isinstance(root, BlockFailure):
            return root
        reason = root.reason
    except FedgenError:
        raise
    except Exception as error:
        reason = explained(error)
    raise FedgenError(
        f"{round_name(training.round)}: the server could not train on its root samples: {reason}{session.suspects}"
    )


def note_failures(
    session: Session, blocks: list[Tensor], answers: Sequence[BlockReport | BlockFailure], fatal: bool = True
) -> int:
    """Log failed and rejected clients; returns the number of failed ones.

    fatal: raise FedgenError if every client failed.
    """
    journal = session.journal
    round = session.standing.round
    failed: dict[int, str] = {}
    for number, (clients, answer) in enumerate(zip(blocks, answers, strict=True)):
        if isinstance(answer, BlockFailure):
            journal.event("block_failed", round, block=number, clients=clients.tolist(), reason=answer.reason)
            failed.update(dict.fromkeys(clients.tolist(), answer.reason))
            continue
        failed.update(answer.failed)
        for client, reason in answer.failed.items():
            journal.event("failed", round, client=client, reason=reason)
        for client, reason in answer.rejected.items():
            journal.event("rejected", round, client=client, reason=reason)
    if fatal and failed and len(failed) == sum(map(len, blocks)):
        client, reason = next(iter(failed.items()))
        raise FedgenError(
            f"{round_name(round)}: all {len(failed)} {session.members} failed; {session.members[:-1]} "
            f"{client}: {reason}{session.suspects}"
        )
    return len(failed)


def _block_sums(totals: list[Tensor], weights: Tensor, plain: bool) -> Aggregation:
    """The blocks' sums, added in order; divided by the total weight unless `plain`.

    Raises TooFewRows where participants did not let the server have it.
    """
    if not totals:
        raise TooFewRows("the sum of the updates was not opened")
    if plain:
        return Aggregation(off_grid(reduce(torch.add, totals)))
    whole = weights.sum()
    parts = columns_of(len(totals[0]), SLICE)  # of which the blocks' sums stay in the cache
    return Aggregation(
        torch.cat([(off_grid(reduce(torch.add, [each[part] for each in totals])) / whole).float() for part in parts])
    )
