"""Makes the updates of an omniscient attack look as the server would receive them: rounded, and perhaps compressed."""

from torch import Tensor

from fedgen.aggregation.admission import AsSent
from fedgen.clients.compressing import DECODED_ROWS, CompressCrafted, crafted_message_sizes
from fedgen.contracts import Broadcast, Rows
from fedgen.rows import ComputedRows, Select
from fedgen.server.rounds.exchange.collect_results import ExchangeResults
from fedgen.server.rounds.session import Session

MAX_COMPUTED_VALUES = 1 << 24
"""The largest number of attacked values that are kept beside the original ones, which is 67 MB in float32."""

COMPONENTS_READING_ROWS = frozenset(
    {"aggregation.rule", "aggregation.wrappers", "training.method", "training.wrappers"}
)
"""The components that read the rows. A custom one may rely on getting new chunks in every pass."""


def encode_attacked_rows(
    session: Session, broadcast: Broadcast, results: ExchangeResults, updates: Rows, is_byzantine: Tensor
) -> tuple[Rows, dict[int, int]]:
    """Encode the rows that an omniscient attack has changed. Return all rows, and the sizes of compressed messages."""
    updates = updates.map(AsSent(broadcast.reply_layout.dtype))
    if not session.federation.channel(broadcast.reply_layout, broadcast.local, broadcast.phase):
        return _compute_once_if_small(session, updates, len(is_byzantine)), {}
    # A message is compressed as a whole row, which the storage of gossip can assemble on any backend. It compares the
    # rows before and after the attack, because those that have not changed are compressed already.
    storage = session.peer_storage
    attackers = results.clients[is_byzantine]
    rows_before_attack = storage.to_table(results.updates.map(Select(is_byzantine)), attackers)
    rows_after_attack = storage.to_table(updates.map(Select(is_byzantine)), attackers)
    compress = CompressCrafted(broadcast.reply_layout, broadcast.local, session.run_state.round)
    compressed = storage.transform(compress, attackers, rows_before_attack, rows_after_attack)
    updates = storage.replace_rows(updates, is_byzantine.nonzero().flatten(), compressed[DECODED_ROWS])
    return updates, crafted_message_sizes(attackers, compressed)


def _compute_once_if_small(session: Session, updates: Rows, count: int) -> Rows:
    """Keep the attacked rows if they are in this process's main memory. Lazy ones repeat the attack in every pass."""
    federation = session.federation
    is_elsewhere = bool(session.pool.nodes) or federation.experiment.training.on_gpu
    is_read_by_custom_code = bool(COMPONENTS_READING_ROWS & federation.custom_components.keys())
    if is_elsewhere or is_read_by_custom_code or count * updates.size > MAX_COMPUTED_VALUES:
        return updates
    return ComputedRows.of(updates, federation.slice_width)
