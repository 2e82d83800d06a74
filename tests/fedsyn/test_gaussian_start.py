"""GANs that start from class Gaussians: the statistics that clients send, and what the generator makes of them."""

import json
from dataclasses import dataclass, replace
from importlib import import_module

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from sklearn.datasets import load_sample_image
from torch.nn import functional

import fedgen
from fedgen.attacks.base import BaseAttack
from fedgen.contracts import Samples
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.fedsyn.gaussian_setup import MINIMUM_COUNT, SAMPLES_PER_AXIS
from fedgen.generative.base import Judged
from fedgen.generative.model import GanModel
from fedgen.generative.networks.gaussian_residual import ResizeConv2d, WhitenedConv2d
from fedgen.generative.objectives.adc import Adc
from fedgen.geometry import shapes
from fedgen.geometry.statistics import statistics_of
from fedgen.geometry.uploads import size_bytes
from fedgen.judging.judge import SampleEvaluator
from fedgen.plugins.tables.audit.findings import AttackFinding
from fedgen.server.cli import main
from fedgen.server.samples import standalone
from fedgen.server.samples.trained import generators_of_run

pytestmark = pytest.mark.usefixtures("brief_features")

NETWORKS = {"name": "gaussian_residual", "channels": 4}
EXACT = {"networks": NETWORKS | {"blur": 0.0}}
EVALUATION = {"classifiers": ["knn"], "judged": 200}


@pytest.fixture
def gan(tiny):
    def make(method="fedsyn", mode="star", rounds=2, model=None, **tables):
        method = {"name": method} if isinstance(method, str) else method
        federation = {"mode": mode, "rounds": rounds, "evaluate_every": 100}
        federation |= {"cohort": 1.0} if mode == "star" else {}
        tables |= {"gossip": {"topology": "ring"}} if mode == "gossip" else {}
        return tiny(
            data={"clients": 4, **tables.pop("data", {})},
            model={"name": "gan", "networks": NETWORKS, "latent": 16, **(model or {})},
            training={"method": method | EVALUATION, "batch_size": 4, **tables.pop("training", {})},
            federation=federation,
            **tables,
        )

    return make


def constants(result):
    return generators_of_run(result.folder).generators.constants


def events(result):
    return [json.loads(line) for line in (result.folder / "events.jsonl").read_text().splitlines()]


@pytest.mark.release
def test_training_begins_at_the_gaussians_of_the_pooled_classes(gan, run_in):
    experiment = gan(rounds=0, model={"latent": 64, "output": "linear", **EXACT}, data={"clients": 2})
    result = run_in(experiment)
    x, y = Federation(experiment).real
    real = x[y == 3].flatten(1).numpy()
    samples = fedgen.sample(result.folder, 4000, labels=np.full(4000, 3)).x.reshape(4000, -1)
    np.testing.assert_allclose(constants(result)["generator.means"][3], real.mean(0), atol=1e-3)
    np.testing.assert_allclose(samples.mean(0), real.mean(0), atol=0.03)
    expected = np.cov(real.T, bias=True)
    assert np.linalg.norm(np.cov(samples.T) - expected) < 0.2 * np.linalg.norm(expected)


@pytest.mark.ci
def test_by_default_a_run_keeps_only_blurred_statistics_and_blurs_its_baseline(gan, run_in, tmp_path, monkeypatch):
    seeds, default_rng = [], np.random.default_rng
    monkeypatch.setattr(np.random, "default_rng", lambda seed=None: seeds.append(seed) or default_rng(seed))
    exact = run_in(gan(rounds=0, model=EXACT), "exact")
    seeds.clear()
    blurred = run_in(gan(rounds=0, tracking={"report": True}), "blurred")
    fedgen.export(blurred.folder, tmp_path / "export")
    assert generators_of_run(exact.folder).membership.auc > generators_of_run(blurred.folder).membership.auc + 0.08

    x, y = Federation(gan()).real
    test = Federation(gan()).dataset
    for result, blur in ((exact, 0.0), (blurred, 1.0)):
        expected = SampleEvaluator(classifiers=("knn",), samples=200, blur=blur).baselines(
            x, y, test.test_x, test.test_y, 10
        )
        assert expected.items() <= result.metrics.items()
    assert exact.metrics["baseline_gaussian_knn_accuracy"] != blurred.metrics["baseline_gaussian_knn_accuracy"]

    files = [path for folder in (blurred.folder, tmp_path / "export") for path in folder.rglob("*") if path.is_file()]
    stored = b"".join(path.read_bytes() for path in files)
    seed = next(seed for seed in seeds if isinstance(seed, int) and seed > 2**128)
    for secret in (seed.to_bytes(32), f"{seed:x}".encode(), str(seed).encode()):
        assert secret not in stored
    for name in ("generator.means", "generator.axes"):
        for result in (exact, blurred):
            values = constants(result)[name].flatten()[18:22].numpy().tobytes()
            assert (values in stored) == (result is blurred)


@pytest.mark.ci
def test_statistics_are_sent_once_and_counted(gan, run_in):
    setup, first, second = run_in(gan()).records
    method = Federation(gan()).method
    assert setup.bytes.up == 4 * size_bytes(method.setup.exchange.encoding)
    assert size_bytes(method.setup.exchange.encoding) < 2.1 * 10 * 17 * 64
    assert first.bytes.up == second.bytes.up == second.bytes.down == 4 * 4 * method.layout.size
    assert first.bytes.down - second.bytes.down == 4 * 4 * (10 * 17 * 64 + 2 * 2)


@pytest.mark.ci
@pytest.mark.parametrize("count", [1, 2, MINIMUM_COUNT - 1, MINIMUM_COUNT, 17])
def test_an_upload_does_not_contain_the_images_of_a_small_class(gan, count):
    exchange = Federation(gan()).method.setup.exchange
    x = torch.rand(count, 64, generator=torch.Generator().manual_seed(0))
    row = exchange.encoding.encode(exchange.compute_statistics(x, torch.zeros(count, dtype=torch.int64)))
    if count < MINIMUM_COUNT:
        assert not row.any()
        return
    sent = exchange.encoding.decode(row)
    axes, centred = sent.scatters[0].rows, x.double() - sent.means[0]
    assert len(axes) == count // SAMPLES_PER_AXIS
    unexplained = centred - centred @ torch.linalg.pinv(axes) @ axes
    assert (unexplained.norm(dim=1) > 0.3 * centred.norm(dim=1)).all()


@pytest.mark.ci
def test_a_class_that_every_client_withholds_is_named_and_borrows_its_statistics(gan, run_in, tmp_path):
    x = np.random.default_rng(0).random((83, 1, 6, 6), np.float32)
    y = np.array([0] * 80 + [1] * 3)
    np.savez(tmp_path / "few.npz", x_train=x, y_train=y, x_test=x[-9:], y_test=y[-9:])
    result = run_in(gan(rounds=0, data={"dataset": {"name": "images", "path": str(tmp_path / "few.npz")}}))
    assert any("1 of 2 classes ('1')" in str(event) for event in events(result))
    for name in ("generator.means", "generator.axes"):
        assert torch.equal(*constants(result)[name])


@dataclass(frozen=True, kw_only=True)
class Bright(BaseAttack):
    """Reports the statistics of images that are far too bright."""

    def poison(self, block, byzantine):
        return replace(block, samples=Samples.of(block.x + 100 * byzantine.view(-1, 1, 1, 1, 1), block.y))


@pytest.mark.ci
def test_a_robust_rule_bounds_forged_statistics(gan, run_in):
    forged = {"byzantine": {"attack": Bright, "clients": 1}, "data": {"clients": 6}, "model": EXACT}
    honest = constants(run_in(gan(rounds=0, data={"clients": 6}, model=EXACT), "honest"))["generator.means"]
    errors = {
        rule: (constants(run_in(gan(rounds=0, aggregation={"rule": rule}, **forged), rule))["generator.means"] - honest)
        for rule in ("mean", "median")
    }
    assert errors["mean"].abs().max() > 5
    assert errors["median"].abs().max() < 0.2
    blurred = run_in(gan(rounds=0, aggregation={"rule": "median"}, **forged | {"model": {}}), "blurred")
    assert (constants(blurred)["generator.means"] - honest).abs().max() < 0.4


@pytest.mark.ci
@pytest.mark.parametrize(
    "privacy", [{"epsilon": 2.0}, {"epsilon": 2.0, "unit": "sample"}, {"release": {"name": "local", "clip": 1.0}}]
)
def test_an_epsilon_is_refused_with_the_networks_to_use(gan, run_in, privacy):
    with pytest.raises(SettingError, match=r"model\.networks.*dcgan"):
        run_in(gan(privacy=privacy))


@pytest.mark.release
@pytest.mark.parametrize(
    ("method", "mode", "model"),
    [
        ({"name": "servergen", "keep": 0.5, "generator_steps": 1, "generator_batch": 4}, "star", {}),
        ("fedsyn", "gossip", {}),
        ({"name": "fedsyn", "sync": "discriminator"}, "star", {}),
        ("fedsyn", "star", {"trained": "lora"}),
    ],
    ids=["servergen", "gossip", "local-generators", "lora"],
)
def test_a_run_exports_its_statistics_once(gan, run_in, tmp_path, method, mode, model):
    whole = run_in(gan(method, mode, model=model, tracking={"report": True}), "whole")
    assert whole.state == "completed"
    assert whole.metrics["tstr_knn_accuracy"] > 0.85
    assert "exhibits_failed" not in {event["event"] for event in events(whole)}
    folder = fedgen.export(whole.folder, tmp_path / "export")
    assert torch.equal(load_file(folder / "generator.safetensors")["axes"], constants(whole)["generator.axes"])
    membership = fedgen.load_generator(folder).card["membership"]
    assert membership["auc"] < 0.65
    for page in (whole.report, folder / "README.md"):
        assert f"AUC of {membership['auc']:.2f}" in page.read_text()
    expected = fedgen.sample(whole.folder, 20, "balanced").x
    np.testing.assert_allclose(fedgen.load_generator(folder).sample(20, "balanced").x, expected, atol=1e-5)
    np.testing.assert_allclose(standalone.load(folder).sample(20, "balanced")[0], expected, atol=1e-5)


@pytest.mark.release
def test_every_command_that_describes_a_release_states_the_membership_audit(gan, run_in, tmp_path, capsys):
    data = {"validation": 0.5, "standardise": True}
    result = run_in(gan(rounds=0, data=data, model={"output": "linear", **EXACT}, tracking={"report": True}))
    run = generators_of_run(result.folder)
    assert run.membership.auc > 0.75  # validation samples would dilute it, if they counted as members
    assert run.membership.summary in (result.folder / "exhibits.jsonl").read_text().replace("\\u00b1", "±")
    assert main(["export", str(result.folder), "--out", str(tmp_path / "export")]) == 0
    assert run.membership.summary in capsys.readouterr().out
    assert main(["audit", str(result.folder)]) == 0
    headline, of_samples, of_export = capsys.readouterr().out.splitlines()
    assert "the export identifies training samples" in headline
    assert of_samples.startswith("If you share only the samples: ")
    assert of_export.startswith(f"If you share the export: {run.membership.summary}")
    assert "If you share the export" in (result.folder / "audit.html").read_text()


@pytest.mark.ci
@pytest.mark.parametrize("networks", ["gaussian_residual", "mlp"])
def test_an_audit_advises_only_what_the_generator_accepts(networks, gan, run_in, monkeypatch):
    leak = AttackFinding("membership", "samples", "being in the data", 0.9, 0.01, None, 0.5, leak=True)
    monkeypatch.setattr(import_module("fedgen.plugins.tables.audit.audit"), "_membership_by_distance", lambda *_: leak)
    found = fedgen.audit(run_in(gan(rounds=1, model={"networks": networks})).folder)
    assert (found.verdicts[0].safe, found.export_verdict.safe) == (False, False)
    advice = found.verdicts[0].advice
    assert ("privacy.epsilon" in advice, "blur" in advice) == (networks == "mlp", networks != "mlp")


@pytest.mark.ci
def test_clients_train_with_the_pooled_statistics(gan):
    federation = Federation(gan())
    method, clients = federation.method, torch.tensor([0])
    state = method.initial_state(0)
    brighter = state | {"generator.means": state["generator.means"] + 0.2}
    rows = [
        method.client_update(method.broadcast(each, 0), federation.block(clients, state["model"], {}, 0)).rows
        for each in (state, brighter, state)
    ]
    assert torch.equal(rows[0], rows[2])
    assert not torch.allclose(rows[0], rows[1])


@pytest.mark.release
def test_ggeur_and_a_gan_in_gossip_both_report_with_more_peers_than_classes(gan, run_in):
    wrapper = {"name": "ggeur", "start": "none", "target": 12}
    tables = {"data": {"clients": 12}, "training": {"wrappers": [wrapper]}, "tracking": {"report": True}}
    result = run_in(gan(mode="gossip", rounds=1, **tables))
    assert [record.round for record in result.records] == [-2, -1, 0]
    assert "exhibits_failed" not in {event["event"] for event in events(result)}
    assert "generated-copies" in (result.folder / "exhibits.jsonl").read_text()


@pytest.mark.parametrize("shape", [(1, 1, 1), (1, 28, 28), (3, 15, 37), (3, 64, 64)])
def test_images_of_any_size_up_to_the_limit_are_generated_in_range(shape):
    gan = GanModel(networks=NETWORKS, latent=4).module(shape, 3)
    x = gan.generate(10 * torch.randn(5, 4, generator=torch.Generator().manual_seed(0)), torch.arange(5) % 3)
    assert x.shape == (5, *shape)
    assert 0 <= x.min() <= x.max() <= 1


@pytest.mark.parametrize(
    ("shape", "classes", "words"), [((3, 65, 64), 2, "64 x 64"), ((30,), 2, "mlp"), ((3, 64, 64), 1000, "model.latent")]
)
def test_other_samples_are_refused(shape, classes, words):
    with pytest.raises(SettingError, match=words):
        GanModel(networks=NETWORKS).module(shape, classes)


def test_saturated_pixels_are_pulled_back_into_the_range():
    gan = GanModel(networks=NETWORKS, latent=4).module((1, 8, 8), 2)
    bias = gan.generator.residual.last.bias
    bias.data += 5
    gan(torch.zeros(2, 1, 8, 8), torch.arange(2), torch.zeros(2, 4), "generator").sum().backward()
    assert bias.grad > 10


def test_resize_convolution_is_upsampling_and_a_convolution():
    torch.manual_seed(0)
    layer, x = ResizeConv2d(3, 2), torch.randn(2, 3, 5, 4)
    layer.weight.data.normal_()
    kernel = layer.weight.transpose(0, 1).flip(2, 3) / 2
    torch.testing.assert_close(
        layer(x), functional.conv2d(functional.interpolate(x, scale_factor=2), kernel, padding=1)
    )


def test_whitening_evens_out_the_variances_of_patches_of_a_photograph():
    photograph = torch.tensor(load_sample_image("china.jpg")).movedim(-1, 0)[None] / 255
    patches = functional.unfold(functional.avg_pool2d(photograph, 4), 4)[0].T
    before, after = (torch.linalg.eigvalsh(x.T.cov()) for x in (patches, patches @ WhitenedConv2d(3, 1).whitening))
    assert before[-1] / before.sum() > 0.8
    assert after[-1] / after.sum() < 0.3


def test_logit_adjustment_leaves_the_classes_that_a_batch_lacks_untrained():
    torch.manual_seed(0)
    objective, y = Adc(adjusted=True, penalty=0.5), torch.tensor([0, 0, 0, 2])
    head = objective.head(5, 3)
    real, fake = (Judged(torch.randn(4), torch.randn(4, 5)) for _ in range(2))
    losses = objective.discriminator_losses(head, real, fake, y)
    expected = functional.softplus(-real.realness) + functional.softplus(fake.realness)
    for judged, target in ((real, 2 * y), (fake, 2 * y + 1)):
        odds = head(judged.features).exp() * torch.tensor([3, 3, 0, 0, 1, 1])
        expected = expected - (odds[range(4), target] / odds.sum(1)).log() + 0.5 * judged.realness**2
    torch.testing.assert_close(losses, expected)
    losses.sum().backward()
    assert head.weight.grad.any(1).tolist() == [True, True, False, False, True, True]


@pytest.mark.parametrize("samples", [60, 200], ids=["rows", "matrix"])
def test_subspace_iteration_finds_the_axes_of_the_exact_decomposition(monkeypatch, samples):
    x = torch.randn(samples, 100, generator=torch.Generator().manual_seed(0)) / torch.arange(1, 101)
    scatter = statistics_of(x, torch.zeros(samples, dtype=torch.int64), 1).scatters[0]
    exact = shapes.principal_axes(scatter, samples, 8)
    monkeypatch.setattr(shapes, "LARGEST_EXACT", 10)
    monkeypatch.setattr(shapes, "shape_of", None)
    iterated = shapes.principal_axes(scatter, samples, 8)
    torch.testing.assert_close(iterated.values, exact.values, rtol=1e-3, atol=0)
    assert shapes.similarity(iterated, exact) == pytest.approx(8, abs=0.01)
    assert iterated.remainder == pytest.approx(exact.remainder, rel=1e-3)


def test_guidance_adds_the_cross_entropy_of_the_real_logits():
    torch.manual_seed(0)
    head, fake, y = Adc().head(5, 3), Judged(torch.randn(4), torch.randn(4, 5)), torch.tensor([0, 1, 2, 1])
    added = Adc(guidance=0.3).generator_losses(head, fake, y) - Adc().generator_losses(head, fake, y)
    torch.testing.assert_close(added, -0.3 * head(fake.features)[:, ::2].log_softmax(1)[range(4), y])
