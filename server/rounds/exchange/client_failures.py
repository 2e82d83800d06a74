"""Logs the clients and the blocks of clients that have failed, and ends a run in which none works."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from fedgen.clients.cohort import BlockReport
from fedgen.errors import FedgenError
from fedgen.server.early_stopping import REJECTED_UPDATES
from fedgen.server.formatting import members_of, round_name
from fedgen.server.pools.pool import BlockFailure
from fedgen.server.rounds.session import Session

SMALL_COHORT = 3
"""So few clients may all fail by chance, although the others work."""


def find_earlier_failures(session: Session, blocks: list[Tensor]) -> dict[int, BlockFailure]:
    """Return the blocks that failed before this run was resumed, by their number. They count as failed again."""
    failures = {}
    for number in range(len(blocks)):
        reason = session.failed_blocks.get((session.run_state.round, number))
        if reason is not None:
            failures[number] = BlockFailure(reason)
    return failures


def note_failures(
    session: Session,
    blocks: list[Tensor],
    results: Sequence[BlockReport | BlockFailure],
    raise_if_all_fail: bool = True,
) -> int:
    """Log failed and rejected clients, and count the failed ones.

    By default, raise FedgenError if all failed, unless that may be chance.
    """
    journal = session.journal
    round = session.run_state.round
    failed: dict[int, str] = {}
    for number, (clients, result) in enumerate(zip(blocks, results, strict=True)):
        if isinstance(result, BlockFailure):
            journal.event("block_failed", round, block=number, clients=clients.tolist(), reason=result.reason)
            failed.update(dict.fromkeys(clients.tolist(), result.reason))
            continue
        failed.update(result.failed)
        for client, reason in result.failed.items():
            journal.event("failed", round, client=client, reason=reason)
        for client, reason in result.rejected.items():
            journal.event("rejected", round, client=client, reason=reason)
    have_all_failed = bool(failed) and len(failed) == sum(map(len, blocks))
    if raise_if_all_fail and have_all_failed and not _may_be_chance(session, len(failed)):
        client, reason = next(iter(failed.items()))
        plural_noun = members_of(session.federation.experiment.federation.mode)  # "clients" or "peers"
        raise FedgenError(
            f"{round_name(round)}: all {len(failed)} {plural_noun} failed; {plural_noun.removesuffix('s')} {client}: "
            f"{reason}{session.custom_code_hint(reason)}"
        )
    return len(failed)


def _may_be_chance(session: Session, failed_count: int) -> bool:
    """Return whether other clients may still work, although all of this round have failed."""
    run_info = session.federation.run_info
    stopping = session.stopping
    round = session.run_state.round
    is_setup = round < 0
    if is_setup or failed_count > SMALL_COHORT or failed_count == run_info.clients:
        return False
    is_last_round = round + 1 == run_info.rounds
    if is_last_round and not stopping.has_had_replies:  # the run would end without a single update
        return False
    return stopping.failures_in_a_row + failed_count < REJECTED_UPDATES  # the same limit as for rejections in a row
