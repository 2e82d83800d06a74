"""Runs a planned pass on a GPU, with all work of the host done first, so that a CUDA graph can replay the rest."""

from collections.abc import Callable

from torch import Tensor

from fedgen.models.base.planned_sizes import following_plan
from fedgen.models.model import Model
from fedgen.models.sample_cache import is_solid
from fedgen.training.graphs.step import GraphStep, Results
from fedgen.training.graphs.step_graphs import StepGraphs
from fedgen.training.passes import Pass


def run_pass[Result: Results](
    graphs: StepGraphs, model: Model, step: GraphStep, compute: Callable[..., Result], part: Pass, *more: object
) -> Result:
    """Return `compute(part.x, part.y, *more)`, computed on a GPU. The next pass may overwrite its tensors.

    The host does its share first: it reads a custom batch, and looks up the outputs of frozen layers.
    """
    with model.loading(part.x, part.y) as x:
        cached = model.frozen.look_up(step.module, part.x)

        def compute_as_planned(x: object, y: Tensor, solid: list[Tensor], *more: object) -> Result:
            remaining = iter(solid)
            outputs = [next(remaining) if is_solid(each) else each for each in cached]
            with following_plan(part.sizes, step.module), model.frozen.supplying(outputs):
                return compute(x, y, *more)

        arguments = (x, part.y, [*filter(is_solid, cached)], *more)
        return graphs.run(step, compute_as_planned, arguments, form=(part.sizes, *(each.shape for each in cached)))
