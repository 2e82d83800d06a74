"""Numbers of NumPy, arrays and other containers mean what their counterparts of Python do."""

from collections import UserDict, UserList, deque

import numpy as np
import pytest
import torch

from fedgen import Experiment, aggregate, load_experiment, resume, sweep
from fedgen.settings.sections import FederationSection

TABLES = {
    "data": {"clients": 6, "partition": {"alpha": 0.5}, "standardise": True, "validation": 0.25},
    "model": {"hidden": [8, 4], "metrics": ["f1"]},
    "training": {"optimizer": {"name": "torch.optim:Adam", "lr": 0.5, "betas": [0.5, 0.75]}},
    "federation": {"cohort": 1},
    "byzantine": {"clients": [1, 4], "attack": "ipm"},
}
CONVERSIONS = {
    "scalars and arrays": lambda value: np.array(value)[()],
    "without dimensions": np.array,
    "lists of scalars": lambda value: [*np.array(value)] if type(value) is list else value,
    "other widths": lambda value: {int: np.uint8, float: np.longdouble}.get(type(value), type(value))(value),
    "tensors": lambda value: value if "'" in repr(value) else torch.tensor(value),
    "sequences": lambda value: deque(value) if type(value) is list else value,
    "tuples": lambda value: tuple(value) if type(value) is list else value,
}


def converted(value, convert):
    if isinstance(value, dict):
        return UserDict({key: converted(item, convert) for key, item in value.items()})
    return convert(value)


@pytest.mark.parametrize("create", [Experiment, Experiment().replace], ids=["Experiment", "replace"])
@pytest.mark.parametrize("conversion", CONVERSIONS)
def test_an_experiment_has_the_same_settings(conversion, create):
    experiment = create(**converted(TABLES, CONVERSIONS[conversion]))
    assert experiment.model_dump_json() == create(**TABLES).model_dump_json()
    assert experiment.cohort_size == 1


def test_a_matrix_of_any_sequences_is_that_of_lists(tiny):
    rows = [[0, 1, 1], [1, 0, 1], [1, 1, 0]]
    plain, other = (
        tiny(data={"clients": 3}, federation={"mode": "gossip"}, gossip={"topology": matrix})
        for matrix in (rows, UserList(map(UserList, rows)))
    )
    assert other.identity == plain.identity


def test_sections_overrides_and_rules_take_them(tiny, run_in):
    assert type(FederationSection(cohort=np.int64(1)).cohort) is int
    result = run_in(tiny())
    overrides = {"federation.cohort": np.int64(1), "byzantine.clients": np.array([1])}
    assert load_experiment(result.folder / "experiment.toml", overrides).cohort_size == 1
    assert resume(result.folder, rounds=np.int64(3)).rounds == 3
    rows = np.eye(5)
    expected = aggregate(rows, "flag", f=1, iterations=2).aggregate
    assert torch.equal(aggregate(rows, "flag", f=np.int64(1), iterations=np.int64(2)).aggregate, expected)


@pytest.mark.ci
def test_a_sweep_takes_them(tiny, tmp_path):
    values = UserList([UserDict({"federation.cohort": UserList(np.arange(1, 3))})])
    study = sweep(tiny(), zip=values, seeds=np.arange(1), out=tmp_path, runs_at_once=1)
    assert sorted(repr(run.config["federation"]["cohort"]) for run in study.runs) == ["1", "2"]
