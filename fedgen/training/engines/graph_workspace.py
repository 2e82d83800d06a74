"""The workspace of the sequential engine on a GPU, whose passes can be replayed as CUDA graphs."""

from collections.abc import Callable, Collection

import torch
from torch import Tensor

from fedgen.models.model import Model
from fedgen.models.objectives import TrainingObjective
from fedgen.parameters import Tensors
from fedgen.training.engines.workspace import Workspace
from fedgen.training.graphs.pass_runner import run_pass
from fedgen.training.graphs.step import FURTHER_TERM, GraphStep
from fedgen.training.graphs.step_graphs import StepGraphs
from fedgen.training.passes import Pass

MOST_PARAMETERS = 1 << 28
"""The trained parameters up to which a pass may be a graph. Beyond, the flat gradient costs more than it saves."""

GRADIENT = "flat gradient"
"""Its name among the module's lasting tensors."""


class GraphWorkspace(Workspace):
    """A workspace whose tensors keep their addresses, and whose passes add their gradients to the flat gradient."""

    replays_passes = True

    def __init__(self, model: Model, graphs: StepGraphs) -> None:
        super().__init__(model, graphs)
        self._lasting = graphs.tensors_of(self.module) if graphs.are_used_on(model.device) else {}
        if GRADIENT not in self._lasting:
            self._lasting[GRADIENT] = self.row.new_empty(1, model.parameters.size)
        self._flat_gradient = self._lasting[GRADIENT]
        self._reached: set[str] = set()
        super().clear_gradients()  # which other users of the module may have left

    def _own_tensors(self, local_tensors: Tensors, constants: Tensors) -> Tensors:
        values = constants | local_tensors
        if any(value.layout != torch.strided for value in values.values()):  # a copy would move its memory
            return super()._own_tensors(local_tensors, constants)
        for name in values.keys() - self._lasting.keys():
            self._lasting[name] = torch.empty_like(values[name])
        if values:
            torch._foreach_copy_([self._lasting[name] for name in values], list(values.values()))
        return {name: self._lasting[name] for name in values}

    def add_gradient(
        self, objective: TrainingObjective, compute: Callable[..., Tensor], part: Pass, *more: object
    ) -> Tensor:
        def compute_into_flat(*arguments: object) -> tuple[Tensor, frozenset[str]]:
            try:
                losses = compute(*arguments)
                gradients = self._collect_gradients(self.parameters)
            finally:
                Workspace.clear_gradients(self)
            if gradients:
                targets = [self._gradient_views[name] for name in gradients]
                torch._foreach_add_(targets, [gradient.to_dense() for gradient in gradients.values()])
            return losses, frozenset(gradients)

        step = GraphStep(
            name=(self.model, objective.name),
            module=self.module,
            code=(self.model.loss_code,),
            written=[self.row, *self._lasting.values()],
            before_python=self._watch_module,
            obstacle=self._find_obstacle(objective),
        )
        try:
            losses, reached = run_pass(self.graphs, self.model, step, compute_into_flat, part, *more)
        except Exception:  # such as the refusal of a non-deterministic kernel, after which the block is repeated
            self._check_attributes()  # graphs need this module, and not a new one for each client
            raise
        self._reached |= reached
        return losses[: part.samples].clone()

    def _find_obstacle(self, objective: TrainingObjective) -> str:
        if self.module is not self.model.scratch:
            return "training changes an attribute of its module"
        return FURTHER_TERM if objective.term else ""

    @property
    def without_gradient(self) -> set[str]:
        return self.parameters.keys() - self._reached

    def take_sgd_step(self, lr: float, names: Collection[str]) -> None:
        self.row[:, : self.model.parameters.size].sub_(self._flat_gradient, alpha=lr)

    def flatten_gradients(self, names: Collection[str]) -> Tensor:
        return self._flat_gradient

    def clear_gradients(self) -> None:
        self._flat_gradient.zero_()
        self._reached.clear()
