"""Keys and parts in a wrong table of an experiment file: the message says where they belong."""

import pytest

from fedgen.errors import SettingError
from fedgen.settings.experiment import Experiment
from fedgen.settings.names import check_names
from fedgen.settings.parsing import parse_toml


def error_message(text: str) -> str:
    """What both checks say of an experiment file."""
    with pytest.raises(SettingError) as first:
        check_names(parse_toml(text, "it"), Experiment)
    with pytest.raises(SettingError) as full:
        Experiment(**parse_toml(text, "it"))
    assert str(first.value) == str(full.value)
    return str(full.value)


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("training.lr = 0.1", "did you mean 'training.optimizer.lr'?"),
        ("federation.clients = 5", "did you mean 'data.clients' or 'byzantine.clients'?"),
        ("data.alpha = 0.1", "did you mean 'data.partition.alpha'?"),
        ("federation.alpha = 0.1", "did you mean 'data.partition.alpha'?"),
        ("rounds = 5", "did you mean 'federation.rounds'?"),
        ("aggregation.rule = { name = 'krum', f = 2 }", "did you mean 'aggregation.f'?"),
        ("model.batch_size = 5", "did you mean 'training.batch_size'?"),
        (
            "byzantine.scale = 5",
            "did you mean 'byzantine.attack.scale' of gaussian, poisoned_fl, scaling, sign_flip or statistics?",
        ),
        ("data.partition = { name = 'iid', per_client = 1 }", "classes, quantiles and shards have it"),
        ("training.optimizer.beta1 = 0.5", "adam and adamw have it"),
        ("aggregation.wrappers = [{ name = 'nnm', size = 2 }]", "bucketing has it"),
        ("data.client = 5", "did you mean 'clients'?"),
    ],
)
def test_a_key_in_a_wrong_table_is_refused_with_its_own_table(line: str, advice: str):
    assert error_message(line).endswith(f"; {advice}")


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("training.method = 'krum'", "did you mean aggregation.rule = 'krum'?"),
        ("aggregation.rule = 'nnm'", "did you mean aggregation.wrappers = ['nnm']?"),
        ("training.wrappers = ['arc']", "did you mean aggregation.wrappers = ['arc']?"),
        (
            "training.method = 'adam'",
            "did you mean training.optimizer = 'adam' or federation.server_optimizer = 'adam'?",
        ),
    ],
)
def test_a_component_in_a_wrong_table_is_refused_with_its_key(line: str, advice: str):
    assert f" is not known: {advice}" in error_message(line)
