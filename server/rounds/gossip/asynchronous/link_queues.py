"""The capacity of the peers' links in asynchronous gossip: a transfer waits until the earlier ones have ended."""

from dataclasses import dataclass, fields

import numpy as np
import torch

from fedgen.network.scheduling.devices import Devices
from fedgen.parameters import Array, Tensors


@dataclass
class LinkQueues:
    """The work that the links of the N peers have left. Checkpoints store the fields under these names.

    Attributes:
        uplink_busy_s, downlink_busy_s: float64[N], the seconds from the start of this tick until a link is free.
        refresh_tick: int64[N], the tick in which the models arrive that a peer has fetched on its last return, or -1.
        refresh_bytes: int64[N], the size of these models.
    """

    uplink_busy_s: Array
    downlink_busy_s: Array
    refresh_tick: Array
    refresh_bytes: Array

    @classmethod
    def from_tensors(cls, tensors: Tensors, peers: int) -> LinkQueues:
        """Return a copy of the stored queues, or empty ones."""
        if "refresh_tick" not in tensors:
            return cls(np.zeros(peers), np.zeros(peers), np.full(peers, -1), np.zeros(peers, np.int64))
        return cls(**{field.name: tensors[field.name].numpy().copy() for field in fields(cls)})

    def to_tensors(self) -> Tensors:
        return {name: torch.from_numpy(values) for name, values in vars(self).items()}

    def advance(self, seconds: float) -> None:
        """Let the links work for this long."""
        self.uplink_busy_s = (self.uplink_busy_s - seconds).clip(min=0)
        self.downlink_busy_s = (self.downlink_busy_s - seconds).clip(min=0)

    def enqueue(self, devices: Devices, receivers: Array, senders: Array, sizes: Array) -> tuple[Array, Array]:
        """Add e messages. Return the seconds [e] until each arrives, and until it occupies neither of its links."""
        upload_s, download_s = devices.link_s(receivers, senders, sizes)
        self.uplink_busy_s += upload_s
        self.downlink_busy_s += download_s
        uploaded_s = self.uplink_busy_s[senders]
        downloaded_s = self.downlink_busy_s[receivers]
        return devices.latency_s[senders] + uploaded_s + downloaded_s, np.maximum(uploaded_s, downloaded_s)
