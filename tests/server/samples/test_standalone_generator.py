"""Exported generators draw with torch alone, and what they draw is what fedgen draws."""

import hashlib
import json
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import forked
import numpy as np
import pytest
import torch
from paths import HELPERS, ROOT
from torch import Tensor, nn

import fedgen
from fedgen import Experiment, run
from fedgen.generative.gan import pixels_of
from fedgen.generative.networks.mlp import MlpDiscriminator, MlpGenerator
from fedgen.server.cli import main
from fedgen.server.samples.standalone import load

pytestmark = pytest.mark.usefixtures("brief_features")

ELSEWHERE = "import sys\nfor name in ('fedgen', 'safetensors'):\n    sys.modules[name] = None\n"
"""Importing them raises an exception."""

SMALL = {"name": "mlp", "hidden": [16]}
CONVOLUTIONS = {"name": "dcgan28", "generator_channels": [4], "discriminator_channels": [4], "hidden": 8}
CHOSEN = {"name": "servergen", "keep": 0.4}
OWN = {"name": "fedsyn", "sync": "discriminator"}

FORMS: dict[str, dict[str, Any]] = {
    "star": {},
    "chosen and varied": {"method": CHOSEN, "model": {"vary": ["affine", "translate"]}},
    "convolutions": {"method": CHOSEN, "model": {"networks": CONVOLUTIONS}},
    "standardised": {
        "method": CHOSEN,
        "model": {"output": "linear", "vary": ["affine"]},
        "data": {"standardise": True},
    },
    "of clients": {"method": OWN, "data": {"partition": {"name": "shards", "per_client": 2}}},
    "gossip": {"federation": {"mode": "gossip"}, "gossip": {"topology": "complete"}},
}


def experiment(method: Any = "fedsyn", **tables: dict[str, Any]) -> Experiment:
    base: dict[str, dict[str, Any]] = {
        "data": {"clients": 3},
        "model": {"name": "gan", "networks": SMALL, "latent": 8},
        "training": {"method": method, "steps": 2, "batch_size": 8},
        "federation": {"rounds": 2, "evaluate_every": 2},
        "runtime": {"backend": "serial"},
        "tracking": {"report": False},
    }
    return Experiment(**{name: base.get(name, {}) | tables.get(name, {}) for name in base | tables})


@pytest.fixture(scope="module")
def exported(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    folder = tmp_path_factory.mktemp("generators")

    def made(form: str) -> Path:
        if not (folder / form).exists():
            fedgen.export(run(experiment(**FORMS[form]), folder / f"run {form}").folder, folder / form)
        return folder / form

    return made


def blocks_of(folder: Path) -> list[str]:
    return re.findall("```python\n(.*?)```", (folder / "README.md").read_text("utf-8"), re.DOTALL)


@pytest.mark.ci
@pytest.mark.release(unless=["star"])
@pytest.mark.parametrize("form", FORMS)
def test_samples_are_those_of_fedgen(form: str, exported: Callable[[str], Path]) -> None:
    """For the same seed, which gives the same noise and labels."""
    folder = exported(form)
    for labels in (None, "balanced", "3"):
        expected = fedgen.sample(folder, 40, labels, seed=5)
        x, y = load(folder).sample(40, labels, seed=5)
        np.testing.assert_array_equal(y, expected.y)
        np.testing.assert_allclose(x, expected.x, atol=1e-5)


@pytest.mark.ci
@pytest.mark.release(unless=["star"])
@pytest.mark.parametrize("form", ["star", "gossip", "chosen and varied"])
def test_the_code_in_the_model_card_samples_without_fedgen(form: str, exported: Callable[[str], Path]) -> None:
    folder = exported(form)
    done = forked.python(ELSEWHERE + "".join(blocks_of(folder)), folder)
    assert done.returncode == 0, done.stderr
    names = [str(each % 10) for each in range(20)]
    assert done.stdout.splitlines() == [f"torch.Size([{shape}]) {names}" for shape in ("20, 8, 8", "20, 1, 8, 8")]


@pytest.mark.ci
def test_the_steps_of_the_card_make_the_samples(exported: Callable[[str], Path]) -> None:
    """From the noise that fedgen draws, and any number of samples, also one."""
    network = torch.export.load(exported("star") / "generator.pt2").module()
    for count in (1, 7, 600):
        expected = fedgen.sample(exported("star"), count, "balanced", seed=2).x
        noise = torch.randn(count, 8, generator=torch.Generator().manual_seed(2))
        x = network(noise, torch.arange(count) % 10).detach()
        np.testing.assert_allclose(x, expected, atol=1e-5)


@pytest.mark.ci
@pytest.mark.release(unless=["jury.pt2"])
@pytest.mark.parametrize("name", ["generator.pt2", "jury.pt2", "vary.pt2"])
def test_programs_reveal_nothing_of_this_machine(name: str, exported: Callable[[str], Path]) -> None:
    """No lines of code with their paths, and no example inputs, which would be a pickle."""
    with ZipFile(exported("chosen and varied") / name) as archive:
        contents = {each: archive.read(each) for each in archive.namelist()}
    assert not [each for each, data in contents.items() if b".py" in data or ("sample_inputs" in each and data)]


@pytest.mark.ci
def test_the_card_names_the_torch_that_reads_the_programs(exported: Callable[[str], Path], tmp_path: Path) -> None:
    folder = Path(shutil.copytree(exported("star"), tmp_path / "copy"))
    version = torch.__version__.partition("+")[0]
    assert json.loads((folder / "card.json").read_text())["programs"]["torch"] == version
    assert f"It needs torch {version}" in (folder / "README.md").read_text()
    (folder / "generator.pt2").write_bytes(b"of another time")
    with pytest.raises(RuntimeError, match=f"need torch {version}, and this is"):
        load(folder)


@pytest.mark.release
def test_pixels_are_those_of_the_images(exported: Callable[[str], Path]) -> None:
    generator = load(exported("standardised"))
    x, _ = generator.sample(20)
    shown = fedgen.load_generator(exported("standardised")).shown
    assert shown is not None
    for images in (x, torch.rand(2, 3, 4, 5)):
        np.testing.assert_array_equal(generator.pixels(images), pixels_of(images, *shown))


@pytest.mark.release
@pytest.mark.parametrize("objective", ["acgan", "projection", "unconditional"])
def test_sample_filters_of_every_objective_work_without_fedgen(objective: str, tmp_path: Path) -> None:
    settings = experiment(CHOSEN, model={"objective": objective})
    folder = fedgen.export(run(settings, tmp_path / "run").folder, tmp_path / "exported")
    np.testing.assert_allclose(load(folder).sample(30)[0], fedgen.sample(folder, 30).x, atol=1e-5)


@pytest.mark.release
def test_generators_of_a_gpu_are_exported(gpu: torch.device, tmp_path: Path) -> None:
    settings = experiment(CHOSEN, training={"method": CHOSEN, "steps": 1, "device": "cuda", "engine": "sequential"})
    folder = fedgen.export(run(settings, tmp_path / "run").folder, tmp_path / "exported")
    np.testing.assert_allclose(load(folder).sample(20)[0], fedgen.sample(folder, 20).x, atol=1e-5)


@pytest.mark.ci
def test_unknown_classes_are_named(exported: Callable[[str], Path]) -> None:
    with pytest.raises(ValueError, match="no class 'cat'; the generator knows 0, 1"):
        load(exported("star")).sample(3, "cat")


@pytest.mark.ci
def test_the_card_has_data_settings_metrics_and_hashes(exported: Callable[[str], Path]) -> None:
    folder = exported("chosen and varied")
    card = json.loads((folder / "card.json").read_text())
    readme = (folder / "README.md").read_text()
    assert card["metrics"]["tstr_knn_accuracy"] > 0
    assert card["data"]["sha256"] in readme
    assert {path.name for path in folder.iterdir()} == {*card["files"], "card.json", "README.md"}
    for name, each in card["files"].items():
        assert hashlib.sha256((folder / name).read_bytes()).hexdigest() == each["sha256"]
        assert each["sha256"] in readme
    assert "networks = mlp (hidden = [16], spectral = True)" in readme.replace("\\[", "[")
    assert "keeps the 40 % of the samples" in readme


@pytest.mark.release
def test_rows_are_drawn_through_fedgen(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["init", "rows.toml", "--for", "rows"]) == 0
    assert main(["run", "rows.toml", "--out", "run"]) == 0
    assert main(["export", "run", "--out", "rows"]) == 0
    assert {path.name for path in Path("rows").iterdir()} == {"README.md", "card.json", "generator.safetensors"}
    assert "It is not a network" in (tmp_path / "rows/README.md").read_text()
    (lines,) = blocks_of(tmp_path / "rows")
    done = forked.python(lines, tmp_path / "rows")
    assert done.returncode == 0, done.stderr
    assert "smoker [" in done.stdout
    assert json.loads(Path("rows/card.json").read_text())["metrics"] == {}, "no noise bounds them"


class Undecided(MlpGenerator):
    """Goes another way for some noise, which torch.export does not follow."""

    def forward(self, z: Tensor, y: Tensor) -> Tensor:
        return super().forward(z, y) * (2.0 if float(z.sum()) > 1e9 else 1.0)


class Pair:
    def generator(self, latent: int, classes: int, shape: tuple[int, ...]) -> nn.Module:
        return Undecided(latent, classes, shape, (8,))

    def discriminator(self, shape: tuple[int, ...]) -> nn.Module:
        return MlpDiscriminator(shape, (8,), True)


@pytest.mark.release
def test_untraceable_networks_are_sampled_through_fedgen(tmp_path: Path) -> None:
    settings = experiment("servergen", model={"networks": f"{__name__}:Pair"})
    folder = fedgen.export(run(settings, tmp_path / "run").folder, tmp_path / "exported")
    (lines,) = blocks_of(folder)
    assert "own_code=True" in lines
    done = forked.python(f"import sys; sys.path[:0] = {[str(ROOT), str(HELPERS)]}\n{lines}", folder)
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith("(100, 1, 8, 8) [")
