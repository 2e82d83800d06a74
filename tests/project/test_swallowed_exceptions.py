"""No handler turns a bug of fedgen into a note or a fallback while the tests run."""

import ast
from collections.abc import Iterator
from unittest.mock import patch

import pytest
import torch
from paths import ROOT
from torch.utils.data import Subset, TensorDataset

from fedgen import Experiment
from fedgen.custom.bugs import BUG_LOG, raise_if_bug, raise_unless_custom, suppress_unless_bug
from fedgen.errors import SettingError
from fedgen.federation import Federation

GUARDS = {"raise_if_bug", "raise_unless_custom"}

EXEMPT = {
    "fedgen/network/compression/channel.py": "it raises, unless an attacker has tampered with the message",
    "fedgen/custom/tracebacks.py": "it tries to pickle an error, which it then passes on",
    "fedgen/files/measurements.py": "it reads a cache that may be damaged in any way",
    "fedgen/machine/process.py": "it raises all errors but those about deterministic kernels",
    "fedgen/data/torch_sets/single_opening.py": "it raises all errors but those about a file in use",
    "fedgen/spsa/perturbed_losses.py": "it raises the error once the perturbation is undone",
    "server/cli.py": "the command fails",
    "server/drawing/page.py": "it reads a cache that may be damaged in any way",
    "server/pools/forks.py": "the process fails",
    "server/pools/collective/process_groups.py": "it passes the error on",
    "server/pools/local/process_worker.py": "it passes the error on",
    "server/pools/collective/rank.py": "it passes the error on",
    "server/pools/collective/rank_pool.py": "it passes the error on",
    "server/pools/on_ray/ray_cluster.py": "it passes the error on",
    "server/pools/verification/isolation.py": "it passes the error on",
    "server/ray_start.py": "it raises the error, or shows it and starts Ray again",
    "server/run/runner.py": "the run fails, and raises a bug",
    "server/doctor/workflows.py": "the process fails",
}
"""File -> the reason why its handlers of all exceptions hide nothing."""


def names_in(node: ast.AST) -> set[str]:
    return {child.id for child in ast.walk(node) if isinstance(child, ast.Name)}


def unguarded_handlers(tree: ast.AST) -> Iterator[ast.ExceptHandler | ast.Call]:
    """Yield the places that catch every exception, and neither end by raising one nor call a guard."""
    everything = {"Exception", "BaseException"}
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("suppress") and names_in(node) & everything:
            yield node
        if isinstance(node, ast.ExceptHandler) and (node.type is None or names_in(node.type) & everything):
            exits_early = any(isinstance(child, ast.Return | ast.Continue | ast.Break) for child in ast.walk(node))
            always_raises = isinstance(node.body[-1], ast.Raise) and not exits_early
            if not always_raises and not names_in(node) & GUARDS:
                yield node


@pytest.mark.ci
def test_every_handler_of_all_exceptions_lets_bugs_through():
    unguarded = {}
    for folder in ("fedgen", "clients", "server"):
        for path in (ROOT / folder).rglob("*.py"):
            source = path.read_text()
            if "Exception" in source and (lines := [node.lineno for node in unguarded_handlers(ast.parse(source))]):
                unguarded[path.relative_to(ROOT).as_posix()] = lines
    assert {file: lines for file, lines in unguarded.items() if file not in EXEMPT} == {}, "see fedgen/custom/bugs.py"
    assert EXEMPT.keys() <= unguarded.keys()


def as_own_code(source: str):
    """Return the function `fail` of this source, as if a module of fedgen defined it."""
    variables = {"__name__": "fedgen.planted", "torch": torch, "SettingError": SettingError}
    exec(compile(source, str(ROOT / "fedgen" / "planted.py"), "exec"), variables)
    return variables["fail"]


HANDLER = """
def fail(work, guard):
    try:
        work()
    except Exception:
        guard()
"""


def failing_custom_code():
    return None + 1


@pytest.mark.parametrize(
    ("body", "raised_by"),
    [
        ("(lambda x: x)(1, 2)", {raise_if_bug, raise_unless_custom}),
        ("None.shape", {raise_if_bug, raise_unless_custom}),
        ("assert False", {raise_if_bug, raise_unless_custom}),
        (
            "try: {}[0]\n  except KeyError as error: raise SettingError() from error",
            {raise_if_bug, raise_unless_custom},
        ),
        ("torch.ones(2) @ torch.ones(3)", {raise_unless_custom}),
        ("raise KeyError('deliberate')", {raise_unless_custom}),
        ("(x for x in ()).__reduce_ex__(4)", {raise_unless_custom}),
        ("raise SettingError('for the user')", set()),
        ("open('')", set()),
        (None, set()),
    ],
)
def test_a_guard_raises_and_logs_only_errors_of_our_own_code(body, raised_by, bug_log):
    work = failing_custom_code if body is None else as_own_code(f"def fail():\n  {body}")
    for guard in (raise_if_bug, raise_unless_custom):
        try:
            as_own_code(HANDLER)(work, guard)
            has_raised = False
        except Exception:
            has_raised = True
        assert has_raised == bool(bug_log.take()) == (guard in raised_by)


def test_outside_the_tests_a_bug_does_not_end_the_work(monkeypatch, bug_log):
    source = "def fail(suppress):\n  with suppress(): None.shape\n  return 'continued'"
    with pytest.raises(AttributeError):
        as_own_code(source)(suppress_unless_bug)
    assert "AttributeError" in bug_log.take()
    monkeypatch.delenv(BUG_LOG)
    assert as_own_code(source)(suppress_unless_bug) == "continued"


@pytest.mark.ci
def test_a_bug_in_scoring_the_saved_model_is_raised(tiny, run_in, bug_log):
    planted = as_own_code("def fail(only_one): pass")
    with patch("fedgen.models.model.Model.evaluate_module", planted), pytest.raises(TypeError):
        run_in(tiny())
    assert "TypeError" in bug_log.take()


def test_a_key_error_in_the_trial_of_an_engine_is_raised(tiny, bug_log):
    planted = as_own_code("def fail(*arguments): {}['planted']")
    with patch("fedgen.training.engines.stacked.network_of", planted), pytest.raises(KeyError):
        Federation(tiny())
    assert "planted" in bug_log.take()


def test_a_type_error_in_probing_a_data_set_is_raised(bug_log):
    samples = Subset(TensorDataset(torch.rand(8, 2), torch.arange(8) % 2), range(8))
    experiment = Experiment(data={"train": samples, "test": samples, "clients": 2, "partition": "iid"})
    planted = as_own_code("def fail(): pass")
    with patch("fedgen.data.torch_sets.on_demand.DatasetReader.probe", planted), pytest.raises(SettingError):
        Federation(experiment)
    assert "TypeError" in bug_log.take()


@pytest.mark.ci
def test_a_bug_in_a_worker_process_reaches_the_test(tiny, run_in, bug_log):
    planted = as_own_code("def fail(*arguments): None.shape")
    experiment = tiny(training={"block": 2, "engine": "stacked"}, runtime={"backend": "processes", "workers": 2})
    with patch("fedgen.training.trainer.Trainer.train", planted), pytest.raises(AttributeError):
        run_in(experiment)
    assert "AttributeError" in bug_log.take()
