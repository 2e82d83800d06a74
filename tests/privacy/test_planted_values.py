"""An extreme value of one training sample is in no file of an export that states an epsilon."""

import json
import re
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import TensorDataset

import fedgen
from fedgen.federation import Federation

SECRET = 731.4159
BY_SAMPLE = {"epsilon": 1.0, "unit": "sample"}
BY_CLIENT = {"epsilon": 1.0}
QUIET = {"runtime": {"backend": "serial"}, "tracking": {"report": False}}
JUDGING = {"classifiers": ["knn"], "judged": 20}

SCHEMA = """
[columns]
size = { type = "number", range = [0, 1000], decimals = 4 }
age = { type = "whole number", range = [0, 100] }
ill = { type = "yes/no" }
"""


def arrays(folder, shape=(4,), planted=SECRET):
    x = torch.rand(120, *shape, generator=torch.Generator().manual_seed(0))
    x[7].view(-1)[2] = planted
    y = torch.arange(120) % 2
    train = [TensorDataset(x[:50], y[:50]), TensorDataset(x[50:100], y[50:100])]
    return {"train": train, "test": TensorDataset(x[100:], y[100:])}


def images(folder):
    return arrays(folder, (1, 4, 4))


def targets(folder):
    def swapped(samples):
        x, _ = samples.tensors
        return TensorDataset(x[:, :2], x[:, 2:3])

    data = arrays(folder)
    return {"train": [*map(swapped, data["train"])], "test": swapped(data["test"])}


def raw_table(folder):
    rows = [f"{SECRET if row == 7 else row / 7:.4f},{20 + row % 50},{'yes' if row % 2 else 'no'}" for row in range(120)]
    for name, part in (("train.csv", rows[:100]), ("test.csv", rows[100:])):
        (folder / name).write_text("\n".join(["size,age,ill", *part]))
    (folder / "schema.toml").write_text(SCHEMA)
    files = {"path": "train.csv", "test": "test.csv", "schema": "schema.toml"}
    dataset = {"name": "table", "label": "ill", **{key: str(folder / name) for key, name in files.items()}}
    return {"dataset": dataset, "clients": 2, "partition": "iid"}


def table(folder):
    return {**raw_table(folder), "standardise": True}


def lora():
    transformers = pytest.importorskip("transformers", reason="make test TIER=ci runs this test")
    sizes = {"hidden_size": 4, "intermediate_size": 4, "num_hidden_layers": 1, "num_attention_heads": 1}
    config = transformers.ViTConfig(image_size=4, patch_size=2, num_channels=1, **sizes)
    return {"name": transformers.ViTForImageClassification(config), "trained": "lora"}


def custom_gan():
    generator = nn.Sequential(nn.Linear(8, 16), nn.Unflatten(1, (1, 4, 4)))
    discriminator = nn.Sequential(nn.Flatten(), nn.Linear(16, 1))
    return {"name": "gan", "generator": generator, "discriminator": discriminator, "latent": 8}


def linear_gan():
    return {"name": "gan", "networks": {"name": "mlp", "hidden": [8]}, "output": "linear"}


FEDSYN = {"method": {"name": "fedsyn", **JUDGING}, "steps": 1}
SERVERGEN = {"method": {"name": "servergen", **JUDGING}, "steps": 1}
RIDGE = {"name": "ggeur", "upload": "second_moment", "clip": 6.0, "epsilon": 3.0, "start": "ridge"}
KINDS = {
    "model": (arrays, lambda: "logistic", {"steps": 1}, BY_CLIENT, {}),
    "regression": (
        targets,
        lambda: {"name": nn.Linear(2, 1), "loss": "mse", "metrics": []},
        {"steps": 1},
        BY_SAMPLE,
        {},
    ),
    "client's model": (arrays, lambda: "logistic", {"method": "ditto", "steps": 1}, BY_SAMPLE, {"client": 0}),
    "adapter": (images, lora, {"steps": 1}, BY_CLIENT, {"adapter": True}),
    "ridge head": (arrays, lambda: "logistic", {"wrappers": [RIDGE]}, {}, {}),
    "model of a table": (table, lambda: "logistic", {"steps": 1}, BY_SAMPLE, {}),
    "custom generator": (images, custom_gan, FEDSYN, BY_SAMPLE, {}),
    "unbounded generator": (images, linear_gan, FEDSYN, BY_CLIENT, {}),
    "servergen": (images, linear_gan, SERVERGEN, BY_SAMPLE, {}),
    "GAN of a table": (table, linear_gan, FEDSYN, BY_SAMPLE, {}),
    "marginals": (raw_table, None, {"method": {"name": "marginals", "epsilon": 3.0}}, {}, {}),
}


def export_kind(kind, folder, noise):
    data, model, training, privacy, options = KINDS[kind]
    experiment = fedgen.Experiment(
        data=data(folder),
        **({"model": model()} if model else {}),
        training=training,
        **({"federation": {"rounds": 0 if kind == "ridge head" else 1}} if model else {}),
        privacy={**privacy, "noise": noise},
        **QUIET,
    )
    run = fedgen.run(experiment, folder / "run").folder
    return experiment, fedgen.export(run, folder / "export", **options)


def read_numbers(file):
    """Return the numbers of a file: the values of its tensors, or all that it has in digits or as float32."""
    if file.suffix == ".safetensors":
        return torch.cat([tensor.double().flatten() for tensor in load_file(file).values()])
    data = file.read_bytes()
    numbers = torch.tensor([float(number) for number in re.findall(rb"\d+\.\d{3,}", data)], dtype=torch.float64)
    if file.suffix != ".pt2":
        return numbers
    words = torch.frombuffer(bytearray(data[: len(data) // 4 * 4]), dtype=torch.float32)
    return torch.cat([numbers, words.double()])


def choose_marks(kind):
    if kind in ("regression", "client's model", "unbounded generator", "servergen", "GAN of a table", "marginals"):
        return [pytest.mark.release]
    return pytest.mark.needs("hub") if kind == "adapter" else pytest.mark.ci


@pytest.mark.parametrize("kind", [pytest.param(kind, marks=choose_marks(kind)) for kind in KINDS])
def test_no_exported_file_has_the_value_or_its_scaled_form(kind, tmp_path):
    experiment, export = export_kind(kind, tmp_path, "system")
    assert any(json.loads((export / "card.json").read_text())["privacy"]["epsilon"].values())
    secrets = [SECRET]
    if KINDS[kind][0] is table:
        secrets.append(float(Federation(experiment).dataset.x[:, 0].max()))
    for file in filter(Path.is_file, export.rglob("*")):
        numbers = read_numbers(file)
        assert not any(((numbers - secret).abs() < 1e-6 * abs(secret)).any() for secret in secrets), file.name


@pytest.mark.ci
@pytest.mark.parametrize("kind", ["model", "GAN of a table"])
def test_noise_from_the_seed_is_no_guarantee(kind, tmp_path):
    _, export = export_kind(kind, tmp_path, "repeatable")
    assert "repeatable" in json.loads((export / "card.json").read_text())["notice"]
    readme = (export / "README.md").read_text()
    assert "no differential privacy guarantee" in readme
    assert "epsilon is" not in readme


@pytest.mark.ci
def test_the_reader_of_new_samples_does_not_reveal_an_extreme_pixel(tmp_path):
    def export_preparation(planted):
        data = arrays(tmp_path, (1, 4, 4), planted)
        experiment = fedgen.Experiment(
            data=data, model="logistic", federation={"rounds": 1}, privacy=BY_SAMPLE, **QUIET
        )
        run = fedgen.run(experiment, tmp_path / f"run {planted}").folder
        return (fedgen.export(run, tmp_path / f"export {planted}") / "preparation.json").read_text()

    assert export_preparation(SECRET) == export_preparation(0.5)
