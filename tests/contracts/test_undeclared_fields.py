"""Fields of a user's own class that the experiment file sets, though they are no parameters yet."""

from collections.abc import Callable
from pathlib import Path

import pytest

from fedgen import Experiment
from fedgen.errors import SettingError

PARTS = """
from __future__ import annotations
from dataclasses import dataclass
from typing import ClassVar
import torch
from fedgen.aggregation.mean import Mean
from fedgen.contracts import Rule

class Typed(Mean):
    ceiling: float = 1.0

class Plain(Rule):
    ceiling: float

@dataclass(frozen=True, kw_only=True)
class Untyped(Mean):
    ceiling = 1.0

@dataclass(frozen=True, kw_only=True)
class Fixed(Mean):
    ceiling: ClassVar[float] = 1.0

class Net(torch.nn.Linear):
    ceiling: float = 1.0
    def __init__(self, width: int = 10): super().__init__(64, width)
"""


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("Typed", "@dataclass(frozen=True, kw_only=True) above class Typed"),
        ("Plain", "@dataclass(frozen=True, kw_only=True) above class Plain"),
        ("Untyped", "ceiling: float = 1.0 in the dataclass Untyped"),
        ("Fixed", "there is none"),
    ],
)
def test_a_field_that_is_not_a_parameter_gets_a_remedy(name: str, advice: str, user_module: Callable[[str, str], Path]):
    user_module("undeclaring", PARTS)
    with pytest.raises(SettingError) as caught:
        Experiment(aggregation={"rule": {"name": f"undeclaring:{name}", "ceiling": 2.0}})
    for fact in ("aggregation.rule.ceiling", "unknown key", f"undeclaring:{name}", advice):
        assert fact in str(caught.value)


def test_a_module_takes_the_arguments_of_its_init(user_module: Callable[[str, str], Path]):
    user_module("undeclaring", PARTS)
    with pytest.raises(SettingError, match=r"ceiling.*undeclaring:Net.*width"):
        Experiment(model={"name": "undeclaring:Net", "ceiling": 2.0})
