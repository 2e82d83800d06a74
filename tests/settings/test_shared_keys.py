"""A component's parameter may be called like a key of its table, such as `name`. Both keep their values."""

from dataclasses import dataclass
from functools import partial

import pytest
import torch

import fedgen
from fedgen import Experiment
from fedgen.aggregation.mean import Mean
from fedgen.server.experiment_file import dump
from fedgen.settings.parsing import parse_experiment
from fedgen.settings.sections import ModelSection


def build_model(name="wide"):
    hidden = {"narrow": 4, "wide": 16}[name]
    return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, hidden), torch.nn.Linear(hidden, 10))


@dataclass(frozen=True, kw_only=True)
class NamedRule(Mean):
    name: str = "ours"


class NamedOptimizer(torch.optim.SGD):
    def __init__(self, params, lr=0.1, name="ours"):
        super().__init__(params, lr)


class NamedObserver(fedgen.Observer):
    def __init__(self, name="ours"):
        self.name = name


def named_samples(name="ours"):
    x = torch.randn(40, 64, generator=torch.Generator().manual_seed(0))
    return torch.utils.data.TensorDataset(x, x[:, :10].argmax(1))


@pytest.mark.parametrize("key", ModelSection.model_fields)
def test_a_default_of_a_model_replaces_no_key_of_its_table(key):
    experiment = Experiment(model=eval(f"lambda {key}='mine', width=3: None"))
    plain = Experiment(model=lambda width=3: None).model.model_dump()
    expected = plain | {"name": experiment.objects[0].reference} | ({key: "mine"} if key == "params" else {})
    assert experiment.model.model_dump() == expected
    assert parse_experiment(dump(experiment)).identity == experiment.identity


@pytest.mark.ci
@pytest.mark.release(unless=["rule", "observer", "dataset"])
@pytest.mark.parametrize(
    "tables",
    [
        {"model": {"name": build_model}},
        {"model": {"name": partial(build_model, name="narrow")}},
        {"aggregation": {"rule": NamedRule}},
        {"training": {"optimizer": NamedOptimizer}},
        {"training": {"optimizer": partial(NamedOptimizer, name="other")}},
        {"tracking": {"observers": [NamedObserver], "report": False}},
        {"data": {"dataset": named_samples, "clients": 4, "partition": "iid"}},
    ],
    ids=["model", "partial_model", "rule", "optimizer", "partial_optimizer", "observer", "dataset"],
)
def test_a_component_with_a_parameter_called_name_resumes(tiny, tmp_path, tables):
    fedgen.run(tiny(**tables, federation={"rounds": 1}), tmp_path)
    result = fedgen.run(tiny(**tables, federation={"rounds": 2}), tmp_path, resume=True)
    assert result.state == "completed"
    assert result.model()(torch.zeros(1, 64)).shape == (1, 10)
