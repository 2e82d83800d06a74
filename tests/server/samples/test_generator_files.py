"""One generator is judged, saved, sampled and exported, of the last and of the best round, in the data's own units."""

import csv
import json
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor

import fedgen
from fedgen import Experiment, Result, resume, run
from fedgen.contracts import Inbox, Traits
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.generative.sampling import Generators
from fedgen.methods.sgd import LocalSgd
from fedgen.parameters import Tensors
from fedgen.server.cli import main
from fedgen.server.samples.trained import generators_of_run
from fedgen.server.store.checkpoint import load_newest

KNN = {"classifiers": ["knn"], "judged": 50}
OWN = {"name": "fedsyn", "sync": "discriminator", **KNN}
MEAN, DEVIATION = np.array([5000.0, 0.3]), np.array([800.0, 0.05])


@pytest.fixture(scope="module")
def table(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Two features of very different units."""
    path = tmp_path_factory.mktemp("data") / "people.csv"
    random = np.random.default_rng(0)
    ill = np.arange(240) % 2
    values = MEAN + DEVIATION * (random.normal(0, 0.5, (240, 2)) + 2 * ill[:, None] - 1)
    with path.open("w", newline="") as file:
        csv.writer(file).writerows(
            [("income", "share", "ill"), *((*row, "yn"[each]) for row, each in zip(values, ill, strict=True))]
        )
    return path


@pytest.fixture(scope="module")
def experiment(table: Path) -> Callable[..., Experiment]:
    base: dict[str, dict[str, Any]] = {
        "data": {
            "dataset": {"name": "table", "path": str(table)},
            "clients": 3,
            "partition": "iid",
            "standardise": True,
        },
        "model": {"name": "gan", "networks": {"name": "mlp", "hidden": [8]}, "latent": 4, "output": "linear"},
        "training": {"method": {"name": "fedsyn", **KNN}, "steps": 2},
        "federation": {"rounds": 6, "cohort": 3, "evaluate_every": 2},
        "runtime": {"backend": "serial"},
        "tracking": {"report": False},
    }

    def make(**tables: dict[str, Any]) -> Experiment:
        merged = {name: base.get(name, {}) | tables.get(name, {}) for name in base | tables}
        if merged["federation"].get("mode") == "gossip":
            del merged["federation"]["cohort"]
        return Experiment(**merged)

    return make


Played = dict[str, Result]


@pytest.fixture(scope="module")
def played(experiment: Callable[..., Experiment], tmp_path_factory: pytest.TempPathFactory) -> Played:
    methods: dict[str, dict[str, Any]] = {
        "fedsyn": {},
        "servergen": {"training": {"method": {"name": "servergen", "keep": 0.5, **KNN}, "steps": 2}},
        "own": {"training": {"method": OWN, "steps": 2}},
        "gossip": {"federation": {"mode": "gossip"}, "gossip": {"topology": "complete"}},
    }
    folder = tmp_path_factory.mktemp("runs")
    return {name: run(experiment(**tables), folder / name) for name, tables in methods.items()}


def drawn(generators: Generators) -> dict[str, torch.Tensor]:
    return generators.layout.view(generators.rows.mean(0))


@pytest.mark.ci
@pytest.mark.release(unless=["fedsyn"])
@pytest.mark.parametrize("method", ["fedsyn", "servergen", "gossip"])
def test_the_model_files_hold_the_generator_that_is_evaluated(method: str, played: Played) -> None:
    """The running mean, which is not the generator of the last round; in gossip the mean of the peers'."""
    folder = played[method].folder
    loaded = load_newest(folder)
    assert loaded is not None
    for file, best in (("model.safetensors", False), ("best.safetensors", True)):
        used = drawn(generators_of_run(folder, best).generators)
        saved = load_file(folder / file)
        assert "label_law" not in saved
        for name, value in used.items():
            torch.testing.assert_close(saved[name], value, rtol=1e-6, atol=1e-7)
    trained = generators_of_run(folder).federation.method.layout.view(loaded[0].state["model"])
    name = next(iter(used))
    assert not torch.equal(trained[name].reshape(-1, *used[name].shape).mean(0), saved[name])


@pytest.mark.ci
@pytest.mark.release(unless=["fedsyn"])
@pytest.mark.parametrize("method", ["fedsyn", "servergen", "own", "gossip"])
def test_the_best_round_is_sampled_and_exported(method: str, played: Played, tmp_path: Path) -> None:
    """As the run had it when it ended there."""
    result = played[method]
    assert result.best is not None
    source = generators_of_run(result.folder, best=True)
    assert source.rounds == result.best.round + 1
    samples = fedgen.sample(result.folder, 30, "balanced", best=True)
    folder = fedgen.export(result.folder, tmp_path / "exported", best=True)
    loaded = fedgen.load_generator(folder)
    np.testing.assert_array_equal(loaded.sample(30, "balanced").x, samples.x)
    training = loaded.card["training"]
    assert isinstance(training, dict)
    assert training["rounds"] == result.best.round + 1
    shorter = generators_of_run(result.folder).federation.experiment.replace(federation={"rounds": source.rounds})
    again = run(shorter, tmp_path / "again")
    np.testing.assert_array_equal(fedgen.sample(again.folder, 30, "balanced").x, samples.x)


@pytest.mark.release
def test_a_resume_finds_the_same_best_generator(
    experiment: Callable[..., Experiment], played: Played, tmp_path: Path
) -> None:
    run(experiment(federation={"rounds": 2}), tmp_path / "run")
    whole = resume(tmp_path / "run", rounds=6)
    assert whole.sha256 == played["fedsyn"].sha256
    expected = fedgen.sample(played["fedsyn"].folder, 20, best=True)
    np.testing.assert_array_equal(fedgen.sample(whole.folder, 20, best=True).x, expected.x)


@pytest.mark.release
def test_the_command_line_asks_for_the_best_round(
    experiment: Callable[..., Experiment], played: Played, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = str(played["fedsyn"].folder)
    assert main(["sample", folder, "--n", "9", "--best", "--out", str(tmp_path / "x.npz")]) == 0
    assert "rounds, the best" in capsys.readouterr().out
    assert main(["export", folder, "--best", "--out", str(tmp_path / "exported")]) == 0
    assert main(["sample", str(tmp_path / "exported"), "--n", "9", "--best", "--out", str(tmp_path / "y.npz")]) == 2
    assert "holds one generator" in capsys.readouterr().err
    unjudged = run(experiment(data={"validation": 0.0}, federation={"rounds": 1}), tmp_path / "run")
    with pytest.raises(SettingError, match=r"no best round yet.*data\.validation"):
        fedgen.sample(unjudged.folder, 1, best=True)


@pytest.mark.release
def test_samples_are_in_the_units_of_the_data(played: Played, table: Path, tmp_path: Path) -> None:
    """What the generator gives, scaled back by numpy with mean and deviation of the file."""
    rows = list(csv.DictReader(table.read_text().splitlines()))
    values = np.array([[float(row["income"]), float(row["share"])] for row in rows])
    folder = played["fedsyn"].folder
    source = generators_of_run(folder)
    x, y = fedgen.sample(folder, 200, seed=3)
    scaled = source.generators.draw(source.federation.learner.model, torch.from_numpy(y), 3).numpy()
    training = source.federation.dataset.scaling
    assert training is not None
    np.testing.assert_allclose(training.mean, values.mean(0), rtol=0.05)
    np.testing.assert_allclose(training.deviation, values.std(0), rtol=0.1)
    expected = scaled * training.deviation.numpy() + training.mean.numpy()
    np.testing.assert_allclose(x, expected, rtol=1e-5)
    exported = fedgen.load_generator(fedgen.export(folder, tmp_path / "exported"))
    np.testing.assert_array_equal(exported.sample(200, seed=3).x, x)


@pytest.mark.ci
def test_samples_in_original_units_are_evaluated_like_standardised_ones() -> None:
    random = np.random.default_rng(1)
    y = np.arange(300) % 2
    x = random.normal(0, 0.5, (300, 2)) + 2 * y[:, None] - 1
    first, second, third = ((x[part], y[part]) for part in np.array_split(np.arange(300), 3))
    centre, deviation = first[0].mean(0), first[0].std(0)
    scaled = [((each - centre) / deviation, label) for each, label in (second, first, third)]
    own = [(each * DEVIATION + MEAN, label) for each, label in (second, first, third)]
    expected = fedgen.evaluate_samples(*scaled, classifiers=["knn"])
    assert fedgen.evaluate_samples(*own, classifiers=["knn"], standardise=True) == pytest.approx(expected, rel=1e-2)


@pytest.mark.ci
def test_exports_of_the_first_format_open(played: Played, tmp_path: Path) -> None:
    """They never had the scaling of their data, and say so."""
    folder = fedgen.export(played["fedsyn"].folder, tmp_path / "exported")
    card = json.loads((folder / "card.json").read_text())
    del card["scaled"], card["known"], card["files"]["scaling.safetensors"]
    (folder / "scaling.safetensors").unlink()
    (folder / "card.json").write_text(json.dumps({**card, "format": 1, "range": None}))
    loaded = fedgen.load_generator(folder)
    assert "in standardised units" in loaded.origin
    assert np.abs(loaded.sample(50).x).max() < 100


@pytest.mark.release
def test_generators_of_clients_are_asked_for_labels_that_they_know(
    experiment: Callable[..., Experiment], tmp_path: Path
) -> None:
    """Two of three clients have one class each; the third has both, and a third of each."""
    settings = experiment(training={"method": OWN, "steps": 1}, federation={"rounds": 1}, data={"validation": 0.0})
    dataset = Federation(settings).dataset
    assert dataset.places is not None
    places = torch.from_numpy(dataset.places.numbers)  # lists count the rows of the file
    no, yes = (places[dataset.y == label][:60].tolist() for label in (0, 1))
    (tmp_path / "shards.json").write_text(json.dumps([no[:40], yes[:40], no[40:] + yes[40:]]))
    settings = settings.replace(data={"partition": {"name": "file", "path": str(tmp_path / "shards.json")}})
    run(settings, tmp_path / "run")
    source = generators_of_run(tmp_path / "run")
    assert source.generators.label_counts is not None
    assert source.generators.label_counts.tolist() == [[40, 0], [0, 40], [20, 20]]
    assert len(source.federation.real[1]) == 120, "samples that no client holds are not judged"
    sampler = source.generators.sampler(source.federation.learner.model)
    asked = sampler._choose_generators(torch.arange(3000) % 2, torch.Generator().manual_seed(0))
    shares = [np.bincount(asked[label::2].numpy(), minlength=3) / 1500 for label in (0, 1)]
    np.testing.assert_allclose(shares, [[2 / 3, 0, 1 / 3], [0, 2 / 3, 1 / 3]], atol=0.05)


@dataclass(frozen=True, kw_only=True)
class Averaged(LocalSgd):
    """Judged by the running mean of its models."""

    traits: ClassVar[Traits] = Traits(running_mean="average")

    def initial_state(self, replica: int) -> Tensors:
        state = super().initial_state(replica)
        return {**state, "average": state["model"]}

    def server_update(self, state: Tensors, inbox: Inbox, round: int) -> Tensors:
        after = super().server_update(state, inbox, round)
        return {**after, "average": torch.lerp(after["model"], state["average"], 0.8)}

    def evaluate(self, state: Tensors, x: Tensor, y: Tensor) -> Tensors:
        return super().evaluate({**state, "model": state["average"]}, x, y)


@pytest.mark.ci
@pytest.mark.parametrize("wrappers", [[], ["worker_momentum"]])
def test_a_custom_method_writes_the_model_that_it_evaluates(
    wrappers: list[str], tiny: Callable[..., Experiment], tmp_path: Path
) -> None:
    """Its accuracy is that of the file, by plain torch."""
    settings = tiny(training={"method": Averaged, "wrappers": wrappers}, federation={"rounds": 4})
    result = run(settings, tmp_path / "run")
    dataset = Federation(settings).dataset
    saved = load_file(result.folder / "model.safetensors")
    (weight,) = (value for value in saved.values() if value.dim() == 2)
    (bias,) = (value for value in saved.values() if value.dim() == 1)
    predicted = (dataset.test_x.flatten(1) @ weight.T + bias).argmax(1)
    assert result.metrics["accuracy"] == pytest.approx(float((predicted == dataset.test_y).double().mean()))
