"""Caches the outputs of frozen layers per sample.

Outputs of up to 64 kB per sample are kept for later runs. A Hugging Face model is cached only if these layers have a
tenth of its weights besides the embeddings, and never with the data set `chat` or in 4 bits. From a billion parameters
upwards, a GPU run caches no layers, and otherwise only if they have half of the weights.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from hashlib import blake2b
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._pytree import TreeSpec, tree_flatten, tree_unflatten

from fedgen.custom.origin import is_user_code
from fedgen.machine.device import HOST, constant, gpu_model, to_without_waiting
from fedgen.machine.fast_layers import fast_layers
from fedgen.machine.host_copies import readable
from fedgen.machine.products import kernel_name, with_one_kernel_per_weight
from fedgen.machine.random_generator import evaluating, isolated_rng
from fedgen.models.sample_cache import FOR_LATER, Key, SampleCache, TensorForm, hollow, is_solid, key_of, keys_of
from fedgen.parameters import canonical

TOGETHER, FEWEST_TOGETHER = 16, 4
"""Samples of one length that are computed at a time, which takes half the time of one after another."""

CACHE_VERSION = 3
"""Part of the names of the files on disk. It changes with the way in which outputs are computed."""

BATCHES = 64
"""The number of whole batches that are cached, because full-batch clients repeat theirs."""


UNCACHED = "forward_without_cache"
"""The method of a module with cached layers that was its `forward`."""

TENSOR = object()
"""Stands for each tensor in what a call gives."""


class LayerCall(NamedTuple):
    """The call of a layer in a forward pass, after so many `earlier` ones."""

    path: str
    earlier: int


Compute = Callable[[], Any]
Handler = Callable[[LayerCall, Compute, object], Any]
"""(call, what computes it, its inputs) -> what it gives."""


class DiskCacheLocation(NamedTuple):
    """The location of outputs for later runs: the data directory, two samples x[2, ...], and `training.precision`."""

    folder: Path
    x: Tensor
    precision: str


@dataclass(eq=False)
class FrozenLayers:
    """The layers of a model before any trained parameter, with their cached outputs, shared by all module copies.

    Samples are keyed by content, so poisoned or augmented ones are new. Their outputs have the same bits in every
    batch: they are computed alone, or with others of their length as long as that changes nothing.

    `calls` maps the cached calls, in order, to whether other code reads their output. If training `draws` random
    numbers in them, only evaluation uses the cache. `size_bytes` is per sample. With `without_dropout`, the layers stay
    in evaluation mode, as the `uncached` ones always do.
    """

    calls: dict[LayerCall, bool] = field(default_factory=dict)
    draws: bool = False
    size_bytes: int = 0
    without_dropout: bool = False
    weights_digest: bytes = b""
    disk_cache: DiskCacheLocation | None = None
    uncached: tuple[str, ...] = ()
    _together: bool = True
    _is_open: bool = False
    cache: SampleCache = field(default_factory=SampleCache)
    _specs: dict[LayerCall, tuple[TreeSpec, list[Any]]] = field(default_factory=dict)
    _batches: dict[Key, list[Tensor]] = field(default_factory=dict)
    _supplied: list[Tensor] = field(default_factory=list)
    _handler: Handler | None = None
    _counts: dict[str, int] = field(default_factory=dict)

    @property
    def in_training(self) -> bool:
        """Whether training needs these layers once for each sample."""
        return bool(self.calls) and not self.draws

    def with_empty_cache(self) -> FrozenLayers:
        """Return a copy with an empty cache, for another device or process."""
        return replace(self, _is_open=False, cache=SampleCache(), _specs={}, _batches={}, _counts={})

    def without_cache(self) -> FrozenLayers:
        """Return a copy with the same dropout that computes the layers in every pass."""
        return FrozenLayers(
            uncached=(*self.uncached, *dict.fromkeys(call.path for call in self.calls if self.without_dropout))
        )

    def install(self, module: nn.Module, without_dropout: bool = False) -> None:
        """Make a module cache the outputs of its frozen layers. `without_dropout` turns their dropout off."""
        for path in self.uncached:
            override_members(module.get_submodule(path).eval(), {"train": stay_in_evaluation})
        if self.calls:
            self.watch(module, {call.path for call in self.calls}, without_dropout)
            override_members(module, {"forward": _whole(self, type(module).forward), UNCACHED: type(module).forward})

    def watch(self, module: nn.Module, paths: Collection[str], without_dropout: bool = False) -> None:
        """Notify the handler of every call of these layers."""
        for path in paths:
            part = module.get_submodule(path)
            members: dict[str, object] = {"forward": _part(self, path, type(part).forward)}
            if without_dropout:
                members["train"] = stay_in_evaluation
                part.eval()
            override_members(part, members)

    @contextmanager
    def with_handler(self, handler: Handler) -> Iterator[None]:
        """Route the calls of frozen layers to a handler during the block."""
        self._handler = handler
        self._counts = {}
        try:
            yield
        finally:
            self._handler = None

    def answer(self, path: str, compute: Compute, inputs: object) -> Any:
        """Return a layer's output from the handler. Layers inside it are computed normally."""
        if (handler := self._handler) is None:
            return compute()
        call = LayerCall(path, self._counts.get(path, 0))
        self._counts[path] = call.earlier + 1
        self._handler = None
        try:
            return handler(call, compute, inputs)
        finally:
            self._handler = handler

    def is_used_by(self, module: nn.Module) -> bool:
        """Return whether a module takes outputs from the cache in its present mode."""
        return bool(self.calls) and not (module.training and self.draws)

    def look_up(self, module: nn.Module, x: Tensor) -> list[Tensor]:
        """Return what `module(x)` will take from the cache; nothing if custom code may change x on its way there."""
        has_hooks = module._forward_pre_hooks or nn.modules.module._global_forward_pre_hooks
        if not self.is_used_by(module) or has_hooks or is_user_code(type(module).__call__.__code__.co_filename):
            return []
        return self._join_outputs(module, getattr(module, UNCACHED), x)

    @contextmanager
    def supplying(self, outputs: list[Tensor]) -> Iterator[None]:
        """Let the pass in the block use what `look_up` has returned, so that it reads no values of its inputs."""
        self._supplied = outputs
        try:
            yield
        finally:
            self._supplied = []

    def _join_outputs(self, module: nn.Module, forward: Callable[[Tensor], Any], x: Tensor) -> list[Tensor]:
        """Return the calls' outputs for the batch x[b, ...]. Those that are not `hollow` are on its device."""
        key = key_of(x)
        joined = self._batches.get(key)
        if joined is None:
            made = map(_pad_concat, zip(*self._get_outputs(module, forward, x), strict=True))
            joined = [to_without_waiting(each, x.device) if is_solid(each) else each for each in made]
            if self.size_bytes <= FOR_LATER:
                self._batches[key] = joined
                if len(self._batches) > BATCHES:
                    del self._batches[next(iter(self._batches))]
        return joined

    def outputs(self, module: nn.Module, forward: Callable[[Tensor], Any], x: Tensor) -> Any:
        """Run the module on x[b, ...], using the cache."""
        joined = self._supplied or self._join_outputs(module, forward, x)
        ahead = iter(self.calls)
        # The module may change them, and so gets copies.
        tensors = (each.clone() if is_solid(each) else _hollow_on(x.device, each) for each in joined)

        def from_cache(call: LayerCall, compute: Compute, inputs: object) -> Any:
            if call not in self.calls:
                return compute()
            assert call == next(ahead), "a forward pass calls its frozen layers in another order"
            spec, leaves = self._specs[call]
            return tree_unflatten([next(tensors) if leaf is TENSOR else leaf for leaf in leaves], spec)

        with self.with_handler(from_cache):
            return forward(x)

    def open_disk_cache(self, module: nn.Module, device: torch.device) -> None:
        """`keep_for_later` at `disk_cache`, unless that has happened."""
        if self.disk_cache is not None and not self._is_open:
            self.keep_for_later(module, self.disk_cache.x.to(device), self.disk_cache.folder, self.disk_cache.precision)

    def keep_for_later(self, module: nn.Module, x: Tensor, folder: Path, precision: str = "float32") -> None:
        """Store small outputs on disk for later runs.

        The file's name hashes the layers' weights, device, precision, kernel, grouping and outputs for x[s, ...], so
        other versions, processors or prompts get another file.
        """
        if not self.calls or self.size_bytes > FOR_LATER:
            return
        self._is_open = True
        if not self.weights_digest:
            layers = [module.get_submodule(path) for path in dict.fromkeys(call.path for call in self.calls)]
            weights = (tensor for layer in layers for tensor in (*layer.parameters(), *layer.buffers()))
            self.weights_digest = _digest(repr([*self.calls.items()]), weights)
        with torch.no_grad(), isolated_rng(), evaluating(module):
            module(x)
            cached = [self.cache.get(key) or () for key in keys_of(x)]
        arithmetic = x.device.type, gpu_model(x.device.type), precision, kernel_name(), TOGETHER
        origin = repr((self.weights_digest, *arithmetic))
        name = _digest(origin, (tensor for tensors in cached for tensor in tensors if is_solid(tensor))).hex()
        self.cache.for_later(folder / "frozen" / f"v{CACHE_VERSION}-{name}.sqlite")

    def _compute_calls(self, module: nn.Module, forward: Callable[[Tensor], Any], x: Tensor) -> list[list[Tensor]]:
        """Compute the calls' outputs for each of x[b, ...]. Tensors that no other code reads are `hollow`."""
        tensors: list[tuple[bool, Tensor]] = []

        def record(call: LayerCall, compute: Compute, inputs: object) -> Any:
            outputs = compute()
            if call in self.calls:
                leaves, spec = tree_flatten(outputs)
                self._specs[call] = spec, [TENSOR if isinstance(leaf, Tensor) else leaf for leaf in leaves]
                is_read = self.calls[call]  # such a tensor is copied now, as later code may change it in place
                tensors.extend((is_read, each.to("cpu", copy=is_read)) for each in leaves if isinstance(each, Tensor))
            return outputs

        with (
            torch.no_grad(),
            isolated_rng(),
            evaluating(module),
            fast_layers(module),  # the cache must hold the bits of one kernel, whoever fills it
            with_one_kernel_per_weight(),
            self.with_handler(record),
        ):
            forward(canonical(x))  # as rows of a batch they lie anywhere
        return [  # contiguous, as they come from the cache: the layout decides the bits of what follows
            [
                each[place : place + 1].clone(memory_format=torch.contiguous_format)
                if read
                else hollow(TensorForm(False, each.dtype, each[:1].shape))
                for read, each in tensors
            ]
            for place in range(len(x))
        ]

    def _compute_batch(self, module: nn.Module, forward: Callable[[Tensor], Any], x: Tensor) -> Iterator[list[Tensor]]:
        """Compute the outputs in one batch if the last sample has the same bits as alone, else one by one."""
        if len(x) >= FEWEST_TOGETHER and self._together:
            of_all = self._compute_calls(module, forward, x)
            (alone,) = self._compute_calls(module, forward, x[-1:])
            pairs = zip(of_all[-1], alone, strict=True)
            self._together = all(torch.equal(*pair) for pair in pairs if is_solid(pair[0]))
            if self._together:
                yield from of_all
                return
        for sample in x.split(1):
            yield from self._compute_calls(module, forward, sample)

    def _get_outputs(self, module: nn.Module, forward: Callable[[Tensor], Any], x: Tensor) -> list[list[Tensor]]:
        """Return the outputs for each sample, computing only those that are not cached."""
        samples = x.split(1)
        keys = keys_of(x)
        by_sample = {key: self.cache.get(key) for key in dict.fromkeys(keys)}
        missing = [keys.index(key) for key, tensors in by_sample.items() if tensors is None]
        for places in _alike_in_length(x, missing):
            some = x[places] if x.is_cpu else torch.cat([samples[place] for place in places])
            for place, tensors in zip(places, self._compute_batch(module, forward, some), strict=True):
                by_sample[keys[place]] = tensors
                self.cache.keep(keys[place], tensors)
        return [by_sample[key] or [] for key in keys]


def stay_in_evaluation(part: nn.Module, mode: bool = True) -> nn.Module:
    """The `train` method of a part that never leaves evaluation mode."""
    return nn.Module.train(part, False)


def _digest(text: str, tensors: Iterable[Tensor]) -> bytes:
    digest = blake2b(text.encode(), digest_size=16)
    for tensor in tensors:
        digest.update(tensor.detach().cpu().contiguous().flatten().view(torch.uint8).numpy().data)
    return digest.digest()


def _alike_in_length(x: Tensor, places: Sequence[int]) -> Iterator[list[int]]:
    """Group the places of rows x[b, ...] that end in equally long padding, as texts of one length do."""
    rows = readable(x).cpu()[[*places]].flatten(1)
    ends = (rows != rows[:, -1:]).flip(1).byte().argmax(1).tolist()
    for end in sorted({*ends}):
        alike = [place for place, sample_end in zip(places, ends, strict=True) if sample_end == end]
        yield from (alike[first : first + TOGETHER] for first in range(0, len(alike), TOGETHER))


def _hollow_on(device: torch.device, tensor: Tensor) -> Tensor:
    return tensor if device == HOST else constant((torch.nan,), device, tensor.dtype)[0].expand(tensor.shape)


def _pad_concat(parts: Sequence[Tensor]) -> Tensor:
    """Concatenate the outputs of several samples, padding shorter ones with zeros."""
    rows = sum(len(part) for part in parts)
    shape = (rows, *(max(sizes) for sizes in zip(*(part.shape[1:] for part in parts), strict=True)))
    if not is_solid(parts[0]):
        return parts[0][(0,) * parts[0].dim()].expand(shape)
    if len({part.shape for part in parts}) == 1:
        return torch.cat([*parts])
    whole = parts[0].new_zeros(shape)
    first = 0
    for part in parts:
        whole[(slice(first, first + len(part)), *map(slice, part.shape[1:]))] = part
        first += len(part)
    return whole


def override_members(part: nn.Module, members: dict[str, object]) -> None:
    """Give one module members of its own, in place; copies of it have them too."""
    kind = type(part)
    part.__class__ = type(kind.__name__, (kind,), {"__module__": kind.__module__, **members})


def _part(frozen: FrozenLayers, path: str, forward: Callable[..., Any]) -> Callable[..., Any]:
    def answer_call(part: nn.Module, *inputs: Any, **named: Any) -> Any:
        return frozen.answer(path, partial(forward, part, *inputs, **named), (inputs, named))

    return answer_call


def _whole(frozen: FrozenLayers, forward: Callable[..., Any]) -> Callable[..., Any]:
    def cached_forward(module: nn.Module, *inputs: Any, **named: Any) -> Any:
        (x,) = inputs if len(inputs) == 1 and not named else (None,)
        if not isinstance(x, Tensor) or x.requires_grad or not frozen.is_used_by(module) or _is_vmapped(x):
            return forward(module, *inputs, **named)
        return frozen.outputs(module, partial(forward, module), x)

    return cached_forward


def _is_vmapped(x: Tensor) -> bool:
    """Whether x stands for the samples of many clients, inside of torch.func.vmap."""
    return bool(torch._C._functorch.is_functorch_wrapped_tensor(x))
