"""Custom classes may have defaults that an experiment file cannot hold."""

import pytest
from torch import nn

import fedgen


class Network(nn.Sequential):
    def __init__(self, width=8, activation=nn.Tanh):
        super().__init__(nn.Flatten(), nn.Linear(64, width), activation(), nn.Linear(width, 10))


@pytest.mark.ci
def test_a_layer_class_as_a_default_is_used_and_not_stored(tiny, run_in):
    result = run_in(tiny(model={"name": Network}))
    assert fedgen.load_experiment(result.folder / "resolved.toml").model.params == {"width": 8}
    assert fedgen.resume(result.folder, rounds=3).state == "completed"
