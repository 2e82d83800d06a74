"""Layers that are not trained are computed once for each sample, and nothing else changes."""

import os
from collections.abc import Callable
from copy import deepcopy
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from messages import missing
from torch import Tensor, nn

from fedgen import Experiment, run
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.files.disk_cache import DiskCache
from fedgen.files.overflow import Overflow
from fedgen.models.inspection import find_frozen
from fedgen.models.inspection.find_frozen import find_cacheable_layers
from fedgen.models.weightless_copies import copy_module
from fedgen.server.pools.local import process_pool


@pytest.fixture(autouse=True)
def _small_layers_too(monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory) -> None:
    """And what is kept for later runs lies in no data directory of somebody."""
    monkeypatch.setattr(find_frozen, "MIN_FROZEN_PARAMETERS", 1)
    monkeypatch.setenv("FEDGEN_DATA_DIR", str(tmp_path_factory.mktemp("data")))


def trained(module: nn.Module, *names: str) -> nn.Module:
    for name, parameter in module.named_parameters():
        parameter.requires_grad_(name.startswith(names))
    return module


class Texts(nn.Module):
    """Reads no further than the longest text of a batch, and looks at the first and the last layer."""

    def __init__(self, dropout: float = 0.0) -> None:
        super().__init__()
        self.words, self.places = nn.Embedding(20, 8, padding_idx=0), nn.Embedding(9, 8)
        self.layers = nn.ModuleList(nn.TransformerEncoderLayer(8, 2, 16, dropout, batch_first=True) for _ in range(3))
        self.head = nn.Linear(16, 3)

    def forward(self, ids: Tensor) -> Tensor:
        ids = ids[:, : int((ids != 0).sum(1).max())]
        x = first = self.words(ids) + self.places(torch.arange(ids.shape[1], device=ids.device))
        for layer in self.layers:
            x = layer(x, src_key_padding_mask=ids == 0)
        return self.head(torch.cat([x[:, 0], first[:, 0]], 1))


class Both(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.Linear(4, 4)

    def forward(self, x: Tensor) -> dict[str, Any]:
        return {"again": self.inner(x).tanh(), "others": (x > 0, None)}


class Pairs(nn.Module):
    """A frozen layer that is called twice and gives several things, of which others read some."""

    def __init__(self) -> None:
        super().__init__()
        self.both, self.head = Both(), nn.Linear(4, 2)

    def forward(self, x: Tensor) -> Tensor:
        first = self.both(x)
        second = self.both(first["again"])
        return self.head(second["again"] * first["others"][0])


def ids(samples: int = 8) -> Tensor:
    lengths = torch.arange(samples) % 5 + 2
    return torch.randint(1, 20, (samples, 9)) * (torch.arange(9) < lengths[:, None])


MODULES: dict[str, tuple[Callable[[], nn.Module], Callable[[], Tensor], int]] = {
    "sequence": (
        lambda: trained(nn.Sequential(nn.Linear(4, 5), nn.ReLU(), nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 2)), "4"),
        lambda: torch.randn(8, 4),
        1,
    ),
    "images": (
        lambda: trained(nn.Sequential(nn.Conv2d(1, 3, 3), nn.GroupNorm(1, 3), nn.Flatten(), nn.Linear(108, 2)), "3"),
        lambda: torch.randn(8, 1, 8, 8),
        1,
    ),
    "last layer of texts": (lambda: trained(Texts(), "layers.2", "head"), ids, 2),
    "head of texts": (lambda: trained(Texts(), "head"), ids, 2),
    "tuples": (lambda: trained(Pairs(), "head"), lambda: torch.randn(8, 4), 2),
}


@pytest.mark.ci
@pytest.mark.parametrize("name", MODULES)
def test_outputs_and_gradients_are_those_of_the_module_itself(name: str) -> None:
    torch.manual_seed(0)
    make, samples, read = MODULES[name]
    module, x = make(), samples()
    kept = find_cacheable_layers(module, x)
    assert find_cacheable_layers(module, x, with_autograd=False).calls == kept.calls
    assert sum(kept.calls.values()) == read, "what others read, and nothing between"
    assert kept.in_training
    keeping = copy_module(module)
    kept.install(keeping)
    for some in (x, x[3:5], x[[5, 1, 1]], torch.cat([samples(), x])):
        outputs = []
        for each in (module, keeping):
            each.zero_grad()
            outputs.append(each(some))
            outputs[-1].square().sum().backward()
        torch.testing.assert_close(*outputs, rtol=1e-4, atol=1e-5)
        for one, other in zip(module.parameters(), keeping.parameters(), strict=True):
            if one.requires_grad:
                torch.testing.assert_close(one.grad, other.grad, rtol=1e-3, atol=1e-4)


def test_a_sample_is_computed_once() -> None:
    torch.manual_seed(0)
    times: list[int] = []

    class Counting(nn.Linear):
        def forward(self, x: Tensor) -> Tensor:
            times.append(len(x))
            return super().forward(x)

    module, x = trained(nn.Sequential(Counting(4, 5), nn.Linear(5, 2)), "1"), torch.randn(8, 4)
    x = (8 * x).round()  # sums of integers are exact, so that batches change no bit on any processor
    for parameter in module[0].parameters():  # type: ignore[index]
        parameter.data = (8 * parameter.data).round()
    find_cacheable_layers(module, x[:4]).install(module)
    times.clear()
    for _ in range(3):
        module(x)
    assert times == [4, 1], "those that were not seen before, and one of them alone"


def test_small_cached_outputs_are_reused_by_later_processes(tmp_path: Path) -> None:
    torch.manual_seed(0)
    first, second, x = nn.Linear(4, 5), nn.Linear(5, 2), torch.randn(40, 4)
    times: list[int] = []

    def computed(bias: float, samples: Tensor) -> Tensor:
        """Of a process of its own, as far as it knows."""
        module = trained(nn.Sequential(deepcopy(first), deepcopy(second)), "1")
        module[0].bias.data += bias
        frozen = find_cacheable_layers(module, x[:4])
        frozen.keep_for_later(module, x[:4], tmp_path)
        frozen.install(module)
        module[0].register_forward_hook(lambda layer, inputs, outputs: times.append(len(inputs[0])))
        times.clear()
        with torch.no_grad():
            return torch.as_tensor(module(samples))

    wanted = computed(0, x)
    assert sum(times) > len(x), "also the call that the kept numbers answer"
    assert torch.equal(computed(0, x), wanted)
    assert times == [len(x)], "that call alone"
    torch.testing.assert_close(computed(1, x), second(first(x) + 1).detach())
    assert len([*tmp_path.glob("frozen/*.sqlite")]) == 2


def test_a_read_only_folder_is_not_written_to(tmp_path: Path) -> None:
    tmp_path.chmod(0o555)
    shelf = DiskCache(tmp_path / "frozen" / "shelf.sqlite")
    shelf.keep(b"a", b"1")
    assert shelf.get(b"a") is None
    assert not [*tmp_path.iterdir()]
    tmp_path.chmod(0o755)
    shelf.keep(b"a", b"1")
    assert shelf.get(b"a") == b"1"


class Choosing(nn.Module):
    """Whose frozen layer reads what a trained one has chosen."""

    def __init__(self) -> None:
        super().__init__()
        self.choose, self.table, self.head = nn.Linear(4, 5), nn.Embedding(5, 4), nn.Linear(4, 2)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.table(self.choose(x).argmax(1)))


def test_outputs_that_training_changes_are_not_cached() -> None:
    torch.manual_seed(0)
    assert not find_cacheable_layers(
        trained(nn.Sequential(nn.Linear(4, 5), nn.Linear(5, 2)), "0"), torch.randn(8, 4)
    ).calls
    assert not find_cacheable_layers(trained(Choosing(), "choose", "head"), 5 * torch.randn(8, 4)).calls
    normalising = nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Linear(5, 2))
    assert [call.path for call in find_cacheable_layers(trained(normalising, "2"), torch.randn(8, 4)).calls] == ["0"]


@pytest.mark.ci
def test_frozen_layers_with_dropout_are_cached_in_training_only_if_it_is_disabled() -> None:
    torch.manual_seed(0)
    module, x = trained(Texts(dropout=0.5), "layers.2", "head"), ids()
    kept = find_cacheable_layers(module, x)
    assert find_cacheable_layers(module, x, with_autograd=False).calls == kept.calls
    assert kept.calls
    assert not kept.in_training
    dropping = copy_module(module).train()
    kept.install(dropping)
    assert not torch.equal(dropping(x), dropping(x))
    cached = find_cacheable_layers(module, x, without_dropout=True)
    assert cached.in_training
    keeping = copy_module(module).train()
    cached.install(keeping, without_dropout=True)
    assert [layer.training for layer in keeping.layers] == [False, False, True]  # type: ignore[union-attr]


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.trunk = nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.Tanh())
        self.head = nn.Sequential(nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 10))

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.trunk(x))  # type: ignore[no-any-return]


def small(**tables: Any) -> Experiment:
    return Experiment(
        data={"clients": 6},
        model={"name": Net, "trained": {"name": "names", "patterns": ["head.*"]}},
        training={"batch_size": 16, "steps": 3},
        federation={"rounds": 3, "cohort": 4, "evaluate_every": 3},
        runtime={"backend": "serial"},
        tracking={"report": False},
    ).replace(**tables)


CASES: dict[str, dict[str, Any]] = {
    "fedavg": {},
    "reference": {"training": {"engine": "reference"}},
    "vmap": {"training": {"engine": "vmap"}},
    "scaffold": {"training": {"method": "scaffold"}},
    "ditto": {"training": {"method": "ditto"}},
    "gossip": {"federation": {"mode": "gossip"}, "gossip": {"topology": {"name": "k_regular", "degree": 2}}},
    "one byte": {"training": {"method": "spsa", "steps": None}},
    "poisoned samples": {"byzantine": {"attack": "backdoor", "clients": 2}},
    "turned samples": {"data": {"feature_skew": "rotation"}},
    "adapters": {"model": {"trained": {"name": "lora", "patterns": ["head.0.weight"]}}},
    "private samples": {"privacy": {"unit": "sample", "epsilon": 50.0, "noise": "repeatable"}},
}


@pytest.mark.ci
@pytest.mark.release(unless=["one byte"])
@pytest.mark.parametrize("case", CASES)
def test_runs_with_and_without_the_cache_reach_the_same_metrics(
    case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    experiment = small(**CASES[case])
    assert Federation(experiment).learner.model.frozen.calls
    kept = run(experiment, tmp_path / "kept")
    monkeypatch.setattr(find_frozen, "MIN_FROZEN_PARAMETERS", 1 << 60)
    plain = run(experiment, tmp_path / "plain")
    for name, value in plain.metrics.items():
        assert value is None or kept.metrics[name] == pytest.approx(value, rel=0.02, abs=0.01), name


@pytest.mark.ci
def test_a_note_reports_how_much_memory_it_takes(monkeypatch: pytest.MonkeyPatch) -> None:
    (note,) = [note for note in notes(Federation(small())) if "not trained" in note]
    assert not missing(note, "once for each sample", "115 kB")
    monkeypatch.setattr("fedgen.federation.notes.training_notes.MAX_BYTES_IN_MEMORY", 50_000)
    assert any(not missing(note, "115 kB in each worker", "50.0 kB in memory") for note in notes(Federation(small())))


@pytest.mark.release
def test_workers_have_the_hash_of_one_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process_pool, "can_fork", lambda threads: True)  # one begun anew would keep large layers alone
    hashes = {
        run(small(runtime={"backend": backend, "workers": 2}, training={"block": 2}), tmp_path / backend).sha256
        for backend in ("serial", "processes")
    }
    assert len(hashes) == 1


@pytest.fixture
def arrays() -> list[Any]:
    return [np.arange(size, dtype=np.uint8) for size in (40, 7, 0)]


def test_outputs_that_do_not_fit_into_memory_are_cached_on_disk(arrays: list[Any]) -> None:
    kept = Overflow(most=60)
    for key in range(5):
        kept.keep(key, [array + np.uint8(key) for array in arrays])
    assert kept.size_bytes == 47
    child = os.fork()
    if not child:  # which writes to a file of its own
        kept.keep("other", [np.zeros(200, np.uint8)])
        os._exit(0)
    os.waitpid(child, 0)
    kept.keep(5, [array + np.uint8(5) for array in arrays])
    for key in range(6):
        found = kept.get(key)
        assert found is not None
        for one, other in zip(found, arrays, strict=True):
            np.testing.assert_array_equal(one, other + np.uint8(key))
    assert kept.get("other") is None
