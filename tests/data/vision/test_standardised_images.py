"""Images are standardised per channel and only once; stored runs keep their per-pixel scaling."""

import re
from collections.abc import Callable
from dataclasses import replace

import pytest
import torch

import fedgen
from fedgen.basics.scaling import Scaling
from fedgen.contracts.dataset import Dataset
from fedgen.errors import SettingError
from fedgen.federation.data.standardising import check_normalised_once, standardise_data
from fedgen.federation.samples import load_dataset
from fedgen.server.run.result import Result
from fedgen.server.run.trained.trained_model import trained_model
from fedgen.settings.experiment import Experiment

Tiny = Callable[..., Experiment]

PRETRAINED = {"name": "facebook/dinov2-small"}


def images(*shape: int) -> Dataset:
    x = torch.rand(50, *shape, generator=torch.Generator().manual_seed(0))
    y = torch.arange(50) % 2
    return Dataset("images", x, y, x[:5], y[:5], ("a", "b"))


@pytest.mark.parametrize(
    ("shape", "over"), [((3, 5, 6), (0, 2, 3)), ((5, 6, 3), (0, 1, 2)), ((8, 8), (0, 1, 2)), ((5, 6), (0,))]
)
def test_the_pixels_of_a_channel_share_their_statistics(shape: tuple[int, ...], over: tuple[int, ...]) -> None:
    dataset = images(*shape)
    deviation, mean = torch.std_mean(dataset.x, over, correction=0, keepdim=True)
    torch.testing.assert_close(dataset.standardised().test_x, (dataset.test_x - mean) / deviation)


def test_statistics_of_batches_are_those_of_the_whole_and_a_constant_channel_is_only_centred() -> None:
    x = images(3, 4, 4).x * torch.arange(50.0)[:, None, None, None]
    x[:, 2] = 0.3
    scaling = Scaling.of_channels(x.split(7))
    torch.testing.assert_close(scaling.mean.flatten(), x.mean((0, 2, 3)))
    torch.testing.assert_close(scaling.deviation.flatten()[:2], x.std((0, 2, 3), correction=0)[:2])
    assert scaling.deviation[2] == 1


def test_images_are_never_standardised_twice() -> None:
    dataset = images(3, 8, 8)
    once = dataset.standardised()
    assert standardise_data(Experiment(data={"standardise": True}), once).x is once.x
    pretrained = Experiment(data={"standardise": True}, model=PRETRAINED)
    unchanged = standardise_data(pretrained, dataset)
    assert unchanged.x is dataset.x
    assert "normalises its images itself" in unchanged.remarks[0]
    check_normalised_once(pretrained, dataset)
    with pytest.raises(SettingError, match="normalised already"):
        check_normalised_once(pretrained, replace(dataset, x=2 * dataset.x - 1))
    with pytest.raises(SettingError, match="normalised already"):
        check_normalised_once(pretrained.replace(data={"feature_skew": "rotation"}), replace(dataset, x=dataset.x - 1))
    with pytest.raises(SettingError, match="divide them by 255"):
        check_normalised_once(pretrained, replace(dataset, x=255 * dataset.x))


@pytest.mark.ci
def test_a_run_from_before_the_setting_keeps_its_per_pixel_scaling(
    tiny: Tiny, run_in: Callable[..., Result], monkeypatch: pytest.MonkeyPatch
) -> None:
    whole = run_in(tiny(data={"standardise": True, "standardise_images": "pixel"}, federation={"rounds": 4}), "whole")
    with monkeypatch.context() as patch:
        patch.setattr(Dataset, "has_images", False)
        old = run_in(tiny(data={"standardise": True}), "old")
    resolved = old.folder / "resolved.toml"
    resolved.write_text(re.sub(r"(standardise_images|augment) = .*\n", "", resolved.read_text()))
    (old.folder / "preparation.json").unlink()
    x = load_dataset(tiny()).dataset.x
    scaling = trained_model(old.folder).preparation.scaling
    assert scaling is not None
    assert torch.equal(scaling.deviation, Scaling.of(x).deviation)
    fedgen.resume(old.folder, rounds=3)
    assert fedgen.resume(old.folder, rounds=4).sha256 == whole.sha256
