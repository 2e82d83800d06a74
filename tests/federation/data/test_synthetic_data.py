"""`data.synthetic`: generated samples in the clients' batches."""

import pickle
import shutil

import numpy as np
import pytest
import torch
from simulated_cluster import simulate

import fedgen
from fedgen import SettingError, lazy_samples
from fedgen.clients.worker import Worker
from fedgen.federation import Federation
from fedgen.server.pools.worker_records import setup_of

TWO_CLASSES = {"clients": 5, "partition": {"name": "classes", "per_client": 2}}


@pytest.fixture(scope="module")
def gan(tiny, tmp_path_factory):
    """A run whose generator is little more than one Gaussian for each class of the digits."""
    model = {"name": "gan", "networks": {"name": "gaussian_residual", "channels": 2}, "latent": 16}
    method = {"name": "fedsyn", "classifiers": ["knn"], "judged": 20}
    experiment = tiny(data=TWO_CLASSES, model=model, training={"method": method}, federation={"rounds": 1})
    return fedgen.run(experiment, tmp_path_factory.mktemp("gan") / "run").folder


@pytest.fixture
def mixed(tiny, gan):
    def make(generator=gan, share=0.5, data=(), **tables):
        synthetic = {"generator": str(generator), "share": share, "samples": 200}
        return tiny(data={**TWO_CLASSES, "synthetic": synthetic, **dict(data)}, **tables)

    return make


def block_of(federation, clients, round):
    return federation.block(torch.tensor(clients), federation.method.initial_state(0)["model"], {}, round)


@pytest.mark.ci
def test_synthetic_samples_have_the_classes_that_a_client_lacks(mixed, tiny):
    federation = Federation(mixed(share=0.4))
    real, block = block_of(Federation(tiny(data=TWO_CLASSES)), [0, 3], 0), block_of(federation, [0, 3], 0)
    assert torch.equal(block.counts, real.counts)
    assert not block.x[~block.mask].any()
    for at, count in enumerate(block.counts.tolist()):
        replaced = (block.x[at] != real.x[at]).flatten(1).any(1)
        assert replaced.sum() / count == pytest.approx(0.4, abs=0.08)
        assert {*block.y[at][replaced].tolist()} == {*range(10)} - {*real.y[at, :count].tolist()}
    assert torch.equal(block_of(federation, [3], 0).y[0], block.y[1, : block.counts[1]])
    assert not torch.equal(block_of(federation, [0, 3], 1).y, block.y)
    assert torch.equal(block_of(federation, [0, 3], -1).x, real.x)


@pytest.mark.release
def test_synthetic_data_beat_fedavg_under_label_skew(mixed, tiny, run_in):
    tables = {"training": {"steps": 40, "optimizer": {"lr": 0.5}}, "federation": {"cohort": 1, "rounds": 3}}
    plain, helped = run_in(tiny(data=TWO_CLASSES, **tables), "plain"), run_in(mixed(**tables))
    assert helped.metrics["accuracy"] > max(0.8, plain.metrics["accuracy"] + 0.3)
    more = [ours.bytes.down - theirs.bytes.down for ours, theirs in zip(helped.records, plain.records, strict=True)]
    assert more == [5 * Federation(mixed()).synthetic.size_bytes, 0, 0]


@pytest.mark.ci
def test_an_export_gives_the_samples_of_its_run_and_its_size(mixed, gan, tmp_path):
    fedgen.export(gan, tmp_path / "export")
    of_run, of_export = (Federation(mixed(folder)).synthetic for folder in (gan, tmp_path / "export"))
    assert torch.equal(of_run.x, of_export.x)
    assert of_run.size_bytes == pytest.approx((tmp_path / "export/generator.safetensors").stat().st_size, rel=0.1)


@pytest.mark.release
def test_classes_are_matched_by_name_and_samples_are_scaled(mixed, tmp_path):
    x = np.random.default_rng(0).random((60, 1, 8, 8), np.float32)
    np.savez(tmp_path / "own.npz", x_train=x, y_train=np.array(["7", "cat", "2"] * 20))
    data = {"dataset": {"name": "images", "path": str(tmp_path / "own.npz")}, "partition": "iid"}
    plain, scaled = (Federation(mixed(data={**data, "standardise": each})) for each in (False, True))
    assert [plain.dataset.targets.names[number] for number in plain.synthetic.classes] == ["2", "7"]
    torch.testing.assert_close(scaled.synthetic.x, scaled.dataset.scaling.scaled(plain.synthetic.x))
    digits = Federation(mixed()).synthetic
    means = digits.x.view(10, 20, -1).mean(1)
    assert torch.cdist(plain.synthetic.x.view(2, 100, -1).mean(1), means).argmin(1).tolist() == [2, 7]


@pytest.mark.ci
@pytest.mark.parametrize(
    ("shape", "labels", "reason"), [((1, 9, 9), ["1", "2"], "shape"), ((1, 8, 8), ["cat", "dog"], "'cat', 'dog'")]
)
def test_a_generator_of_other_data_is_refused(shape, labels, reason, mixed, run_in, tmp_path):
    x = np.random.default_rng(0).random((60, *shape), np.float32)
    np.savez(tmp_path / "own.npz", x_train=x, y_train=np.array(labels * 30))
    data = {"dataset": {"name": "images", "path": str(tmp_path / "own.npz")}, "partition": "iid"}
    with pytest.raises(SettingError, match=f"data.synthetic.generator.*{reason}"):
        run_in(mixed(data=data))
    assert not (tmp_path / "run").exists()


@pytest.mark.ci
def test_a_missing_generator_and_an_epsilon_are_refused(mixed, run_in, tmp_path):
    with pytest.raises(SettingError, match=r"data.synthetic.generator.*nowhere"):
        run_in(mixed(tmp_path / "nowhere"))
    with pytest.raises(SettingError, match=r"data.synthetic.generator.*privacy.epsilon"):
        run_in(mixed(privacy={"epsilon": 3.0}))


@pytest.mark.ci
def test_a_run_resumes_only_with_its_generator(mixed, gan, run_in, tmp_path):
    own = shutil.copytree(gan, tmp_path / "gan")
    short = run_in(mixed(own), "short")
    assert fedgen.resume(short.folder, rounds=3).sha256 == run_in(mixed(own, federation={"rounds": 3})).sha256
    fedgen.resume(own, rounds=2)
    with pytest.raises(SettingError, match="changed since this run began"):
        fedgen.resume(short.folder, rounds=4)


GOSSIP = {"federation": {"mode": "gossip"}, "gossip": {"topology": "ring"}}
CASES = {
    "gossip": GOSSIP,
    "scaffold": {"training": {"method": "scaffold"}, "virtual_time": {"downlink_mbps": 1.0}},
    "flooding": {**GOSSIP, "training": {"method": "spsa", "steps": None}},
    "ggeur": {"training": {"wrappers": [{"name": "ggeur", "target": 30}]}},
    "backdoor": {"byzantine": {"attack": "backdoor", "clients": 2}},
    "root": {"aggregation": {"rule": {"name": "fltrust", "root_samples": 20}}},
}


@pytest.mark.release
@pytest.mark.parametrize("case", CASES)
def test_a_cluster_gives_the_serial_hash(case, mixed, run_in, monkeypatch):
    simulate(monkeypatch, nodes=2)
    experiment = mixed(**CASES[case])
    serial = run_in(experiment, "serial")
    assert serial.state == "completed"
    assert run_in(experiment.replace(runtime={"backend": "ray"})).sha256 == serial.sha256
    assert run_in(experiment.replace(data={"synthetic": {"share": 0.9}}), "more").sha256 != serial.sha256


@pytest.mark.ci
def test_a_worker_needs_no_generator(mixed, gan, tmp_path):
    own = shutil.copytree(gan, tmp_path / "gan")
    federation = Federation(mixed(own))
    sent = pickle.dumps(setup_of(federation.experiment, (), local=False, synthetic=federation.synthetic))
    shutil.rmtree(own)
    worker = Worker()
    assert not worker.start(pickle.loads(sent)).failure
    assert torch.equal(block_of(worker.federation, [1], 0).x, block_of(federation, [1], 0).x)


@pytest.mark.release
@pytest.mark.needs("ray")
def test_ray_workers_get_the_samples_from_the_coordinator(mixed, gan, run_in, tmp_path):
    own = shutil.copytree(gan, tmp_path / "gan")
    serial = run_in(mixed(own), "serial")

    class Deleting(fedgen.Observer):
        def start(self, plan):
            shutil.rmtree(own)

    on_ray = mixed(own, runtime={"backend": "ray", "workers": 1})
    assert fedgen.run(on_ray, tmp_path / "ray", observers=[Deleting()]).sha256 == serial.sha256


def test_samples_can_be_appended_to_lazy_ones():
    source = torch.arange(6, dtype=torch.uint8).view(3, 2)
    lazy = lazy_samples.with_padding(lazy_samples.LazySamples(lazy_samples.LazyRows(source, torch.arange(3))))
    extra, places = torch.tensor([[7.0, 8.0], [9.0, 10.0]]), torch.tensor([5, 0, 3, 4, 2])
    assert torch.equal(lazy_samples.append_samples(lazy, extra)[places], torch.cat([lazy[:], extra])[places])
