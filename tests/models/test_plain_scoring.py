"""A module with state of its own is scored as plain PyTorch scores it, and trials leave `torch.compile` alone."""

from contextvars import Context
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

import fedgen
from fedgen.federation import Federation
from fedgen.machine.compilation import without_compilation

GENERATOR = torch.Generator().manual_seed(0)
X, Y = torch.randn(60, 4, generator=GENERATOR), torch.arange(60) % 3
PARTS = [TensorDataset(x, y) for x, y in zip(X.split(20), Y.split(20), strict=True)]
DATA = {"train": PARTS, "test": PARTS, "clients": 3, "partition": "natural"}
EVERYONE = {"cohort": 1.0}
STATES = []


def compute_loss(model, batch):
    return cross_entropy(model(batch[0]), batch[1])


class Merging(nn.Module):
    """Adds its adapter to the frozen head in `eval()`, as loralib does."""

    def __init__(self):
        super().__init__()
        self.body, self.head = nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 3).requires_grad_(False)
        self.adapter, self.merged = nn.Parameter(torch.ones(3, 4)), False

    def train(self, mode=True):
        if self.merged == mode:
            self.head.weight.data += (-1 if mode else 1) * self.adapter.detach()
            self.merged = not mode
        return super().train(mode)

    def forward(self, x):
        x = self.body(x)
        return self.head(x) if self.merged else self.head(x) + x @ self.adapter.T


class Copying(nn.Module):
    """Copies its weights to a buffer in `eval()`, and has no attribute that changes."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(3, 4))
        self.register_buffer("copy", torch.zeros(3, 4), persistent=False)

    def train(self, mode=True):
        self.copy.copy_(self.weight.detach())
        return super().train(mode)

    def forward(self, x):
        return x @ (self.weight if self.training else self.copy).T


class Clipping(nn.Linear):
    """Clips its trained weights in `eval()`, and has neither buffers nor attributes that change."""

    def __init__(self):
        super().__init__(4, 3)

    def train(self, mode=True):
        if not mode:
            self.weight.data.clamp_(-1, 1)
        return super().train(mode)


class Freezing(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Dropout(), nn.Linear(4, 3))

    def train(self, mode=True):
        super().train(mode)
        self[0].eval()
        return self


def test_a_custom_mode_that_writes_nothing_keeps_the_fast_path(tiny):
    assert not Federation(tiny(data=DATA, model={"name": Freezing}, federation=EVERYONE)).learner.model.has_own_state


class Hooking(nn.Module):
    """Installs hooks in its first pass, as transformers does for hidden states."""

    def __init__(self):
        super().__init__()
        self.layers, self.head, self.is_hooked = nn.Sequential(nn.Linear(4, 2), nn.Linear(2, 2)), nn.Linear(4, 3), False

    def forward(self, x):
        for layer in () if self.is_hooked else self.layers:
            layer.register_forward_hook(lambda layer, inputs, outputs: STATES.append(outputs))
        self.is_hooked = True
        self.layers(x)
        features = torch.cat(STATES[-2:], 1)
        STATES.clear()
        return self.head(features)


@pytest.mark.ci
@pytest.mark.parametrize("training", [{}, {"compute_loss": compute_loss}], ids=["loss", "compute_loss"])
@pytest.mark.parametrize("module", [Merging, Copying, Clipping, Hooking])
def test_every_model_gets_the_loss_of_a_new_module(tiny, module, training):
    federation = Federation(tiny(data=DATA, model={"name": module}, training=training, federation=EVERYONE))
    model, test = federation.learner.model, federation.evaluations[0]
    rows = torch.randn(2, model.layout.size, generator=torch.Generator().manual_seed(0))
    expected = [cross_entropy(model.module_at(row).eval()(X), Y).item() for row in rows]
    for _ in range(2):
        assert model.evaluate(rows, test.x, test.y)["loss"].mean(1).tolist() == pytest.approx(expected, rel=1e-5)


def test_scoring_shares_the_base_and_leaves_it_unchanged(tiny):
    model = Federation(tiny(data=DATA, model={"name": Merging}, federation=EVERYONE)).learner.model
    before = {name: value.clone() for name, value in model.fresh().state_dict().items()}
    row = model.row_of(model.fresh())
    first, second = (model._module_to_score(row) for _ in range(2))
    assert first.body.weight.data_ptr() == second.body.weight.data_ptr()
    assert first.head.weight.data_ptr() != second.head.weight.data_ptr()
    model.evaluate(row, X, Y)
    for module in (model.module, model._scored_weights.original):
        torch.testing.assert_close(module.state_dict(), before)


def normalised():
    return nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 3))


@pytest.mark.ci
@pytest.mark.parametrize("is_recorded", [True, False])
def test_a_clients_model_has_its_local_buffers_under_compute_loss(tiny, run_in, is_recorded):
    model = {"name": normalised, "local_tensors": ["1.*"]}
    result = run_in(tiny(data=DATA, model=model, training={"compute_loss": compute_loss}, federation=EVERYONE))
    if not is_recorded:
        environment = result.folder / "environment.json"
        environment.write_text(environment.read_text().replace('"local_tensors"', '"unknown"'))
    losses = [compute_loss(result.model(client=client), part.tensors).item() for client, part in enumerate(PARTS)]
    assert sum(losses) / 3 == pytest.approx(result.metrics["client_loss"], rel=1e-5)


GRAPHS = []


def compiled():
    def backend(graph, inputs):
        GRAPHS.append(graph)
        return graph

    return torch.compile(nn.Sequential(nn.Linear(4, 4), Copying()).requires_grad_(True), backend=backend)


@pytest.mark.release
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_only_training_and_evaluation_compile(tiny, run_in):
    experiment = tiny(data=DATA, model={"name": compiled}, federation=EVERYONE)
    fedgen.check(experiment)
    assert not GRAPHS
    assert run_in(experiment).state == "completed"
    assert GRAPHS
    torch.compiler.reset()


@pytest.mark.ci
def test_overlapping_trials_of_two_threads_leave_compilation_on():
    from torch._dynamo import eval_frame

    first, second = (partial(Context().run, lambda step: step()) for _ in range(2))  # as threads have their own
    blocks = [without_compilation(), without_compilation()]
    for thread, block in zip((first, second), blocks, strict=True):
        thread(block.__enter__)
    for thread, block in zip((first, second), blocks, strict=True):
        assert eval_frame._stance.stance == "force_eager"
        thread(partial(block.__exit__, None, None, None))
    assert eval_frame._stance.stance == "default"
