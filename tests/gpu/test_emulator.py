"""The emulator gives the CPU's values, and the errors that CUDA is known for."""

import copy
import io

import pytest
import torch
from on_gpus import needs_emulator, python
from torch import nn
from torch.nn import functional

pytestmark = needs_emulator

FORKS = """
import os, torch

def fails_in_fork(function, text):
    if not (child := os.fork()):
        try:
            function()
        except RuntimeError as error:
            os._exit(text not in str(error))
        os._exit(1)
    assert os.waitpid(child, 0)[1] == 0, text

assert torch.cuda.is_available()
fails_in_fork(lambda: torch.ones(1, device="cuda"), "re-initialize CUDA")
torch.ones(1, requires_grad=True).sum().backward()
fails_in_fork(torch.ones(1, requires_grad=True).sum().backward, "autograd's threading")
"""


@pytest.mark.ci
def test_forks_lose_cuda_and_autograd(tmp_path):
    python(tmp_path, "-c", FORKS)


class Sequences(nn.Module):
    def __init__(self):
        super().__init__()
        self.words, self.lstm, self.gru = nn.Embedding(9, 8), nn.LSTM(8, 8), nn.GRU(8, 8)
        self.layer = nn.TransformerEncoderLayer(8, 2, 16, dropout=0)

    def forward(self, x):
        return self.layer(self.gru(self.lstm(self.words(x))[0])[0]).mean(1)


def convolutional():
    layers = nn.Conv2d(3, 4, 3), nn.BatchNorm2d(4), nn.GELU(), nn.MaxPool2d(2), nn.GroupNorm(2, 4)
    return nn.Sequential(*layers, nn.Upsample(scale_factor=2), nn.Flatten(), nn.Linear(144, 8))


@pytest.mark.ci
@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize("build", [convolutional, Sequences])
def test_training_agrees_with_the_cpu(build, fused):
    torch.manual_seed(0)
    first = build()
    x = torch.randint(9, (5, 6)) if build is Sequences else torch.randn(5, 3, 8, 8)
    outputs = []
    for device in ("cpu", "cuda:1"):
        model = copy.deepcopy(first).to(device)
        optimizer = torch.optim.AdamW(model.parameters(), eps=1e-3, fused=fused or None)
        for _ in range(2):
            optimizer.zero_grad()
            functional.cross_entropy(model(x.to(device)), torch.arange(5, device=device)).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
        outputs.append(model.eval()(x.to(device)).cpu())
    torch.testing.assert_close(*outputs, atol=1e-4, rtol=1e-4)


OPERATIONS = {
    "mask": lambda x: x[x > 0],
    "unique": lambda x: x.round().unique(),
    "sort": lambda x: x.sort(0).indices,
    "median": lambda x: x.median(0).values,
    "promotion": lambda x: x.long() * 0.5,
    "eigenvalues": lambda x: torch.linalg.eigvalsh(x @ x.T),
    "distances": lambda x: torch.cdist(x, x),
    "bincount": lambda x: x.abs().long().flatten().bincount(),
    "strides": lambda x: x.T.double()[1:],
    "out": lambda x: torch.add(x, x, out=x.new_empty(0)),
    "in_place": lambda x: x.clone().index_add_(0, x.new_zeros(7, dtype=torch.long), x),
    "vmap": lambda x: torch.vmap(torch.func.grad(lambda row: row.sin().sum()))(x),
    "equal": lambda x: torch.tensor(x.equal(x)),
    "numbers": lambda x: torch.where(x > 0, 0.9**x, 1.0) % 0.3 + (x.long() & 3),
}


@pytest.mark.ci
@pytest.mark.parametrize("name", OPERATIONS)
def test_values_are_those_of_the_cpu(name):
    x = torch.randn(7, 7, generator=torch.Generator().manual_seed(0))
    torch.testing.assert_close(OPERATIONS[name](x.cuda()).cpu(), OPERATIONS[name](x))


@pytest.mark.ci
@pytest.mark.parametrize(
    ("operation", "text"),
    [
        (lambda x: x + torch.ones(2), "same device"),
        (lambda x: x + x.to("cuda:1"), "same device.*cuda:1"),
        (lambda x: functional.conv1d(x, torch.ones(1, 2, 1)), "same device, but convolution"),
        (lambda x: x.numpy(), "cuda:0 device type tensor to numpy"),
        (lambda x: x.long() @ x.long(), "not implemented for 'Long'"),
        (lambda x: torch.randn(2, device="cuda", generator=torch.Generator()), "generator"),
        (lambda x: x.new_empty(2**36), "out of memory"),
    ],
)
def test_errors_are_those_of_cuda(operation, text):
    with pytest.raises((RuntimeError, TypeError), match=text):
        operation(torch.ones(2, 2, device="cuda"))


@pytest.mark.ci
def test_a_nondeterministic_kernel_is_refused(request):
    before = torch.are_deterministic_algorithms_enabled()
    request.addfinalizer(lambda: torch.use_deterministic_algorithms(before))
    torch.use_deterministic_algorithms(True)
    pooled = functional.adaptive_avg_pool2d(torch.ones(1, 1, 5, 5, device="cuda", requires_grad=True), 2)
    with pytest.raises(RuntimeError, match="deterministic"):
        pooled.sum().backward()


@pytest.mark.ci
def test_only_reading_a_value_waits():
    from emulated_kernels import counters

    x = torch.ones(2, 2, device="cuda", requires_grad=True)
    before = counters()["waits"]
    functional.gelu(functional.leaky_relu(functional.normalize(x))).sum().backward()
    assert counters()["waits"] == before
    x.sum().item()
    assert counters()["waits"] == before + 1


@pytest.mark.ci
def test_random_numbers_follow_the_seed():
    draws = []
    for _ in range(2):
        torch.manual_seed(1)
        draws.append(torch.stack([torch.randn(3, device="cuda") for _ in range(2)]))
    assert draws[0].equal(draws[1])
    assert not draws[0][0].equal(draws[0][1])


@pytest.mark.ci
def test_mixed_precision_trains():
    model, scaler = nn.Linear(4, 3).cuda(), torch.amp.GradScaler(init_scale=8)
    optimizer, before = torch.optim.SGD(model.parameters(), 0.1), model.weight.clone()
    with torch.autocast("cuda"):
        out = model(torch.randn(2, 4, device="cuda"))
        loss = functional.cross_entropy(out, torch.tensor([0, 1]).cuda()) + out.softmax(1)[0, 0]
    scaler.scale(loss).backward()
    scaler.step(optimizer)
    assert out.dtype == torch.float16
    assert not model.weight.equal(before)


@pytest.mark.ci
def test_a_graph_replays_its_kernels():
    x, graph = torch.zeros(3, device="cuda"), torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph, stream=torch.cuda.Stream()):
        y = x.add_(1) * 2
    for _ in range(2):
        graph.replay()
    assert y.tolist() == [4, 4, 4]


@pytest.mark.ci
def test_a_capture_runs_no_kernel():
    x, graph = torch.zeros(3, device="cuda"), torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph, stream=torch.cuda.Stream()):
        torch._foreach_add_([x], 1)  # it works in place, and returns nothing
    assert x.tolist() == [0, 0, 0]
    graph.replay()
    assert x.tolist() == [1, 1, 1]


@pytest.mark.ci
def test_a_replay_draws_the_numbers_of_ordinary_kernels():
    x, graph = torch.ones(50, device="cuda"), torch.cuda.CUDAGraph()

    def draw():
        return functional.dropout(x) + torch.rand_like(x)

    with torch.cuda.graph(graph, stream=torch.cuda.Stream()):
        drawn = draw()
    torch.cuda.manual_seed(3)
    expected = [draw() for _ in range(3)]
    torch.cuda.manual_seed(3)
    graph.replay()
    first, second = drawn.clone(), draw()
    graph.replay()
    assert all(map(torch.equal, (first, second, drawn), expected, strict=True))
    assert not first.equal(drawn)


@pytest.mark.ci
def test_a_wait_ruins_a_capture():
    x, stream = torch.zeros(3, device="cuda"), torch.cuda.current_stream()
    capture = torch.cuda.graph(torch.cuda.CUDAGraph(), stream=torch.cuda.Stream())
    with pytest.raises(RuntimeError, match="previous error during capture"), capture:
        x.sum().item()
    torch.cuda.set_stream(stream)  # torch stays on the stream of a capture that has failed


@pytest.mark.ci
def test_tensors_can_be_saved_and_pinned():
    torch.save(torch.arange(3).cuda(), file := io.BytesIO())
    file.seek(0)
    loaded = torch.load(file)
    assert (loaded.is_cuda, loaded.tolist()) == (True, [0, 1, 2])
    assert torch.ones(2).pin_memory().is_pinned()
