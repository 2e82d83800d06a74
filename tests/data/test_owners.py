"""Owners, lists and classes keep their meaning, whatever is held back for validation and testing."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from data_files import write

from fedgen import run
from fedgen.data.dataset import count_duplicates
from fedgen.data.splitting.holdout import draw_test_mask
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.server.run.result import Result
from fedgen.settings.experiment import Experiment


@pytest.fixture
def visits(tiny: Callable[..., Experiment], tmp_path: Path) -> Callable[..., Experiment]:
    """visits(seed, clients, partition) -> an experiment on the table, whose owners have one to five rows each."""
    owners = np.repeat(np.arange(60), np.arange(60) % 5 + 1)
    rows = [f"p{owner:02},{'abcdefgh'[owner % 8]},{row * 7 % 50},{row % 3}" for row, owner in enumerate(owners)]
    write(tmp_path, "visits.csv", ["client,ward,age,sick", *rows])

    def make(seed: int, clients: int, partition: Any, **dataset: Any) -> Experiment:
        return tiny(
            experiment={"seed": seed},
            data={
                "dataset": {"name": "table", "path": "visits.csv"} | dataset,
                "clients": clients,
                "partition": partition,
                "standardise": False,
            },
            runtime={"backend": "serial", "data_dir": str(tmp_path)},
        )

    return make


@pytest.mark.ci
@pytest.mark.parametrize(("clients", "partition"), [(60, "natural"), (8, {"name": "natural", "by": "ward"})])
def test_owners_are_those_of_the_file_with_every_seed(
    clients: int, partition: Any, visits: Callable[..., Experiment]
) -> None:
    for seed in range(6):
        federation = Federation(visits(seed, clients, partition))
        assert len(federation.owners) == clients
        assert min(map(len, federation.shards)) > 0
        held = len(federation.validation_indices) + len(federation.training_indices)
        assert held == len(federation.dataset.y)


@pytest.mark.ci
def test_a_larger_test_share_keeps_the_owners(visits: Callable[..., Experiment], tmp_path: Path) -> None:
    """By another column than that of the clients, too."""
    rows = [f"{'abcdefgh'[min(7, each // 25)]},{each * 7 % 50},{each % 3}" for each in range(176)]
    write(tmp_path, "visits.csv", ["ward,age,sick", *rows])
    for test in (0.1, 0.5, 0.9):
        federation = Federation(visits(0, 8, {"name": "natural", "by": "ward"}, test=test))
        assert federation.owners == tuple("abcdefgh")


@pytest.mark.ci
def test_the_run_folder_names_the_owners(visits: Callable[..., Experiment], run_in: Callable[..., Result]) -> None:
    folder = run_in(visits(0, 60, "natural")).folder
    assert json.loads((folder / "partition.json").read_text())["owners"] == [f"p{each:02}" for each in range(60)]


@pytest.mark.ci
def test_lists_count_the_rows_of_the_file(visits: Callable[..., Experiment], tmp_path: Path) -> None:
    """Whatever share of them is for testing: what a client holds are rows of its list."""
    lists = {f"site {first}": [float(each) for each in range(first, 90, 5)] for first in range(5)}
    write(tmp_path, "split.json", json.dumps(lists))
    for test in (0.1, 0.4):
        federation = Federation(visits(1, 5, {"name": "file", "path": "split.json"}, test=test))
        assert federation.owners == tuple(lists)
        schema = federation.dataset.schema
        assert schema is not None
        for own, shard in zip(lists.values(), federation.shards, strict=True):
            ages = federation.dataset.x[shard][:, schema.features.index("age")].tolist()
            assert {*ages} <= {int(row) * 7 % 50 for row in own}


@pytest.mark.ci
def test_lists_of_all_training_samples_count_these(visits: Callable[..., Experiment], tmp_path: Path) -> None:
    training = len(Federation(visits(0, 60, "natural")).dataset.y)
    lists = [[*range(first, training, 5)] for first in range(5)]
    write(tmp_path, "split.json", json.dumps(lists))
    federation = Federation(visits(0, 5, {"name": "file", "path": "split.json"}))
    for own, shard in zip(lists, federation.shards, strict=True):
        assert {*shard.tolist()} <= {*own}


@pytest.mark.ci
def test_classes_keep_a_sample_to_train_on(visits: Callable[..., Experiment], tmp_path: Path) -> None:
    """One sample in a hundred is of the third class."""
    write(
        tmp_path,
        "visits.csv",
        ["age,sick", *(f"{each % 50},{2 if each in (7, 8) else each % 2}" for each in range(200))],
    )
    for seed in range(12):
        federation = Federation(visits(seed, 5, "iid", test=0.1))
        assert torch.bincount(federation.dataset.y[federation.training_indices], minlength=3).min() > 0


def test_owners_keep_a_sample_when_test_samples_are_drawn() -> None:
    labels = np.arange(200) % 2
    owners = np.arange(200) // 2
    test = draw_test_mask(0.4, labels, "", [owners])
    assert test.sum() == 80
    assert len({*owners[~test]}) == 100
    assert np.array_equal(draw_test_mask(0.4, labels, "", [np.arange(200) % 5]), draw_test_mask(0.4, labels, ""))


def test_samples_in_both_splits_are_reported(tiny: Callable[..., Experiment], tmp_path: Path) -> None:
    generator = np.random.default_rng(0)
    x, y = generator.normal(size=(60, 5)), np.arange(60) % 3
    np.savez(
        tmp_path / "features.npz",
        x_train=x,
        y_train=y,
        x_test=np.concatenate([x[10:14], x[:20] + 1]),
        y_test=y[:24] % 2,
    )
    data = {"dataset": "features", "clients": 5, "partition": "iid"}
    run_notes = notes(Federation(tiny(data=data, runtime={"backend": "serial", "data_dir": str(tmp_path)})))
    assert [note for note in run_notes if "4 of 24 test samples" in note]
    assert [note for note in run_notes if "no test sample is of class '2' (of 3)" in note]


@pytest.mark.ci
@pytest.mark.parametrize("dtype", [torch.float32, torch.int64])
def test_duplicates_are_found_in_large_sets(dtype: torch.dtype) -> None:
    """Of rows that differ in one number of 30, too."""
    x = torch.randint(0, 2, (200_000, 30)).to(dtype)
    others = x[torch.arange(0, 3000, 3)].clone()
    others[:, 7] = torch.where(torch.arange(1000) < 400, others[:, 7], 2)
    assert count_duplicates(x, others) == 400
    assert count_duplicates(x, -others[400:]) == 0


def test_lists_with_rows_that_do_not_exist_are_refused(visits: Callable[..., Experiment], tmp_path: Path) -> None:
    write(tmp_path, "split.json", json.dumps([[0, 1, 2], [3, 4, 5, 180]]))
    with pytest.raises(SettingError, match=r"sample 180.*0 to 179"):
        Federation(visits(0, 5, {"name": "file", "path": "split.json"}))


class Visits(torch.utils.data.Dataset):
    def __len__(self) -> int:
        return 600

    def __getitem__(self, index: int) -> dict[str, Any]:
        return {"x": torch.tensor([index % 2, index / 600]), "label": index % 2, "client": f"ward{index % 3}"}


@pytest.mark.ci
def test_a_torch_data_set_with_the_key_client_is_split_like_its_list() -> None:
    lazy, listed = (
        Federation(Experiment(data={"train": each})) for each in (Visits(), [*map(Visits().__getitem__, range(600))])
    )
    assert lazy.owners == listed.owners == ("ward0", "ward1", "ward2")
    assert [shard.tolist() for shard in lazy.shards] == [shard.tolist() for shard in listed.shards]
    assert Experiment(data={"train": Visits(), "clients": 1}).data.clients == 1


@pytest.mark.ci
def test_a_stored_run_keeps_its_pooled_owners(tmp_path: Path) -> None:
    tables = {"runtime": {"backend": "serial"}, "tracking": {"report": False}, "training": {"steps": 1}}
    script = Experiment(data={"train": Visits()}, federation={"rounds": 1}, **tables)
    run(script.replace(data={"clients": 100, "partition": "dirichlet"}), tmp_path)
    environment = json.loads((tmp_path / "environment.json").read_text())
    (tmp_path / "environment.json").write_text(json.dumps(environment | {"corrections": []}))
    assert run(script.replace(federation={"rounds": 2}), tmp_path, resume=True).rounds == 2
