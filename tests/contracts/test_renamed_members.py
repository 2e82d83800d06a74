"""Code that uses the old name of a class, member, field or argument still works, and its overrides take effect."""

from dataclasses import dataclass, fields, replace

import pytest
import torch

import fedgen
from fedgen import SettingError, contracts, registry
from fedgen.aggregation.base import BaseRule, apply_rule
from fedgen.aggregation.flag import Flag
from fedgen.aggregation.median import Median
from fedgen.attacks.base import BaseAttack, Distort, Scaled
from fedgen.attacks.sign_flip import SignFlip
from fedgen.contracts import Aggregation, AttackContext, Broadcast, Context, Evaluator, Inbox, Layout, Traits
from fedgen.contracts.generators import StandaloneGenerator
from fedgen.contracts.table import TableInfo, Tables, question_of
from fedgen.data.partition import Iid
from fedgen.evaluation.measure import Measure, declared_traits
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.federation.target_checks import target_types
from fedgen.methods.sgd import LocalSgd
from fedgen.privacy.release import PrivacyMechanism
from fedgen.rows import LocalRows
from fedgen.settings.idle import without

LAYOUT = Layout({"weight": (2,)})
quietly = pytest.mark.filterwarnings("ignore::FutureWarning")


@quietly
def test_a_star_import_has_the_old_names():
    names = {}
    exec("from fedgen.contracts import *", names)
    assert names["Facts"] is contracts.RunInfo
    assert "judge" in fedgen.__all__


def test_judge_calls_evaluate_samples(monkeypatch):
    monkeypatch.setattr("fedgen.judging.judge.evaluate_samples", lambda *args: args)
    with pytest.warns(FutureWarning, match="judge is now evaluate_samples"):
        assert fedgen.judge(1, real=2, label="y") == (1, 2, None, ("knn", "logistic"), False, "y", None)


def test_fields_are_given_replaced_and_read_by_their_old_names(federation):
    counts, rows = torch.ones(2, 3), LocalRows(torch.ones(1, 2))
    broadcast = Broadcast(torch.zeros(2), Layout({}))
    inbox = Inbox(torch.arange(1), torch.ones(1), None, lambda: Aggregation(torch.ones(2)))
    for record, old, new, value in (
        (broadcast, "expects", "reply_layout", LAYOUT),
        (broadcast, "lasting", "static_tensors", frozenset("a")),
        (Traits(), "in_turns", "alternating", True),
        (Traits(), "once", "one_shot", True),
        (federation.run_info, "apart", "cross_silo", True),
        (federation.run_info, "held", "class_counts", counts),
        (inbox, "rows", "updates", rows),
    ):
        with pytest.warns(FutureWarning, match=rf"\({old}=\.\.\.\) is now {new}"):
            changed = replace(record, **{old: value})
        with pytest.warns(FutureWarning, match=rf"\.{old} is now {new}"):
            assert getattr(changed, old) is getattr(changed, new) is value


@quietly
def test_members_are_read_by_their_old_names(federation):
    method, experiment = federation.method, federation.experiment
    assert (method.takes, method.trainings, method.assessment()) == (LocalSgd.target_types, 1.0, None)
    assert Flag.idle == Flag().idle == Flag.ignored_settings != ()
    assert (experiment.apart, experiment.fewest_of(4), experiment.idle) == (False, 1, ())
    assert (LAYOUT.measured, Broadcast(torch.zeros(2), LAYOUT).ruled) == (slice(2, 2), True)


@quietly
def test_the_fields_of_a_table_are_given_replaced_and_read_on_the_run_information(federation):
    run_info, schema, suggested, draft = federation.run_info, object(), object(), object()
    assert (run_info.schema, run_info.suggested, run_info.draft) == (None, None, None)
    with pytest.warns(FutureWarning, match="old arguments.*table"):
        changed = replace(replace(run_info, schema=schema, draft=draft), suggested=suggested)
    assert changed.table == TableInfo(schema, suggested, draft)
    with pytest.warns(FutureWarning, match=r"RunInfo\.schema is now table\.schema"):
        assert (changed.schema, changed.suggested, changed.draft) == (schema, suggested, draft)
    assert replace(changed, schema=None).table is None
    first = [getattr(run_info, each.name) for each in fields(run_info) if not each.kw_only]
    positional = contracts.RunInfo(*first, schema, suggested, draft, None, True)
    assert (positional.table, positional.embedded) == (changed.table, True)


def test_a_method_may_override_question_without_being_a_table_query(federation):
    class Asking(LocalSgd):
        @property
        def question(self):
            return super().question or "Number of rows"

    assert question_of(federation.method) == ""
    with pytest.warns(FutureWarning, match=r"Method\.question is now"):
        assert question_of(Asking(run_info=federation.run_info, learner=federation.learner)) == "Number of rows"


def test_built_in_components_accept_old_argument_names():
    matrix = torch.tensor([[1.0], [2.0], [9.0]])
    with pytest.warns(FutureWarning, match=r"\(rows=\.\.\.\) is now updates"):
        result = Median().aggregate(rows=LocalRows(matrix), weights=torch.ones(3), context=Context.of_rows(matrix, 1))
    with pytest.warns(FutureWarning, match=r"\(rows=\.\.\.\) is now updates"):
        assert fedgen.aggregate(rows=matrix, rule="median").aggregate == result.aggregate == 2
    with pytest.warns(FutureWarning, match="is now"):
        assert PrivacyMechanism().sent(rows=matrix, leaving=None) is matrix
    with pytest.warns(FutureWarning, match=r"\(occasion=\.\.\.\) is now context"):
        assert Median().exhibits({}, occasion=None) == ()


def test_apply_rule_accepts_its_old_argument():
    matrix = torch.tensor([[1.0], [2.0], [9.0]])
    with pytest.warns(FutureWarning, match=r"apply_rule\(rows=\.\.\.\) is now updates"):
        result = apply_rule(Median(), rows=LocalRows(matrix), weights=torch.ones(3), context=Context.of_rows(matrix, 1))
    assert result.aggregate == 2


def test_the_objectives_of_a_model_are_read_as_its_goals(federation):
    model = federation.learner.model
    with pytest.warns(FutureWarning, match=r"Model\.goals is now objectives"):
        assert model.goals is model.objectives


@dataclass(frozen=True, kw_only=True)
class InheritsFacts(LocalSgd):
    rate: float = 0.5


@dataclass(frozen=True, kw_only=True)
class RepeatsFacts(LocalSgd):
    facts: contracts.RunInfo


class PassesFacts(LocalSgd):
    def __init__(self, facts, learner):
        super().__init__(facts=facts, learner=learner)


@quietly
@pytest.mark.parametrize("method_class", [LocalSgd, InheritsFacts, RepeatsFacts, PassesFacts])
def test_a_method_receives_the_run_information_as_facts(method_class, federation):
    run_info, learner = federation.run_info, federation.learner
    with pytest.warns(FutureWarning, match=r"\(facts=\.\.\.\) is now run_info"):
        method = method_class(facts=run_info, learner=learner)
    with pytest.warns(FutureWarning, match=r"\.facts is now run_info"):
        assert method.facts is method.run_info is federation.facts
    built = registry.build("method", f"{__name__}:{method_class.__name__}", {}, facts=run_info, learner=learner)
    assert built.run_info is run_info


@quietly
def test_the_run_information_is_replaced_as_facts(federation):
    other = replace(federation.run_info, rounds=99)
    assert replace(federation.method, facts=other).run_info is other


def test_a_class_that_is_no_dataclass_receives_facts(federation):
    rule = registry.build("rule", f"{__name__}:TakesFacts", {}, run_info=federation.run_info)
    assert rule.facts is federation.run_info
    assert not registry.parameters(TakesFacts).model_fields


class TakesFacts(BaseRule):
    aggregate = Median.aggregate

    def __init__(self, facts):
        self.facts = facts


def test_an_attack_context_is_passed_as_view():
    matrix = torch.ones(2, 1)
    attack_context = AttackContext(torch.tensor([True, False]), torch.ones(2), Context.of_rows(matrix, 1), Median())
    with pytest.warns(FutureWarning, match=r"\(view=\.\.\.\) is now attack_context"):
        assert SignFlip().corrupt(LocalRows(matrix), view=attack_context)[0].collect().tolist() == [[-1], [1]]
    with pytest.warns(FutureWarning, match=r"\(view=\.\.\.\) is now attack_context"):
        assert Distort.of(view=attack_context, replacement=Scaled(2)).byzantine is attack_context.byzantine


class Negating:
    """A mixin that overrides a method by its old name."""

    def own_models(self, block):
        return -super().own_models(block)


@dataclass(frozen=True, kw_only=True)
class OldMethod(Negating, LocalSgd):
    trainings: float = 3.0
    rate: float = 0.0
    steps: int = 0
    takes = ("classes",)
    idle = (without("steps", "rate"),)

    shows = "rows"

    def prepared(self, broadcast, block):
        return replace(super().prepared(broadcast, block), round=7)

    def assessment(self):
        assert super().assessment() is None
        return Evaluator(judge=lambda state, eval_data: {"answer": 42.0}, lower_is_better={})


@dataclass(frozen=True, kw_only=True)
class NewMethod(OldMethod):
    def personalised_models(self, block):
        return 2 * super().personalised_models(block)


@quietly
@pytest.mark.parametrize(("name", "factor"), [("OldMethod", -1), ("NewMethod", -2)])
def test_overrides_of_a_method_under_old_names_take_effect(tiny, run_in, name, factor):
    method = {"name": f"{__name__}:{name}", "trainings": 5.0, "rate": 1.0}
    experiment = tiny(training={"method": method, "wrappers": ["worker_momentum"]})
    federation = Federation(experiment)
    block = federation.block(torch.arange(1), torch.ones(federation.method.layout.size), {}, 0)
    assert torch.equal(federation.method.personalised_models(block), factor * block.start)
    assert (federation.method.step_multiplier, federation.method.exposes) == (5, "rows")
    assert federation.method.prepare_samples(None, block).round == 7
    assert target_types("method", name, globals()[name]) == ("classes",)
    assert any("rate = 1.0 has no effect" in note for note in notes(federation))
    assert run_in(experiment).metrics["answer"] == 42


@pytest.mark.parametrize(("kind", "base"), [("attack", BaseAttack), ("partition", Iid), ("loss", Measure)])
def test_target_types_are_declared_by_their_old_name(kind, base):
    declared, assigned = type("Own", (base,), {"takes": ("numbers",)}), type("Own", (base,), {})
    assigned.takes = ("numbers",)
    for part in (declared, assigned, type("DuckTyped", (), {"takes": ("numbers",)})):
        assert target_types(kind, "own", part) == ("numbers",)


class ForNumbers(BaseAttack):
    takes = ("numbers",)


def test_a_run_is_refused_for_the_old_declaration_of_target_types(tiny):
    with pytest.raises(SettingError, match="is made for numbers"):
        Federation(tiny(byzantine={"attack": f"{__name__}:ForNumbers", "clients": 1}))


def test_a_function_declares_target_types_by_their_old_name():
    def loss(outputs, targets):
        return outputs

    loss.takes = ("labels",)
    assert declared_traits(loss).target_types == ("labels",)


@quietly
def test_other_subclasses_override_and_set_old_names():
    class Mechanism(PrivacyMechanism):
        expects = property(lambda self: 8.0)

    class Message(Broadcast):
        ruled = False

    class Generator(StandaloneGenerator):
        shape = draw_values = None

        def __init__(self):
            self.law = torch.ones(2)

    assert Mechanism().fixed_divisor == 8
    assert Message(torch.zeros(2), LAYOUT).uses_aggregator is False
    assert Generator().label_distribution.tolist() == [1, 1]


def test_the_interface_of_tables_keeps_its_earlier_field():
    members = {field.name: field.name for field in fields(Tables) if field.name != "evaluate"}
    with pytest.warns(FutureWarning, match="evaluate"):
        tables = Tables(**members, judge=len)
    with pytest.warns(FutureWarning, match="evaluate"):
        assert tables.judge is tables.evaluate is len
