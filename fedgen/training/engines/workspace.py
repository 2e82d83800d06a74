"""The module in which the sequential engine trains one client after another.

The module's trained parameters are views of one flat row, so loading a client is a single copy, and an optimiser can
step the row. A custom module may do things that break these views, such as assigning to `parameter.data` or replacing
a buffer. For a module that `is_checked`, the workspace detects this and copies the values back.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from functools import cached_property
from typing import ClassVar
from weakref import WeakSet

import torch
from torch import Tensor, nn

from fedgen.basics.used_settings import CHANGED_ATTRIBUTE, mark_used
from fedgen.machine.device import HOST
from fedgen.models.functional import TensorPlaces
from fedgen.models.inspection.attributes import first_changed_attribute, memory_of
from fedgen.models.model import Model
from fedgen.models.objectives import TrainingObjective
from fedgen.models.tensor_kinds import tensor_of
from fedgen.parameters import Tensors
from fedgen.training.graphs.pass_runner import run_pass
from fedgen.training.graphs.step import GraphStep
from fedgen.training.graphs.step_graphs import StepGraphs
from fedgen.training.passes import Pass

LARGE_EMBEDDING = 1 << 20
"""The size from which an embedding's dense gradient costs more than a sparse one."""

_CHANGED_MODULES = WeakSet[nn.Module]()
"""The modules whose plain attributes, such as counters, a client may have changed. The next client gets a new one."""


class Workspace:
    """A module that clients use one after another.

    Attributes:
        model: The description of the model.
        row: [1, d], the current client's weights.
        module: The module, whose trained parameters are views of `row`.
        parameters: These parameters by name.
        guard: A context that checks, when it ends, that the module's frozen parameters are unchanged.
    """

    replays_passes: ClassVar[bool] = False

    def __init__(self, model: Model, graphs: StepGraphs) -> None:
        self.model = model
        self.graphs = graphs
        self.row = model.working_row[None]
        self._views = model.layout.view(self.row[0])
        self.guard = ExitStack()
        self._use_module(model.scratch, model.places)

    def _use_module(self, module: nn.Module, tensors: TensorPlaces) -> None:
        self.guard.close()
        self._is_guarded = False
        self.module = module
        self._module_tensors = tensors
        self.parameters = {name: tensors.parameters[name] for name in self.model.parameters.shapes}
        for name, parameter in self.parameters.items():
            parameter.data = self._views[name]

    # A client's beginning and end

    def load_client(self, row: Tensor, local_tensors: Tensors) -> None:
        """Load a client's row[d] and the tensors that stay with it, which training changes in place."""
        model = self.model
        # Attributes must not pass from client to client.
        if model.changing_attribute or self.module in _CHANGED_MODULES:
            module = model.fresh()
            self._use_module(module, TensorPlaces.of(module))
        self.clear_gradients()  # which a client that failed may have left
        self.row[0] = row
        # Some changing tensors, such as integer counters, are stored in the row in another form.
        converted = {name: form.loaded(self._views[name]) for name, form in model.changed.items()}
        local_tensors = local_tensors | converted
        buffers = dict(self._module_tensors.buffers())
        constants = {name: model.constant(name) for name in buffers.keys() - local_tensors.keys() - self._views.keys()}
        own_tensors = self._own_tensors(local_tensors, constants)
        for name, buffer in buffers.items():
            buffer.data = own_tensors.pop(name) if name in own_tensors else self._views[name]
        for name, value in own_tensors.items():  # frozen parameters that training changes
            self.module.get_parameter(name).data = value
        self._is_watched = False
        if not self.replays_passes:
            self._watch_module()

    def _own_tensors(self, local_tensors: Tensors, constants: Tensors) -> Tensors:
        """Return the memory, outside the row, of the tensors that the client's passes may change."""
        return {name: value.clone() for name, value in constants.items()} | local_tensors

    def _watch_module(self) -> None:
        """Note what a custom module must not change, before its code first runs for a client. A graph runs none."""
        if self._is_watched or not self.model.policy.is_checked:
            return
        self._is_watched = True
        if not self._is_guarded:
            self._is_guarded = True
            self.guard.enter_context(self.model.guard_frozen("training", self.module))
        if not self.model.changing_attribute:
            self._attributes_before = memory_of(self.module)
            _CHANGED_MODULES.add(self.module)  # until `_check_attributes` shows otherwise

    def _check_attributes(self) -> None:
        """Let the next client use this module, unless the last one has changed an attribute of it."""
        if self._is_watched and not self.model.changing_attribute:
            if attribute := first_changed_attribute(self._attributes_before, memory_of(self.module)):
                mark_used(CHANGED_ATTRIBUTE + attribute)  # the run notes it
            else:
                _CHANGED_MODULES.discard(self.module)

    def finish_client(self) -> Tensor:
        """Return the client's row[d], after checking that it holds everything that training has changed."""
        model = self.model
        self.train_only(self.parameters)
        model.check_views(self.parameters)
        if not model.policy.is_checked:
            return self.row[0]
        if self._is_watched:
            model.check_buffers("training", self.module)
        for name in model.layout.of_statistics.shapes:
            tensor = tensor_of(self.module, name).detach()
            if name in model.changed:
                self._views[name].copy_(model.changed[name].stored(tensor))
            elif tensor.data_ptr() != self._views[name].data_ptr():  # the module has replaced the buffer
                self._views[name].copy_(tensor)
        self._check_attributes()
        return self.row[0]

    # A step

    @contextmanager
    def sparse_embeddings(self) -> Iterator[None]:
        """Let a text model's large embeddings give the gradients of only the rows that a pass has read."""
        is_known = self.model.ignores_padding and self.model.device == HOST
        layers = [layer for layer in self.module.modules() if _may_be_sparse(layer)] if is_known else []
        for layer in layers:
            vars(layer)["sparse"] = True
        try:
            yield
        finally:
            for layer in layers:
                vars(layer)["sparse"] = False

    def train_only(self, names: Collection[str]) -> None:
        for name, parameter in self.parameters.items():
            parameter.requires_grad_(name in names)

    def add_gradient(
        self, objective: TrainingObjective, compute: Callable[..., Tensor], part: Pass, *more: object
    ) -> Tensor:
        """Return the losses of a pass's samples from `compute(part.x, part.y, *more)`, which calls `backward`."""
        if self.model.device == HOST:
            return compute(part.x, part.y, *more)
        too_many = "it trains so many parameters that its kernels keep the GPU busy"
        step = GraphStep(objective.name, self.module, obstacle=too_many)
        (losses,) = run_pass(self.graphs, self.model, step, lambda *inputs: (compute(*inputs),), part, *more)
        return losses[: part.samples]

    def backward(self, loss: Tensor) -> None:
        """Accumulate the gradients of the trained parameters, and of no tensor of the user's."""
        if self.model.reach.outside:  # the loss also depends on tensors outside the module
            loss.backward(inputs=[parameter for parameter in self.parameters.values() if parameter.requires_grad])
        else:
            loss.backward()
        if self.model.policy.is_checked:
            self._restore_views()

    def _restore_views(self) -> None:
        """Copy into the row the values that a pass has assigned to `parameter.data`, as a norm constraint does."""
        for name, parameter in self.parameters.items():
            view = self._views[name]
            if parameter.data_ptr() == view.data_ptr():
                continue
            has_same_form = (parameter.shape, parameter.dtype) == (view.shape, view.dtype)
            if has_same_form and parameter.untyped_storage().data_ptr() != view.untyped_storage().data_ptr():
                parameter.data = view.copy_(parameter.detach())  # `finish_client` reports the other cases

    @property
    def without_gradient(self) -> set[str]:
        """The names of the parameters that the loss has not reached."""
        return {name for name, parameter in self.parameters.items() if parameter.grad is None}

    def _collect_gradients(self, names: Collection[str]) -> Tensors:
        gradients = {name: self.parameters[name].grad for name in names}
        return {name: gradient for name, gradient in gradients.items() if gradient is not None}

    def take_sgd_step(self, lr: float, names: Collection[str]) -> None:
        """Take a plain SGD step of these parameters, without copying their gradients."""
        gradients = self._collect_gradients(names)
        if gradients:
            torch._foreach_sub_([self._views[name] for name in gradients], list(gradients.values()), alpha=lr)

    @cached_property
    def _flat_gradient(self) -> Tensor:
        return self.row.new_empty(1, self.model.parameters.size)

    @cached_property
    def _gradient_views(self) -> Tensors:
        return self.model.parameters.view(self._flat_gradient[0])

    def flatten_gradients(self, names: Collection[str]) -> Tensor:
        """Return the flat gradient [1, p], which is zero outside these parameters. The next call overwrites it."""
        gradients = self._collect_gradients(names)
        sparse = {name: gradients.pop(name) for name, gradient in list(gradients.items()) if gradient.is_sparse}
        gradients = {name: gradient.to_dense() for name, gradient in gradients.items()}
        unused_views = [view for name, view in self._gradient_views.items() if name not in gradients]
        if unused_views:
            torch._foreach_zero_(unused_views)
        for name, gradient in sparse.items():
            self._gradient_views[name].add_(gradient)
        if self.model.device == HOST:
            for name, gradient in gradients.items():
                torch.add(gradient, 0.0, out=self._gradient_views[name])  # turns -0 into 0, as other engines' sums do
        elif gradients:
            torch._foreach_copy_([self._gradient_views[name] for name in gradients], list(gradients.values()))
        return self._flat_gradient

    def clear_gradients(self) -> None:
        """Free the gradients: the next forward pass then works in their memory, which is still in the cache."""
        for parameter in self.parameters.values():
            parameter.grad = None


def _may_be_sparse(layer: nn.Module) -> bool:
    if type(layer) is not nn.Embedding or layer.sparse or layer.scale_grad_by_freq:
        return False
    has_hooks = layer.weight._backward_hooks or layer.weight._post_accumulate_grad_hooks  # they expect a dense one
    return layer.weight.numel() >= LARGE_EMBEDDING and not has_hooks
