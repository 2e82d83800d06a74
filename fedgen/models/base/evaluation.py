"""Evaluates a model: its loss, its metrics and its features for each sample."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property, partial
from typing import cast

import torch
from torch import Tensor, nn
from torch.func import functional_call

from fedgen.custom.bugs import suppress_unless_bug
from fedgen.machine.fast_layers import fast_layers
from fedgen.machine.random_generator import evaluating, isolated_rng, seed_rng
from fedgen.models.base.flat_model import FlatModel, PerSample
from fedgen.models.changing_buffers import BATCH_COUNTER
from fedgen.models.chunked_evaluation import choose_part_size, measured_by_length, measured_in_parts, tokens_at_once
from fedgen.models.functional import (
    Applied,
    outputs_of_many,
    singular_vectors,
    spectral_vectors,
    supports_module,
)
from fedgen.models.generation import generate, scored_lengths
from fedgen.models.inspection.features import trace_head_call
from fedgen.models.inspection.padding_trial import reads_texts
from fedgen.models.objectives import Call
from fedgen.models.shared_weights import SharedWeights
from fedgen.models.tensor_kinds import (
    list_trained_parameters,
    tensor_of,
)
from fedgen.parameters import Tensors


class EvaluatedModel(FlatModel):
    """The methods with which a `Model` is evaluated."""

    @cached_property
    def local_statistics(self) -> list[str]:
        """The names of the tensors that stay with the client, and with which its model is evaluated."""
        if not (self.client_buffers and self.policy.is_checked):
            return []
        vectors = spectral_vectors(self.skeleton)
        return [name for name in self.client_buffers if name not in vectors and not name.endswith(BATCH_COUNTER)]

    @contextmanager
    def using_local_tensors(self, tensors: Tensors) -> Iterator[None]:
        """Evaluate with one client's values of the `local_statistics`, in place of the initial ones."""
        initial = self.initial_client_buffers
        vars(self)["initial_client_buffers"] = initial | {name: tensors[name] for name in self.local_statistics}
        try:
            yield
        finally:
            vars(self)["initial_client_buffers"] = initial

    @property
    def evaluation_batch(self) -> int:
        """The number of consecutive samples that are evaluated together, if results depend on that; otherwise 1."""
        return 1

    def whole_batches(self, samples: int) -> int:
        """Round a number of samples that are evaluated at a time, so that it splits no evaluation batch."""
        return max(1, samples // self.evaluation_batch) * self.evaluation_batch

    @property
    def measures(self) -> dict[str, PerSample]:
        return {**self.metrics, "loss": self.loss}

    @cached_property
    def has_own_state(self) -> bool:
        """Whether the module's results may depend on earlier passes, or on the weights that it had at `eval()`."""
        if self.changing_attribute or not any(map(_has_custom_modes, self.skeleton.modules())):
            return bool(self.changing_attribute)
        changes_tensors = bool(self.client_buffers or self.policy.aggregated)
        return changes_tensors or (self.policy.is_checked and self._eval_writes_trained_weights())

    def _eval_writes_trained_weights(self) -> bool:
        """Try `eval()` on a new module. Its weights are made large first, as it may only clip or round them."""
        module = self.fresh()
        with torch.no_grad(), isolated_rng():
            before = {
                name: weight.mul_(10).add_(1.01).clone() for name, weight in list_trained_parameters(module).items()
            }
            after = dict(module.eval().named_parameters())
            return any(name not in after or not torch.equal(after[name], weight) for name, weight in before.items())

    def _module_to_score(self, row: Tensor) -> nn.Module:
        """Proceed as plain PyTorch does: make a new module, load row[d] and the local tensors, then call `eval()`."""
        module = None
        if not all(weight.requires_grad for weight in self.skeleton.parameters()):
            with suppress_unless_bug():  # not all can be copied
                module = self._copy_of(self._scored_weights, self.device, self.frozen_dtype)
        module = self.fresh() if module is None else self._prepare_module(self._place_module(module))
        for name, value in self.initial_client_buffers.items():
            tensor_of(module, name).data = value.clone()
        return self.load_row(module, row).eval()

    @cached_property
    def _scored_weights(self) -> SharedWeights:
        return self.shared_weights or SharedWeights(self.make, self.seed)

    def _measure_new_module(self, row: Tensor, x: Tensor, y: Tensor) -> Tensors:
        return self._measure_module(self._module_to_score(row), x, y)

    def _measure_module(self, module: nn.Module, x: Tensor, y: Tensor) -> Tensors:
        return self._measure(module, self._forward_of(module), x, y)

    def _forward_of(self, module: nn.Module) -> Call:
        return lambda x, *more: module(self.copy_if_needed(x), *more)

    def evaluate(self, rows: Tensor, x: Tensor, y: Tensor) -> Tensors:
        """Return the metrics and loss {name: float64[..., s, ...]} of rows[..., d] for each sample x[s, ...], y[s]."""
        x, flat_rows = self.arrange(x), rows.reshape(-1, self.layout.size)
        with torch.no_grad(), isolated_rng():
            if self.has_own_state:
                by_model = [self._measure_new_module(row, x, y) for row in flat_rows]
            else:
                with evaluating(self.module):
                    by_model = list(self._measure_rows(flat_rows, x, y))
        stacked = {name: torch.stack([values[name] for values in by_model]) for name in by_model[0]}
        return {name: values.reshape(*rows.shape[:-1], *values.shape[1:]) for name, values in stacked.items()}

    def features(self, row: Tensor, x: Tensor) -> Tensor:
        """Compute the inputs [s, ...] of the head for samples x[s, ...], with the model row[d] in eval mode."""
        self.check_per_sample("Model.features")
        head, x = self.last_layer, self.arrange(x)
        with torch.no_grad(), isolated_rng():
            if self.has_own_state:
                return trace_head_call(partial(self._module_to_score(row), self.copy_if_needed(x)), head)[1]
            with evaluating(self.module):
                return trace_head_call(partial(self.forward, self.layout.view(row), x), head)[1]

    def evaluate_module(self, module: nn.Module, x: Tensor, y: Tensor) -> Tensors:
        """Return what `evaluate` does, for a module of this architecture that has its own weights."""
        with torch.no_grad(), isolated_rng(), evaluating(module):
            return self._measure_module(module, x, y)

    def _measure_rows(self, rows: Tensor, x: Tensor, y: Tensor) -> Iterator[Tensors]:
        if len(rows) > 1 and supports_module(self.module, self.layout, x):
            for outputs in outputs_of_many(self.module, self.layout, rows, x):
                seed_rng(self.seed)
                yield self._of_outputs(outputs, y)
            return
        forward = self._forward_of(self.module)
        for row in rows:
            tensors = self._tensors_to_score(row)
            if self.changes_only_weights:
                measure = partial(self._measure, self.module, forward, x, y)
            else:  # the passes that choose the size of the parts must not change the tensors that are scored
                at_once = choose_part_size(partial(self.forward, tensors), x, tokens=tokens_at_once(self.module, y))
                measure = partial(self._measure_in_parts, self.module, forward, x, y, at_once)
            yield self._call_with(tensors, measure)

    def _tensors_to_score(self, row: Tensor) -> Tensors:
        tensors = self.layout.view(row)
        return tensors | singular_vectors(self.module, tensors)

    def backward(self, tensors: Tensors, loss: Tensor) -> None:
        """Differentiate the loss of a `forward` with these tensors, which checkpointed blocks need once more."""
        leaves = [tensor for tensor in tensors.values() if tensor.requires_grad]
        inputs = leaves if self.reach.outside else None  # reentrant checkpoints allow none
        self._call_with(tensors, partial(torch.autograd.backward, loss, inputs=inputs))

    def _call_with[T](self, tensors: Tensors, function: Callable[[], T]) -> T:
        """Call a function while the module has these tensors, which are copied only once for all its passes."""
        with self._with_own_buffers(tensors) as own:
            named = {f"module.{name}": value for name, value in own.items()}
            return cast(T, functional_call(Applied(self.module, function), named))

    def _measure(self, module: nn.Module, forward: Call, x: Tensor, y: Tensor) -> Tensors:
        at_once = choose_part_size(forward, x, bool(self.changing_attribute), tokens_at_once(module, y))
        return self._measure_in_parts(module, forward, x, y, at_once)

    def _measure_in_parts(self, module: nn.Module, forward: Call, x: Tensor, y: Tensor, at_once: int) -> Tensors:
        seed_rng(self.seed)  # for a module that draws in evaluation too
        measure = partial(self._of_part, forward)
        with fast_layers(module):
            if self.ignores_padding and reads_texts(module) and len(x):
                values = measured_by_length(module, measure, x, y, tokens_at_once(module, y))
            elif self.answers is None:
                values = measured_in_parts(forward, self._of_outputs, x, y, at_once)
            else:
                order = scored_lengths(y).argsort(stable=True)  # so that each part has little padding
                by_length = measured_in_parts(lambda x: x, measure, x[order], y[order], at_once)
                values = {name: each[order.argsort()] for name, each in by_length.items()}
        writer = partial(generate, module, forward, x.shape[-1], device=x.device, rows_at_once=at_once)
        generated = self.answers.generated if self.answers else {}
        return values | {name: metric(writer, x, y) for name, metric in generated.items()}

    def _of_outputs(self, outputs: Tensor, y: Tensor) -> Tensors:
        return {
            name: measure(self.copy_if_needed(outputs), self.copy_if_needed(y)).double()
            for name, measure in self.measures.items()
        }

    def _of_part(self, call: Call, x: Tensor, y: Tensor) -> Tensors:
        return self._of_outputs(*self._scored(call, x, y))


def _has_custom_modes(layer: nn.Module) -> bool:
    """Return whether `train` or `eval` is the user's own, and so may write tensors, as loralib's merges adapters."""
    packages = {getattr(method, "__module__", "").partition(".")[0] for method in (layer.train, layer.eval)}
    return not packages <= {"torch", "transformers", "fedgen"}
