"""Exported generators: what a folder holds, that it loads almost anywhere, and that damage is named."""

import hashlib
import json
import shlex
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

import fedgen
from fedgen import Experiment, registry, run
from fedgen.errors import SettingError
from fedgen.fedsyn.base import EMA
from fedgen.server.cli import main
from fedgen.server.samples.trained import generators_of_run

pytestmark = pytest.mark.usefixtures("brief_features")

BLOCKED = ("ray", "flwr", "grpc", "sklearn", "scipy", "matplotlib", "jinja2", "rich", "networkx")

JUDGED = {"name": "servergen", "keep": 0.5}

ELSEWHERE = f"""
import sys
for name in {BLOCKED}:
    sys.modules[name] = None  # importing it raises
import numpy as np
import fedgen
x, y = fedgen.load_generator(sys.argv[1]).sample(40, "balanced", seed=3)
np.savez(sys.argv[2], x=x, y=y)
"""

OWN = """
from torch import nn
from fedgen.generative.networks.mlp import MlpDiscriminator, MlpGenerator

print("own code runs")

class Mine:
    def generator(self, latent, classes, shape):
        return MlpGenerator(latent, classes, shape, (8,))

    def discriminator(self, shape):
        return MlpDiscriminator(shape, (8,), True)
"""


def experiment(method: str | dict[str, Any] = "servergen", **tables: dict[str, Any]) -> Experiment:
    base: dict[str, dict[str, Any]] = {
        "data": {"clients": 4},
        "model": {"name": "gan", "networks": {"name": "mlp", "hidden": [16]}, "latent": 8},
        "training": {"method": method, "optimizer": "adam", "keep_optimizer": True, "steps": 1, "batch_size": 8},
        "federation": {"rounds": 2, "evaluate_every": 2},
        "runtime": {"backend": "serial"},
        "tracking": {"report": False},
    }
    merged = {name: base.get(name, {}) | tables.get(name, {}) for name in base | tables}
    if merged["federation"].get("mode") == "gossip":
        merged["gossip"] = {"topology": "complete"}
    return Experiment(**merged)


@pytest.fixture(scope="module")
def star(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("star") / "run"
    run(experiment({"name": "fedsyn", "ema": 0.5}), folder)
    return folder


@pytest.fixture
def exported(star: Path, tmp_path: Path) -> Path:
    return fedgen.export(star, tmp_path / "exported")


@pytest.mark.ci
def test_the_folder_holds_tensors_a_program_and_a_card(star: Path, exported: Path) -> None:
    names = {"card.json", "generator.safetensors", "generator.pt2", "generator.py"}
    assert {path.name for path in exported.iterdir()} == {*names, "README.md"}
    card = json.loads((exported / "card.json").read_text())
    assert card["privacy"] == "none"
    assert "may reveal training data" in card["notice"]
    assert card["networks"] == {"name": "mlp", "hidden": [16], "spectral": True}
    assert (card["latent"], card["shape"], card["output"], card["range"]) == (8, [1, 8, 8], "unit", [0, 1])
    assert card["classes"] == [str(digit) for digit in range(10)]
    assert sum(card["label_law"]) == pytest.approx(1)
    environment = json.loads((star / "environment.json").read_text())
    assert card["data"] == {"dataset": "digits", "sha256": environment["data"]["sha256"]}
    training = card["training"]
    assert (training["method"], training["rounds"], training["identity"]) == ("fedsyn", 2, environment["identity"])
    assert training["experiment"]["training"]["method"]["ema"] == 0.5
    for name in names - {"card.json"}:
        data = (exported / name).read_bytes()
        assert card["files"][name] == {"bytes": len(data), "sha256": hashlib.sha256(data).hexdigest()}


@pytest.mark.ci
def test_tensors_are_those_of_the_state(star: Path, exported: Path) -> None:
    source = generators_of_run(star)
    generator = load_file(exported / "generator.safetensors")
    flat = source.generators.layout.flatten({f"generator.{name}": value for name, value in generator.items()})
    assert torch.equal(flat, source.run_state.state[EMA])
    held = source.federation.method.layout.view(source.run_state.state["model"])  # the run folder keeps everything
    discriminator = {name: value for name, value in held.items() if name.startswith(("discriminator.", "head."))}
    card = json.loads((exported / "card.json").read_text())
    assert card["parameters"] == {
        "generator": sum(value.numel() for value in generator.values()),
        "discriminator": sum(value.numel() for value in discriminator.values()),
    }


@pytest.mark.ci
def test_plain_torch_loads_the_generator(exported: Path) -> None:
    card = json.loads((exported / "card.json").read_text())
    parameters = {name: value for name, value in card["networks"].items() if name != "name"}
    networks = registry.build("gan_networks", card["networks"]["name"], parameters)
    module = networks.generator(card["latent"], len(card["classes"]), tuple(card["shape"]))
    module.load_state_dict(load_file(exported / "generator.safetensors"))
    assert module(torch.zeros(2, 8), torch.tensor([0, 1])).shape == (2, 1, 8, 8)


@pytest.mark.release
def test_it_loads_without_data_ray_and_flower_and_gives_the_samples_of_the_run(
    star: Path, exported: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("FEDGEN_DATA_DIR", raising=False)
    command = [sys.executable, "-c", ELSEWHERE, str(exported), str(tmp_path / "x.npz")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    expected = fedgen.sample(star, 40, "balanced", seed=3)
    with np.load(tmp_path / "x.npz") as arrays:
        np.testing.assert_array_equal(arrays["x"], expected.x)
        np.testing.assert_array_equal(arrays["y"], expected.y)
    np.testing.assert_array_equal(fedgen.sample(exported, 30).y, fedgen.sample(star, 30).y)


@pytest.mark.ci
@pytest.mark.release(unless=["servergen"])
@pytest.mark.parametrize(
    ("method", "mode"),
    [
        ("servergen", "star"),
        ({"name": "servergen", "keep": 0.5}, "star"),
        ({"name": "fedsyn", "sync": "generator"}, "star"),
        ({"name": "fedsyn", "sync": "discriminator"}, "star"),
        ("fedsyn", "gossip"),
    ],
    ids=["servergen", "jury", "generator", "discriminator", "gossip"],
)
def test_every_trainer_is_exported(method: str | dict[str, Any], mode: str, tmp_path: Path) -> None:
    run(experiment(method, federation={"mode": mode}), tmp_path / "run")
    folder = fedgen.export(tmp_path / "run", tmp_path / "exported")
    source = generators_of_run(tmp_path / "run")
    loaded = fedgen.load_generator(folder)
    assert repr(loaded) == f"<TrainedGenerator: {loaded.origin}, {len(loaded.classes)} classes>"
    assert loaded.card["generators"] == len(source.generators.rows) == len(loaded.sampler.tensors)
    assert (loaded.card["jury"] is not None) == (folder / "jury.safetensors").exists() == ("keep" in method)
    np.testing.assert_array_equal(loaded.sample(20).x, fedgen.sample(tmp_path / "run", 20).x)
    with_discriminators = [
        file.name for file in folder.glob("*.safetensors") if "discriminator." in str([*load_file(file)])
    ]
    assert with_discriminators == (["jury.safetensors"] if "keep" in method else [])
    assert ("whether a given sample was among them" in (folder / "README.md").read_text()) == ("keep" in method)


@pytest.mark.ci
def test_custom_networks_are_named_and_executed_only_on_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "own_pair.py").write_text(OWN)
    monkeypatch.syspath_prepend(tmp_path)
    settings = experiment(model={"name": "gan", "networks": "own_pair:Mine", "latent": 8})
    run(settings, tmp_path / "run")
    folder = fedgen.export(tmp_path / "run", tmp_path / "exported")
    expected = fedgen.sample(tmp_path / "run", 5).x
    monkeypatch.delitem(sys.modules, "own_pair")
    capsys.readouterr()
    with pytest.raises(SettingError, match=r"'own_pair:Mine', which is not part of fedgen.*own_code=True"):
        fedgen.load_generator(folder)
    assert main(["sample", str(folder), "--n", "5", "--out", str(tmp_path / "x.npz")]) == 2
    assert "own code runs" not in capsys.readouterr().out
    np.testing.assert_array_equal(fedgen.load_generator(folder, own_code=True).sample(5).x, expected)
    assert "own code runs" in capsys.readouterr().out
    assert main(["sample", str(folder), "--n", "5", "--own-code", "--out", str(tmp_path / "x.npz")]) == 0


@pytest.mark.release
def test_an_export_loads_without_its_custom_objective(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "own_losses.py").write_text("from fedgen.generative.objectives.adc import Adc as Mine")
    monkeypatch.syspath_prepend(tmp_path)
    run(experiment(model={"name": "gan", "objective": "own_losses:Mine", "latent": 8}), tmp_path / "run")
    folder = fedgen.export(tmp_path / "run", tmp_path / "exported")
    (tmp_path / "own_losses.py").unlink()
    monkeypatch.delitem(sys.modules, "own_losses")
    assert fedgen.load_generator(folder).sample(3).x.shape == (3, 1, 8, 8)


def change(**keys: object) -> Callable[[Path], None]:
    def changed(folder: Path) -> None:
        card = json.loads((folder / "card.json").read_text())
        (folder / "card.json").write_text(json.dumps(card | keys))

    return changed


def drop(key: str) -> Callable[[Path], None]:
    def dropped(folder: Path) -> None:
        card = json.loads((folder / "card.json").read_text())
        del card[key]
        (folder / "card.json").write_text(json.dumps(card))

    return dropped


def flip(folder: Path) -> None:
    path = folder / "generator.safetensors"
    data = bytearray(path.read_bytes())
    data[-1] ^= 1
    path.write_bytes(data)


@pytest.mark.ci
@pytest.mark.release(unless=["3", "5"])
@pytest.mark.parametrize(
    ("damage", "words"),
    [
        (flip, r"generator\.safetensors is missing or damaged .*SHA-256"),
        (lambda folder: (folder / "generator.safetensors").unlink(), r"generator\.safetensors is missing or damaged"),
        (lambda folder: (folder / "card.json").unlink(), r"no card\.json in it"),
        (lambda folder: (folder / "card.json").write_text("{"), r"card\.json is damaged"),
        (lambda folder: (folder / "card.json").write_text("[]"), r"card\.json is damaged"),
        (drop("latent"), r"card\.json is damaged \(latent"),
        (change(files={}), r"no generator\.safetensors in its files"),
        (change(format=99), "from a later version of fedgen"),
        (change(latent=9), r"does not fit its card: .*body\.0\.weight"),
        (change(generators=2), "does not fit its card"),
        (change(label_law=[1.0]), "10 classes and 1 shares"),
        (change(networks={"name": "mpl"}), "did you mean 'mlp'"),
        (change(networks={"name": "mlp", "hidden": [0]}), r"networks 'mlp' cannot be made"),
        (change(output="wide"), r"card\.json is damaged \(output"),
    ],
    ids=range(14),
)
def test_damage_is_named(damage: Callable[[Path], object], words: str, exported: Path) -> None:
    damage(exported)
    with pytest.raises(SettingError, match=words):
        fedgen.load_generator(exported)


@pytest.mark.ci
def test_the_command_overwrites_no_file_and_says_how_to_sample(
    star: Path, exported: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    before = (exported / "card.json").read_bytes()
    assert main(["export", str(star), "--out", str(exported)]) == 2
    assert "already holds card.json" in capsys.readouterr().err
    assert (exported / "card.json").read_bytes() == before
    assert main(["export", str(star), "--out", str(exported / "card.json")]) == 2
    assert "is a file; name a folder" in capsys.readouterr().err
    folder = exported.parent / "new/my folder"
    assert main(["export", str(star), "--out", str(folder)]) == 0
    output = capsys.readouterr().out
    assert "Privacy: none" in output
    assert (folder / "card.json").read_bytes() == before
    monkeypatch.chdir(exported.parent)
    assert main(shlex.split(output[output.index("fedgen sample") :])[1:]) == 0


@pytest.mark.release
@pytest.mark.parametrize(("method", "trained"), [("fedsyn", "lora"), (JUDGED, "lora"), (JUDGED, "biases")])
def test_a_partly_trained_generator_loads_from_its_export(method: Any, trained: str, tmp_path: Path) -> None:
    folder = run(experiment(method, model={"trained": trained}), tmp_path / "run").folder
    loaded = fedgen.load_generator(fedgen.export(folder, tmp_path / "out"))
    expected = fedgen.load_generator(folder).sample(10, "balanced").x
    np.testing.assert_allclose(loaded.sample(10, "balanced").x, expected, atol=1e-5)


@pytest.mark.ci
def test_an_export_with_other_samples_is_removed(star: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "fedgen.server.samples.networks.stack_generators", lambda each, _: {k: v + 1 for k, v in each[0].items()}
    )
    with pytest.raises(SettingError, match=r"not reproduce.*fedgen.load_generator"):
        fedgen.export(star, tmp_path / "out")
    assert not any((tmp_path / "out").iterdir())
