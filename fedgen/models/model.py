"""A model as functions of flat rows: one torch module, any number of parameter sets."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call

from fedgen.lazy import lazy_property
from fedgen.machine.device import HOST
from fedgen.machine.generator import evaluating, own_generator, seed_generator
from fedgen.models.frozen import Frozen
from fedgen.models.functional import Places, derived, outputs_of_many, takes
from fedgen.models.goals import Goal, PlaysInTurns, goals_of
from fedgen.models.last_layer import FindLastLayer, made_last
from fedgen.models.low_rank import copied, merged
from fedgen.parameters import Layout, Tensors
from fedgen.streams import Streams

PerSample = Callable[[Tensor, Tensor], Tensor]


@dataclass(frozen=True, eq=False)
class Model:
    """What training engines and evaluation see of a network.

    make() -> a fresh module, initialised from torch's generator; loss and metrics: see `Measure`;
    channels_last: images reach the module in torch's memory format of that name.  xavier: first parameters are
    drawn by Xavier's law instead.  seed: from which replica 0 is initialised; all clients have its constants.  kept:
    names of the constants that training changes, which stay with the client.  remembers: an attribute that is
    no buffer and that training changes, so that each client trains a module of its own.  settled: training changes
    nothing of the module but parameters and statistics.  smallest_batch: fewest samples of a step.  device: of rows and
    samples; modules are initialised on the host, the same for any device.  frozen: what modules keep of samples.
    """

    make: Callable[[], nn.Module]
    loss: PerSample
    metrics: Mapping[str, PerSample]
    channels_last: bool = False
    xavier: bool = False
    seed: int = 0
    kept: tuple[str, ...] = ()
    remembers: str = ""
    settled: bool = False
    smallest_batch: int = 1
    device: torch.device = HOST
    find_last_layer: FindLastLayer = made_last
    frozen: Frozen = field(default_factory=Frozen)

    @lazy_property
    def module(self) -> nn.Module:
        """The one module whose code runs; its own parameters are never trained."""
        return self.fresh()

    @lazy_property
    def scratch(self) -> nn.Module:
        """A second module, whose parameters the sequential engine makes views of the row it trains."""
        return self.fresh()

    @lazy_property
    def places(self) -> Places:
        """Where `scratch` holds its tensors."""
        return Places.of(self.scratch)

    def but(self, **fields: Any) -> Model:
        """The model with other fields, and with the same module where that is as it began: large ones take seconds to
        initialise."""
        other = replace(self, **fields)
        if other.settled and other.device == self.device and "module" in vars(self):
            vars(other)["module"] = self.module
        return other

    def fresh(self) -> nn.Module:
        """A new module, initialised as replica 0; torch's generator keeps its state."""
        if self.settled and "module" in vars(self):
            with suppress(Exception):  # not all can be copied
                return copied(self.module)
        with own_generator():
            seed_generator(self.seed)
            return self._placed(self.make())

    def _placed(self, module: nn.Module) -> nn.Module:
        return module if self.device == HOST else module.to(self.device)

    @lazy_property
    def parameters(self) -> Layout:
        """Of what gradients train: the first columns of a row."""
        return Layout({name: tuple(parameter.shape) for name, parameter in trained_of(self.module).items()})

    @lazy_property
    def layout(self) -> Layout:
        """Of a row: trained parameters, then the statistics that the module measures."""
        statistics = {name: tuple(buffer.shape) for name, buffer in measured_by(self.module).items()}
        return Layout(
            {**self.parameters.shapes, **statistics},
            scale_free=scale_free(self.module),
            running=running_statistics(statistics),
            statistics=frozenset(statistics),
        )

    @lazy_property
    def last_layer(self) -> set[str]:
        """Names of the parameters of the layer whose output the module returns."""
        return self.find_last_layer(self.module)

    @lazy_property
    def goals(self) -> tuple[Goal, ...]:
        """What a step of training minimises, one optimiser step each: the loss, or the turns of the module."""
        if isinstance(self.module, PlaysInTurns):
            return goals_of(self.module, self.parameters)
        loss = self.loss  # self would keep a model that is replaced, and its module, until garbage collection
        return (Goal("", slice(0, self.parameters.size), lambda call, x, y, drawn: loss(call(x), y)),)

    @lazy_property
    def first_kept(self) -> Tensors:
        """{name: tensor}: what replica 0 begins with of the constants that training changes."""
        return {name: self.module.get_buffer(name).clone() for name in self.kept}

    def initial(self, streams: Streams, replica: int) -> Tensor:
        """row[d] as torch, or Xavier's law, initialises the module, from a seed of this experiment and replica."""
        if self.settled and not self.xavier and streams.seed_for("initial_model", replica) == self.seed:
            return self.row_of(self.module)
        with own_generator():
            seed_generator(streams.seed_for("initial_model", replica))
            module = self.make()
            if self.xavier:
                draw_xavier(module)
            return self.row_of(self._placed(module))

    def row_of(self, module: nn.Module) -> Tensor:
        """row[d] of what a module holds."""
        return self.layout.flatten(travelling(module))

    def state_dict(self, row: Tensor) -> Tensors:
        """What `state_dict()` of the module holds with the tensors of row[d], so that `load_state_dict` takes it."""
        module = self.fresh()
        values = self.layout.view(row)
        vectors = derived(module, values)
        tensors = {**travelling(module), **{name: module.get_buffer(name) for name in vectors}}
        for name, value in {**values, **vectors}.items():
            tensors[name].copy_(value)
        return {name: value for name, value in merged(module).state_dict().items() if isinstance(value, Tensor)}

    def forward(self, tensors: Tensors, *inputs: object) -> Tensor:
        """Outputs of the module with these tensors; those that are missing are its own, which stay as they are."""
        kept = {name: value.clone() for name, value in self.first_kept.items()}
        shared = self._shared
        try:
            return functional_call(self.module, {**kept, **tensors}, inputs)  # type: ignore[no-any-return]
        finally:
            for held, name, tensor in shared:
                held[name] = tensor

    @lazy_property
    def _shared(self) -> list[tuple[dict[str, Tensor | None], str, Tensor | None]]:
        """Where a module that stands at two places holds its tensors: torch's functional_call leaves others there."""
        every = list(self.module.named_modules(remove_duplicate=False))
        twice = {part for _, part in every if sum(part is other for _, other in every) > 1}
        homes = [home for part in twice for home in (part._parameters, part._buffers)]
        return [(home, name, tensor) for home in homes for name, tensor in home.items()]

    def arranged(self, x: Tensor) -> Tensor:
        """x[s, ...] in the memory format that the module computes with; the same numbers."""
        return x.to(memory_format=torch.channels_last) if self.channels_last else x

    @property
    def measures(self) -> dict[str, PerSample]:
        """Metrics and loss by name."""
        return {**self.metrics, "loss": self.loss}

    def evaluate(self, rows: Tensor, x: Tensor, y: Tensor) -> Tensors:
        """What metrics and loss say of every sample x[s, ...], y[s] with rows[..., d]: {name: float64[..., s, ...]}."""
        model = replace(self) if self.remembers else self  # with a module that remembers nothing yet
        with torch.no_grad(), own_generator(), evaluating(model.module):
            x = self.arranged(x)
            by_model = [
                {name: measure(outputs, y).double() for name, measure in self.measures.items()}
                for outputs in model._outputs(rows.reshape(-1, self.layout.size), x)
            ]
        stacked = {name: torch.stack([values[name] for values in by_model]) for name in by_model[0]}
        return {name: values.reshape(*rows.shape[:-1], *values.shape[1:]) for name, values in stacked.items()}

    def _outputs(self, rows: Tensor, x: Tensor) -> Iterator[Tensor]:
        """Of the models rows[n, d], with torch's generator as it is to be when their outputs are measured."""
        if len(rows) > 1 and takes(self.module, self.layout, x):
            for outputs in outputs_of_many(self.module, self.layout, rows, x):
                seed_generator(self.seed)
                yield outputs
            return
        for row in rows:
            tensors = self.layout.view(row)
            vectors = derived(self.module, tensors)
            forward = partial(self.forward, {**tensors, **vectors})
            together = self._together(forward, x)
            seed_generator(self.seed)  # for a module that draws in evaluation too
            yield torch.cat([forward(part) for part in x.split(together)])

    def _together(self, forward: Callable[[Tensor], Tensor], x: Tensor) -> int:
        """Samples of x[s, ...] that are evaluated at once: all, but for texts, and for images of which the module says
        the same in any company."""
        if not x.is_floating_point() and x.dim() > 1:
            return max(1, TOKENS // x.shape[1])
        images = max(IMAGES_LEAST, PIXELS // max(1, x[:1].numel()))
        if x.dim() < 4 or x.device != HOST or self.remembers or len(x) <= 2 * images:
            return len(x)
        beside_one, beside_other = (forward(x[[0, other]])[0] for other in (1, -1))
        return images if torch.equal(beside_one, beside_other) else len(x)


TOKENS = 4096
"""Tokens that a model reads at once in evaluation: those of more samples leave the cache, and fill gigabytes."""

PIXELS = 1 << 17
"""The same for the numbers of images."""

IMAGES_LEAST = 32
"""With fewer at once, reading the weights takes longer than using them."""


def draw_xavier(module: nn.Module) -> None:
    """Every weight uniform in +- sqrt(6 / (fan_in + fan_out)), every bias 0; a norm's own weights stay as they are.

    Source: X. Glorot, Y. Bengio, Understanding the difficulty of training deep feedforward networks, 2010, equation 16.
    """
    for name, parameter in module.named_parameters():
        if parameter.dim() > 1:
            nn.init.xavier_uniform_(parameter)
        elif name.endswith("bias"):
            nn.init.zeros_(parameter)


NORMS = (nn.modules.batchnorm._NormBase, nn.LayerNorm, nn.GroupNorm, nn.RMSNorm)


def norms_of(module: nn.Module) -> set[str]:
    """Names of the parameters of norm layers."""
    norms = {path: part for path, part in module.named_modules() if isinstance(part, NORMS)}
    return {f"{path}.{name}" for path, part in norms.items() for name, _ in part.named_parameters()}


def scale_free(module: nn.Module) -> frozenset[str]:
    """Names of the parameters of layers that a normalisation follows at once: in a sequence, or as the module itself
    says with an attribute `scale_free`."""
    named = {*getattr(module, "scale_free", ())}
    for path, sequence in module.named_modules():
        if isinstance(sequence, nn.Sequential):
            for (name, layer), (_, after) in pairwise(sequence.named_children()):
                if isinstance(after, NORMS):
                    named |= {".".join(filter(None, (path, name, each))) for each, _ in layer.named_parameters()}
    return frozenset(named)


def running_statistics(names: Collection[str]) -> dict[str, str]:
    """Name of a running variance -> name of the running mean beside it, among the names of a row's statistics."""
    variances = [name for name in names if name.rpartition(".")[2] == "running_var"]
    pairs = {name: name.removesuffix("running_var") + "running_mean" for name in variances}
    return {variance: mean for variance, mean in pairs.items() if mean in names}


def trained_of(module: nn.Module) -> Tensors:
    """The parameters that gradients train, by name; a tensor that is used twice has one name."""
    return {name: each.detach() for name, each in module.named_parameters() if each.requires_grad}


def measured_by(module: nn.Module) -> Tensors:
    """The statistics that a module measures of its inputs, by name: floating-point buffers called running_..., and
    those that a part of it lists in an attribute `statistics`."""
    named = set()
    for path, part in module.named_modules():
        own = [name for name in part._buffers if name.startswith("running_")]
        named |= {".".join(filter(None, (path, name))) for name in (*own, *getattr(part, "statistics", ()))}
    buffers = {name: buffer for name, buffer in module.named_buffers() if name in named}
    return {name: buffer for name, buffer in buffers.items() if buffer.is_floating_point()}


def travelling(module: nn.Module) -> Tensors:
    """What a row holds of a module, by name: its trained parameters and its statistics."""
    return {**trained_of(module), **measured_by(module)}
