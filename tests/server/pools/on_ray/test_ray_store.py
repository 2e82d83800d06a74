"""Ray's store of a run is in shared memory, also in a container that has little of it."""

from pathlib import Path

import pytest

from fedgen.machine import linux
from fedgen.server.pools.on_ray import ray_cluster
from fedgen.server.pools.on_ray.ray_cluster import store_settings

GIB = 2**30


@pytest.mark.parametrize(("shared", "memory"), [(2, 7), (2, 64), (1, 4), (30, 64)])
def test_the_store_fits_into_shared_memory(
    shared: int, memory: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Asked of Ray: by default it takes 30 % of the free memory, and a folder on a disk where that does not fit."""
    import ray
    from ray._private.services import determine_plasma_store_config

    if (resolve_object_store_memory := getattr(ray._private.utils, "resolve_object_store_memory", None)) is None:
        pytest.skip("this version of Ray has no function that returns its default size")
    monkeypatch.setattr(ray_cluster, "shared_memory_bytes", lambda: (2 * shared * GIB, shared * GIB))
    monkeypatch.setattr("ray._private.utils.get_shared_memory_bytes", lambda: shared * GIB)
    monkeypatch.setattr("ray._common.utils.get_system_memory", lambda: memory * GIB)
    settings = store_settings(ray)
    size = resolve_object_store_memory(memory * GIB, settings.get("object_store_memory"))
    folder, *_ = determine_plasma_store_config(size, str(tmp_path))
    assert folder == "/dev/shm"
    assert size >= 0.9 * min(0.3 * memory, shared) * GIB


def test_rays_default_store_is_used_if_shared_memory_is_too_small(monkeypatch: pytest.MonkeyPatch) -> None:
    """64 MB, as containers have by default: no store is so small."""
    import ray

    monkeypatch.setattr(ray_cluster, "shared_memory_bytes", lambda: (64 * 2**20, 64 * 2**20))
    assert store_settings(ray) == {}


@pytest.mark.parametrize("memory", [{"MEM_PER_NODE": 5120}, {"MEM_PER_CPU": 640}, {"MEM_PER_GPU": 2560}])
def test_a_slurm_job_on_one_node_goes_by_its_own_memory(
    memory: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    import ray

    for name, value in {"JOB_NUM_NODES": 1, "CPUS_ON_NODE": 8, "GPUS_ON_NODE": 2, **memory}.items():
        monkeypatch.setenv(f"SLURM_{name}", str(value))
    monkeypatch.setattr(ray_cluster, "shared_memory_bytes", lambda: (256 * GIB, 256 * GIB))
    monkeypatch.setattr("ray._common.utils.get_system_memory", lambda: 512 * GIB)
    assert store_settings(ray) == {"object_store_memory": 2 * GIB}
    assert (linux.available_bytes() or 0) < 5 * GIB
