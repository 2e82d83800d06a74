"""Training that begins with the weights of a file."""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file

from fedgen import Experiment, Result, registry, resume, run
from fedgen.data.archive import load_weights, weights_file
from fedgen.errors import SettingError
from fedgen.federation import Federation


@pytest.mark.ci
def test_a_run_begins_where_another_ended(
    tiny: Callable[..., Experiment], run_in: Callable[..., Result], tmp_path: Path
) -> None:
    first = run_in(tiny(), "begins here")
    registry.search_in([str(tmp_path)])  # as the folder of an experiment file
    settings = tiny(model={"weights": "begins here/model.safetensors"}, federation={"mode": "gossip"})
    began = Federation(settings).method.initial_state(3)["model"]
    held = load_file(first.folder / "model.safetensors")
    assert torch.equal(began, torch.cat([held["1.weight"].flatten(), held["1.bias"]]))
    second = run(settings, tmp_path / "second", search_path=(str(tmp_path),))
    assert second.state == "completed"
    save_file({"1.bias": torch.ones(10)}, first.folder / "model.safetensors")
    with pytest.raises(SettingError, match=r"model.safetensors"):
        resume(second.folder, rounds=4)


def test_the_folder_of_the_last_experiment_comes_first(tmp_path: Path) -> None:
    for name in ("one", "two"):
        (tmp_path / name).mkdir()
        save_file({"1.bias": torch.ones(10)}, tmp_path / name / "same.safetensors")
    for name in ("one", "two", "one"):
        registry.search_in([str(tmp_path / name)])
        assert weights_file("same.safetensors") == tmp_path / name / "same.safetensors"


@pytest.mark.parametrize(
    ("tensors", "model", "told"),
    [
        (None, {}, "model.weights = 'w.safetensors': no such file; looked for w.safetensors"),
        (
            {"2.bias": torch.ones(10)},
            {},
            "has a tensor '2.bias', which the model does not have; did you mean '1.bias'?",
        ),
        ({"1.bias": torch.ones(11)}, {}, "'1.bias' is [11] there, and [10] in the model"),
        ({"1.bias": torch.ones(10)}, {"init": "xavier"}, 'model.init = "xavier" cannot be used with model.weights'),
    ],
)
def test_weights_that_do_not_fit_are_named(
    tensors: Any,
    model: dict[str, Any],
    told: str,
    tiny: Callable[..., Experiment],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    if tensors is not None:
        save_file(tensors, "w.safetensors")
    with pytest.raises(SettingError, match=re.escape(told)):
        Federation(tiny(model={"weights": "w.safetensors", **model}))


def test_weights_of_transformers_are_found_by_their_old_names(tmp_path: Path) -> None:
    """Files that released states wrote have `model.` before each name."""
    module = torch.nn.Linear(2, 3)
    old = {"model.weight": torch.full((3, 2), 7.0), "model.bias": torch.ones(3)}
    save_file(old, tmp_path / "old.safetensors")
    load_weights(module, str(tmp_path / "old.safetensors"))
    assert torch.equal(module.weight, old["model.weight"])
