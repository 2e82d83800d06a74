"""The built-in residual networks: published sizes, stems, normalisation, training and export."""

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import fedgen
from fedgen.federation import Federation
from fedgen.models.builtin.resnet import ResNet
from fedgen.server.exports.standalone import load

CIFAR, IMAGENET = ((3, 32, 32), 10), ((3, 224, 224), 1000)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("depth", "data", "parameters"),
    [
        (8, CIFAR, 78_042),
        (20, CIFAR, 272_474),
        (32, CIFAR, 466_906),
        (56, CIFAR, 855_770),
        (18, CIFAR, 11_173_962),
        (18, IMAGENET, 11_689_512),
        (34, IMAGENET, 21_797_672),
        (50, IMAGENET, 25_557_032),
    ],
)
def test_sizes_are_the_published_ones(depth, data, parameters):
    with torch.device("meta"):
        module = ResNet(depth=depth).module(*data)
        assert module(torch.empty(2, *data[0])).shape == (2, data[1])
    assert sum(weight.numel() for weight in module.parameters()) == parameters
    weighted = [name for name, layer in module.named_modules() if isinstance(layer, nn.Conv2d | nn.Linear)]
    assert sum("downsample" not in name for name in weighted) == depth


@pytest.mark.parametrize(
    ("stem", "side", "size"), [("auto", 64, 3), ("auto", 65, 7), ("small", 96, 3), ("large", 32, 7)]
)
def test_the_stem_follows_the_image_size(stem, side, size):
    assert ResNet(depth=8, stem=stem).module((3, side, side), 10).conv1.kernel_size == (size, size)


def test_group_norm_keeps_the_samples_of_a_batch_independent():
    module, x = ResNet(depth=8, norm="group").module((3, 8, 8), 10), torch.randn(4, 3, 8, 8)
    assert not list(module.buffers())
    torch.testing.assert_close(module(x)[:1], module(x[:1]))


def test_bad_settings_name_their_cause():
    with pytest.raises(fedgen.SettingError, match="needs images"):
        ResNet().module((64,), 10)
    with pytest.raises(fedgen.SettingError, match="ResNet-20 has 16 channels"):
        ResNet(norm="group", groups=32).module(*CIFAR)


@pytest.mark.release
@pytest.mark.parametrize("norm", ["batch", "group"])
def test_resnet_learns_and_its_export_predicts_the_same(norm, tiny, run_in, tmp_path):
    experiment = tiny(
        model={"name": "resnet", "depth": 8, "norm": norm},
        training={"steps": 25, "optimizer": {"name": "adam", "lr": 0.005}},
        federation={"rounds": 4, "cohort": 1, "evaluate_every": 4},
    )
    result = run_in(experiment)
    assert result.metrics["accuracy"] > 0.6
    data = Federation(experiment).dataset
    exported = load(fedgen.export(result.folder, tmp_path / "exported"))
    predicted = torch.tensor([int(answer["prediction"]) for answer in exported.predict(data.test_x)])
    assert (predicted == data.test_y).float().mean() == pytest.approx(result.metrics["accuracy"], abs=0.005)


@pytest.mark.ci
@pytest.mark.needs("hub")
def test_resnet_50_has_the_tensors_of_a_published_checkpoint():
    hub = pytest.importorskip("huggingface_hub")
    weights = load_file(hub.hf_hub_download("timm/resnet50.a1_in1k", "model.safetensors"))
    assert not any(ResNet(depth=50).module(*IMAGENET).load_state_dict(weights))
