"""A study states the defaults that differ between its rows, names them in full, and forgives a refused first try."""

import pytest
import torch
from torch.utils.data import TensorDataset

import fedgen
from fedgen.errors import SettingError

ONE_BY_ONE = {"runs_at_once": 1, "progress": False}


@pytest.fixture(scope="module")
def samples():
    generator = torch.Generator().manual_seed(0)
    labels = torch.arange(200) % 4
    return 3 + 0.1 * (torch.eye(4, 8)[labels] + torch.randn(200, 8, generator=generator)), labels


@pytest.mark.parametrize("standardise", [{}, {"standardise": True}], ids=["derived", "equal"])
def test_a_table_says_if_only_ggeur_scales_its_inputs(standardise, samples, tiny, tmp_path):
    data = {"train": TensorDataset(*samples), "clients": 4, **standardise}
    rows = [{"label": "FedAvg"}, {"label": "GGEUR", "training.wrappers": ["ggeur"]}]
    study = fedgen.sweep(tiny(data=data, federation={"rounds": 1}), out=tmp_path, list=rows, **ONE_BY_ONE)
    for text in (str(study), (tmp_path / "paper.tex").read_text()):
        assert ("standardis" in text.replace(str(tmp_path), "")) == (not standardise)


def test_a_legend_has_whole_names_and_no_absent_wrappers(tiny, tmp_path):
    experiment = tiny(federation={"mode": "gossip"}, gossip={"topology": "ring", "seed_agreement": False})
    fedgen.sweep(experiment, out=tmp_path, grid={"aggregation.wrappers": [[], ["variance_correction"]]}, **ONE_BY_ONE)
    figure = next(tmp_path.glob("figures/*curves*.svg")).read_text()
    assert "correction" in figure
    assert "…" not in figure
    assert "wrappers none" not in figure


def test_the_corrected_script_runs_if_no_run_has_trained(samples, tiny, tmp_path):
    def sweep(*tensors):
        experiment = tiny(data={"train": TensorDataset(*tensors), "clients": 4})
        return fedgen.sweep(experiment, out=tmp_path, grid={"training.optimizer.lr": [0.1]}, **ONE_BY_ONE)

    inputs, labels = samples
    assert sweep(inputs).state != "completed"
    assert sweep(inputs, labels).state == "completed"
    with pytest.raises(SettingError, match="changed"):
        sweep(inputs + 1, labels)
