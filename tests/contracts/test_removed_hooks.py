"""A component that defines a removed hook is refused, and one without a base class still works."""

from dataclasses import dataclass
from functools import cache
from pkgutil import resolve_name

import pytest
import torch

from fedgen import SettingError, aggregate, conformity, registry
from fedgen.aggregation.mean import Mean
from fedgen.attacks.base import BaseAttack
from fedgen.contracts import Aggregation
from fedgen.federation import Federation
from fedgen.methods.sgd import LocalSgd
from fedgen.removed_hooks import REMOVED_HOOKS, find_removed_hooks
from fedgen.rows import Combine
from fedgen.server.migrations.removed_names import RENAMED


class Forging(BaseAttack):
    def forge(self, encoded, attack_context):
        return encoded


class Upgraded(Forging):
    def forger(self):
        return None


class Medoid:
    """A rule without a base class."""

    linear = False

    def minimum(self, f):
        return 2 * f + 1

    def aggregate(self, updates, weights, context):
        rows = updates.collect()
        coefficients = torch.eye(len(rows), dtype=torch.float64)[torch.cdist(rows, rows).sum(1).argmin()]
        return Aggregation(updates.map(Combine(coefficients[None])).collect()[0], coefficients)


class SendsDeltas(Medoid):
    deltas = True


class Personal(LocalSgd):
    def own_models(self, block):
        return block.start


@dataclass(frozen=True, kw_only=True)
class WithParameter(Mean):
    mix: float = 0.5


class WithHelper(LocalSgd):
    def gradients(self, block):
        return block.start


class Mixing(Mean):
    def mix(self, rows):
        return super().mix(rows)


class UsesInheritedHelper(Mixing):
    def aggregate(self, updates, weights, context):
        return Aggregation(torch.stack([self.mix(row) for row in updates.collect()]).mean(0))


class UsesInProperty(SendsDeltas):
    @property
    def linear(self):
        return not self.deltas


class UsesUnderDecorator(Mixing):
    @classmethod
    @torch.no_grad()
    def twice(cls, rows):
        return cls().mix(2 * rows)


def counted(function):
    def call(*arguments):
        call.count += 1
        return function(*arguments)

    call.count = 0
    return call


class UsesUnderPlainDecorator(Mixing):
    @counted
    def twice(self, rows):
        return self.mix(2 * rows)


class Options(dict):
    __getattr__ = dict.__getitem__


class UsesUnderCache(Mixing):
    @classmethod
    @cache
    def twice(cls, rows):
        return cls().mix(2 * rows)


class WithOptions(UsesInProperty):
    options = Options(factor=2)


class UsesByName(Mixing):
    def twice(self, rows, step=None):
        return getattr(self, step or "mix")(2 * rows)


def deltas(rows):
    return rows - rows[0]


class CallsFunctionOfSameName(SendsDeltas):
    def differences(self, rows):
        return deltas(rows)


@pytest.mark.parametrize(
    ("tables", "names"),
    [
        ({"aggregation": {"rule": CallsFunctionOfSameName}}, "'deltas'.*'sends_change'"),
        ({"aggregation": {"rule": Mixing}}, "'mix'.*'batched'"),
        ({"byzantine": {"attack": Forging, "clients": 1}}, "'forge'.*'forger'"),
        ({"aggregation": {"rule": SendsDeltas}}, "'deltas'.*'sends_change'"),
        ({"training": {"method": Personal}}, "'own_models'.*'personalised_models'"),
    ],
)
def test_a_removed_hook_is_refused_with_its_successor(tables, names, tiny):
    with pytest.raises(SettingError, match=names):
        Federation(tiny(**tables))


@pytest.mark.parametrize(
    "component",
    [
        Upgraded,
        WithParameter,
        WithHelper,
        Medoid,
        UsesInheritedHelper,
        UsesInProperty,
        UsesUnderDecorator,
        UsesUnderPlainDecorator,
        UsesByName,
        UsesUnderCache,
        WithOptions,
    ],
)
def test_a_successor_a_parameter_and_a_helper_are_accepted(component):
    assert not [*find_removed_hooks(component)]


def test_every_successor_is_a_member_of_its_class():
    kinds = ("attack", "partition", "release", "rule", "method", "wrapper")
    members = [member for kind in kinds for member in registry.members(kind).values()]
    classes = {base.__name__: base for member in members for base in member.__mro__}
    for name, hooks in REMOVED_HOOKS.items():
        owner = resolve_name(conformity.CONTRACTS["method"]) if name == "object" else classes[name]
        assert {new for new in hooks.values() if not hasattr(owner, new)} <= {"ignored_settings"}  # which is optional


def test_every_moved_name_can_be_imported():
    paths = [new for names in RENAMED.values() for new in names.values() if "." in new]
    assert all(resolve_name(path) is not None for path in paths)


def test_a_rule_without_a_base_class_works_in_a_wrapper():
    nearest = aggregate([[0.0], [1.0], [2.0], [4.0], [1e9]], f"{__name__}:Medoid", f=1, wrappers=["nnm"])
    assert nearest.coefficients is not None
    assert nearest.aggregate.tolist() == pytest.approx([1.75])
