"""Attackers and the classes of targeted attacks may be given by their names."""

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import fedgen
from fedgen import Experiment, SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.data_summary import summarise_data


@pytest.fixture
def attacked(tmp_path):
    """Three clients, whose labels 1, 2 and 3 differ from their positions."""
    for place, name in enumerate(["east", "north", "west"]):
        rows = [f"{row / 9:.2f},{(place + row) % 7 / 2},{1 + row % 3}" for row in range(30)]
        (tmp_path / f"{name}.csv").write_text("\n".join(["a,b,grade", *rows]))

    def create(attackers, attack="sign_flip", **data):
        return Experiment(
            data={"dataset": {"name": "table", "path": str(tmp_path / "*.csv")}, **data},
            model={"name": "logistic"},
            byzantine={"clients": attackers, "attack": attack},
            federation={"rounds": 2},
            runtime={"backend": "serial"},
            tracking={"report": False},
        )

    return create


@pytest.mark.ci
@pytest.mark.parametrize(
    ("by_name", "by_position"),
    [
        ({"name": "label_flip", "source": "1", "target": "3"}, {"name": "label_flip", "source": 0, "target": 2}),
        ({"name": "backdoor", "target": "2", "size": 1}, {"name": "backdoor", "target": 1, "size": 1}),
    ],
)
def test_names_give_the_run_of_their_positions_also_after_a_resume(attacked, tmp_path, by_name, by_position):
    named = attacked(["north"], by_name)
    fedgen.run(named.replace(federation={"rounds": 1}), tmp_path / "names")
    resumed = fedgen.run(named, tmp_path / "names", resume=True)
    numbered = fedgen.run(attacked([1], by_position), tmp_path / "positions")
    assert (resumed.sha256, resumed.metrics) == (numbered.sha256, numbered.metrics)
    assert resumed.model() is not None


@pytest.mark.ci
def test_the_rows_of_a_study_keep_the_names(attacked, tmp_path):
    grid = {"byzantine.clients": [["east"], ["west"]]}
    study = fedgen.sweep(attacked(1), out=tmp_path / "study", grid=grid, runs_at_once=1, progress=False)
    assert [line.split()[0].strip("[]") for line in str(study).splitlines()[1:3]] == ["east", "west"]


def test_names_and_positions_may_be_mixed(attacked):
    assert Federation(attacked(["west", 0])).byzantine.tolist() == [True, False, True]


@pytest.mark.parametrize(
    ("clients", "keys", "message"),
    [
        (["south"], {}, "'south'.*'east', 'north', 'west'"),
        (["1"], {}, "'1'.*'east', 'north', 'west'"),
        (["north"], {"partition": "iid", "clients": 3}, "'north'.*no names"),
        ([0], {"attack": {"name": "dba", "target": "0"}}, "target = '0'.*'1', '2', '3'"),
        ([0], {"attack": {"name": "label_flip", "source": "1", "target": 0}}, "both 0"),
    ],
)
def test_an_unknown_name_is_refused_with_the_known_ones(attacked, clients, keys, message):
    with pytest.raises(SettingError, match=message):
        Federation(attacked(clients, **keys))


def compute_loss(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


def with_own_loss(source, target, **attributes):
    samples = TensorDataset(torch.arange(60.0).view(30, 2) / 60, torch.arange(30) % 3)
    vars(samples).update({"classes": ["emu", "cat", "dog"], **attributes})
    torch.manual_seed(0)
    return Experiment(
        data={"dataset": samples, "clients": 2, "partition": "iid"},
        model={"name": nn.Linear(2, 3)},
        training={"compute_loss": compute_loss},
        byzantine={"clients": [0], "attack": {"name": "label_flip", "source": source, "target": target}},
        federation={"rounds": 2},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )


@pytest.mark.release
def test_under_a_custom_loss_names_are_those_that_the_data_set_declares(tmp_path):
    named = with_own_loss("dog", "emu")
    assert summarise_data(Federation(named))[2:] == (
        "3 classes for training.compute_loss, in the order of their labels: emu, cat, dog",
        "1 attacker: client 0; label_flip with source dog and target emu",
    )
    fedgen.run(named.replace(federation={"rounds": 1}), tmp_path / "names")
    resumed = fedgen.run(named, tmp_path / "names", resume=True)
    assert resumed.sha256 == fedgen.run(with_own_loss(2, 0), tmp_path / "positions").sha256
    assert resumed.model() is not None


@pytest.mark.parametrize(
    ("attributes", "message"),
    [({}, "'fox'.*'emu', 'cat', 'dog'"), ({"classes": None}, "no named"), ({"target_transform": abs}, "no named")],
)
def test_under_a_custom_loss_other_names_are_refused(attributes, message):
    with pytest.raises(SettingError, match=message):
        Federation(with_own_loss("fox", "emu", **attributes))
