"""Attackers and the classes of targeted attacks may be given by their names."""

import pytest

import fedgen
from fedgen import Experiment, SettingError
from fedgen.federation import Federation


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
