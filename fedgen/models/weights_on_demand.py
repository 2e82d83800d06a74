"""Models whose weights a process holds only once and, if they are in files, only while it uses them."""

import gc
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor, nn

from fedgen.custom.weight_copies import converted_weights
from fedgen.data.hub_models import is_planning
from fedgen.errors import SettingError
from fedgen.machine.device import HOST, on_host
from fedgen.machine.memory import free_heap
from fedgen.models.changing_buffers import RowForm
from fedgen.models.custom_task import TaskModel
from fedgen.models.lora import detach_adapters
from fedgen.models.memory_mapped import move_into
from fedgen.models.model import DeferredTensor, Model
from fedgen.models.placing import compute_in_half, keep_weights_in_place, place, place_views
from fedgen.models.quantised import base_weight, pack, pack_fake, quantised_layers, rounded_weight
from fedgen.models.tensor_kinds import list_module_tensors
from fedgen.models.weightless_copies import copy_module, fake_copy, stored_dtype, without_weights
from fedgen.parameters import Tensors
from fedgen.streams import Streams


@dataclass(frozen=True, eq=False)
class SingleModel(Model):
    """A model with one module for training and evaluation, whose trained parameters are views of `working_row`."""

    @cached_property
    def module(self) -> nn.Module:
        module = vars(self)["skeleton"] = self._new_module(self.device, self.frozen_dtype)
        row = vars(self)["working_row"] = torch.empty(self.layout.size, device=self.device)
        place_views(module, self.layout.view(row))
        return self._prepare_module(self._place_module(module))

    @cached_property
    def scratch(self) -> nn.Module:
        return self.module

    @cached_property
    def working_row(self) -> Tensor:
        self.load()
        row: Tensor = vars(self)["working_row"]
        return row

    def initial(self, streams: Streams, replica: int, out: Tensor | None = None) -> Tensor:
        row = self.row_of(self._initial_module(streams.seed_for("initial_model", replica)))
        return row.to(self.device) if out is None else out.copy_(row)

    def state_dict(self, row: Tensor) -> Tensors:
        return self.as_a(Model, device=HOST).state_dict(on_host(row))


@dataclass(frozen=True, eq=False, kw_only=True)
class SingleTaskModel(SingleModel, TaskModel):
    """The `SingleModel` of `training.compute_loss`."""


def with_single_module(model: Model) -> Model:
    """Return the model with one module in place of two, if its class has such a form."""
    if type(model) is TaskModel:
        return model.as_a(SingleTaskModel, task=model.task, findings=model.findings, row_metrics=model.row_metrics)
    return model.as_a(SingleModel) if type(model) is Model else model


@dataclass(frozen=True, eq=False)
class SavedModel(SingleModel):
    """A model whose `make` only maps its files. If `weightless`, probes run on fake tensors and read no weights."""

    weightless: bool = False

    @cached_property
    def skeleton(self) -> nn.Module:
        return _skeleton_of(self._build(self.seed))

    @cached_property
    def module(self) -> nn.Module:
        if self.device != HOST:
            gc.collect()  # the module that was probed on the host
        module = self._build(self.seed)
        if any(type(weight.data) is Tensor and weight.is_meta for weight in module.parameters()):
            raise SettingError("model.name: the model cannot be checked without its weights, which its folder lacks")
        keep_weights_in_place(module)
        if "skeleton" not in vars(self):
            vars(self)["skeleton"] = _skeleton_of(module)
        pack(module, self.device)
        row = torch.empty(self.layout.size, device=self.device)
        views = {name: view for name, view in self.layout.view(row).items() if name not in self.changed}
        place(module, self.device, self.frozen_dtype, views, move_into)
        vars(self)["working_row"] = row
        return self._prepare_module(module)

    @cached_property
    def changed(self) -> dict[str, RowForm]:
        """As for any model, but with the initial values from the files, as the skeleton has none."""
        names = self.policy.aggregated_names(self.skeleton)
        tensors = list_module_tensors(self._build(self.seed)) if names else {}
        return {name: RowForm(tensors[name].to(stored_dtype(tensors[name], self.frozen_dtype))) for name in names}

    @cached_property
    def _constants(self) -> Tensors:
        return {name: buffer.to(self.device) for name, buffer in self.skeleton.named_buffers()}

    @property
    def is_quantised(self) -> bool:
        return bool(quantised_layers(self.skeleton))

    @property
    def can_be_tried(self) -> bool:
        return not self.weightless and "module" in vars(self) and super().can_be_tried

    def constant(self, name: str) -> Tensor:
        return self._constants[name]

    def replace(self, **fields: Any) -> Model:
        other = super().replace(**fields)
        shared = ("skeleton", "working_row") if "module" in vars(other) else ("skeleton",)
        vars(other).update({name: vars(self)[name] for name in shared if name in vars(self)})
        return other

    def release(self) -> None:
        for name in ("module", "scratch", "working_row", "places", "_views", "_shared"):
            vars(self).pop(name, None)
        gc.collect()  # layers with adapters are in reference cycles
        free_heap()

    def fresh(self) -> nn.Module:
        """A copy that shares the frozen weights that never change. Its trained ones are those of `working_row`."""
        names = {*self.changed, *self.client_buffers}
        changing = [weight for name, weight in self.module.named_parameters() if name in names]
        return copy_module(self.module, converted_weights(self.module, changing, Tensor.clone))

    @contextmanager
    def trial_module(self) -> Iterator[nn.Module]:
        if self.weightless:
            yield self.fake_module()
            return
        before = [(buffer, buffer.clone()) for buffer in self.module.buffers()]
        try:
            yield self.module
        finally:
            self.module.train()
            for buffer, value in before:
                buffer.copy_(value)

    def fake_module(self) -> nn.Module:
        """A new module with fake weights in their dtypes."""
        module = fake_copy(self.skeleton, self.frozen_dtype)
        pack_fake(module)
        if self.frozen_dtype != torch.float32:
            compute_in_half(module, HOST, self.frozen_dtype)
        return module

    def initial(self, streams: Streams, replica: int, out: Tensor | None = None) -> Tensor:
        if self.weightless and is_planning():
            return torch.zeros((), device=self.device).expand(self.layout.size)
        tensors = list_module_tensors(self._build(streams.seed_for("initial_model", replica), self._init_module))
        tensors |= {name: form.stored(tensors[name]) for name, form in self.changed.items()}
        row = torch.empty(self.layout.size, device=self.device) if out is None else out
        for name, view in self.layout.view(row).items():
            move_into(view, tensors[name])
        return row

    def state_dict(self, row: Tensor) -> Tensors:
        return {name: tensor.compute() for name, tensor in self.deferred_state(row).items()}

    def deferred_state(self, row: Tensor) -> dict[str, DeferredTensor]:
        """Compute the state on the host, with frozen weights from the files, unaffected by `frozen_dtype`.

        Quantised weights have their rounded values, beside which the adapters were trained.
        """
        module = self._build(self.seed)
        tensors = dict((*module.named_parameters(), *module.named_buffers()))
        trained = {id(tensors[name]): value for name, value in self.tensors_at(row).items()}
        adapters = detach_adapters(module)
        state = {name: each for name, each in module.state_dict(keep_vars=True).items() if isinstance(each, Tensor)}
        uses = Counter(map(id, state.values()))
        quantised = {id(base_weight(layer)): layer for layer in quantised_layers(module).values()}

        def final(tensor: Tensor) -> Tensor:
            value = torch.empty(tensor.shape, dtype=stored_dtype(tensor, torch.float32))
            if id(tensor) in quantised:
                value.copy_(rounded_weight(quantised[id(tensor)], self.device))
            elif id(tensor) in trained or uses[id(tensor)] > 1:
                value.copy_(trained.get(id(tensor), tensor).detach())
            else:
                move_into(value, tensor.detach())
            with torch.no_grad():
                for adapter in adapters.get(id(tensor), ()):
                    for parameter in adapter.parameters():
                        parameter.copy_(trained.get(id(parameter), parameter))
                    value.copy_(adapter(value))  # a new tensor would lie between freed ones, and fragment the heap
            return value

        return {
            name: DeferredTensor(stored_dtype(tensor, torch.float32), tuple(tensor.shape), partial(final, tensor))
            for name, tensor in state.items()
        }


@dataclass(frozen=True, eq=False, kw_only=True)
class SavedTaskModel(SavedModel, TaskModel):
    """The `SavedModel` of `training.compute_loss`."""


def _skeleton_of(module: nn.Module) -> nn.Module:
    skeleton = without_weights(module).train()
    for layer in quantised_layers(skeleton).values():
        vars(layer).pop("packed", None)
    return skeleton
