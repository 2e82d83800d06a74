"""The number of bytes that clients upload and download in a server's round.

By default, a client downloads the model and the broadcast's further tensors, and uploads one *row*, its flat update.
These fields of a `Broadcast` reduce that:

- `local` names tensors of the row that stay with the client. They are not uploaded.
- `shared` is the number of the model's values that travel, if not all do. It limits both directions.
- `bits` is the size of an uploaded value, if it differs from that of its dtype.
- `static_tensors` names further tensors that never change. They are downloaded only once, before round 0.
"""

from math import prod

from fedgen.contracts import Broadcast
from fedgen.parameters import Layout
from fedgen.server.rounds.exchange.outcome import Outcome
from fedgen.server.rounds.session import Session
from fedgen.tracking.record import Traffic


def row_bytes(broadcast: Broadcast, model: Layout) -> int:
    """Return the number of bytes that a client sends without compression."""
    sizes = {name: prod(shape) for name, shape in broadcast.reply_layout.shapes.items() if name not in broadcast.local}
    model_values = sum(size for name, size in sizes.items() if name in model.shapes)
    other_values = sum(sizes.values()) - model_values  # such as SCAFFOLD's control variates
    if broadcast.shared is not None:
        model_values = min(model_values, broadcast.shared)
    bits_per_value = broadcast.bits or 8 * broadcast.reply_layout.dtype.itemsize
    total_bits = (model_values + other_values) * bits_per_value
    return (total_bits + 7) // 8


def message_sizes(outcome: Outcome, broadcast: Broadcast, model: Layout) -> dict[int, int]:
    """Return client -> the bytes of its update and of any extra data, or {} if each sent `row_bytes`."""
    sizes = dict(outcome.sizes)  # only compressed updates are listed
    uncompressed_bytes = row_bytes(broadcast, model)
    for client, data in outcome.extras.items():
        sizes[client] = sizes.get(client, uncompressed_bytes) + len(data)
    return sizes


def static_bytes(broadcast: Broadcast, round: int) -> int:
    """Return the number of bytes of the static tensors that every client receives before this round."""
    return sum(broadcast.tensors[name].nbytes for name in broadcast.static_tensors) if round == 0 else 0


def broadcast_bytes(broadcast: Broadcast) -> int:
    """Return the number of bytes that a client receives in each of its rounds."""
    model_values = broadcast.start.numel() if broadcast.shared is None else broadcast.shared
    changing = (tensor.nbytes for name, tensor in broadcast.tensors.items() if name not in broadcast.static_tensors)
    return model_values * broadcast.start.itemsize + sum(changing)


def count_traffic(
    session: Session, broadcast: Broadcast, download_count: int, outcome: Outcome, logged_bytes: int
) -> Traffic:
    """Count the bytes that all clients upload and download in a round.

    The server has sent `download_count` copies of the broadcast. A method such as SPSA instead sends every client the
    round's entry of its update log, which has `logged_bytes`.
    """
    federation = session.federation
    clients = federation.run_info.clients
    layout = federation.method.layout
    sizes = message_sizes(outcome, broadcast, layout)
    if sizes:  # messages differ in size, as with compression
        upload = sum(sizes.values())
    else:
        senders = outcome.counts["admitted"] + outcome.counts["rejected"] + outcome.late + outcome.lost
        upload = row_bytes(broadcast, layout) * senders
    replays_log = federation.method_traits.replicated  # every client rebuilds the model from the update log
    download = logged_bytes * clients if replays_log else broadcast_bytes(broadcast) * download_count
    download += static_bytes(broadcast, session.run_state.round) * clients
    return Traffic(up=upload, down=download)
