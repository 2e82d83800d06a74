"""The optimiser steps of a task. Engines compute gradients, and hand them to a `Stepper`."""

from collections.abc import Callable, Collection

from torch import Tensor

from fedgen.training.engine_interface import OptimizerStep, Task


class Stepper:
    """Adjusts gradients and steps the optimisers, for some or all of a task's n clients at a time.

    `in_order` rearranges a tensor [n, ...], for an engine that trains the clients in another order than the task's.

    Attributes:
        start: [n, d], the weights from which the clients start, in that order.
        state: {name: [n, ...]}, a copy of the optimisers' state, which the steps update.
    """

    def __init__(self, task: Task, in_order: Callable[[Tensor], Tensor] = lambda tensor: tensor) -> None:
        self._adjustment = task.adjustment
        self._control = None if task.adjustment.control is None else in_order(task.adjustment.control)
        self.start = task.start if task.has_common_start else in_order(task.start)
        self.state = {name: in_order(value).clone() for name, value in task.optimizer_state.items()}

    def step(
        self, optimizer_step: OptimizerStep, clients: slice, rows: Tensor, gradients: Tensor, unreached: Collection[str]
    ) -> None:
        """Step rows[k, d] of these clients in place, along the objective's gradients[k, p], which are overwritten.

        The loss has not reached the parameters `unreached`. An optimiser of torch skips them, unless a further term
        gives all parameters a gradient.
        """
        columns = optimizer_step.objective.columns
        weights = rows[:, columns]
        control = None if self._control is None else self._control[clients, columns]
        self._adjustment.apply(gradients, weights, self.start[clients, columns], control)
        has_further_term = self._adjustment.proximal or control is not None
        state = {name: value[clients] for name, value in optimizer_step.extract_state(self.state).items()}
        optimizer_step.apply(weights, gradients, state, () if has_further_term else unreached)
