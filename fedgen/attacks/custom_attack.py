"""An attack from a user's function of the honest updates."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, ClassVar

from torch import Tensor, nn

from fedgen.attacks.base import BaseAttack, Distort, wide
from fedgen.attacks.function_backdoor import build_backdoor_class, is_backdoor_function
from fedgen.attacks.rule_trials import FixedRows, RuleTrials
from fedgen.attacks.sample_function import SampleAttack, is_sample_function
from fedgen.basics.run_once import Collect, run_once
from fedgen.contracts import AttackContext, Rows
from fedgen.custom.callable_classes import adapt_class
from fedgen.custom.callables import CustomCallable, FunctionSetup
from fedgen.custom.parameter_columns import all_columns, parameter_columns, parameter_shapes
from fedgen.errors import FedgenError
from fedgen.parameters import Layout, Tensors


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

    @property
    def tries_rule(self) -> bool:
        """Whether the run's rule is applied for this attack, which takes `rule` or `excluded`."""
        return not {"rule", "excluded"}.isdisjoint(self.function.binding.supplied)

    @property
    def reads_exclusions(self) -> bool:
        return "excluded" in self.function.binding.supplied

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
        context, function = attack_context.context, self.function
        updates = collect()
        form = _FunctionForm(context.layout, function.step_size(context), attack_context.start)
        matrix = form.of_rows(wide(updates))
        byzantine = attack_context.byzantine.to(matrix.device)
        attackers, supplied = int(attack_context.byzantine.sum()), function.binding.supplied
        trials = RuleTrials(updates, attack_context)

        def as_rows(result: object, verb: str) -> Tensor:
            return form.as_rows(self._check_shape(result, matrix, attackers, verb), byzantine)

        def try_rule(candidate: object) -> Tensor:
            return form.of_aggregate(trials.aggregate(as_rows(candidate, "give `rule`")).to(matrix))

        offered = {
            "own": matrix[byzantine],
            "round": context.round,
            "shapes": parameter_shapes(context.layout),
            "f": attackers,
            "model": self._model(attack_context) if "model" in supplied else None,
            "rule": try_rule,
            "excluded": trials.excluded_before().to(matrix.device) if "excluded" in supplied else None,
        }
        seed = context.streams.seed_for("attack.function", attack_context.receiver or 0, context.round)
        try:
            result, memory = function(matrix[~byzantine], offered, attack_context.memory, seed)
            result = function.as_tensor(result, matrix.device)
        except FedgenError as error:
            error.args = (f"{error}; it gets the honest updates, unless its first parameter is named `sample`",)
            raise
        rows = as_rows(result, "return")
        return rows, memory | trials.memory_after(rows) if "excluded" in supplied else memory

    def _check_shape(self, result: object, matrix: Tensor, attackers: int, verb: str) -> Tensor:
        """Convert what the function wants the attackers to send to [1, d] or [k, d], like the rows of matrix[n, d]."""
        sent, size = self.function.as_tensor(result, matrix.device), matrix.shape[1]
        if sent.shape not in ((size,), (1, size), (attackers, size)) or sent.is_complex():
            past = "returned" if verb == "return" else "gave"
            raise FedgenError(
                f"{self.function.name} must {verb} [{size}] numbers, or [{attackers}, {size}] with a row for each "
                f"attacker; it {past} {list(sent.shape)} of {sent.dtype}"
            )
        return sent.to(matrix.dtype).reshape(-1, size)

    def _model(self, attack_context: AttackContext) -> nn.Module | None:
        """Return the model that the rows are differences from, or else the mean of the attackers' models."""
        context, start = attack_context.context, attack_context.start
        row = context.reference if start is None else start[attack_context.byzantine].mean(0)
        return self.function.setup.module_at(row, context.layout)


@dataclass(frozen=True)
class _FunctionForm:
    """Converts between a round's rows and the function's form: without running statistics, and perhaps as gradients.

    Attributes:
        layout: The layout of a row.
        step: The s with update = -s * gradient; None if the function takes the rows as they are.
        models: [n, d], the models with which the training began, if the rows are models, as in gossip.
    """

    layout: Layout
    step: float | None
    models: Tensor | None

    def of_rows(self, rows: Tensor) -> Tensor:
        matrix = parameter_columns(rows, self.layout)
        return (self._start(matrix) - matrix) / self.step if self.step else matrix

    def of_aggregate(self, aggregate: Tensor) -> Tensor:
        vector = parameter_columns(aggregate[None], self.layout)[0]
        return (self._start(vector).mean(0) - vector) / self.step if self.step else vector

    def as_rows(self, sent: Tensor, byzantine: Tensor) -> Tensor:
        """Convert sent[k, p] or [1, p] of the attackers among bool[n]."""
        if self.step:
            start = self._start(sent)
            sent = (start if self.models is None else start[byzantine]) - self.step * sent
        return all_columns(sent, self.layout)

    def _start(self, like: Tensor) -> Tensor:
        return like.new_zeros(1, 1) if self.models is None else parameter_columns(self.models, self.layout).to(like)


def attack_of(member: Any) -> Any:
    """Adapt a function of samples, or a class whose objects are only callable. Return anything else unchanged."""
    if is_backdoor_function(member):
        return build_backdoor_class(member)
    if is_sample_function(member):
        return build_backdoor_class(member, SampleAttack)
    return adapt_class(FunctionAttack, member, "corrupt")
