"""What is set in the data's units acts in them, whether the samples are standardised or not."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor

from fedgen.federation import Federation
from fedgen.settings.experiment import Experiment

ATTACKS: list[dict[str, Any]] = [
    {"name": "backdoor", "value": 0.7, "corner": "top_left"},
    {"name": "backdoor", "value": 0.0, "size": 5},
    {"name": "augmented", "noise": 0.2},
    {"name": "augmented", "transform": "cat_map", "share": 0.5},
]


def pictures(federation: Federation) -> Tensor:
    """What the Byzantine clients train on, in the data's units."""
    clients = torch.arange(4)
    start = torch.zeros(federation.method.layout.size)
    block = federation.block(clients, start, {}, 0)
    poisoned = federation.attack.poison(block, torch.tensor([True, True, False, False]))
    x = poisoned.x[poisoned.mask]
    scaling = federation.dataset.scaling
    return x if scaling is None else scaling.restored(x)


@pytest.mark.parametrize("attack", ATTACKS, ids=str)
def test_attacks_give_the_same_images_with_and_without_standardisation(
    attack: dict[str, Any], tiny: Callable[..., Experiment]
) -> None:
    made = [
        Federation(
            tiny(
                data={"clients": 12, "partition": "iid", "standardise": scaled},
                byzantine={"attack": attack, "clients": 2},
            )
        )
        for scaled in (False, True)
    ]
    plain, scaled = map(pictures, made)
    torch.testing.assert_close(scaled, plain, atol=1e-5, rtol=0)
    triggers = [each.attack.triggered(each.dataset.test_x, each.dataset.test_y) for each in made]
    if attack["name"] == "backdoor":
        assert triggers[0] is not None
        assert triggers[1] is not None
        assert made[1].dataset.scaling is not None
        torch.testing.assert_close(made[1].dataset.scaling.restored(triggers[1][0]), triggers[0][0], atol=1e-5, rtol=0)


@pytest.mark.ci
def test_images_are_rotated_before_they_are_scaled(tiny: Callable[..., Experiment]) -> None:
    data = {"clients": 12, "partition": "iid", "feature_skew": "rotation"}
    plain, scaled = (Federation(tiny(data=data | {"standardise": each})) for each in (False, True))
    assert scaled.dataset.scaling is not None
    torch.testing.assert_close(scaled.dataset.scaling.restored(scaled.dataset.x), plain.dataset.x, atol=1e-5, rtol=0)
