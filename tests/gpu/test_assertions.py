"""Valid models provoke no device-side assertion, and a real one ends the work cleanly."""

import json

import pytest
import torch
from on_gpus import completed, custom, needs_emulator, python
from torch import nn
from torch.utils.data import TensorDataset

import fedgen

TOKENS = torch.randint(1, 20, (48, 6), generator=torch.Generator().manual_seed(0))
LABELS = torch.arange(48) % 2


def unequal_clients(x, y):
    """Return data whose clients need padding to train in lockstep."""
    *clients, test = map(TensorDataset, x.split([19, 10, 5, 14]), y.split([19, 10, 5, 14]), strict=True)
    return {"train": dict(zip("abc", clients, strict=True)), "test": test}


class LastToken(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(20, 4)
        self.head = nn.Linear(4, 2)

    def forward(self, x):
        last = (x != 0).sum(1) - 1
        return self.head(self.embedding(x).gather(1, last[:, None, None].expand(-1, 1, 4))[:, 0])


class IdsFromOne(LastToken):
    def forward(self, x):
        return self.head(self.embedding(x - 1).mean(1))


class Standardising(nn.Module):
    """Gives NaN for a sample of zeros or, with dim=0, for a batch of one sample."""

    def __init__(self, dim):
        super().__init__()
        self.dim = dim
        self.head = nn.Linear(6, 1)

    def forward(self, x):
        return self.head(x / x.std(self.dim, keepdim=True)).sigmoid()


@pytest.mark.ci
@pytest.mark.parametrize(
    ("model", "privacy"),
    [(LastToken, {}), (IdsFromOne, {}), (IdsFromOne, {"unit": "sample", "epsilon": 8.0})],
    ids=["last token", "ids from one", "DP-SGD"],
)
def test_a_model_that_rejects_zeros_trains_in_lockstep(model, privacy, run_in):
    tables = {"data": unequal_clients(TOKENS, LABELS), "model": {"name": model}, "federation": {"rounds": 1}}
    result = completed(run_in(custom(privacy=privacy, **tables)))
    assert 'engine = "vmap"' in (result.folder / "resolved.toml").read_text()
    if not privacy:
        on_cpu = run_in(custom("cpu", **tables), "cpu")
        assert result.metrics["loss"] == pytest.approx(on_cpu.metrics["loss"], rel=1e-5)


@pytest.mark.ci
@pytest.mark.filterwarnings("ignore:.*degrees of freedom")
@pytest.mark.parametrize("dim", [0, 1])
def test_no_invented_input_gives_nan_to_binary_cross_entropy(dim, run_in):
    data = unequal_clients(TOKENS.float(), LABELS[:, None].float())
    model = {"name": Standardising(dim), "loss": nn.BCELoss()}
    completed(run_in(custom(data=data, model=model, federation={"rounds": 1})))


class NextToken(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(19, 20)

    def forward(self, x):
        return self.embedding(x - 1)


@pytest.mark.ci
def test_the_trial_of_causality_uses_only_tokens_of_the_data(run_in):
    text = TOKENS.clone()
    text[:, -2] = 19
    data = unequal_clients(text[:, :-1], text[:, 1:])
    model = {"name": NextToken, "loss": "token_cross_entropy", "metrics": []}
    completed(run_in(custom(data=data, model=model, federation={"rounds": 1})))


UNKNOWN_TOKEN = """
import sys, torch, fedgen
from torch import nn
from torch.utils.data import TensorDataset

x, y = torch.randint(0, 20, (96, 4)), torch.arange(96) % 2
x[60, 0] = 20  # a token of client c has no embedding
*clients, test = map(TensorDataset, x.chunk(4), y.chunk(4))
experiment = fedgen.Experiment(
    data={"train": dict(zip("abc", clients)), "test": test, "validation": 0},
    model={"name": nn.Sequential(nn.Embedding(20, 2), nn.Flatten(), nn.Linear(8, 2))},
    training={"device": "cuda", "block": 1},
    federation={"rounds": 1, "cohort": 1.0},
    runtime=eval(sys.argv[1]),
)
try:
    fedgen.run(experiment, "run")
except fedgen.RunFailed:
    pass
"""

RAY = {"backend": "ray", "workers": 1}


@pytest.mark.ci
@needs_emulator
@pytest.mark.parametrize(
    ("runtime", "state", "repetitions"),
    [
        pytest.param({"backend": "serial"}, "failed", 0, id="serial"),
        pytest.param(RAY, "degraded", 1, id="ray", marks=pytest.mark.release),
        pytest.param(RAY | {"transport": "collective"}, "failed", 1, id="collective", marks=pytest.mark.release),
    ],
)
def test_after_an_assertion_the_run_writes_its_result_and_names_the_cause(runtime, state, repetitions, tmp_path):
    (tmp_path / "script.py").write_text(UNKNOWN_TOKEN)
    output = python(tmp_path, "script.py", repr(runtime))
    assert output.count("EMULATOR: assertion") <= 1 + repetitions
    result = fedgen.Result.open(tmp_path / "run")
    assert result.state == state
    assert (tmp_path / "run" / "report.html").exists()
    events = [json.loads(line) for line in (tmp_path / "run" / "events.jsonl").read_text().splitlines()]
    (failure,) = (event for event in events if event["event"] in ("failed", "block_failed"))
    assert "out of range" in failure["reason"]
    assert sum(event["event"] == "retried" for event in events) <= 1 + repetitions
