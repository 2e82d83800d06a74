"""Workers of Ray that stay over the runs of a process, and studies that are shared among jobs."""

import gc
import sys
import weakref
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from fedgen import Experiment, Study, run
from fedgen.server.cli import main
from fedgen.server.pools.on_ray.ray_cluster import was_ever_connected
from fedgen.server.pools.on_ray.ray_pool import RayPool
from fedgen.server.pools.on_ray.ray_workers import workers_kept
from fedgen.server.pools.pool import Interrupt


@pytest.mark.release
def test_the_next_run_gets_the_workers_of_the_last(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With the hashes that the runs have in one process."""
    actors: list[set[Any]] = []
    close = RayPool.close

    def noted(pool: RayPool) -> None:
        actors.append({seat.actor for seat in pool._slots})
        close(pool)

    monkeypatch.setattr(RayPool, "close", noted)
    runs = [
        Experiment(
            experiment={"seed": seed}, data={"clients": 8}, model={"name": "logistic"},
            federation={"rounds": 3, "cohort": 8}, training={"block": 4}, tracking={"report": False},
        )
        for seed in (0, 1)
    ]  # fmt: skip
    with workers_kept():
        found = [
            run(each.replace(runtime={"backend": "ray", "workers": 2}), tmp_path / f"ray-{number}").sha256
            for number, each in enumerate(runs)
        ]
    assert len(actors[0]) == 2
    assert actors[0] == actors[1]
    alone = [
        run(each.replace(runtime={"backend": "serial"}), tmp_path / f"alone-{number}").sha256
        for number, each in enumerate(runs)
    ]
    assert found == alone
    import ray

    assert not ray.is_initialized(), "nothing of it is left"
    assert was_ever_connected()


@pytest.mark.release
def test_the_parts_of_a_split_sweep_together_cover_the_study(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "study.toml"
    file.write_text(
        '[data]\nclients = 4\npartition = "iid"\n[model]\nname = "logistic"\n[federation]\nrounds = 1\n'
        "[sweep.grid]\ntraining.epochs = [1, 2, 3]\n"
    )
    for number in (1, 2):
        words = ["sweep", str(file), "--out", str(tmp_path / "parts" / str(number)), "--part", f"{number}/2"]
        assert main([*words, "--runs-at-once", "1"]) == 0
    epochs = [
        [run.config["training"]["epochs"] for run in Study.open(tmp_path / "parts" / str(number)).runs]
        for number in (1, 2)
    ]
    assert epochs == [[1, 3], [2]]
    capsys.readouterr()
    assert main(["compare", str(tmp_path / "parts")]) == 0
    assert len(capsys.readouterr().out.splitlines()) == 4
    assert main(["sweep", str(file), "--out", str(tmp_path / "none"), "--part", "4/4"]) == 2


@pytest.mark.release
@pytest.mark.needs("ray")
def test_a_kept_worker_frees_the_model_of_its_last_run(federation):
    def is_last_model_alive(federation, shared, item):
        last = getattr(sys, "last_model", lambda: None)()
        module = federation.learner.model.module
        vars(module)["cycle"] = module
        gc.collect()  # which moves it to the oldest generation
        sys.last_model = weakref.ref(module)
        return last is not None

    with workers_kept():
        for _ in range(2):
            with closing(RayPool(federation, 1, Interrupt())) as pool:
                assert list(pool.map(is_last_model_alive, [None], None)) == [False]
