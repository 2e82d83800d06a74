"""A checkpoint starts a run although it has a head for other classes, or the prefix of a wrapper."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

from fedgen import Experiment, SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes


@pytest.mark.ci
@pytest.mark.parametrize("prefix", ["", "module.", "_orig_mod.module."])
def test_a_head_with_other_outputs_is_replaced(prefix: str, tmp_path: Path) -> None:
    experiment = Experiment(model={"name": "mlp", "hidden": [4]})
    own = Federation(experiment).learner.model.module.state_dict()
    first, _, weight, bias = own
    tensors = {first: own[first] + 1, weight: torch.zeros(1000, 4), bias: torch.zeros(1000)}
    file = tmp_path / "weights.safetensors"
    save_file({prefix + name: value for name, value in tensors.items()}, file)
    federation = Federation(experiment.replace(model={"weights": str(file)}))
    found = federation.learner.model.module.state_dict()
    assert torch.equal(found[first], tensors[first])
    assert torch.equal(found[weight], own[weight])
    assert any("has another number of outputs" in note for note in notes(federation))
    save_file({first: torch.zeros(5, 64), bias: own[bias]}, file)
    with pytest.raises(SettingError, match=r"is \[5, 64\] there"):
        Federation(experiment.replace(model={"weights": str(file)}))
