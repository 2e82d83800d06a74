"""Engine "sequential": what one client's training leaves for the next one."""

from dataclasses import replace

import pytest
import torch
from torch import Tensor, nn
from training_tasks import task_of

from fedgen.training.engines.sequential import Sequential
from fedgen.training.optimizers import Adam, Sgd


def test_the_gradients_of_a_client_that_failed_do_not_reach_the_next_one() -> None:
    """The backward pass fails in the first layer, when the last one has its gradient."""
    task = task_of("mlp", [4], Sgd(), 2, (None, 1), 0)
    alone = Sequential().train(task)

    def fail(module: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        inputs[0].requires_grad_().register_hook(lambda slope: 1 / 0)

    first = next(each for each in task.model.scratch.modules() if isinstance(each, nn.Linear))
    hook = first.register_forward_pre_hook(fail)
    with pytest.raises(ZeroDivisionError):
        Sequential().train(task)
    hook.remove()
    assert torch.equal(Sequential().train(task).rows, alone.rows)


def test_the_fresh_state_of_adam_is_allocated_once() -> None:
    task = task_of("mlp", [4], Adam(), 2, (None, 1), 0)
    (step,) = task.optimizer_steps
    fresh = step.create_state(task.start)
    assert {value.untyped_storage().nbytes() for value in fresh.values()} == {4}
    trained, plain = (
        Sequential().train(replace(task, optimizer_state=each)) for each in (fresh, Adam().state(task.start))
    )
    torch.testing.assert_close(vars(trained), vars(plain), rtol=0, atol=0)
    assert all(value.is_contiguous() for value in trained.optimizer_state.values())
