"""Local steps as CUDA graphs: they change no bit, freeze no Python value, and cost the host few launches."""

import gc
import weakref
from collections import Counter
from functools import lru_cache
from itertools import count

import numpy as np
import pytest
import torch
from on_gpus import completed, custom, needs_emulator, notes, train
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

import fedgen
from fedgen.training.graphs import capture
from fedgen.training.graphs.step import GraphStep
from fedgen.training.graphs.step_graphs import StepGraphs

pytestmark = pytest.mark.usefixtures("one_gpu")

SCHEDULE = {"temperature": 1.0}
SEEN = []


@pytest.fixture
def run(tmp_path, passes):
    """run(**tables) -> the result of three rounds, in which two clients take eight steps each."""
    numbers = count()

    def run(device="cuda", observers=(), **tables):
        SCHEDULE["temperature"] = 1.0
        SEEN.clear()
        passes.clear()
        base = {"training": {"batch_size": 4, "engine": "sequential"}, "federation": {"rounds": 3}}
        experiment = custom(device, **{name: base.get(name, {}) | tables.get(name, {}) for name in base | tables})
        return completed(fedgen.run(experiment, tmp_path / str(next(numbers)), observers=observers, progress=False))

    return run


def graph_notes(result):
    return [note for note in notes(result) if "CUDA graph" in note]


def weights(result):
    return torch.cat([each.flatten().float().cpu() for each in result.model().state_dict().values()])


def normalised():
    return nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Dropout(0.3), nn.Linear(8, 2))


def with_spectral_norm():
    return nn.Sequential(nn.utils.spectral_norm(nn.Linear(8, 8)), nn.Tanh(), nn.Linear(8, 2))


def with_blocks():
    blocks = (nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Tanh()) for _ in range(2))
    return nn.Sequential(*blocks, nn.Linear(8, 2))


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.middle, self.last, self.unused = (nn.Linear(8, size) for size in (8, 8, 2, 2))

    def between(self, h):
        return h + self.middle(h).tanh()

    def forward(self, x):
        return self.last(self.between(self.first(x.mul_(2)).relu()))


class Constrained(Net):
    def between(self, h):
        if self.training:
            self.middle.weight.data = self.middle.weight.data.clamp(-0.2, 0.2)
        return super().between(h)


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.lstm, self.head = nn.LSTM(2, 4, batch_first=True), nn.Linear(4, 2)

    def forward(self, x):
        return self.head(self.lstm(x.view(-1, 4, 2))[0][:, -1])


@lru_cache(maxsize=1)
def factors(rows, device):
    return torch.arange(1.0, rows + 1, device=device)[:, None] / rows


class Cached(Net):
    """The last batch of an epoch evicts the tensor that the graph of the others reads."""

    def between(self, h):
        return h * factors(len(h), h.device)


def with_scalars(model, batch):
    logits = model(batch[0])
    accuracy = (logits.argmax(1) == batch[1]).float().mean()
    return {"loss": cross_entropy(logits, batch[1]), "accuracy": accuracy, "samples": len(logits)}


GAN = {"name": "gan", "networks": {"name": "mlp", "hidden": [8]}}
IMAGES = TensorDataset(torch.rand(48, 1, 8, 8, generator=torch.Generator().manual_seed(0)), torch.arange(48) % 2)
GAN_TABLES = {
    "data": {"train": IMAGES, "test": IMAGES, "clients": 2, "partition": "iid"},
    "model": GAN,
    "training": {"method": {"name": "fedsyn", "replay": 3.0, "classifiers": ["logistic"], "judged": 20}},
}
SPSA = {"method": {"name": "spsa", "samples": 4}, "optimizer": {"lr": 0.01}}
RECORDED = {
    "BatchNorm and dropout": {"model": {"name": normalised}, "training": {"optimizer": "adam", "schedule": "cosine"}},
    "micro-batches": {"model": {"name": normalised}, "training": {"batch_size": 5, "micro_batch_size": 3}},
    "compute_loss": {"model": {"name": normalised}, "training": {"compute_loss": with_scalars}},
    "an unused layer": {"model": {"name": Net}, "training": {"optimizer": torch.optim.AdamW}},
    "SPSA": {"model": {"name": Net}, "training": SPSA},
    "vmap": {"training": {"engine": "vmap"}},
    "a cached tensor": {"model": {"name": Cached}, "training": {"batch_size": 5, "epochs": 2}},
    "GAN with replay": GAN_TABLES,
    "bf16": {"model": {"name": normalised}, "training": {"precision": "bf16"}},
    "SCAFFOLD": {"model": {"name": normalised}, "training": {"method": "scaffold", "proximal": 0.1, "clip_norm": 1.0}},
    "spectral norm": {"model": {"name": with_spectral_norm}},
    "a constraint": {"model": {"name": Constrained}},
    "LSTM": {"model": {"name": Recurrent}},
    "checkpoints": {"model": {"name": with_blocks}, "training": {"checkpoint_activations": True}},
    "SPSA with compute_loss": {"model": {"name": Net}, "training": SPSA | {"compute_loss": with_scalars}},
}


def in_ci(cases, number):
    """Return the names of the cases, of which all but the first few are slow."""
    return [pytest.param(name, marks=[pytest.mark.release] * (place >= number)) for place, name in enumerate(cases)]


@pytest.mark.ci
@pytest.mark.parametrize("case", in_ci(RECORDED, 8))
def test_graphs_change_no_bit(case, run, passes, monkeypatch):
    recorded = run(**RECORDED[case])
    assert graph_notes(recorded) == []
    assert passes["replayed"] > 2 * passes["ordinary"]
    monkeypatch.setattr(capture, "DEVICES", ())
    ordinary = run(**RECORDED[case])
    assert passes["replayed"] == 0
    assert (recorded.sha256, recorded.metrics) == (ordinary.sha256, ordinary.metrics)


@pytest.mark.ci
def test_a_resumed_run_has_the_same_hash(run):
    whole = run(model={"name": normalised})
    part = run(model={"name": normalised}, federation={"rounds": 1})
    assert fedgen.resume(part.folder, rounds=3, progress=False).sha256 == whole.sha256


class Annealed(Net):
    def between(self, h):
        return h * torch.sigmoid(self.middle(h) / SCHEDULE["temperature"])


class Anneal(fedgen.Observer):
    def round(self, record):
        SCHEDULE["temperature"] *= 0.5


def annealing_collate(samples):
    SCHEDULE["temperature"] = 1 + float(samples[0][0].abs().max())
    return torch.utils.data.default_collate(samples)


def plain_loss(model, batch):
    return cross_entropy(model(batch[0]), batch[1])


def mixup(model, batch):
    share = np.random.beta(0.5, 0.5) if model.training else 1.0
    return plain_loss(model, (share * batch[0] + (1 - share) * batch[0].flip(0), batch[1]))


class LayerDrop(Net):
    def between(self, h):
        return h if self.training and torch.rand([]) < 0.2 else super().between(h)


class Counting(Net):
    steps = 0

    def between(self, h):
        self.steps += self.training
        return h + min(1.0, self.steps / 4) * self.middle(h).tanh()


class Branching(Net):
    def between(self, h):
        return h / 2 if h.mean() > 0.4 else super().between(h)


def cumulative_norm():
    return nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8, momentum=None), nn.ReLU(), nn.Linear(8, 2))


VARYING = {
    "a global between rounds": ({"model": {"name": Annealed}, "observers": [Anneal()]}, "SCHEDULE"),
    "the same under vmap": (
        {"model": {"name": Annealed}, "training": {"engine": "vmap"}, "observers": [Anneal()]},
        "SCHEDULE",
    ),
    "a branch on a value": ({"model": {"name": Branching}}, "waits"),
    "mixup": ({"model": {"name": Net}, "training": {"compute_loss": mixup}}, "NumPy"),
    "a global between steps": (
        {"model": {"name": Annealed}, "data": {"collate": annealing_collate}, "training": {"compute_loss": plain_loss}},
        "SCHEDULE",
    ),
    "LayerDrop": ({"model": {"name": LayerDrop}}, "random numbers"),
    "a counter of steps": ({"model": {"name": Counting}}, "attribute"),
    "a cumulative average": ({"model": {"name": cumulative_norm}}, "waits"),
}


@pytest.mark.ci
@pytest.mark.parametrize("case", in_ci(VARYING, 5))
def test_a_step_whose_python_varies_gives_the_weights_of_the_cpu(case, run):
    tables, reason = VARYING[case]
    on_gpu = run(**tables)
    [note] = graph_notes(on_gpu)
    assert reason in note
    torch.testing.assert_close(weights(on_gpu), weights(run("cpu", **tables)), atol=1e-4, rtol=0)


def test_class_weights_that_collate_sets_give_the_weights_of_the_cpu(run):
    def train_on(device):
        choices = [torch.tensor(each, device=device) for each in ([1.0, 1.0], [5.0, 0.2])]
        criterion = nn.CrossEntropyLoss(choices[0])

        def collate(samples):
            criterion.weight = choices[bool(samples[0][0][0] > 1)]
            return torch.utils.data.default_collate(samples)

        def compute_loss(model, batch):
            return criterion(model(batch[0]), batch[1])

        return weights(run(device, data={"collate": collate}, training={"compute_loss": compute_loss}))

    torch.testing.assert_close(train_on("cuda"), train_on("cpu"), atol=1e-4, rtol=0)


def test_no_graph_is_collected_during_a_capture_or_outlives_its_run(run, monkeypatch):
    begin, graphs, is_collecting = torch.cuda.CUDAGraph.capture_begin, [], []

    def begin_capture(graph, *given, **named):
        graphs.append(weakref.ref(graph))
        is_collecting.append(gc.isenabled())
        begin(graph, *given, **named)

    monkeypatch.setattr(torch.cuda.CUDAGraph, "capture_begin", begin_capture)
    run(**RECORDED["SPSA"])
    assert (is_collecting, graphs[0](), gc.isenabled()) == ([False], None, True)


@pytest.mark.parametrize("rows", [4, 1 << 14])
def test_the_size_of_a_pass_leaves_workspaces_out(rows):
    layer, x = nn.Linear(8, 512, device="cuda"), torch.ones(rows, 8, device="cuda")
    torch._C._cuda_clearCublasWorkspaces()
    with capture.watching_gpu() as activity:
        layer(x).sum().backward()
    assert activity.mean_tensor_bytes == rows * 512 * 4


def logging_loss(model, batch):
    SEEN.append(model.training)
    return plain_loss(model, batch)


def hooked():
    module = Net()
    module.last.register_forward_hook(lambda layer, *_: SEEN.append(layer.training))
    return module


@pytest.mark.ci
@pytest.mark.parametrize(
    "tables", [{"training": {"compute_loss": logging_loss}}, {"model": {"name": hooked}}], ids=["loss", "hook"]
)
def test_code_with_side_effects_runs_as_often_as_without_graphs(tables, run, monkeypatch):
    run(**tables)
    calls = Counter(SEEN)
    monkeypatch.setattr(capture, "DEVICES", ())
    run(**tables)
    assert Counter(SEEN) == calls
    assert calls[True] >= 48


@pytest.mark.ci
def test_a_write_to_an_outside_tensor_happens_once(run):
    total = torch.zeros((), device="cuda")

    def tallying_loss(model, batch):
        total.data.add_(model.training)  # which torch's version counter does not see
        return plain_loss(model, batch)

    class Tally(fedgen.Observer):
        def round(self, record):
            SEEN.append(total.item())

    [note] = graph_notes(run(training={"compute_loss": tallying_loss}, observers=[Tally()]))
    assert "outside its module" in note
    assert np.diff(SEEN).tolist() == [16, 16]


def with_adaptive_pool():
    pool = [nn.Unflatten(1, (1, 4, 4)), nn.AdaptiveAvgPool2d(3), nn.Flatten()]
    return nn.Sequential(nn.Linear(8, 16), *pool, nn.Linear(9, 2))


@pytest.mark.ci
@pytest.mark.filterwarnings("ignore:.*does not have a deterministic implementation")
def test_a_model_without_deterministic_kernels_has_graphs(run, passes):
    result = run(model={"name": with_adaptive_pool})
    assert any("deterministic" in note for note in notes(result))
    assert graph_notes(result) == []
    assert passes["replayed"] > 40


@pytest.mark.ci
def test_an_own_loop_is_named_once(run):
    [note] = graph_notes(run(training={"fit": train}))
    assert "training.fit" in note


@pytest.mark.ci
def test_debug_mode_uses_no_graphs(tmp_path, passes):
    experiment = custom(model={"name": normalised}, training={"batch_size": 4})
    completed(fedgen.run(experiment, tmp_path / "run", progress=False, debug=True))
    assert passes["ordinary"] > passes["replayed"] == 0


@pytest.mark.ci
def test_a_failed_capture_leaves_the_gpu_usable():
    def compute(x):
        if torch.cuda.is_current_stream_capturing():
            x.sum().item()
        return (nn.functional.dropout(x),)

    def draw(graphs, name, compute):
        torch.cuda.manual_seed(0)
        return [
            graphs.run(GraphStep(name, module), compute, (torch.ones(50, device="cuda"),))[0].tolist() for _ in range(4)
        ]

    graphs, module, stream = StepGraphs(), nn.Identity(), torch.cuda.current_stream()
    expected = draw(graphs, "before", lambda x: (nn.functional.dropout(x),))
    assert draw(graphs, "failing", compute) == expected
    assert torch.cuda.current_stream() == stream
    assert draw(graphs, "before", lambda x: (nn.functional.dropout(x),)) == expected
    [note] = fedgen.machine.gpu_notes.take_gpu_notes()
    assert "capture has failed" in note


@pytest.mark.ci
@pytest.mark.parametrize("phase", ["a task", "aggregation"])
def test_graphs_give_way_when_memory_is_short(phase, run, passes, monkeypatch):
    """The run keeps its blocks, and so its hash."""
    expected = run(model={"name": normalised}).sha256
    owner, name = (nn.Module, "eval") if phase == "a task" else (fedgen.methods.sgd.LocalSgd, "server_update")
    original, failures = getattr(owner, name), []

    def lacking_memory(*arguments):
        if passes["replayed"] and not failures:
            failures.append(passes["replayed"])
            raise torch.OutOfMemoryError("CUDA out of memory")
        return original(*arguments)

    monkeypatch.setattr(owner, name, lacking_memory)
    result = run(model={"name": normalised})
    assert (result.sha256, [passes["replayed"]]) == (expected, failures)
    assert "too little memory" in graph_notes(result)[0]


@pytest.mark.release
def test_unequal_peers_keep_their_graphs_in_gossip(run, passes):
    x = torch.randn(400, 8, generator=torch.Generator().manual_seed(0))
    *peers, test = (TensorDataset(each, (each.sum(1) > 0).long()) for each in x[:356].split([*range(5, 45, 3), 13]))
    data = {"train": dict(enumerate(peers)), "test": test}
    run(data=data, training={"engine": "vmap", "batch_size": 3}, federation={"mode": "gossip", "rounds": 20})
    assert passes["recorded"] > 8
    assert passes["replayed"] > 0.85 * passes.total() - passes["recorded"]


def with_frozen_features():
    features = nn.Sequential(nn.Linear(8, 1024), nn.ReLU(), nn.Linear(1024, 1024), nn.ReLU()).requires_grad_(False)
    return nn.Sequential(features, nn.Dropout(0.1), nn.Linear(1024, 2))


class Counts(fedgen.Observer):
    def __init__(self):
        self.by_round = []

    def round(self, record):
        from emulated_kernels import counters

        self.by_round.append(np.array([counters()[name] for name in ("launches", "waits")]))


@pytest.mark.ci
@needs_emulator
@pytest.mark.parametrize(
    "tables",
    [RECORDED["BatchNorm and dropout"], RECORDED["compute_loss"], {"model": {"name": with_frozen_features}}],
    ids=["plain", "compute_loss", "cached frozen layers"],
)
def test_one_more_step_costs_few_launches_and_no_wait(tables, run, tmp_path):
    def count_round(steps):
        counts = Counts()
        training = tables.get("training", {}) | {"steps": steps}
        run(**tables | {"training": training}, runtime={"data_dir": str(tmp_path)}, observers=[counts])
        return counts.by_round[2] - counts.by_round[1]

    launches, waits = (count_round(16) - count_round(8)) / 16
    assert launches <= 20
    assert waits == 0
