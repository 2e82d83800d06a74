"""Rules that trust an update of the server's own, from samples that are held back."""

from collections.abc import Callable
from typing import Any

import pytest
import torch

from fedgen import Experiment, Result
from fedgen.errors import SettingError
from fedgen.federation import Federation

Tiny = Callable[..., Experiment]


def trusting(tiny: Tiny, **tables: dict[str, Any]) -> Experiment:
    rule = {"name": "fltrust", "root_samples": 40}
    return tiny(**{"aggregation": {"rule": rule, "f": 1, "slice": 64}, "training": {"steps": 3}} | tables)


@pytest.mark.ci
def test_root_samples_are_held_out_and_not_used_for_validation(tiny: Tiny) -> None:
    federation, plain = Federation(trusting(tiny)), Federation(tiny())
    assert federation.root_indices is not None
    assert len(federation.root_indices) == 40
    together = torch.cat([federation.root_indices, federation.validation_indices]).sort().values
    assert torch.equal(together, plain.validation_indices)
    assert not torch.isin(federation.root_indices, torch.cat(federation.shards)).any()
    block = federation.block(federation.server_as_client, torch.zeros(federation.learner.model.layout.size), {}, 0)
    assert torch.equal(block.y[0], federation.dataset.y[federation.root_indices])


def test_a_rule_without_root_data_leaves_everything_as_it_was(federation: Federation) -> None:
    assert federation.root_indices is None
    assert len(federation.counts) == federation.experiment.data.clients


@pytest.mark.release
def test_fltrust_withstands_a_byzantine_majority(tiny: Tiny, run_in: Callable[..., Result]) -> None:
    lying = {"attack": {"name": "sign_flip", "scale": 10.0}, "clients": 7}
    chosen = trusting(tiny, federation={"rounds": 30, "cohort": 1.0}, byzantine=lying)
    assert run_in(chosen.replace(aggregation={"f": 7}), "root").metrics["accuracy"] > 0.7
    assert run_in(chosen.replace(aggregation={"rule": "median"}), "median").metrics["accuracy"] < 0.2


def test_too_few_held_out_samples_are_refused(tiny: Tiny) -> None:
    with pytest.raises(SettingError, match=r"root_samples = 40 .* data.validation = 0.01 holds out 14"):
        Federation(trusting(tiny, data={"validation": 0.01}))
