"""Image folders are scanned and measured once: by the coordinator of a run, and by the first run on a machine."""

import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image

from fedgen import lazy_samples
from fedgen.clients.worker import Worker, introduction
from fedgen.data.dataset import count_duplicates
from fedgen.data.hub_models import HubSnapshot
from fedgen.data.torch_sets import scan
from fedgen.data.vision import image_files
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.samples import load_dataset
from fedgen.files import measurements
from fedgen.machine_faults import MachineFault
from fedgen.server.pools.worker_records import setup_of
from fedgen.settings.experiment import Experiment

IMAGES = 40


def draw(file: Path, seed: int) -> None:
    """Bitmaps of one size have the same number of bytes."""
    file.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(np.random.default_rng(seed).integers(0, 256, (8, 8, 3), np.uint8)).save(file)


@pytest.fixture
def experiment(tmp_path: Path, tiny: Callable[..., Experiment], monkeypatch: pytest.MonkeyPatch) -> Experiment:
    """An experiment on a folder whose images stay bytes, as those of a large one do. Half of them are equal."""
    for number in range(IMAGES):
        draw(tmp_path / "data" / "images" / "ab"[number % 2] / f"{number}.bmp", min(number, IMAGES // 2))
    monkeypatch.setenv("FEDGEN_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setattr(lazy_samples, "SMALL_BYTES", 0)
    monkeypatch.setattr(image_files, "STAMP_NS", -(10**9))
    data = {"dataset": "images", "clients": 4, "standardise": True}
    return tiny(data=data, runtime={"data_dir": str(tmp_path / "data")})


@pytest.fixture
def opened(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The image files that were decoded."""
    files: list[str] = []
    plain = image_files.open_image
    monkeypatch.setattr(image_files, "open_image", lambda file, reading: files.append(file) or plain(file, reading))
    return files


def measured(experiment: Experiment) -> tuple[Any, ...]:
    data = load_dataset(experiment).dataset
    return (
        data.sha256,
        data.scaling.mean.tolist(),
        data.scaling.deviation.tolist(),
        count_duplicates(data.x, data.test_x),
    )


@pytest.mark.parametrize("kept_bytes", [scan.KEPT_BYTES, 0])
def test_a_second_run_makes_no_pass_over_the_images(
    kept_bytes: int, experiment: Experiment, opened: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scan, "KEPT_BYTES", kept_bytes)
    first, x = measured(experiment), load_dataset(experiment).x[:]
    assert first[-1] > 0
    opened.clear()
    with monkeypatch.context() as patch:
        patch.setattr(lazy_samples.LazyRows, "decoded", None)
        assert measured(experiment) == first
    assert not opened
    assert torch.equal(load_dataset(experiment).x[:], x)


@pytest.mark.ci
def test_changed_images_and_damaged_entries_are_read_again(experiment: Experiment, tmp_path: Path) -> None:
    first = measured(experiment)
    entries = [*(tmp_path / "cache" / "decoded").iterdir()]
    assert len(entries) == 4
    largest = max(entries, key=os.path.getsize)
    content = bytearray(largest.read_bytes())
    content[len(content) // 2] ^= 1
    for entry in entries:
        entry.write_bytes(content if entry == largest else b"")
    assert measured(experiment) == first
    file = tmp_path / "data/images/a/0.bmp"
    before = file.stat()
    draw(file, 99)
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert measured(experiment)[0] != first[0]


def test_the_cache_is_bounded_and_optional(
    experiment: Experiment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(measurements, "CACHE_BYTES", 4000)
    first = measured(experiment)
    assert 0 < sum(map(os.path.getsize, (tmp_path / "cache" / "decoded").iterdir())) <= 4000
    monkeypatch.setenv("FEDGEN_CACHE_DIR", str(tmp_path / "data/images/a/0.bmp"))
    assert measured(experiment) == first


@pytest.mark.ci
def test_a_worker_takes_the_coordinators_scan_and_checks_what_it_reads(
    experiment: Experiment, opened: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker's machine has its own cache and data directory."""
    monkeypatch.setattr(scan, "KEPT_BYTES", 0)
    federation = Federation(experiment)
    expected = introduction(federation)
    there = federation.experiment.replace(runtime={"data_dir": str(tmp_path / "there")})
    shutil.copytree(tmp_path / "data", tmp_path / "there")
    monkeypatch.setenv("FEDGEN_CACHE_DIR", str(tmp_path / "other cache"))
    opened.clear()
    worker = Worker()
    assert worker.start(setup_of(there, (), True, federation.probe)).introduction == expected
    assert len(opened) < IMAGES / 2
    assert torch.equal(worker.federation.data.x[:], federation.data.x[:])
    file = Path(opened[0])
    draw(file, 99)
    with pytest.raises(MachineFault, match=f"{file} differs"):
        worker.federation.data.x[:]
    file.unlink()
    with pytest.raises(MachineFault, match=f"{file} cannot be read"):
        worker.federation.data.x[:]


@pytest.mark.ci
def test_the_report_does_not_need_all_samples_at_once(
    experiment: Experiment, run_in: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Federation, "real", None)
    assert (run_in(experiment.replace(tracking={"report": True}), "run").folder / "report.html").exists()


def test_a_missing_model_folder_is_not_looked_up_on_the_hub() -> None:
    with pytest.raises(SettingError, match=r"'models/own'.*not exist"):
        HubSnapshot.of("models/own", "0" * 64)
