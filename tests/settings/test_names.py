"""Keys and parts that do not exist are told before torch is imported, and with the sentences of the full check."""

import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path

import pytest
import torch

from fedgen import Experiment
from fedgen.errors import SettingError
from fedgen.settings.names import check_names
from fedgen.settings.parsing import parse_toml

WRONG = """
[training]
epoch = 3
batch_size = "many"
method = "sdg"
schedule = { name = "cosine", floor = "low" }
engine = "fastest"
[data]
datset = "digits"
dataset = { name = "table", missing = "dorp" }
partition = { name = "dirichlet", alfa = 0.1, alpha = -1 }
[model]
name = "mlp"
hidden = 3
loss = "l3"
metrics = ["acuracy"]
[modle]
"""


LOADED = """
import sys
from fedgen.server.cli import main
print(main(sys.argv[1:]), *{"torch", "numpy"} & sys.modules.keys())
"""
"""Prints the exit status of a command, and which of two slow packages it took."""


@pytest.mark.parametrize(
    "text",
    [
        '[model]\nname = "gan"\nnetworks = { name = "dnce" }\n[dta]\nclients = 0',
        '[model]\nname = "gan"\naugment = ["fip"]',
        '[training.method]\nname = "servergen"\nsize = 3\n[training.optimizer]\nname = "adam"\nbeta = 1',
        'data = 3\n[training]\nwrappers = ["momentun"]',
        '[training]\nmethod = "scaffold"\noptimizer = { lr = 1.0, rate = 2 }',
        '[training]\nmethod = "servergen"\noptimizer = { beta3 = 0.5 }',
        '[federation]\ntopology = "ring"\nmode = "gossip"\nrunds = 3',
    ],
)
def test_names_are_reported_as_by_the_full_check(text: str):
    with pytest.raises(SettingError) as full:
        Experiment(**parse_toml(text, "it"))
    with pytest.raises(SettingError) as first:
        check_names(parse_toml(text, "it"), Experiment)
    assert sorted(str(first.value).splitlines()) == sorted(str(full.value).splitlines())


def test_wrong_values_do_not_hide_wrong_names():
    with pytest.raises(SettingError) as full:
        Experiment(**parse_toml(WRONG, "it"))
    with pytest.raises(SettingError) as first:
        check_names(parse_toml(WRONG, "it"), Experiment)
    names = [line for line in str(full.value).splitlines() if " not known" in line or "unknown key" in line]
    assert len(names) == 9
    assert {*names} <= {*str(first.value).splitlines()} <= {*str(full.value).splitlines()}


@pytest.mark.parametrize(
    ("text", "refused_key"),
    [
        ("", None),
        ('[training]\nmethod = "servergen"\noptimizer = { beta1 = 0.5 }', None),
        ('[aggregation]\nrule = { name = "json:Mine", ff = 3 }', "aggregation.rule"),
        ("[gossip]\ntopology = { degree = 4 }", None),
        ("[faults]\nloss = 0.1\n[data]\nclients = 1", "faults.loss"),
    ],
)
def test_checks_that_need_the_components_are_left_to_the_full_check(text: str, refused_key: str | None):
    """The first check accepts each text, but not with a misspelt key. The full check has the last word."""
    check_names(parse_toml(text, "it"), Experiment)
    with pytest.raises(SettingError, match=r"^experiment\.sead[^\n]*$"):
        check_names(parse_toml(f"{text}\n[experiment]\nsead = 1", "it"), Experiment)
    with pytest.raises(SettingError, match=refused_key) if refused_key else nullcontext():
        Experiment(**parse_toml(text, "it"))


class TakesRunInfo(torch.nn.Linear):
    def __init__(self, run_info: int = 3) -> None:
        super().__init__(64, 10)


def test_a_key_with_a_reserved_name_is_explained():
    with pytest.raises(SettingError, match=r"model\.run_info: .*reserved"):
        Experiment(model={"name": f"{__name__}:TakesRunInfo", "run_info": 4})


def test_no_error_hides_another_one():
    text = '[model]\nname = "mpl"\nhidden = 3\nloss = "l3"\nmetrics = ["acuracy", "f2"]\ninit = "x"'
    with pytest.raises(SettingError) as caught:
        Experiment(**parse_toml(text, "it"))
    keys = [line.partition(":")[0] for line in str(caught.value).splitlines()]
    assert sorted(keys) == ["model", "model.init", "model.loss", "model.metrics.0", "model.metrics.1"]
    with pytest.raises(SettingError) as caught:
        Experiment(data={"clients": 4}, federation={"cohort": 8}, byzantine={"clients": 5}, gossip={"self_weight": 0.1})
    assert len(str(caught.value).splitlines()) == 3


@pytest.mark.ci
def test_torch_is_not_imported_for_a_misspelt_name(tmp_path: Path):
    file = tmp_path / "wrong.toml"
    file.write_text(WRONG)
    ended = subprocess.run([sys.executable, "-c", LOADED, "run", str(file)], capture_output=True, text=True, check=True)
    assert ended.stdout == "2\n"
    assert "did you mean 'epochs'?" in ended.stderr
    assert "did you mean 'dirichlet'" not in ended.stderr


@pytest.mark.ci
@pytest.mark.parametrize(
    "more",
    [
        '[sweep]\nseeds = 2\n[training]\nmethod = "scafold"',
        '[sweep.grid]\ntraining.method = ["scaffold", "scafold"]',
        '[training]\nmethod = "scafold"\n[[sweep.skip]]\ndata.clients = 3\n[sweep.grid]\ndata.clients = [3, 10]',
    ],
)
def test_torch_is_not_imported_for_a_name_in_a_sweep(tmp_path: Path, more: str):
    file = tmp_path / "wrong.toml"
    file.write_text(more)
    ended = subprocess.run(
        [sys.executable, "-c", LOADED, "sweep", str(file)], capture_output=True, text=True, check=True
    )
    assert ended.stdout == "2\n"
    assert ended.stderr.count("did you mean 'scaffold'?") == 1


@pytest.mark.parametrize(
    "text",
    [
        '[training.method]\nname = "fedsyn"\nencoder = { name = "patches", filters = 8 }',
        '[federation.server_optimizer]\nschedule = { name = "step", every = 8 }',
    ],
)
def test_an_optional_component_is_not_taken_for_a_list(text: str):
    check_names(parse_toml(text, "it"), Experiment)
    with pytest.raises(SettingError, match="zzz"):
        check_names(parse_toml(text.replace(" }", ", zzz = 1 }"), "it"), Experiment)
