"""How many ticks a training and a message take in asynchronous gossip."""

import numpy as np
import torch

from fedgen.federation import Federation
from fedgen.parameters import Array
from fedgen.server.rounds.gossip.message_bytes import Transfers


def draw_training_ticks(federation: Federation, peers: Array, training_counts: Array) -> Array:
    """Return the ticks int64[k] of the next training of peers[k], given how often each has trained."""
    shortest, longest = federation.experiment.virtual_time.training_ticks
    durations = np.empty(len(peers), np.int64)
    for count in np.unique(training_counts):
        has_count = training_counts == count
        random_integers = federation.streams.words("duration", int(count), torch.from_numpy(peers[has_count]), 1)
        durations[has_count] = shortest + random_integers[:, 0].astype(np.int64) % (longest - shortest + 1)
    return _apply_speeds(federation, peers, durations)


def _apply_speeds(federation: Federation, peers: Array, durations: Array) -> Array:
    """Return the ticks int64[k] for which peers[k] really train, given durations[k] from `training_ticks`."""
    if federation.devices.has_speeds:  # simulated devices replace the random durations
        durations = seconds_to_ticks(federation, federation.devices.training_s[peers]).clip(min=1)
    is_straggler = federation.participants.stragglers.numpy()[peers]
    slowed = np.ceil(durations * federation.experiment.virtual_time.slowdown)
    return np.where(is_straggler, slowed, durations).astype(np.int64)


def seconds_to_ticks(federation: Federation, seconds: Array) -> Array:
    tick_s = federation.experiment.virtual_time.tick_s or 1.0
    return np.floor(seconds / tick_s + 0.5).clip(max=2**60).astype(np.int64)


def draw_message_delays(federation: Federation, tick: int, transfers: Transfers, is_pull: Array) -> Array:
    """Return the ticks int64[e] that each message takes besides its transfer. A pull has a request and an answer."""
    network = federation.network
    edge_numbers = transfers.receivers * network.peers + transfers.senders
    delays = _draw_delays(federation, tick, edge_numbers, leg=0)
    delays[is_pull] += _draw_delays(federation, tick, edge_numbers[is_pull], leg=1)
    # A late message is further delayed by the longest training of its receiver, so that it misses one of them.
    is_late = network.draw_late(tick, transfers.receivers, transfers.senders)
    late_receivers = transfers.receivers[is_late]
    _, longest_training = federation.experiment.virtual_time.training_ticks
    delays[is_late] += _apply_speeds(federation, late_receivers, np.full(len(late_receivers), longest_training))
    return delays


def _draw_delays(federation: Federation, tick: int, edge_numbers: Array, leg: int) -> Array:
    """Return the ticks int64[e] that one leg of a message's way takes on each edge."""
    shortest, longest = federation.experiment.virtual_time.delay
    random_integers = federation.streams.words(f"delay.{leg}", tick, torch.from_numpy(edge_numbers), 1)
    return shortest + random_integers[:, 0].astype(np.int64) % (longest - shortest + 1)
