"""On a machine with two GPUs, models run on the GPUs. `test_cluster.py` has the same cases under a head without one."""

import pytest
from gpu_features import FEATURES, LARGE_MODELS, check_cpu_passes, check_gpu_memory, save_files
from on_gpus import needs_two_gpus

pytestmark = [needs_two_gpus, pytest.mark.release]


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    return save_files(tmp_path_factory.mktemp("models"))


@pytest.mark.parametrize("feature", FEATURES)
def test_a_cpu_gets_no_more_samples_in_a_larger_run(feature, files, tmp_path):
    check_cpu_passes(feature, files, tmp_path, {"backend": "auto"})


@pytest.mark.parametrize("form", LARGE_MODELS)
def test_a_gpu_holds_a_pretrained_model_once(form, files, tmp_path):
    check_gpu_memory(form, files, tmp_path, {"backend": "auto"})
