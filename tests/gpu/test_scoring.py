"""A GPU scores generated samples as the host does, up to rounding, and the host takes over if the GPU is full."""

from collections import Counter
from dataclasses import replace

import pytest
import torch
from on_gpus import completed, custom, notes
from torch import nn
from torch.utils.data import TensorDataset

import fedgen
from fedgen.judging import classifiers, fallback, judge
from fedgen.judging.baselines import fit_gaussians
from fedgen.judging.cache import ResultCache
from fedgen.judging.classifiers import NetworkClassifier
from fedgen.judging.copying_and_collapse import CopyCheck
from fedgen.judging.judge import SampleEvaluator
from fedgen.judging.membership import audit_statistics
from fedgen.machine.process import Kernels, restoring_torch_settings
from fedgen.settings.choice import Choice

pytestmark = pytest.mark.usefixtures("one_gpu")

GPU = torch.device("cuda", 0)


@pytest.fixture(autouse=True)
def as_in_a_run(monkeypatch):
    """Use a run's deterministic kernels, empty caches, and networks that take three steps."""
    draw_batches = NetworkClassifier._batches
    monkeypatch.setattr(NetworkClassifier, "_batches", lambda *arguments: draw_batches(*arguments)[:3])
    forget()
    with restoring_torch_settings():
        Kernels.of("cuda", "float32").set()
        yield
    forget()


def forget():
    judge._KNOWN._results.clear()
    classifiers.FITS._results.clear()


def images(count, side=8):
    y = torch.arange(count) % 2
    return 0.7 * torch.rand(count, 1, side, side) + 0.3 * y.view(-1, 1, 1, 1), y


@pytest.mark.ci
@pytest.mark.parametrize("encoder", [None, Choice(name="torch.nn:Flatten")], ids=["classifier", "encoder"])
def test_scores_repeat_and_are_those_of_the_host(encoder):
    sets = (*images(120), *images(100), *images(110), 2)
    host = SampleEvaluator(classifiers=("knn", "logistic", "cnn"), encoder=encoder)
    gpu = replace(host, device=GPU)
    found = gpu.judge(*sets).metrics
    assert found == pytest.approx(host.judge(*sets).metrics, rel=0.02, abs=0.03)
    forget()
    assert gpu.judge(*sets).metrics == found


@pytest.mark.ci
@pytest.mark.parametrize("blur", [0.0, 1.0])
def test_baselines_repeat_and_are_near_those_of_the_host(blur):
    sets = (*images(200), *images(100), 2)
    host = SampleEvaluator(classifiers=("logistic",), blur=blur)
    found = replace(host, device=GPU).baselines(*sets)
    assert found == pytest.approx(host.baselines(*sets), abs=0.1)
    forget()
    assert replace(host, device=GPU).baselines(*sets) == found


@pytest.mark.ci
def test_the_cache_tells_devices_kernels_and_samples_apart():
    cache, x = ResultCache(9), torch.rand(3, 2)
    assert [cache.get((), [each], lambda each=each: each.device) for each in (x, x.to(GPU))] == [x.device, GPU]
    assert cache.get((), [x.to(GPU)], lambda: "computed") == GPU
    assert cache.get((), [x.flip(0).to(GPU)], lambda: "other samples") == "other samples"
    Kernels.of("cuda", "tf32").set()
    assert cache.get((), [x.to(GPU)], lambda: "other kernels") == "other kernels"


@pytest.mark.ci
def test_the_search_for_copies_finds_what_the_host_finds():
    (training, _), (held_out, _) = images(60), images(30)
    training[1] = training[0]
    samples = torch.cat([training[:15] + 0.001, images(15)[0]])
    found, expected = (CopyCheck.of(samples, training, held_out, device) for device in (GPU, training.device))
    assert found.verdict == expected.verdict
    assert found.verdict.fails
    assert torch.equal(found.generated.index, expected.generated.index)


@pytest.mark.ci
@pytest.mark.parametrize("blur", [0.0, pytest.param(10.0, marks=pytest.mark.release)])
def test_the_membership_audit_repeats_and_finds_what_the_host_finds(blur):
    members, others = images(80, side=16), images(200, side=16)
    released = fit_gaussians(*members, members[1].bincount(), 20, blur)

    def audit(device):
        return audit_statistics(released.means.to(device), released.axes.to(device), members, others, "ab", blur)

    found, expected = audit(GPU), audit("cpu")
    assert found.auc == pytest.approx(expected.auc, abs=0.1)
    assert found.verdict.fails == expected.verdict.fails == (not blur)
    assert audit(GPU) == found


def run_fedsyn(folder):
    """Return the result, and how many images the classifiers have convolved on each kind of device."""
    convolved = Counter()

    def count(module, inputs, outputs):
        if isinstance(module, nn.Conv2d):
            convolved[inputs[0].device.type] += len(inputs[0])

    experiment = custom(
        data={"train": {name: TensorDataset(*images(30)) for name in "ab"}, "test": TensorDataset(*images(20))},
        model={"name": "gan", "networks": "mlp"},
        training={"method": {"name": "fedsyn", "classifiers": ["cnn"]}, "steps": 1},
        federation={"rounds": 1},
    )
    with nn.modules.module.register_module_forward_hook(count):
        return completed(fedgen.run(experiment, folder)), convolved


@pytest.mark.ci
def test_a_run_scores_on_its_gpu_unless_that_is_full(tmp_path, monkeypatch):
    torch.manual_seed(0)
    on_gpu, convolved = run_fedsyn(tmp_path / "room")
    assert convolved.keys() == {"cuda"}
    assert fallback.NOTE not in notes(on_gpu)

    def fill_gpu(x, largest_side):
        return torch.empty(1 << 50, device=x.device) if x.is_cuda else x

    monkeypatch.setattr(classifiers, "shrink", fill_gpu)
    torch.manual_seed(0)
    on_host, convolved = run_fedsyn(tmp_path / "full")
    assert convolved.keys() == {"cpu"}
    assert fallback.NOTE in notes(on_host)
    assert (on_host.sha256, on_host.metrics.keys()) == (on_gpu.sha256, on_gpu.metrics.keys())
