"""Images that are kept as bytes or read on demand give the same runs as images that are held as float32."""

import itertools
import pickle
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image

from fedgen import lazy_samples
from fedgen.data.torch_sets import scan
from fedgen.data.vision.image_files import ImageFiles
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.samples import load_dataset
from fedgen.lazy_samples import LazyRows, LazySamples, reads_on_demand
from fedgen.server.run.result import Result
from fedgen.settings.experiment import Experiment

Tiny = Callable[..., Experiment]
RunIn = Callable[..., Result]

BYTES = torch.arange(768).remainder(256).to(torch.uint8).view(12, 1, 8, 8)


def lazy() -> LazySamples:
    return LazySamples(LazyRows(BYTES, torch.arange(12)))


@pytest.mark.parametrize(
    "use",
    [
        lambda x: x[3],
        lambda x: x[-2:],
        lambda x: x[torch.tensor([[1, 2], [2, 0]])],
        lambda x: x[torch.arange(12) > 7],
        lambda x: x[np.array([4, 1]), 0, 2:],
        lambda x: x[[0, 1], :, [2, 3]],
        lambda x: x[..., 1],
        lambda x: x[:0],
        lambda x: x.flatten(1).mean(0),
        lambda x: torch.cat([x, x]),
        lambda x: torch.from_numpy(np.asarray(x)),
        lambda x: pickle.loads(pickle.dumps(x))[:],
        lambda x: x.mul_(2)[:],
    ],
    ids=itertools.count(),
)
def test_lazy_samples_behave_like_the_tensor(use: Callable[[Any], torch.Tensor]) -> None:
    assert torch.equal(use(lazy()), use(torch.from_numpy(BYTES.numpy().astype(np.float32) / np.float32(255))))


def test_samples_that_cannot_fit_in_memory_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lazy_samples, "SMALL_BYTES", 0)
    monkeypatch.setattr(lazy_samples, "memory_bytes", lambda: 4000)
    assert lazy()[:2].shape == (2, 1, 8, 8)
    with pytest.raises(SettingError, match="needs 12 samples at once"):
        lazy().sum()


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Two domains of two classes. The first images are grey, and one image occurs many times."""
    root = tmp_path_factory.mktemp("images")
    generator = np.random.default_rng(0)
    for number in range(80):
        pixels = generator.integers(0, 256, (8, 8) if number < 8 else (8, 8, 3), np.uint8) * np.uint8(number < 60)
        home = root / "ab"[number % 2] / "xy"[number // 2 % 2]
        home.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(home / f"{number:02}.png")
    return root


def store_as(form: str, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(lazy_samples, "SMALL_BYTES", 0)
    if form == "files":
        patch.setattr(scan, "KEPT_BYTES", 0)


GAN = {"name": "gan", "networks": {"name": "mlp", "hidden": [8]}, "latent": 4}
GOSSIP = {"federation": {"mode": "gossip"}, "gossip": {"topology": "ring"}}
CASES: dict[str, dict[str, Any]] = {
    "backdoor": {
        "data": {"standardise": True, "augment": ["flip"], "client_test": 0.2},
        "byzantine": {"attack": "backdoor", "clients": 1},
    },
    "per pixel, native": {
        "data": {"standardise": True, "standardise_images": "pixel"},
        "training": {"engine": "native"},
    },
    "skew, gossip": {"data": {"feature_skew": "rotation"}, **GOSSIP},
    "ggeur": {"training": {"wrappers": ["ggeur"], "engine": "sequential"}},
    "gan": {"model": GAN, "training": {"method": {"name": "fedsyn", "classifiers": ["knn"], "judged": 20}}},
}


def experiment_of(tiny: Tiny, folder: Path, **tables: dict[str, Any]) -> Experiment:
    data = {"dataset": {"name": "images", "path": str(folder)}, "clients": 4, **tables.pop("data", {})}
    training = {"steps": 3, "batch_size": 4, **tables.pop("training", {})}
    return tiny(data=data, training=training, **tables)


@pytest.mark.ci
@pytest.mark.release(unless=["skew, gossip"])
@pytest.mark.parametrize(
    "case", [pytest.param(each, marks=pytest.mark.release) if each == "gan" else each for each in CASES]
)
def test_a_run_is_the_same_however_its_images_are_stored(
    case: str, folder: Path, tiny: Tiny, run_in: RunIn, monkeypatch: pytest.MonkeyPatch
) -> None:
    experiment = experiment_of(tiny, folder, **CASES[case])
    expected, data = run_in(experiment, "floats"), load_dataset(experiment).dataset
    for form in ("bytes", "files"):
        store_as(form, monkeypatch)
        stored = load_dataset(experiment)
        assert isinstance(stored.x, LazySamples)
        assert reads_on_demand(stored.x) == (form == "files")
        assert stored.dataset.sha256 == data.sha256
        assert stored.dataset_bytes < data.x.nbytes / 2
        result = run_in(experiment, form)
        assert result.sha256 == expected.sha256
        assert result.metrics == pytest.approx(expected.metrics, rel=0, abs=0, nan_ok=True)
        assert "also occur in the training set" in (result.folder / "events.jsonl").read_text() or "skew" in case


@pytest.mark.ci
def test_evaluation_decodes_a_few_samples_at_a_time(
    folder: Path, tiny: Tiny, run_in: RunIn, monkeypatch: pytest.MonkeyPatch
) -> None:
    experiment = experiment_of(tiny, folder, **GOSSIP)
    expected = run_in(experiment, "floats")
    store_as("files", monkeypatch)
    monkeypatch.setattr("fedgen.clients.evaluate.DECODED_NUMBERS", 5 * 192)
    assert run_in(experiment, "files").metrics == pytest.approx(expected.metrics)


@pytest.mark.ci
@pytest.mark.release(unless=["pretended-bytes"])
@pytest.mark.parametrize("form", ["bytes", "files"])
def test_stored_images_train_on_the_gpu(
    form: str, folder: Path, on_both: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    store_as(form, monkeypatch)
    data = {"dataset": {"name": "images", "path": str(folder)}, "clients": 4, **CASES["backdoor"]["data"]}
    on_both(data=data, byzantine=CASES["backdoor"]["byzantine"], training={"engine": "sequential", "steps": 2})


def test_the_next_batch_is_read_by_another_thread(folder: Path, tiny: Tiny, monkeypatch: pytest.MonkeyPatch) -> None:
    store_as("files", monkeypatch)
    federation = Federation(experiment_of(tiny, folder).replace(training={"engine": "stacked"}))
    read, calls = ImageFiles.read, []

    def recorded(reader: ImageFiles, numbers: Any, seeds: Any) -> Any:
        calls.append((len(numbers), threading.current_thread() is threading.main_thread()))
        return read(reader, numbers, seeds)

    monkeypatch.setattr(ImageFiles, "read", recorded)
    start = federation.method.initial_state(0)["model"]
    federation.learner.trainer.train(federation.block(torch.tensor([0]), start, {}, 0))
    assert calls == [(4, True), (4, False), (4, False)]
