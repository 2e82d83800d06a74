"""Encoders and GGEUR compute on the GPU of an experiment, with the results of the host."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from pretended import PretendedGpu
from tracer import Tracer

from fedgen.data.embedded.encoder_device import encoding_for
from fedgen.federation.samples import load_dataset
from fedgen.models.hub.sentences import HubTextEncoder
from fedgen.server.pools.worker_records import is_shipped
from fedgen.server.run.result import Result
from fedgen.settings.experiment import Experiment

Tiny = Callable[..., Experiment]

ENCODED = {"name": "encoded", "dataset": "digits", "parameters": {"filters": 4, "size": 3, "patches": 200}}


@pytest.fixture
def encoded(tiny: Tiny, tmp_path: Path) -> Callable[[str], Experiment]:
    runtime = {"data_dir": str(tmp_path)}
    return lambda device: tiny(data={"dataset": ENCODED}, training={"device": device}, runtime=runtime)


def test_an_encoder_runs_on_the_gpu_and_a_cpu_run_does_not_read_its_file(
    encoded: Callable[[str], Experiment], tmp_path: Path
) -> None:
    with Tracer() as tracer, tracer.counting() as counts:
        there = load_dataset(encoded("cuda")).dataset
    assert counts.downloaded >= there.x.nbytes + there.test_x.nbytes
    torch.testing.assert_close(load_dataset(encoded("cpu")).dataset.x, there.x)
    assert len([*tmp_path.glob("encoded/*.npz")]) == 2


def test_a_head_without_a_gpu_encodes_and_sends_its_embeddings(encoded: Callable[[str], Experiment]) -> None:
    with PretendedGpu(count=0):
        assert is_shipped(encoded("cuda"), load_dataset(encoded("cuda")), local=False)
    assert not is_shipped(encoded("cpu"), load_dataset(encoded("cpu")), local=False)


@pytest.mark.release
@pytest.mark.needs("hub")
def test_a_sentence_encoder_of_the_hub_runs_on_the_gpu_and_leaves_it() -> None:
    pytest.importorskip("sentence_transformers")
    encoder = HubTextEncoder(pretrained="sentence-transformers/all-MiniLM-L6-v2")
    texts = ["a short one", "and another, which is longer"]
    expected = encoder.encode(texts)
    with Tracer() as tracer, tracer.counting() as counts, encoding_for("cuda", "float32"):
        torch.testing.assert_close(encoder.encode(texts), expected, atol=1e-5, rtol=0)
    assert counts.launches > 100
    assert encoder._model().device.type == "cpu"


GGEUR: dict[str, dict[str, Any]] = {
    "prototypes": {"prototypes": 2, "mode": "code"},
    "low_rank": {"upload": "low_rank", "rank": 4},
    "private": {"upload": "second_moment", "precision": "float64", "epsilon": 50.0, "clip": 10.0},
}


@pytest.mark.ci
@pytest.mark.parametrize("case", GGEUR)
def test_ggeur_moves_no_samples_between_host_and_gpu(case: str, tiny: Tiny, run_in: Callable[..., Result]) -> None:
    def experiment(device: str) -> Experiment:
        wrapper = {"name": "ggeur", "target": 30, **GGEUR[case]}
        training = {"wrappers": [wrapper], "engine": "vmap", "device": device}
        privacy = {"noise": "repeatable"} if case == "private" else {}
        return tiny(data={"clients": 3}, federation={"cohort": 3, "rounds": 1}, training=training, privacy=privacy)

    with Tracer() as tracer, tracer.counting() as counts:
        there = run_in(experiment("cuda"), "cuda")
    assert there.metrics["loss"] == pytest.approx(run_in(experiment("cpu"), "cpu").metrics["loss"], rel=1e-3)
    launches = counts.lines["launches"]
    for module in ("statistics", "uploads", "sampler"):
        assert any(line.startswith(f"fedgen.geometry.{module}:") for line in launches)
    drawing = [size for line, size in counts.lines["uploaded"].items() if line.startswith("fedgen.geometry.")]
    assert sum(drawing) < 1_000
