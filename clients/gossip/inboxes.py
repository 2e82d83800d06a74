"""Turns the inboxes of a block of gossip peers into the inputs of a rule: admitted messages, rows and shares.

A peer's new model is own + share * aggregate. The aggregate combines the differences of the received models from its
own, and the share is the total mixing weight of its neighbours.
"""

from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from fedgen.aggregation.admission import WEIGHT_LIMIT, admission_of
from fedgen.clients.gossip.merge_records import MergeInputs, Receivers, RejectedSenders, count_rejection
from fedgen.clients.gossip.training import NORM, VALID_STATISTICS, Mail
from fedgen.contracts import Columns
from fedgen.federation.components import Components
from fedgen.machine.lazy_imports import sparse
from fedgen.network.topology.graph import Matrix, list_edges, mixing_of, normalise_rows, with_data
from fedgen.parameters import Array, Layout
from fedgen.rows import LocalRows


def admit_messages(components: Components, layout: Layout, peers: Receivers) -> tuple[Matrix, RejectedSenders]:
    """Return the weights CSR [k, m] of the messages that pass admission, and the senders of rejected ones.

    Admission limits the norm of a message's difference from the receiver's model. As |sent - own| <= |sent| + |own|,
    almost every message passes without that difference being computed.
    """
    limits = components.limits()
    messages = peers.mail.messages
    received = peers.mail.received
    # These arrays have one entry per edge, that is, per delivery of a message to a receiver.
    receiver_indices, message_indices = list_edges(received)
    reported_weights = messages.weights[message_indices]
    norm_bounds = (
        peers.observations[NORM].numpy()[receiver_indices] + messages.observations[NORM].numpy()[message_indices]
    )
    is_admitted = (norm_bounds <= limits.norm) & (reported_weights > 0) & (reported_weights <= WEIGHT_LIMIT)
    if VALID_STATISTICS in messages.observations:
        is_admitted &= messages.observations[VALID_STATISTICS].numpy()[message_indices]

    rejected: RejectedSenders = {}
    for edge in np.flatnonzero(~is_admitted).tolist():
        own_model = peers.base_models[int(receiver_indices[edge])]
        message = int(message_indices[edge])
        difference = LocalRows((messages.models[message] - own_model)[None])
        weight = torch.from_numpy(reported_weights[[edge]])
        admission = admission_of(difference, weight, own_model, layout, limits)
        is_admitted[edge] = bool(admission.mask[0])
        if not is_admitted[edge]:
            count_rejection(rejected, int(messages.senders[message]), admission.reasons[0])

    if is_admitted.all() and (messages.weights == 1).all():
        return received, rejected
    weights = (received.data * reported_weights)[is_admitted]
    coordinates = (receiver_indices[is_admitted], message_indices[is_admitted])
    return sparse.csr_array((weights, coordinates), shape=received.shape), rejected


@dataclass(frozen=True)
class InboxColumns:
    """Gathers some columns of an inbox: the differences of the messages[n] among models[m, d] from own_model[d]."""

    models: Tensor
    messages: Tensor
    own_model: Tensor

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        return self.models[:, columns].index_select(0, self.messages).sub_(self.own_model[columns])


def gather_inbox(components: Components, models: Tensor, messages: Tensor, own_model: Tensor, lazy: bool) -> LocalRows:
    """Return the rows of an inbox. Lazy ones take no memory, so those of a whole block can exist at once."""
    gather = InboxColumns(models, messages, own_model)
    no_rows = models.new_empty(0, models.shape[1])
    if lazy:
        return LocalRows(no_rows, components.slice_width, (gather,))
    return LocalRows(gather(no_rows, slice(None)), components.slice_width)


def compute_shares(components: Components, inputs: MergeInputs, total_weights: Array) -> Array:
    """Return the shares float64[k] of the neighbours, given the total weight [k] of each inbox."""
    gossip = components.experiment.gossip
    mixing = inputs.mixing or mixing_of(gossip.mixing, gossip.self_weight)
    return mixing.share(total_weights)


def compute_admitted_shares(components: Components, inputs: MergeInputs, mail: Mail, admitted: Matrix) -> Array:
    """Return the shares of the admitted messages. Under a robust rule, reported weights cannot change them."""
    if components.run_info.robust and not components.merges_batched:
        admitted = with_data(admitted, admitted.data / mail.messages.weights[admitted.indices])
    _, total_weights = normalise_rows(admitted)
    return compute_shares(components, inputs, total_weights)
