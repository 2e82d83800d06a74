"""Adds to a restored checkpoint what earlier versions did not store, so that the loops know only today's state."""

import numpy as np
import torch

from fedgen.aggregation import history
from fedgen.federation import Federation
from fedgen.network.topology.graph import entries
from fedgen.parameters import Tensors
from fedgen.server.rounds.gossip.asynchronous.state import RECEIVER, SENDER, SENT_TICK
from fedgen.server.rounds.gossip.finish import HAS_MERGED
from fedgen.server.rounds.presence import LAST_ACTIVE, PeerPresence
from fedgen.server.rounds.simulated_clock import NOW
from fedgen.server.store.checkpoint import RunState
from fedgen.training.torch_optimizers import STARTED, TorchOptimizer


def upgrade_checkpoint(run_state: RunState, federation: Federation) -> None:
    """Complete a loaded state in place. One that no round follows stays as it is, and so do its hash and model."""
    experiment = federation.experiment
    if not 0 < run_state.round < experiment.federation.rounds:
        return
    for memory in (run_state.rule_memory, *run_state.memories.rule.values()):
        _add_client_profiles(memory)
    _widen_started_flags(run_state, federation)

    # Gossip, up to version 0.4.
    if experiment.federation.mode != "gossip" or federation.method.traits.own_server:
        return
    if LAST_ACTIVE not in run_state.schedule:
        run_state.schedule |= _estimate_presence(run_state, federation).to_tensors()
    if experiment.merges_models:
        run_state.schedule.setdefault(HAS_MERGED, torch.tensor(True))
        if run_state.loop_state and "mixing_weights" not in run_state.loop_state:
            complete = _complete_deliveries if experiment.gossip.clock == "events" else _complete_late_messages
            run_state.loop_state |= complete(run_state, federation)


def _add_client_profiles(memory: Tensors) -> None:
    """The earlier form of the wrapper `history` did not look for large clients."""
    if history.CLIENTS in memory and history.LARGE not in memory:
        count = len(memory[history.CLIENTS])
        memory[history.PROFILES] = torch.zeros(count, 2, dtype=torch.float64)
        memory[history.LARGE] = torch.zeros(count, dtype=torch.bool)


def _widen_started_flags(run_state: RunState, federation: Federation) -> None:
    """Up to version 0.2, the state of a torch optimiser had one flag for all parameters, instead of one for each."""
    clients = run_state.clients
    for name in [name for name in clients.names if name.endswith(f".{STARTED}")]:
        optimizer = federation.learner.trainer.optimizer
        if isinstance(optimizer, TorchOptimizer):
            of_network = optimizer.of_objectives.get(name.split(".")[-2], optimizer)
            clients.widen(name, len(of_network.layout.shapes))


def _estimate_presence(run_state: RunState, federation: Federation) -> PeerPresence:
    """Derive from the settings which peers are up to date, and which have trained."""
    experiment, devices = federation.experiment, federation.devices
    is_offline = devices.online_s(float(run_state.schedule.get(NOW, 0.0))) == 0
    is_away = federation.participants.find_away(run_state.round - 1) | is_offline
    if experiment.gossip.clock == "events":
        has_trained = run_state.loop_state["trained"].numpy() > 0
    else:
        meets_deadline = devices.training_s <= (experiment.virtual_time.deadline_s or np.inf)
        has_trained = ~is_away & meets_deadline
    return PeerPresence(np.where(is_away, -1, run_state.round - 1), has_trained)


def _complete_late_messages(run_state: RunState, federation: Federation) -> Tensors:
    """Return the mixing weights with which the late messages of the last round were sent."""
    receivers, message_indices = run_state.loop_state["edges"].numpy().T
    senders = run_state.loop_state["senders"].numpy()[message_indices]
    weights = entries(federation.network.weights(run_state.round - 1), receivers, senders)
    return {"mixing_weights": torch.from_numpy(weights)}


def _complete_deliveries(run_state: RunState, federation: Federation) -> Tensors:
    """Return the sizes and mixing weights of the asynchronous deliveries in flight, and the silent peers."""
    tensors = run_state.loop_state
    deliveries = tensors["deliveries"].numpy()
    weights = np.empty(len(deliveries))
    for tick in np.unique(deliveries[:, SENT_TICK]).tolist():
        is_of_tick = deliveries[:, SENT_TICK] == tick
        sent = deliveries[is_of_tick]
        weights[is_of_tick] = entries(federation.network.weights(tick), sent[:, RECEIVER], sent[:, SENDER])
    models = tensors["models"]
    # These versions counted a compressed message when it was sent.
    size = 0 if federation.experiment.compresses else models.shape[1] * models.itemsize
    return {
        "deliveries": torch.from_numpy(np.column_stack([deliveries, np.full(len(deliveries), size)])),
        "mixing_weights": torch.from_numpy(weights),
        "is_silent": torch.zeros(len(tensors["due"]), dtype=torch.bool),
    }
