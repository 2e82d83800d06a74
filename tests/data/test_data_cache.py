"""Runs that follow one another in one process load an equal data set once, and no other."""

from collections.abc import Callable

import pytest
import torch

from fedgen.federation.samples import load_dataset, reusing_data
from fedgen.settings.experiment import Experiment


def test_equal_data_sets_are_loaded_once(tiny: Callable[..., Experiment]) -> None:
    with reusing_data():
        first = load_dataset(tiny())
        assert load_dataset(tiny(training={"steps": 2}, data={"clients": 5})) is first
        scaled = load_dataset(tiny(data={"standardise": True}))
        assert scaled is not first
        assert not torch.equal(scaled.x, first.x)
        assert load_dataset(tiny()) is not first, "one data set is kept, the last"
    assert load_dataset(tiny()) is not load_dataset(tiny()), "outside the block, every run has its own"


@pytest.mark.parametrize("value", [float("nan"), float("inf"), -float("inf")])
def test_non_finite_samples_are_found_even_if_the_sum_overflows(value: float) -> None:
    from fedgen.contracts.dataset import Dataset
    from fedgen.errors import SettingError

    x = torch.full((4, 3), 3e38)  # whose sum overflows
    y = torch.tensor([0, 1, 0, 1])
    Dataset("large", x, y, x, y, classes=("no", "yes"))
    broken = x.clone()
    broken[2, 1] = value
    with pytest.raises(SettingError, match="the first is sample 2"):
        Dataset("broken", broken, y, x, y, classes=("no", "yes"))
