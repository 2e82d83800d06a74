"""Every public name of a released version still exists, with its arguments.

tests/stored/public-names.txt has one `module:name[.member]` per line, followed by the names of its arguments: what
`fedgen` and `fedgen.contracts` export, every public name of the modules that the documents import from, and the public
members of these classes. Add the new names of each release, and remove none.
"""

import inspect
from importlib import import_module

import pytest
import torch
from paths import ROOT

import fedgen
from fedgen import contracts, errors
from fedgen.evaluation.measure import finish_metric
from fedgen.federation import Federation
from fedgen.server.pools import pool

LINES = [line.split() for line in (ROOT / "tests/stored/public-names.txt").read_text().splitlines()]


def is_lost(path, *arguments):
    module, _, dotted = path.partition(":")
    name, _, member = dotted.partition(".")
    if (found := getattr(import_module(module), name, None)) is None:
        return True
    if member:
        fields = {key for each in found.__mro__ for key in vars(each).get("__annotations__", ())}
        if not hasattr(found, member):
            return member not in fields | getattr(found, "old_names", frozenset())
        found = getattr(found, member)
    if not arguments:
        return False
    old = getattr(found.__init__ if inspect.isclass(found) else found, "old_arguments", frozenset())
    return not {*arguments} <= {*inspect.signature(found).parameters, *old}


@pytest.mark.filterwarnings("ignore:fedgen:FutureWarning")
def test_no_released_name_is_lost():
    assert [line for line in LINES if is_lost(*line)] == []
    assert is_lost("fedgen:Experiment.unknown")
    assert is_lost("fedgen:run", "unknown")


def test_renamed_members_work_and_warn():
    with pytest.warns(FutureWarning, match="Experiment.sealed is now end_to_end_encrypted"):
        assert fedgen.Experiment(federation={"mode": "gossip"}).sealed is True
    collector = errors.ErrorCollector()
    with pytest.warns(FutureWarning, match="noted is now collecting"), collector.noted():
        raise fedgen.SettingError("wrong")
    assert collector.lines == ["wrong"]


def test_names_of_the_first_releases_work_and_warn():
    with pytest.warns(FutureWarning, match="is now fedgen.server.pools.pool"):
        assert (contracts.Pool, contracts.BlockFailure) == (pool.Pool, pool.BlockFailure)
    with pytest.warns(FutureWarning, match="said"):
        assert finish_metric(len, said=torch.tensor([1.0, 3.0])) == 2
    federation = Federation(fedgen.Experiment(model={"name": "logistic"}))
    model, x, y = federation.learner.model, federation.dataset.x[:2], federation.dataset.y[:2]
    with pytest.warns(FutureWarning, match="masked_loss"):
        loss = model.masked_loss({}, x, y, torch.tensor([False, True]))
    with pytest.warns(FutureWarning, match="Model.arranged is now arrange"):
        assert model.arranged(x) is x
    assert loss == model.loss(model.forward({}, x=x), y)[1]
