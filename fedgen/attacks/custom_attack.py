"""An attack from a user's function of the honest updates."""

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any, ClassVar

from torch import Tensor, nn

from fedgen.attacks.base import BaseAttack, Distort, wide
from fedgen.attacks.function_backdoor import build_backdoor_class, is_backdoor_function
from fedgen.attacks.sample_function import SampleAttack, is_sample_function
from fedgen.basics.data_classes import dataclass
from fedgen.basics.run_once import Collect, run_once
from fedgen.contracts import AttackContext, Columns, Rows
from fedgen.custom.callable_classes import adapt_class
from fedgen.custom.callables import CustomCallable, FunctionSetup
from fedgen.custom.parameter_columns import all_columns, parameter_columns, parameter_shapes
from fedgen.errors import FedgenError
from fedgen.parameters import Tensors


class FunctionAttack(BaseAttack):
    """An attack from a function honest[h, d] -> [d], or [k, d] for k attackers. It gets all rows in memory.

    Running statistics are not among the d columns, and stay as they are. Without honest rows nothing is changed.

    >>> FunctionAttack(lambda honest: -honest.mean(0))([[1.0, 2.0], [3.0, 4.0], [0.0, 0.0]], byzantine=[2])[2]
    tensor([-2., -3.])
    """

    omniscient: ClassVar[bool] = True

    def __init__(
        self, function: Any, settings: Mapping[str, object] | None = None, setup: FunctionSetup | None = None
    ) -> None:
        self.function = CustomCallable("attack", function, settings or {}, setup)

    def corrupt(self, updates: Rows, attack_context: AttackContext) -> tuple[Rows, Tensor, Tensors]:
        if attack_context.byzantine.all() or not attack_context.byzantine.any():
            return updates, attack_context.weights, attack_context.memory
        reads_start = self.function.step_size(attack_context.context) or "model" in self.function.binding.supplied
        start = attack_context.start
        start = start.detach() if reads_start and start is not None else None  # fetches remote models
        rows, memory = run_once(partial(self._craft, replace(attack_context, start=start)), updates.collect)
        return updates.map(Distort.of(attack_context, FixedRows(rows))), attack_context.weights, memory

    def _craft(self, attack_context: AttackContext, collect: Collect) -> tuple[Tensor, Tensors]:
        """Return the attackers' rows with all columns, and the memory."""
        layout, models = attack_context.context.layout, attack_context.start
        matrix = parameter_columns(wide(collect()), layout)
        if step := self.function.step_size(attack_context.context):
            # In gossip, the rows may be models, whose gradients follow from the models that their training began with.
            start = matrix.new_zeros(len(matrix), 1) if models is None else parameter_columns(models, layout)
            start = start.to(matrix)
            gradients, memory = self._call((start - matrix) / step, attack_context)
            sent = start[attack_context.byzantine.to(matrix.device)] - step * gradients
        else:
            sent, memory = self._call(matrix, attack_context)
        return all_columns(sent, layout), memory

    def _call(self, matrix: Tensor, attack_context: AttackContext) -> tuple[Tensor, Tensors]:
        """Return the attackers' rows, [1, d] or [k, d], and the memory, given the rows matrix[n, d] of all clients."""
        context, function = attack_context.context, self.function
        attackers, size = int(attack_context.byzantine.sum()), matrix.shape[1]
        byzantine = attack_context.byzantine.to(matrix.device)
        offered = {
            "own": matrix[byzantine],
            "round": context.round,
            "shapes": parameter_shapes(context.layout),
            "f": attackers,
            "model": self._model(attack_context) if "model" in function.binding.supplied else None,
        }
        seed = context.streams.seed_for("attack.function", attack_context.receiver or 0, context.round)
        try:
            result, memory = function(matrix[~byzantine], offered, attack_context.memory, seed)
            sent = function.as_tensor(result, matrix.device)
        except FedgenError as error:
            error.args = (f"{error}; it gets the honest updates, unless its first parameter is named `sample`",)
            raise
        if sent.shape not in ((size,), (1, size), (attackers, size)) or sent.is_complex():
            raise FedgenError(
                f"{function.name} must return [{size}] numbers, or [{attackers}, {size}] with a row for each "
                f"attacker; it returned {list(sent.shape)} of {sent.dtype}"
            )
        return sent.to(matrix.dtype).reshape(-1, size), memory

    def _model(self, attack_context: AttackContext) -> nn.Module | None:
        """Return the model that the rows are differences from, or else the mean of the attackers' models."""
        context, start = attack_context.context, attack_context.start
        row = context.reference if start is None else start[attack_context.byzantine].mean(0)
        return self.function.setup.module_at(row, context.layout)


@dataclass(frozen=True)
class FixedRows:
    """Returns the matching columns of rows[k, d]."""

    rows: Tensor

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        return self.rows[:, columns].to(chunk.device)


def attack_of(member: Any) -> Any:
    """Adapt a function of samples, or a class whose objects are only callable. Return anything else unchanged."""
    if is_backdoor_function(member):
        return build_backdoor_class(member)
    if is_sample_function(member):
        return build_backdoor_class(member, SampleAttack)
    return adapt_class(FunctionAttack, member, "corrupt")
