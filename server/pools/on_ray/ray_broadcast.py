"""Distributes the large tensors that all items of a call share to the Ray workers.

The coordinator sends each tensor once, in pieces: every node gets some of them and relays them to the others (scatter,
then all-gather). A worker keeps the assembled tensor for as long as the coordinator keeps the original.

A new model is often the old one plus the aggregate, whose stripes the nodes have computed themselves. They exchange
these stripes while the coordinator fetches them. If the coordinator then finds that sum in its next broadcast, bit for
bit, it sends nothing, and each worker adds for itself.
"""

from collections.abc import Collection, Mapping, Sequence, Sized
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from types import ModuleType
from typing import Any
from weakref import WeakValueDictionary, finalize

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.leaves import with_leaves
from fedgen.clients.sharded_tables import form_of
from fedgen.machine.device import HOST
from fedgen.server.pools.on_ray.ray_cluster import OnGpu, on_own_host

Ref = Any
"""A Ray handle of an object or an actor."""

INLINE_BYTES = 1 << 16
"""Smaller tensors travel inside each call."""

PIECE_BYTES = 1 << 18
"""The smallest piece that is worth relaying."""

WAVES = 2
"""The most pieces that one node relays."""

PATCHED = 0.01
"""The fraction of a tensor, such as BatchNorm's statistics, that may differ from the sum and is then sent."""

RELAY_S, SLOW_BYTES_PER_S = 10.0, 1e6
"""A worker waits this long for relayed pieces, plus their time on a slow link; then it asks the coordinator."""


@dataclass(frozen=True)
class Token:
    """A placeholder for a shared tensor."""

    number: int


@dataclass(frozen=True)
class FromAggregate:
    """A tensor given as `base` (if any) plus the concatenated stripes, with `values` written at `places`."""

    base: Token | None
    stripes: Sequence[Ref]
    places: Tensor
    values: Tensor


@dataclass
class Aggregate:
    """The stripes of the last aggregate, the shared tensors to which it may be added, and whether it has been."""

    call: object
    bases: dict[Token, Tensor]
    stripes: dict[int, Ref] = field(default_factory=dict)
    used: bool = False


@dataclass(frozen=True)
class Scattered:
    """A shared tensor: handles of its pieces on the coordinator's node, and of their copies on the relaying nodes."""

    shape: tuple[int, ...]
    patience_s: float
    pieces: Sequence[Ref]
    relayed: Sequence[Ref] = ()
    derived: FromAggregate | None = None


@dataclass(frozen=True)
class SharedInput:
    """The input common to the items of a call: the pickled task and record, its large tensors, and its handles."""

    pickled: bytes
    tensors: Mapping[Token, Scattered]
    handles: Sequence[Ref] = ()


class Broadcasts:
    """The coordinator's side: the shared tensors that are alive."""

    def __init__(self, ray: ModuleType) -> None:
        self._ray = ray
        self._numbers = count()
        self._sent: dict[int, tuple[Token, Scattered]] = {}
        self._tensors = WeakValueDictionary[Token, Tensor]()
        self._aggregate = Aggregate(None, {}, used=True)
        self._unused = 0  # aggregates in a row from which nothing was derived
        self._fetcher = ThreadPoolExecutor(4)

    @property
    def alive(self) -> set[Token]:
        return set(self._tensors)

    def of(self, shared: object, relays: Sequence[Ref]) -> tuple[object, dict[Token, Scattered]]:
        """Return the record with tokens for its large tensors, and these tensors. `relays` has one worker per node."""
        tensors = {}

        def to_token(tensor: Tensor) -> Tensor | Token:
            if tensor.nbytes < INLINE_BYTES:
                return tensor
            if id(tensor) not in self._sent:
                self._sent[id(tensor)] = Token(next(self._numbers)), self._scatter(tensor, relays)
                finalize(tensor, self._sent.pop, id(tensor), None).atexit = False
            token, tensors[token] = self._sent[id(tensor)]
            self._tensors[token] = tensor
            return token

        return with_leaves(shared, Tensor, to_token), tensors

    def note_stripe(self, call: Sized, number: int, stripe: Ref, workers: Collection[Ref]) -> None:
        """Record that an item has left a stripe of an aggregate on its node. `workers` has one worker per node."""
        if call is not self._aggregate.call:
            self._unused = 0 if self._aggregate.used else self._unused + 1
            self._aggregate.bases.clear()  # else each would stay alive as a base of the next
            self._aggregate = Aggregate(call, {token: row for token, row in self._tensors.items() if row.dim() == 1})
        self._aggregate.stripes[number] = stripe
        self._fetcher.submit(self._ray.wait, [stripe], timeout=RELAY_S)
        if len(self._aggregate.stripes) == len(call) and len(workers) > 1 and self._unused < 2:
            stripes = list(self._aggregate.stripes.values())
            for first, worker in enumerate(workers):  # each begins at another node
                worker.prefetch.remote(stripes[first:] + stripes[:first])

    def _derive(self, tensor: Tensor) -> FromAggregate | None:
        """Return how the workers can compute the tensor from the last aggregate, or None if they cannot."""
        handles = [stripe for _, stripe in sorted(self._aggregate.stripes.items())]
        if not handles or tensor.dim() != 1 or tensor.dtype != torch.float32 or tensor.device != HOST:
            return None
        try:
            stripes: list[Tensor] = self._ray.get(handles, timeout=1.0)
        except self._ray.exceptions.RayError:
            return None
        if sum(map(len, stripes)) != len(tensor) or stripes[0].dtype != tensor.dtype:
            return None
        bases = {token: base for token, base in self._aggregate.bases.items() if form_of(base) == form_of(tensor)}
        for token in [*sorted(bases, key=lambda token: -token.number), None]:
            differing = _add_stripes(None if token is None else bases[token], stripes).view(torch.int32)
            differing.bitwise_xor_(tensor.view(torch.int32))
            if np.count_nonzero(differing.numpy()) <= PATCHED * len(tensor):
                self._aggregate.used |= token is not None
                places = torch.from_numpy(np.flatnonzero(differing.numpy()))
                return FromAggregate(token, handles, places, tensor[places])
        return None

    def _scatter(self, tensor: Tensor, relays: Sequence[Ref]) -> Scattered:
        patience_s = RELAY_S + tensor.nbytes / SLOW_BYTES_PER_S
        pieces = min(tensor.nbytes // PIECE_BYTES, WAVES * len(relays))
        if (derived := self._derive(tensor)) or len(relays) < 2 or pieces < 2:
            return Scattered(tuple(tensor.shape), patience_s, [self._ray.put(tensor)], derived=derived)
        stored: list[Ref] = []
        relayed: list[Ref] = []
        for number, piece in enumerate(tensor.reshape(-1).tensor_split(pieces)):
            stored.append(self._ray.put(piece))
            relayed.append(relays[number % len(relays)].relay.remote(stored[-1:]))
        for node, worker in enumerate(relays):
            worker.prefetch.remote([piece for number, piece in enumerate(relayed) if number % len(relays) != node])
        return Scattered(tuple(tensor.shape), patience_s, stored, relayed)

    def clear(self) -> None:
        self._sent.clear()
        self._aggregate = Aggregate(None, {})
        self._fetcher.shutdown(wait=False, cancel_futures=True)


class BroadcastReceiver:
    """The worker's side: the shared tensors that were announced to it, each fetched when a task first needs it."""

    def __init__(self) -> None:
        self._shared: dict[Token, Scattered | Tensor] = {}
        self._shared_bytes = 0

    def share(self, tensors: Mapping[Token, Scattered], alive: Collection[Token]) -> None:
        """Note new tensors, and free those that the coordinator no longer has."""
        self._shared = {token: tensor for token, tensor in self._shared.items() if token in alive} | dict(tensors)

    def relay(self, handles: Sequence[Ref]) -> Any:
        """Copy a piece to this node. Its handle is in a list, so that Ray fetches the pieces in order."""
        import ray

        return ray.get(handles[0])

    def shared(self, token: Token) -> Tensor:
        tensor = self._shared[token]
        if isinstance(tensor, Scattered):
            tensor = self._shared[token] = self._assemble(tensor)
            self._shared_bytes += (tensor.array if isinstance(tensor, OnGpu) else tensor).nbytes
        return tensor

    def take_shared_bytes(self) -> int:
        """Return the size of the shared tensors that have arrived since the last call."""
        size_bytes, self._shared_bytes = self._shared_bytes, 0
        return size_bytes

    def _assemble(self, scattered: Scattered) -> Tensor:
        """Build the tensor from other nodes' data, or fetch it from the coordinator if that fails."""
        import ray

        derived = scattered.derived
        base = self._shared.get(derived.base) if derived and derived.base else None
        with suppress(ray.exceptions.RayError):
            if derived and not isinstance(base, Scattered) and (base is None) == (derived.base is None):
                tensor = _add_stripes(base, ray.get(list(derived.stripes), timeout=scattered.patience_s))
                return tensor.index_copy_(0, derived.places, derived.values)
            if scattered.relayed:
                return torch.cat(ray.get(list(scattered.relayed), timeout=scattered.patience_s)).view(scattered.shape)
        pieces: list[Tensor] = ray.get(list(scattered.pieces))
        return pieces[0] if len(pieces) == 1 else torch.cat(pieces).view(scattered.shape)


def _add_stripes(base: Tensor | None, stripes: Sequence[Tensor]) -> Tensor:
    """Add the stripes to `base` on the host, where a float32 addition gives the same bits on every machine."""
    row = torch.cat([on_own_host(stripe) for stripe in stripes])
    return row if base is None else row.add_(base)
