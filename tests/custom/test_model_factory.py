"""A function that builds a module is a model, as a class is."""

import pytest
import torch
from torch import nn

import fedgen
from fedgen.server.exports.standalone import load


def perceptron(width=8, activation=nn.ReLU):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, width), activation(), nn.Linear(width, 10))


def zoo_style(*, weights=None, **kwargs):
    return perceptron(**kwargs)


def no_module():
    return 3


@pytest.mark.ci
@pytest.mark.parametrize("function", [perceptron, zoo_style])
def test_a_function_trains_like_the_same_builtin_model(function, tiny, run_in, tmp_path):
    result = run_in(tiny(model={"name": function, "width": 5}))
    assert result.sha256 == run_in(tiny(model={"name": "mlp", "hidden": [5]}), "builtin").sha256
    assert fedgen.resume(result.folder, rounds=3).state == "completed"
    assert len(load(fedgen.export(result.folder, tmp_path / "exported")).predict(torch.rand(2, 1, 8, 8))) == 2


@pytest.mark.parametrize(
    ("model", "message"),
    [
        ({"name": perceptron, "widht": 5}, "width"),
        ({"name": zoo_style, "widht": 5}, "unexpected keyword argument 'widht'"),
        ({"name": no_module}, "torch.nn.Module"),
    ],
)
def test_errors_name_their_cause(model, message, tiny, run_in):
    with pytest.raises(fedgen.SettingError, match=message):
        run_in(tiny(model=model))
