"""Copies a task's inputs from the coordinator's host memory to the worker's GPU.

These are models, states and memories. Client numbers, weights and observations of messages stay on the host.
"""

from dataclasses import replace
from typing import Any

import torch
from torch import Tensor
from torch.utils.weak import WeakTensorKeyDictionary

from fedgen.basics.leaves import with_leaves
from fedgen.clients.cohort import BlockClients
from fedgen.clients.evaluate import EvaluationTarget, PeersToEvaluate, StateToEvaluate
from fedgen.clients.gossip.merge_records import BlockInboxes, MergeInputs
from fedgen.clients.gossip.training import Messages
from fedgen.clients.remote_tensors import Remote
from fedgen.contracts import Broadcast
from fedgen.machine.device import HOST, to_without_waiting

ON_DEVICE: dict[type, tuple[str, ...]] = {
    Broadcast: ("start", "tensors"),
    BlockClients: ("state",),
    StateToEvaluate: ("state",),
    EvaluationTarget: ("state",),
    PeersToEvaluate: ("state",),
    MergeInputs: ("own", "other_state", "messages", "start"),
    Messages: ("models",),
    BlockInboxes: ("batched_memory", "memories"),
}
"""Record -> its fields whose tensors belong on the device. A method's own records add themselves."""

_COPIES: Any = WeakTensorKeyDictionary()
"""Host tensor -> its copy, for as long as the worker keeps the original: a shared tensor is copied once."""


def place_inputs(shared: Any, item: Any, device: torch.device) -> tuple[Any, Any]:
    """Move the inputs of a task to the device. A shared dict is a state."""
    if device == HOST:
        return shared, item
    inputs = upload(shared, device) if type(shared) is dict else shared, item
    return with_leaves(inputs, tuple(ON_DEVICE), lambda record: upload(record, device))


def upload[Record](record: Record, device: torch.device) -> Record:
    """Move a record's tensors to the device; of the records in `ON_DEVICE`, only those of the listed fields."""

    def move_leaf(leaf: Any) -> Any:
        if not isinstance(leaf, Tensor):
            names = next(names for kind, names in ON_DEVICE.items() if isinstance(leaf, kind))
            return replace(leaf, **{name: upload(vars(leaf)[name], device) for name in names})
        if leaf.device == device or isinstance(leaf, Remote):
            return leaf
        if leaf not in _COPIES:
            _COPIES[leaf] = to_without_waiting(leaf, device)
        return _COPIES[leaf]

    return record if device == HOST else with_leaves(record, (Tensor, *ON_DEVICE), move_leaf)
