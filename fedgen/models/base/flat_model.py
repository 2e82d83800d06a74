"""Builds the torch module of a model, and maps flat rows to its tensors."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property

import torch
from torch import Tensor, nn
from torch.func import functional_call

from fedgen.basics.scaling import Scalings
from fedgen.contracts.outputs import OutputForm
from fedgen.custom.bugs import suppress_unless_bug
from fedgen.data.language.chat_format import Generate
from fedgen.machine.device import HOST, ModelTooLarge
from fedgen.machine.host_copies import readable, with_host_copy
from fedgen.machine.random_generator import isolated_rng, seed_rng
from fedgen.models.activation_checkpointing import checkpoint_blocks
from fedgen.models.base.length_groups import RowEnds
from fedgen.models.changing_buffers import BATCH_COUNTER, RowForm, StatePolicy
from fedgen.models.frozen_cache import FrozenLayers
from fedgen.models.functional import (
    singular_vectors,
)
from fedgen.models.generation import at_scored_tokens
from fedgen.models.hub.task_modules import LanguageModel
from fedgen.models.inspection.last_layer import FindLastLayer, made_last
from fedgen.models.objectives import Call
from fedgen.models.placing import compute_in_half, keep_weights_in_place, place
from fedgen.models.shared_weights import SharedWeights
from fedgen.models.tensor_kinds import (
    list_module_tensors,
    list_statistics,
    list_trained_parameters,
    pair_variances_with_means,
    scale_free_names,
    tensor_of,
)
from fedgen.models.weightless_copies import copy_module
from fedgen.parameters import Layout, Tensors

PerSample = Callable[[Tensor, Tensor], Tensor]


@dataclass(frozen=True)
class AnswerScoring:
    """The sample weights and the metrics (generate, x, y) -> [s] of a model for prompts with answers."""

    weigh: Callable[[Tensor], Tensor] | None
    generated: Mapping[str, Callable[[Generate, Tensor, Tensor], Tensor]]


@dataclass(frozen=True)
class GradientReach:
    """The names of trained parameters that get no gradient, and of tensors outside the model that get one."""

    unused: tuple[str, ...] = ()
    outside: tuple[str, ...] = ()


@dataclass(frozen=True, eq=False)
class FlatModel:
    """The fields of a `Model`, its modules and its rows. `make` builds a module from torch's generator.

    Attributes:
        seed: The seed of replica 0, whose constants all clients have. Modules are initialised on the host.
        policy: Which of the tensors that change without a gradient are aggregated.
        client_buffers: The names of buffers and frozen parameters that training changes, and that stay with the client.
        changing_attribute: A plain attribute that training changes, so that each client needs its own module.
        changes_only_weights: Whether training changes only parameters, statistics and the counters of BatchNorm.
        ignores_padding: Whether texts may pass through the module, and its loss, in groups of similar length.
        row_ends: Cuts the batches of `training.fit` and `training.compute_loss`, for a model of transformers.
        copies_inputs: Whether the module, the loss or a metric is custom code, which may change its arguments in place.
        has_gradients: Whether the method differentiates the model. If not, neither do the trials.
        reach: Which parameters the gradient of the loss reached in a trial.
        checkpoints: Whether modules checkpoint their activations.
        form: What the outputs mean, if a trial has found that out. `loss` and `metrics` are adapted to it.
        given_targets: Converts targets y[b, ...] back to the user's labels, if `training.fit` needs that.
        shared_weights: The source of the modules, if `make` loads a custom model of transformers or peft.
        scaling: The scaling that the model carries; see `model_scaling.py`.
        has_scaled_samples: Whether its samples have had the scaling of the inputs applied.
    """

    make: Callable[[], nn.Module]
    loss: PerSample
    metrics: Mapping[str, PerSample]
    channels_last: bool = False
    xavier: bool = False
    seed: int = 0
    client_buffers: tuple[str, ...] = ()
    changing_attribute: str = ""
    changes_only_weights: bool = False
    smallest_batch: int = 1
    device: torch.device = HOST
    find_last_layer: FindLastLayer = made_last
    frozen: FrozenLayers = field(default_factory=FrozenLayers)
    frozen_dtype: torch.dtype = torch.float32
    checkpoints: bool = False
    answers: AnswerScoring | None = None
    form: OutputForm | None = None
    given_targets: Callable[[Tensor], Tensor] | None = None
    policy: StatePolicy = field(default_factory=StatePolicy)
    ignores_padding: bool = False
    row_ends: RowEnds | None = None
    copies_inputs: bool = False
    reach: GradientReach = field(default_factory=GradientReach)
    has_gradients: bool = True
    shared_weights: SharedWeights | None = None
    scaling: Scalings = field(default_factory=Scalings)
    has_scaled_samples: bool = False

    @cached_property
    def skeleton(self) -> nn.Module:
        """A module for questions about structure, such as types and shapes. Its weights may be missing."""
        return self.module

    @cached_property
    def module(self) -> nn.Module:
        """The one module whose code runs; its own parameters are never trained."""
        return self.fresh()

    def fresh(self) -> nn.Module:
        """A new module, initialised as replica 0; torch's generator keeps its state."""
        if self.changes_only_weights and "module" in vars(self):
            with suppress_unless_bug():  # not all can be copied
                return copy_module(self.module)
        return self._prepare_module(self._place_module(self._new_module(self.device, self.frozen_dtype)))

    def _new_module(self, device: torch.device, frozen_dtype: torch.dtype) -> nn.Module:
        """Make replica 0. Only shared frozen weights have this device and dtype already."""
        shared = self.shared_weights
        module = None if shared is None else self._copy_of(shared, device, frozen_dtype)
        return self._build(self.seed) if module is None else module

    def _copy_of(self, shared: SharedWeights, device: torch.device, frozen_dtype: torch.dtype) -> nn.Module | None:
        """Copy replica 0, sharing the frozen weights that never change; None if it is unknown which those are."""
        if self.changing_attribute == "*" or self.changing_attribute in dict(shared.original.named_parameters()):
            return None
        try:
            return shared.copy(device, frozen_dtype, {*self.client_buffers, *self.policy.aggregated})
        except torch.OutOfMemoryError as error:
            raise _too_large(shared.original) from error

    def module_at(self, row: Tensor) -> nn.Module:
        """Return a new module with the tensors of row[d]."""
        return self.load_row(self.fresh(), row)

    def load_row(self, module: nn.Module, row: Tensor) -> nn.Module:
        """Copy the tensors of row[d] into a module, and return it."""
        tensors = list_module_tensors(module)
        values = {name: value.to(tensors[name].device) for name, value in self.tensors_at(row).items()}
        for name, value in {**values, **singular_vectors(module, values)}.items():
            tensors[name].copy_(value)
        return module

    def _build(self, seed: int, make: Callable[[], nn.Module] | None = None) -> nn.Module:
        with isolated_rng():
            seed_rng(seed)
            return (make or self.make)()

    def _place_module(self, module: nn.Module) -> nn.Module:
        if isinstance(module, nn.Module):  # else the caller says what it is
            keep_weights_in_place(module)
            try:
                if self.frozen_dtype != torch.float32:
                    place(module, self.device, self.frozen_dtype, {})
                if self.device != HOST or torch.cuda.is_initialized():  # the user's function may have moved it
                    module.to(self.device)
            except torch.OutOfMemoryError as error:
                raise _too_large(module) from error
        return module

    def _prepare_module(self, module: nn.Module) -> nn.Module:
        """Equip a module and put it in training mode; transformers builds its models in evaluation mode."""
        if isinstance(module, nn.Module):
            module.train()
            if self.frozen_dtype != torch.float32:
                compute_in_half(module, self.device, self.frozen_dtype)
            self._equip(module)
        return module

    def _equip(self, module: nn.Module) -> None:
        self.frozen.install(module, self.frozen.without_dropout)
        self.frozen.open_disk_cache(module, self.device)
        if self.checkpoints:
            checkpoint_blocks(module, {call.path for call in self.frozen.calls})

    @cached_property
    def parameters(self) -> Layout:
        """The layout of the trained parameters, which are the first columns of a row."""
        return Layout(
            {name: tuple(parameter.shape) for name, parameter in list_trained_parameters(self.skeleton).items()}
        )

    @cached_property
    def layout(self) -> Layout:
        """The layout of a row: trained parameters, then the statistics that the module measures."""
        local = self.policy.local_names(self.skeleton)
        names = [*(name for name in list_statistics(self.skeleton) if name not in local), *self.changed]
        statistics = {name: tuple(tensor_of(self.skeleton, name).shape) for name in names}
        return Layout(
            {**self.parameters.shapes, **statistics},
            scale_free=scale_free_names(self.skeleton),
            running=pair_variances_with_means(statistics),
            statistics=frozenset(statistics),
        )

    @cached_property
    def changed(self) -> dict[str, RowForm]:
        """The buffers and frozen parameters that the `policy` adds to the module's statistics."""
        return {name: RowForm(tensor_of(self.skeleton, name)) for name in self.policy.aggregated_names(self.skeleton)}

    def tensors_at(self, row: Tensor) -> Tensors:
        """Split row[d] into the tensors of the module. Those that are `changed` are copies, the others views."""
        tensors = self.layout.view(row)
        return tensors | {name: form.loaded(tensors[name]) for name, form in self.changed.items()}

    def flatten(self, tensors: Tensors) -> Tensor:
        """Join the tensors of a module to row[d]."""
        return self.layout.flatten(tensors | {name: form.stored(tensors[name]) for name, form in self.changed.items()})

    @cached_property
    def last_layer(self) -> set[str]:
        """The names of the parameters of the head, which is the layer that the module uses last."""
        return self.find_last_layer(self.skeleton)

    @property
    def _scored(self) -> Callable[[Call, Tensor, Tensor], tuple[Tensor, Tensor]]:
        """(forward pass, x, y) -> the outputs and targets that the loss and the metrics get."""
        return _of_answers if self.answers and isinstance(self.skeleton, LanguageModel) else _of_samples

    def copy_if_needed(self, tensor: Tensor) -> Tensor:
        """Return a tensor that the module, the loss or a metric may change in place."""
        return with_host_copy(tensor.clone(), readable(tensor)) if self.copies_inputs else tensor

    @cached_property
    def initial_client_buffers(self) -> Tensors:
        """The initial values in replica 0 of the tensors that stay with the client."""
        return {name: tensor_of(self.module, name).detach().clone() for name in self.client_buffers}

    def row_of(self, module: nn.Module) -> Tensor:
        """Flatten a module's trained parameters and statistics to row[d]."""
        return self.flatten(list_module_tensors(module))

    def forward(self, tensors: Tensors, *inputs: object, x: Tensor | None = None) -> Tensor:
        """Outputs of the module with these tensors; those that are missing are its own, which stay as they are."""
        inputs = inputs if x is None else (x, *inputs)
        inputs = tuple(self.copy_if_needed(each) if isinstance(each, Tensor) else each for each in inputs)
        with self._with_own_buffers(tensors) as tensors:
            return functional_call(self.module, tensors, inputs)  # type: ignore[no-any-return]

    @contextmanager
    def _with_own_buffers(self, tensors: Tensors) -> Iterator[Tensors]:
        """Yield the tensors for a `functional_call` after which the module is as it was."""
        buffers = {name: value.clone() for name, value in self.initial_client_buffers.items()}
        if self.module.training:
            buffers |= {name: self.module.get_buffer(name).clone() for name in self._unlisted_counters}
        elif self.policy.is_checked:  # evaluation must not write to the row
            tensors = {name: value.clone() for name, value in tensors.items()}
        changed = {
            name: form.loaded(tensors[name]) if name in tensors else tensor_of(self.module, name).detach().clone()
            for name, form in self.changed.items()
        }
        shared = self._shared
        try:
            yield {**buffers, **tensors, **changed}
        finally:
            for held, name, tensor in shared:
                held[name] = tensor

    @cached_property
    def _unlisted_counters(self) -> list[str]:
        """BatchNorm's counters, until a trial has listed them in `client_buffers`. Later models share the module."""
        names = (name for name, _ in self.module.named_buffers() if name.endswith(BATCH_COUNTER))
        return [name for name in names if name not in self.client_buffers]

    @cached_property
    def _shared(self) -> list[tuple[dict[str, Tensor | None], str, Tensor | None]]:
        """The tensors of submodules that occur twice, which torch's `functional_call` fails to restore."""
        every = list(self.module.named_modules(remove_duplicate=False))
        twice = {part for _, part in every if sum(part is other for _, other in every) > 1}
        homes = [home for part in twice for home in (part._parameters, part._buffers)]
        return [(home, name, tensor) for home in homes for name, tensor in home.items()]

    def arrange(self, x: Tensor) -> Tensor:
        """x[s, ...] in the memory format that the module computes with; the same numbers."""
        return x.to(memory_format=torch.channels_last) if self.channels_last else x

    def check_per_sample(self, what: str) -> None:
        """Raise FedgenError if the model gives no outputs for each sample, which `what` needs."""


def _too_large(module: nn.Module) -> ModelTooLarge:
    return ModelTooLarge(needed_bytes=sum(tensor.nbytes for tensor in (*module.parameters(), *module.buffers())))


def _of_samples(call: Call, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
    return call(x), y


def _of_answers(call: Call, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
    is_vectorised = torch._C._functorch.is_functorch_wrapped_tensor(y)  # then no shape may depend on values
    return (call(x), y) if is_vectorised else at_scored_tokens(call, x, y)
