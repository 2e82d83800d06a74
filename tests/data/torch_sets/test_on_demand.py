"""A torch Dataset is read when a batch needs it, with seeded random transforms."""

import pickle
import random
import secrets
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, DataLoader, IterableDataset, Subset, random_split

from fedgen import lazy_samples
from fedgen.custom.analysis.data_generators import RandomStates
from fedgen.data.torch_sets import imported, scan
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.federation.samples import load_dataset
from fedgen.lazy_samples import is_random, reads_on_demand
from fedgen.server.pools.worker_records import is_shipped
from fedgen.server.run.result import Result
from fedgen.settings.experiment import Experiment
from fedgen.training.fit import ClientDataset
from fedgen.training.loader import client_batches

Tiny = Callable[..., Experiment]
RunIn = Callable[..., Result]

SHARED = np.random.default_rng()


class Noisy:
    """Images whose first pixel is their number, and whose second pixel is drawn from `source`."""

    def __init__(self, train: bool = True, source: str = "torch") -> None:
        self.first, self.source = 0 if train else 100, source
        self.transform = {"generator": np.random.default_rng()}

    def __len__(self) -> int:
        return 40

    def __getitem__(self, number: int) -> tuple[Tensor, int]:
        x = torch.zeros(1, 4, 4)
        x[0, 0, 0] = (self.first + number) / 200
        if self.source == "torch" or (self.source == "rare" and number == 1):
            x[0, 0, 1] = torch.rand(())
        elif self.source == "numpy":
            x[0, 0, 1] = np.random.rand()
        elif self.source == "python":
            x[0, 0, 1] = random.random()
        elif self.source in ("own", "module"):
            x[0, 0, 1] = (SHARED if self.source == "module" else self.transform["generator"]).random()
        elif self.source == "system":
            x[0, 0, 1] = secrets.randbelow(10**6) / 10**6
        return x, random.randrange(2) if self.source == "target" else number % 2


def experiment_of(tiny: Tiny, source: str, reading: int = 3, **tables: dict[str, Any]) -> Experiment:
    dataset = {"name": f"{__name__}:Noisy", "source": source, "reading": reading}
    data = {"dataset": dataset, "clients": 4, **tables.pop("data", {})}
    return tiny(data=data, training={"steps": 2, **tables.pop("training", {})}, **tables)


def drawn(federation: Federation, clients: list[int], round: int = 0) -> Tensor:
    """[steps, b]: the random pixels that the last client trains on."""
    block = federation.block(torch.tensor(clients), federation.method.initial_state(0)["model"], {}, round)
    batches = client_batches(block.samples, federation.learner.trainer.batches(block), len(clients) - 1)
    return torch.stack([x[:, 0, 0, 1] for x, _ in batches])


@pytest.mark.ci
@pytest.mark.parametrize("source", ["torch", "numpy", "python", "own", "module"])
def test_transforms_act_in_every_step_and_are_seeded_by_client_and_round(source: str, tiny: Tiny) -> None:
    before = torch.get_rng_state(), random.getstate()
    first, second = (Federation(experiment_of(tiny, source)) for _ in range(2))
    values = torch.stack([drawn(first, [0]), drawn(first, [1]), drawn(first, [1], round=1)])
    assert len(values.unique()) == values.numel()
    assert torch.equal(drawn(second, [3, 1]), values[1])
    assert first.dataset.sha256 == second.dataset.sha256
    assert torch.equal(first.evaluations[0].x[5:], pickle.loads(pickle.dumps(second.data)).dataset.test_x[5:])
    assert torch.equal(torch.get_rng_state(), before[0])
    assert random.getstate() == before[1]


@pytest.mark.ci
def test_transforms_act_in_the_data_set_of_a_training_function(tiny: Tiny) -> None:
    federation = Federation(experiment_of(tiny, "numpy"))
    block = federation.block(torch.tensor([0]), federation.method.initial_state(0)["model"], {}, 0)
    dataset = ClientDataset(block, None, federation.learner.model)
    (first, _), (second, _) = dataset[0], dataset[0]
    assert (first != second).nonzero().tolist() == [[0, 0, 1]]


def test_a_transform_that_few_samples_have_is_found(tiny: Tiny) -> None:
    assert is_random(load_dataset(experiment_of(tiny, "rare")).x)


def test_read_once_keeps_random_samples_in_memory(tiny: Tiny) -> None:
    experiment = tiny(data={"dataset": {"name": f"{__name__}:Noisy", "read_once": True}})
    first, second = (load_dataset(experiment).dataset for _ in range(2))
    assert not reads_on_demand(first.x)
    assert first.sha256 == second.sha256


@pytest.mark.parametrize("reading", [2, 7])
def test_only_an_old_reading_gets_a_note(reading: int, tiny: Tiny) -> None:
    found = notes(Federation(experiment_of(tiny, "none", reading)))
    assert any(f"data.dataset.reading = {reading}" in note for note in found) == (reading == 2)


def test_the_second_reading_draws_once_as_stored_runs_did(tiny: Tiny) -> None:
    dataset = load_dataset(experiment_of(tiny, "torch", reading=2)).dataset
    assert torch.equal(dataset.x[:, 0, 0, 1], torch.rand(40, generator=torch.Generator().manual_seed(0)))


@pytest.mark.ci
@pytest.mark.parametrize("kept_bytes", [0, scan.KEPT_BYTES])
def test_a_large_data_set_gives_the_same_run(
    kept_bytes: int, tiny: Tiny, run_in: RunIn, monkeypatch: pytest.MonkeyPatch
) -> None:
    training = {"engine": "stacked"}  # native takes no samples that are read on demand
    expected = run_in(experiment_of(tiny, "none", reading=2, training=training), "whole")
    monkeypatch.setattr(scan, "KEPT_BYTES", kept_bytes)
    for module in (imported, lazy_samples):
        monkeypatch.setattr(module, "SMALL_BYTES", 0)
    assert reads_on_demand(load_dataset(experiment_of(tiny, "none")).x) == (not kept_bytes)
    assert run_in(experiment_of(tiny, "none", training=training), "lazy").sha256 == expected.sha256


@pytest.mark.parametrize(
    ("source", "tables", "words"),
    [
        ("target", {}, "its targets are random too"),
        ("system", {}, "the run is not repeatable"),
        ("torch", {"data": {"feature_skew": "rotation"}}, "data.feature_skew reads 'Noisy' only once"),
        ("torch", {"training": {"wrappers": ["ggeur"]}}, "setup exchange reads 'Noisy' only once"),
    ],
)
def test_limits_of_on_demand_data_get_a_note(source: str, tables: dict[str, Any], words: str, tiny: Tiny) -> None:
    assert words in " ".join(notes(Federation(experiment_of(tiny, source, **tables))))


@pytest.mark.ci
def test_embeddings_of_random_samples_are_those_of_stored_runs(tiny: Tiny, tmp_path: Path) -> None:
    def encoded(**reading: int) -> Any:
        inner = {"name": f"{__name__}:Noisy", **reading}
        dataset = {"name": "encoded", "dataset": inner, "encoder": "torch.nn:Flatten", "reading": 5}
        return load_dataset(tiny(data={"dataset": dataset}, runtime={"data_dir": str(tmp_path)})).dataset

    assert encoded().sha256 == encoded(reading=2).sha256
    assert "drawn once" in encoded().remarks[0]


class NoisyWithClasses(Noisy):
    """The test set lacks the first class, and numbers the others from 0."""

    def __init__(self, train: bool = True) -> None:
        super().__init__(train)
        self.classes = ["a", "b", "c"] if train else ["b", "c"]

    def __getitem__(self, number: int) -> tuple[Tensor, int]:
        return super().__getitem__(number)[0], number % len(self.classes)


def test_embeddings_of_random_samples_have_their_classes_joined_by_name(tiny: Tiny, tmp_path: Path) -> None:
    dataset = {"name": "encoded", "dataset": f"{__name__}:NoisyWithClasses", "encoder": "torch.nn:Flatten"}
    encoded = load_dataset(tiny(data={"dataset": dataset}, runtime={"data_dir": str(tmp_path)})).dataset
    assert encoded.test_y.unique().tolist() == [1, 2]


@pytest.mark.ci
def test_data_that_are_read_on_demand_cannot_be_shipped(tiny: Tiny) -> None:
    experiment = experiment_of(tiny, "torch", runtime={"backend": "ray", "data": "ship"})
    with pytest.raises(SettingError, match="read on demand"):
        is_shipped(experiment, load_dataset(experiment), local=False)


class Slotted:
    __slots__ = ("generator",)

    def __init__(self) -> None:
        self.generator = random.Random()

    def __call__(self) -> float:
        return self.generator.random()


class Indirect:
    """Reaches its generator in the way that `route` names."""

    generator = np.random.RandomState()

    def __init__(self, route: str) -> None:
        self.draw = {
            "helper": lambda: 0.0,
            "bound method": np.random.default_rng().random,
            "partial": partial(torch.rand, (), generator=torch.Generator()),
            "default": lambda generator=random.Random(): generator.random(),  # noqa: B008
            "nested code": lambda: sum(SHARED.random() for _ in range(2)),
            "slots": Slotted(),
            "module": lambda: HOLDER.generator.random(),
        }[route]

    def __getitem__(self, number: int) -> float:
        return float(self.draw()) or self._helper()

    def _helper(self) -> float:
        return self.generator.rand()


class Derived(Indirect):
    def __getitem__(self, number: int) -> float:
        return super().__getitem__(number)


HOLDER: Any = ModuleType("holder")
HOLDER.generator = random.Random()


@pytest.mark.parametrize("route", ["helper", "bound method", "partial", "default", "nested code", "slots", "module"])
def test_generators_are_found_however_the_data_set_reaches_them(route: str) -> None:
    data = Subset(Derived(route), [0])
    generators, values = RandomStates(data), []
    with generators.borrow():
        for seed in (1, 1, 2):
            generators.seed(seed)
            values.append(data[0])
    assert values[0] == values[1] != values[2]


class Stream(IterableDataset[Any]):
    def __len__(self) -> int:
        return 20

    def __iter__(self) -> Any:
        return ((torch.rand(3), number % 2) for number in range(20))


def loaded(data: object) -> Any:
    return imported.source_of(lambda: data)().load(Path())


def test_an_iterable_data_set_is_read_once_with_a_note() -> None:
    assert "drawn once" in loaded(Stream()).remarks[0]


def test_subsets_keep_the_class_names_and_records_may_have_identifiers() -> None:
    class Pets(list[Any]):
        classes = ("cat", "dog")

    pets = Pets({"image": torch.ones(1, 4, 4), "label": each % 2, "path": "a.png", "id": each} for each in range(20))
    dataset = loaded(random_split(ConcatDataset([pets, pets]), [30, 10]))
    assert (dataset.classes, dataset.input_shape) == (("cat", "dog"), (1, 4, 4))


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ((Noisy(), Noisy(), Noisy()), "gives 3 data sets"),
        (DataLoader(Noisy(), 4), "return its `dataset`"),
        ([(1.0, 0, 0)] * 4, "gives tuple of 3 values"),
    ],
)
def test_errors_say_what_to_return(data: object, message: str) -> None:
    with pytest.raises(SettingError, match=message):
        loaded(data)
