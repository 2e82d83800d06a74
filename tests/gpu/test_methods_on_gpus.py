"""On a GPU too, FedSyn, GGEUR, SPSA and Flag take the user's own PyTorch, and equal plain loops."""

import gc

import pytest
import torch
from plain_methods import (
    GANS,
    batches,
    compare_fedsyn,
    compare_flag,
    compare_ggeur,
    compare_spsa,
    completed,
    experiment_of,
)
from torch import nn
from torch.nn.functional import cross_entropy

import fedgen
from fedgen.geometry.sampler import augment
from fedgen.geometry.shapes import geometry_of
from fedgen.geometry.statistics import statistics_of


@pytest.mark.ci
@pytest.mark.release(unless=["dcgan"])
@pytest.mark.parametrize("kind", GANS)
def test_fedsyn_equals_a_plain_loop(kind, tmp_path, monkeypatch):
    compare_fedsyn(kind, "cuda", tmp_path, monkeypatch)


@pytest.mark.ci
def test_ggeur_equals_a_plain_loop(tmp_path, monkeypatch):
    compare_ggeur("cuda", tmp_path, monkeypatch)


@pytest.mark.ci
def test_spsa_equals_a_plain_loop(tmp_path):
    compare_spsa("cuda", tmp_path)


@pytest.mark.ci
def test_flag_equals_a_plain_loop(tmp_path):
    compare_flag("cuda", tmp_path)


@pytest.mark.ci
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_aggregate_takes_the_list_of_all_gather(dtype):
    last = torch.device("cuda", torch.cuda.device_count() - 1)
    updates = [torch.randn(50, device=last if place % 2 == 0 else "cuda").to(dtype) for place in range(5)]
    found = fedgen.aggregate(updates, "flag", f=1).aggregate
    expected = fedgen.aggregate(torch.stack([each.cpu().float() for each in updates]), "flag", f=1).aggregate
    assert (found.device, found.dtype) == (last, dtype)
    torch.testing.assert_close(found.cpu(), expected.to(dtype))


@pytest.mark.ci
def test_augment_takes_embeddings_on_a_gpu():
    x, y = torch.randn(30, 4, device="cuda"), torch.arange(30, device="cuda") % 3
    augmented = augment(x, y, geometry_of(statistics_of(x, y, classes=3)), target=20)
    assert (augmented.x.shape, augmented.x.device) == ((60, 4), x.device)


@pytest.mark.ci
def test_an_encoder_class_leaves_the_scripts_module_on_the_host(tmp_path, monkeypatch):
    monkeypatch.setenv("FEDGEN_DATA_DIR", str(tmp_path / "data"))
    backbone = nn.Linear(4, 6)
    clients, test = batches((4,))
    tables = {"data": {"encoder": lambda: nn.Sequential(backbone, nn.ReLU())}, "model": {"name": "logistic"}}
    result = completed(experiment_of(clients, test, "cuda", **tables), tmp_path / "run")
    assert not backbone.weight.is_cuda
    torch.testing.assert_close(torch.tensor(result.predict(test[0]).probabilities), result.model()(test[0]).softmax(1))


@pytest.mark.ci
def test_networks_of_a_gan_may_name_the_gpu(tmp_path):
    class Generator(nn.Linear):
        def forward(self, z):
            return super().forward(z + torch.zeros(z.shape, device="cuda"))

    model = {"name": "gan", "generator": Generator(2, 4).cuda(), "discriminator": lambda: nn.Linear(4, 1).cuda()}
    training = {"method": {"name": "fedsyn", "classifiers": []}, "steps": 1}
    clients, test = batches((4,))
    experiment = experiment_of(
        [(x,) for x, _ in clients], test[:1], "cuda", model=model | {"latent": 2}, training=training
    )
    assert completed(experiment, tmp_path).model().cuda()(torch.zeros(3, 2, device="cuda")).shape == (3, 4)


@pytest.mark.ci
def test_spsa_needs_little_more_memory_than_a_forward_pass(tmp_path):
    layers = [layer for _ in range(20) for layer in (nn.Conv2d(4, 4, 1), nn.GELU())]
    net = nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(4, 3))
    clients, test = batches((4, 64, 64), sizes=(16, 16))
    method = {"name": "spsa", "measure_lr": False}  # which saves 192 forward passes
    training = {"method": method, "compute_loss": lambda model, batch: cross_entropy(model(batch[0]), batch[1])}
    torch.ones(1, 1, device="cuda") @ torch.ones(1, 1, device="cuda")  # the workspace of cuBLAS
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    fedgen.run(experiment_of(clients, test, "cuda", model={"name": net}, training=training), tmp_path)
    assert torch.cuda.max_memory_allocated() - before < 12 * clients[0][0].nbytes  # a graph keeps 40 activations


@pytest.mark.ci
@pytest.mark.parametrize("compute_loss", [None, lambda model, batch: cross_entropy(model(batch[0]), batch[1])])
def test_spsa_holds_the_weights_at_most_twice(compute_loss, tmp_path, monkeypatch):
    monkeypatch.setattr(
        "fedgen.spsa.kernels.by_torch.CHUNK_SIZE", 1 << 17
    )  # so that scratch is small beside the weights
    monkeypatch.setattr("fedgen.spsa.replica.CHUNK_SIZE", 1 << 16)
    net = nn.Sequential(nn.Linear(4, 256), *(nn.Linear(256, 256) for _ in range(12)), nn.Linear(256, 3))
    training = {"method": "spsa", "optimizer": {"lr": 1e-4}, "compute_loss": compute_loss}
    experiment = experiment_of(
        *batches((4,), sizes=(8,)), "cuda", model={"name": net}, training=training, federation={"rounds": 1}
    )
    nn.Linear(2, 2).cuda()(torch.ones(2, 2, device="cuda"))  # the workspaces of cuBLAS
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    assert fedgen.run(experiment, tmp_path).saved_metrics
    assert torch.cuda.max_memory_allocated() - before < 2.5 * sum(weight.nbytes for weight in net.parameters())
