"""Makes the updates of an omniscient attack look as the server would receive them: rounded, and perhaps compressed."""

from __future__ import annotations

from torch import Tensor

from fedgen.aggregation.admission import AsSent
from fedgen.clients.compressing import ROWS, Resend, resent_sizes
from fedgen.contracts import Broadcast, Rows
from fedgen.rows import Select
from fedgen.server.rounds.collect_results import ExchangeResults
from fedgen.server.rounds.loop import Session


def encode_attacked_rows(
    session: Session, broadcast: Broadcast, results: ExchangeResults, updates: Rows, is_byzantine: Tensor
) -> tuple[Rows, dict[int, int]]:
    """Encode the rows that an omniscient attack has changed. Return all rows, and the sizes of compressed messages."""
    updates = updates.map(AsSent(broadcast.reply_layout.dtype))
    if not session.federation.channel(broadcast.reply_layout, broadcast.local, broadcast.phase):
        return updates, {}
    # A message is compressed as a whole row, which the storage of gossip can assemble on any backend. It compares the
    # rows before and after the attack, because those that have not changed are compressed already.
    storage = session.peer_storage
    attackers = results.clients[is_byzantine]
    rows_before_attack = storage.to_table(results.updates.map(Select(is_byzantine)), attackers)
    rows_after_attack = storage.to_table(updates.map(Select(is_byzantine)), attackers)
    compress = Resend(broadcast.reply_layout, broadcast.local, session.run_state.round)
    compressed = storage.transform(compress, attackers, rows_before_attack, rows_after_attack)
    updates = storage.replace_rows(updates, is_byzantine.nonzero().flatten(), compressed[ROWS])
    return updates, resent_sizes(attackers, compressed)
