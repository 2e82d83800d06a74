"""Compressed messages of a block: error feedback with a server, and the public models of CHOCO-SGD in gossip.

Byzantine clients choose what they encode, but their messages pass through the same channel.
"""

from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import Tensor

from fedgen.contracts import Block, Broadcast, Columns
from fedgen.federation.components import Components
from fedgen.machine.device import on_host, place_rows, rows_at
from fedgen.network.compression.channel import PREFIX, Channel, DecodedRows
from fedgen.parameters import Layout, Tensors
from fedgen.wire import decode, encode, unpack_message

ERROR = f"{PREFIX}error"
"""The client state [d] of error feedback: what earlier messages have left out."""

PUBLIC_COPY = f"{PREFIX}public"
"""The client state [d] of CHOCO-SGD: the copy of a peer's model that its neighbours hold; zeros before it has sent."""


DECODED_ROWS, SIZES = "rows", "sizes"


def upload(components: Components, channel: Channel, block: Block, rows: Tensor, weights: Tensor) -> DecodedRows:
    """Send the updates rows[n, d] to the server. A forged message may change its entry of weights[n].

    p = update + error;  message = encode(p);  error <- p - decode(message)
    """
    if not channel.feedback:
        return _send_rows(components, channel, block, rows, weights)
    corrected = rows + block.stored(ERROR, rows)
    received = _send_rows(components, channel, block, corrected, weights)
    return replace(received, state={**received.state, ERROR: corrected - received.rows})


def settle_increments(broadcast: Broadcast, client_state: Tensors) -> Tensors:
    """Move the compression error of `broadcast.increments` from the error feedback into the state that they change.

    That state is then the sum of the changes that the server has decoded, as in EF21 (arXiv 2106.05203).
    """
    if ERROR not in client_state or not broadcast.increments:
        return client_state
    settled = {**client_state, ERROR: client_state[ERROR].clone()}
    errors = broadcast.reply_layout.view(settled[ERROR])
    for name in sorted(broadcast.increments & client_state.keys()):  # there is no state if all clients have failed
        settled[name] = client_state[name] - errors[name]
        errors[name].zero_()
    return settled


def publish(
    components: Components, channel: Channel, block: Block, models: Tensor, weights: Tensor, start: Tensor
) -> DecodedRows:
    """Send models[n, d] to the neighbours. The received rows are the new public copies, which begin as start[n, d].

    message = encode(model - public);  public <- public + decode(message)

    Source: A. Koloskova, S. U. Stich, M. Jaggi, arXiv 1902.00340 (2019), algorithm 2.
    """
    public = public_or(block.stored(PUBLIC_COPY, start), start)
    return advance_public(public, _send_rows(components, channel, block, models - public, weights))


def restart_public(block: Block, peers: frozenset[int]) -> Block:
    """Forget the stale public copies of returning peers. Their neighbours get the new ones uncompressed."""
    if not peers or PUBLIC_COPY not in block.client_state:
        return block
    public = block.client_state[PUBLIC_COPY]
    is_returning = torch.isin(block.clients, torch.tensor(sorted(peers))).to(public.device)
    return replace(
        block, client_state={**block.client_state, PUBLIC_COPY: public.masked_fill(is_returning[:, None], 0)}
    )


def public_or(public: Tensor, models: Tensor) -> Tensor:
    """Return the public copies [n, d], and models[n, d] for peers that have none yet."""
    return torch.where(_largest_magnitudes(public) != 0, public, models)


def _largest_magnitudes(rows: Tensor) -> Tensor:
    """Return [n, 1], with NaN for a row that has one. This is several times faster than `any` or `isfinite`."""
    return torch.maximum(rows.amax(1, keepdim=True), -rows.amin(1, keepdim=True))


def advance_public(public: Tensor, received: DecodedRows) -> DecodedRows:
    """Add the received differences to the public copies [n, d]. An unusable message leaves the stored copy as it is."""
    rows = public + received.rows
    usable = _largest_magnitudes(rows) < torch.inf
    usable[list(received.malformed)] = False
    return replace(received, rows=rows, state={**received.state, PUBLIC_COPY: torch.where(usable, rows, public)})


def _send_rows(components: Components, channel: Channel, block: Block, rows: Tensor, weights: Tensor) -> DecodedRows:
    forge = components.attack.forger()

    def forge_message(position: int, message: bytes) -> bytes:
        assert forge is not None
        client = int(block.clients[position])
        data = torch.tensor(list(message), dtype=torch.uint8)
        framed = forge(encode(data, float(weights[position]), _frame(len(data)), block.round, client))
        data, weights[position] = decode(framed, _frame(len(unpack_message(framed)[1])), block.round, client)
        return data.numpy().tobytes()

    forgers = components.byzantine_among(block.clients, block.round).nonzero().flatten().tolist() if forge else []
    tampers = {position: partial(forge_message, position) for position in forgers}
    return channel.send(rows, block.clients, block.round, block.client_state, tampers)


def _frame(size: int) -> Layout:
    return Layout({"encoded": (size,)}, torch.uint8)


@dataclass(frozen=True)
class CompressCrafted:
    """Sends the rows that an omniscient attack has changed through the channel of that layout; a `RowFunction`."""

    layout: Layout
    local: frozenset[str]
    round: int

    def __call__(
        self, components: Components, clients: Tensor, honest: Tensor, crafted: Tensor, *public: Tensor
    ) -> Tensors:
        """Return the DECODED_ROWS[n, d], and the SIZES[n] of the messages, which are -1 for unchanged rows.

        In gossip, `public` holds the stored public copies and the models before training. PUBLIC_COPY has the new ones.
        """
        channel = components.channel(self.layout, self.local)
        assert channel is not None
        changed = on_host((honest != crafted).any(1)).nonzero().flatten()
        wanted = rows_at(crafted, changed)
        result = {DECODED_ROWS: crafted.clone()}
        if public:
            result[PUBLIC_COPY] = public_or(public[0].to(crafted), public[1])
            copies = rows_at(result[PUBLIC_COPY], changed)
            received = advance_public(copies, channel.send(wanted - copies, clients[changed], self.round))
            place_rows(result[PUBLIC_COPY], changed, received.state[PUBLIC_COPY])
        else:
            received = channel.send(wanted, clients[changed], self.round)
        place_rows(result[DECODED_ROWS], changed, received.rows)
        return result | {SIZES: torch.tensor([received.sizes.get(client, -1) for client in clients.tolist()])}


def crafted_message_sizes(clients: Tensor, resent: Tensors) -> dict[int, int]:
    """Return client -> the bytes of its message, for those of clients[n] that `CompressCrafted` has sent one for."""
    return {client: size for client, size in zip(clients.tolist(), resent[SIZES].tolist(), strict=True) if size >= 0}


@dataclass(frozen=True)
class OverwriteRows:
    """Replaces the rows places[k] of a chunk by the matching columns of rows[k, d]."""

    places: Tensor
    rows: Tensor

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        return chunk.index_copy(0, self.places.to(chunk.device), self.rows[:, columns].to(chunk))


def for_one_receiver(
    channel: Channel, senders: Tensor, public: Tensor, crafted: Tensor, memory: Tensors, round: int
) -> tuple[Tensor, Tensors]:
    """Move one receiver's copies of Byzantine senders[k] towards crafted[k, d], by one message each.

    Return the copies, and the entries of the inbox's `memory` that store them. They begin as public[k, d].
    """
    names = [f"{PUBLIC_COPY}.{sender}" for sender in senders.tolist()]
    copies = torch.stack([memory.get(name, row) for name, row in zip(names, public, strict=True)])
    received = advance_public(copies, channel.send(crafted - copies, senders, round))
    return received.rows, dict(zip(names, received.state[PUBLIC_COPY], strict=True))
