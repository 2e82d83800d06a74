"""Every accepted setting survives being written to a file and read."""

import re
from enum import IntEnum

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

import fedgen
from fedgen import Experiment, SettingError
from fedgen.files.toml_json import load_toml
from fedgen.server.experiment_file import dump
from fedgen.settings.parsing import parse_experiment

TEXTS = st.text(max_size=4) | st.sampled_from(["e\u0301", "None", "[None]", "“a”", "\r\n"])
VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_subnormal=False)
    | TEXTS
    | st.sampled_from(IntEnum("Size", "SMALL LARGE")),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3),
    max_leaves=5,
)


def network(momentum=0.1, rates=(), bias=None, **others):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10), nn.BatchNorm1d(10, momentum=momentum))


def rule(updates, limit=1.0):
    return updates.mean(0)


def survives(experiment):
    return parse_experiment(dump(experiment)).identity == experiment.identity


@settings(max_examples=50)
@given(VALUES)
def test_any_argument_of_a_model_survives(value):
    assert survives(Experiment(model={"name": network, "momentum": value, "further": value}))


@pytest.mark.parametrize(
    "tables",
    [
        {"model": {"name": lambda bias=None: nn.Linear(64, 10), "bias": None}},
        {"training": {"optimizer": {"name": torch.optim.Adam, "foreach": None}}},
        {"training": {"compute_loss": {"name": lambda model, batch, weight=1: 0, "weight": None}}},
        {"aggregation": {"rule": {"name": rule, "limit": None}}},
        {"data": {"dataset": {"name": "encoded", "norm": None, "parameters": {"size": None}}}},
    ],
)
def test_none_survives_in_any_component(tables):
    experiment = Experiment(**tables)
    assert "__none__" in dump(experiment)
    assert survives(experiment)


@pytest.mark.ci
def test_none_survives_wherever_a_section_accepts_it():
    accepted = 0
    for name, section in Experiment.model_fields.items():
        for key in section.annotation.model_fields.keys() - {"params"}:
            try:
                experiment = Experiment(**{name: {key: None}})
            except SettingError:
                continue
            accepted += 1
            assert survives(experiment), f"{name}.{key}"
    assert accepted > 20


@pytest.mark.parametrize("name", ["mlp", "gan", network])
def test_a_default_none_is_left_out(name):
    assert "__none__" not in dump(Experiment(model=name, training={"method": "fedsyn"} if name == "gan" else {}))


@pytest.mark.parametrize("value", [{1: 2}, {"a"}, torch.float16, b"a"])
def test_a_value_that_no_file_holds_is_refused_before_training(value, tiny, tmp_path):
    with pytest.raises(SettingError, match=r"model\.rates"):
        fedgen.run(tiny().replace(model={"name": network, "rates": value}), tmp_path / "run")


def test_a_list_of_an_earlier_version_is_read():
    assert load_toml('rates = [None, 0.2, [1, None], "a, None]"]') == {"rates": [None, 0.2, [1, None], "a, None]"]}


@pytest.mark.ci
def test_a_run_with_none_gives_its_model_and_resumes(tiny, tmp_path):
    experiment = tiny().replace(model={"name": network, "momentum": None, "rates": [None, {"a": None}]})
    assert fedgen.run(experiment, tmp_path / "run").model()[2].momentum is None
    assert fedgen.resume(tmp_path / "run", rounds=experiment.federation.rounds + 1).state == "completed"
    with pytest.raises(SettingError, match=r"model\.momentum"):
        fedgen.resume(tmp_path / "run", experiment=experiment.replace(model={"momentum": 0.1}))


@pytest.mark.ci
@pytest.mark.parametrize("arguments", [{"momentum": None}, {"momentum": None, "rates": [None, {"a": None, "b": 1}]}])
def test_a_run_whose_files_have_lost_their_none_opens_again(arguments, tiny, tmp_path):
    experiment, folder = tiny().replace(model={"name": network, **arguments}), tmp_path / "run"
    result = fedgen.run(experiment, folder)
    for file in folder.glob("*.toml"):  # as version 0.12 wrote them
        text = re.sub(r"(\w+ = \{__none__ = true\}|split_reading = 1)(\n|, )", "", file.read_text())
        file.write_text(text.replace("{__none__ = true}", "None"))
    assert result.model()[2].momentum is None
    assert fedgen.resume(folder, rounds=experiment.federation.rounds + 1).model()[2].momentum is None
