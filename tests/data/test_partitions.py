"""What each partition and feature skew promises; tests/data/test_data.py has what all partitions have in common."""

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgen.data.equal_size_skew import ClientDirichlet
from fedgen.data.feature_skew import Noise, Rotation, apply_feature_skew, rotate
from fedgen.data.index_lists import IndexLists
from fedgen.data.partition import Natural, SortedShards
from fedgen.data.quantity_skew import Quantity
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.server.report.partition import draw_partition, partition_key
from fedgen.server.report.run_record import RunFolder, StoredPartition
from fedgen.server.run.result import Result
from fedgen.settings.experiment import Experiment
from fedgen.streams import Streams

SEEDS = st.integers(0, 99)


def draws(seed: int) -> np.random.Generator:
    return np.random.default_rng(seed)


@given(st.integers(1, 4), st.integers(1, 12), SEEDS)
@settings(max_examples=100)
def test_shards_are_pieces_of_the_sorted_samples(per_client: int, clients: int, seed: int) -> None:
    """A piece is no longer than a class here, so that it holds one or two neighbours."""
    labels = np.arange(240) % 5
    shards = SortedShards(per_client=per_client).split(labels, clients, draws(seed))
    sizes = [len(shard) for shard in shards]
    assert max(sizes) - min(sizes) <= per_client
    if clients * per_client >= 5:
        assert max(len(set(labels[shard])) for shard in shards) <= 2 * per_client


@given(st.floats(0.1, 3), st.integers(2, 20), SEEDS)
@settings(max_examples=100)
def test_sizes_follow_a_power_law(alpha: float, clients: int, seed: int) -> None:
    shards = Quantity(law="power", alpha=alpha).split(np.zeros(10_000), clients, draws(seed))
    shares = np.arange(1.0, clients + 1) ** -alpha
    expected = np.sort(10_000 * shares / shares.sum())
    assert np.abs(np.sort([len(shard) for shard in shards]) - expected).max() <= 1 + (expected < 1).sum()


@pytest.mark.ci
@given(st.sampled_from([0.01, 0.5, 100.0]), st.integers(1, 12), st.integers(1, 8), SEEDS)
@settings(max_examples=100)
def test_dirichlet_sizes_have_a_minimum(alpha: float, clients: int, minimum: int, seed: int) -> None:
    labels = np.arange(100) % 4
    sizes = [len(shard) for shard in Quantity(alpha=alpha, minimum=minimum).split(labels, clients, draws(seed))]
    assert min(sizes) >= minimum
    if alpha == 100:
        assert max(sizes) < 2.5 * 100 / clients + 2


@pytest.mark.ci
@given(st.sampled_from([1e-6, 0.1, 1.0, 1e6]), st.integers(1, 30), SEEDS)
@settings(max_examples=100)
def test_clients_with_classes_of_their_own_have_equal_sizes(alpha: float, clients: int, seed: int) -> None:
    labels = np.sort(np.arange(300) % 7 % 5)
    shards = ClientDirichlet(alpha=alpha).split(labels, clients, draws(seed))
    assert {len(shard) for shard in shards} <= {300 // clients, -(-300 // clients)}
    if alpha == 1e6 and clients < 10:
        shares = np.array([np.bincount(labels[shard], minlength=5) / len(shard) for shard in shards])
        errors = np.abs(shares - np.bincount(labels) / 300)
        assert errors.mean() < 0.1
        assert (errors.max(1) >= 0.3).sum() <= 1, "sampling may leave one client far off"


def test_clients_are_more_alike_with_more_concentration() -> None:
    labels, largest = np.arange(3000) % 10, []
    for alpha in (0.1, 1.0, 10.0, 1000.0):
        shards = ClientDirichlet(alpha=alpha).split(labels, 30, draws(0))
        largest.append(np.mean([np.bincount(labels[shard]).max() / 100 for shard in shards]))
    assert largest == sorted(largest, reverse=True)
    assert largest[0] > 0.7
    assert largest[-1] < 0.25


@given(st.data())
@settings(max_examples=100)
def test_index_lists_are_the_shards_without_the_held_out_samples(tmp_path_factory: Any, data: st.DataObject) -> None:
    order = data.draw(st.permutations(range(20)))
    cuts = sorted(data.draw(st.sets(st.integers(1, 19), min_size=1, max_size=4)))
    lists = [part.tolist() for part in np.split(np.array(order), cuts)]
    numbers = np.array(sorted(data.draw(st.sets(st.integers(0, 19), min_size=1))))
    path = tmp_path_factory.mktemp("lists") / "lists.json"
    named = data.draw(st.booleans())
    path.write_text(json.dumps({f"c{place}": own for place, own in enumerate(lists)} if named else lists))
    shards = IndexLists(path=str(path)).split(numbers, len(lists), draws(0), numbers, 20)
    assert [numbers[shard].tolist() for shard in shards] == [sorted({*own} & {*numbers.tolist()}) for own in lists]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("[[0, 1], [2", "cannot be read as JSON"),
        ("7", "holds no lists"),
        ("[[0, 1], []]", r"client 1: expected a list of sample numbers, got \[\]"),
        ("[[0, 1], [2.5]]", r"client 1: expected a list of sample numbers, got \[2\.5\]"),
        ('{"a": [0], "b": [10]}', "client 'b': sample 10 does not exist; .* numbered from 0 to 9"),
        ("[[0, 1], [1, 2]]", "clients 0 and 1 both hold sample 1"),
        ('{"users": [0, 1], "num_samples": [2, 2], "user_data": {"0": {}}}', "'user_data'.*for each client"),
        ("[[0, 1, 0]]", "client 0 lists sample 0 twice"),
        ("[[0, 1]]", r"has 1 lists; set data\.clients = 1"),
    ],
)  # fmt: skip
def test_lists_that_are_no_partition_are_explained(content: str, message: str, tmp_path: Path) -> None:
    (tmp_path / "partition.json").write_text(content)
    with pytest.raises(SettingError, match=rf"data\.partition\.path: .*partition\.json.*{message}"):
        IndexLists().split(np.zeros(10), 2, draws(0), np.arange(10), 10, tmp_path)


def test_any_column_may_name_the_owners() -> None:
    columns = {"ward": np.array(["b", "a", "b"])}
    shards = Natural(by="ward").split(np.zeros(3), 2, draws(0), columns=columns)
    assert [shard.tolist() for shard in shards] == [[1], [0, 2]]
    with pytest.raises(SettingError, match=r"\(city\).*ward"):
        Natural(by="city").split(np.zeros(3), 2, draws(0), columns=columns)
    with pytest.raises(SettingError, match=r"of 2 clients; set data\.clients = 2"):
        Natural(by="ward").split(np.zeros(3), 3, draws(0), columns=columns)


@pytest.mark.ci
@given(st.floats(0.01, 4), SEEDS)
def test_noise_grows_from_client_to_client(federation: Federation, variance: float, seed: int) -> None:
    """Some 6,900 numbers a client: their variance is within 8 % of its law, five standard deviations."""
    dataset, shards = federation.dataset, federation.shards
    changed = apply_feature_skew(dataset, shards, Noise(variance=variance), Streams(seed))
    for client, shard in enumerate(shards):
        noise = (changed.x[shard] - dataset.x[shard]).double()
        assert float(noise.var()) == pytest.approx(variance * (client + 1) / 12, rel=0.08)
    alone = apply_feature_skew(dataset, shards, Noise(variance=variance), Streams(seed))
    assert torch.equal(alone.x, changed.x)
    assert torch.equal(changed.x[federation.validation_indices], dataset.x[federation.validation_indices])


@pytest.mark.ci
@given(st.integers(0, 5), st.integers(1, 6), st.integers(1, 6))
@settings(max_examples=100)
def test_rotations_by_right_angles_are_exact(quarters: int, height: int, width: int) -> None:
    size = max(height, width) if quarters % 2 else None
    x = torch.rand(2, 3, size or height, size or width, generator=torch.Generator().manual_seed(height))
    assert torch.equal(rotate(x, 90.0 * quarters), torch.rot90(x, quarters, (2, 3)))


def test_other_rotations_interpolate() -> None:
    """By 45 degrees the corner looks sqrt 2 to the right of the centre, its neighbours at (0.707, 0.707)."""
    x = torch.zeros(1, 1, 3, 3)
    x[0, 0, 1, 2] = 1
    near = 0.5**0.5
    expected = torch.tensor([[0, near * (1 - near), 2 - 2 * near], [0, 0, near * (1 - near)], [0, 0, 0]])
    torch.testing.assert_close(rotate(x, 45)[0, 0], expected)


@pytest.mark.ci
def test_clients_see_rotated_images_and_the_report_says_so(
    tiny: Callable[..., Experiment], run_in: Callable[..., Result], federation: Federation
) -> None:
    experiment = tiny(data={"clients": 12, "partition": "iid", "feature_skew": "rotation"})
    turned_ = Federation(experiment)
    for client, shard in enumerate(turned_.shards):
        assert torch.equal(turned_.dataset.x[shard], torch.rot90(federation.dataset.x[shard], client, (2, 3)))
    assert torch.equal(turned_.dataset.test_x, federation.dataset.test_x)
    result = run_in(experiment)
    held = json.loads((result.folder / "partition.json").read_text())
    assert held["feature_skew"] == {"measure": "rotation (°)", "amounts": 3 * [0.0, 90.0, 180.0, 270.0]}
    partition = RunFolder.read(result.folder).partition
    assert partition is not None
    assert "Dots: rotation (°) of its samples." in partition_key(partition)
    assert "rotation (°)" in draw_partition(partition).svg()


def test_feature_skew_refuses_unsuitable_samples(federation: Federation) -> None:
    flat = replace(federation.dataset, x=federation.dataset.x.flatten(1), test_x=federation.dataset.test_x.flatten(1))
    with pytest.raises(SettingError, match=r"'rotation' rotates images .* samples are \[64\]"):
        apply_feature_skew(flat, federation.shards, Rotation(), Streams(0))
    tokens = replace(flat, x=flat.x.long(), test_x=flat.test_x.long())
    with pytest.raises(SettingError, match=r"data\.feature_skew changes numbers"):
        apply_feature_skew(tokens, federation.shards, Noise(), Streams(0))


def test_labels_of_clients_stay_different() -> None:
    owners = [f"Kantonsspital Nummer {number:02}" for number in range(8)]
    counts = np.full((8, 2), 3)
    svg = draw_partition(StoredPartition(counts, ["ill", "well"], [], counts.sum(1), owners=owners)).svg()
    assert all(f">Kantons…mer {number:02}</text>" in svg for number in range(8))
