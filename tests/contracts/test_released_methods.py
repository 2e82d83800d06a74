"""Methods that were written with names of released states do what they did."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import pytest
import torch

from fedgen import registry
from fedgen.contracts import Evaluator, Method, Traits
from fedgen.federation import Federation
from fedgen.fedsyn.method import FedSyn
from fedgen.generative.sampling import Generators
from fedgen.methods.momentum import WorkerMomentum
from fedgen.methods.sgd import LocalSgd
from fedgen.parameters import Layout, Tensors
from fedgen.server.run.start import Result
from fedgen.settings.experiment import Experiment

GENERATORS = Generators(torch.zeros(1, 2), Layout({"row": (2,)}), torch.ones(2))


@dataclass(frozen=True, kw_only=True)
class Early(LocalSgd):
    """Has every old name."""

    in_turns: ClassVar[bool] = False
    gradients: ClassVar[bool] = True
    replicated: ClassVar[bool] = True
    running_mean: ClassVar[str] = "average"
    suggested: ClassVar[Mapping[str, object]] = {"steps": 3}
    unused: ClassVar[Mapping[str, str]] = {"training.proximal": "it pulls nowhere"}

    def initial_state(self, replica: int) -> Tensors:
        state = super().initial_state(replica)
        return {**state, "average": torch.zeros_like(state["model"])}

    def logged(self, state: Tensors) -> tuple[bytes, bytes]:
        above = super().logged(state)
        return b"head", b"".join(above) + b"entry"

    def replayed(self, state: Tensors, log: bytes, last: int | None) -> Iterator[tuple[int, Tensors]]:
        yield from super().replayed(state, log, last)
        yield len(log), state

    def assessment(self) -> Evaluator:
        return Evaluator(lambda state, eval_data: {"own": 1.0}, {"own": True})

    def generators(self, state: Tensors, client_state: Tensors) -> Generators | None:
        return GENERATORS


@dataclass(frozen=True, kw_only=True)
class Later(Early):
    """Says some of it otherwise."""

    gradients: ClassVar[bool] = False


def own(name: str) -> str:
    return f"{__name__}:{name}"


@pytest.mark.filterwarnings("ignore:Traits:FutureWarning")
def test_old_class_attributes_of_a_method_become_its_traits() -> None:
    expected = Traits(replicated=True, running_mean="average", suggested={"steps": 3})
    assert registry.declared_class("method", own("Early")).traits == expected
    later = registry.declared_class("method", own("Later"))
    assert later.traits == Traits(False, False, True, "average", {"steps": 3})
    released = ("in_turns", "gradients", "replicated", "running_mean", "suggested", "once")
    assert [getattr(later, name) for name in released] == [getattr(later.traits, name) for name in released]
    assert (Method.gradients, FedSyn.in_turns, FedSyn.running_mean) == (True, True, "ema")  # type: ignore[attr-defined]


@pytest.mark.filterwarnings("ignore:Method:FutureWarning")
def test_old_optional_members_of_a_method_are_found_through_wrappers(tiny: Callable[..., Experiment]) -> None:
    federation = Federation(tiny(training={"method": own("Early"), "wrappers": ["worker_momentum"]}))
    method = federation.method
    assert isinstance(method, WorkerMomentum)
    state = method.initial_state(0)
    log, assessment = method.log(), method.assessment()
    assert log is not None
    assert assessment is not None
    assert log.added(state) == (b"head", b"entry")
    assert [round for round, _ in log.replayed(state, b"12", None)] == [2]
    assert assessment.lower_is_better == {"own": True}
    assert assessment.generators(state, {}) is GENERATORS


def test_the_old_names_can_be_called(tiny: Callable[..., Experiment]) -> None:
    method: Any = Federation(tiny()).method
    with pytest.warns(FutureWarning, match=r"Method\.logged is now Method\.log\(\)\.added"):
        assert method.logged({}) == (b"", b"")
    with pytest.warns(FutureWarning, match=r"Method\.replayed is now"):
        assert list(method.replayed({}, b"", None)) == []
    with pytest.warns(FutureWarning, match=r"Method\.generators is now"):
        assert method.generators({}, {}) is None
    with pytest.warns(FutureWarning, match=r"LocalSgd\.unused is now ignored_settings"):
        assert method.unused == {}


@pytest.mark.filterwarnings("ignore:Method:FutureWarning")
def test_a_run_writes_what_the_method_logs(run_in: Callable[..., Result], tiny: Callable[..., Experiment]) -> None:
    folder: Path = run_in(tiny(training={"method": own("Early")})).folder
    assert (folder / "updates.log").read_bytes() == b"headentryentry"
