"""`result.model(like=...)` needs no name of the script that has trained the model."""

import sys
from itertools import product

import pytest
import torch
from torch import nn

from fedgen import Experiment, Result, SettingError

SCRIPT = """
import torch
from torch import nn
X = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
def net(width=3): return nn.Sequential(nn.Linear(4, width), nn.Linear(width, 2))
def load(rows=60): return torch.utils.data.TensorDataset(X[:rows], (X[:rows, 0] > 0).long())
def loss(outputs, y): return nn.functional.cross_entropy(outputs, y, reduction="none")
def hits(outputs, y): return (outputs.argmax(1) == y).float()
def compute_loss(model, batch): return loss(model(batch[0]), batch[1]).mean()
def evaluate(model, loader, context): return {"one": 1.0}
def fit(model, loader, context):
    optimizer = context.optimizer(model)
    for batch in loader:
        optimizer.zero_grad()
        compute_loss(model, batch).backward()
        optimizer.step()
def rule(updates): return updates.mean(0)
def schedule(round): return 1 / (1 + round)
class Plain(torch.optim.SGD): pass
"""

NAMES = ("net", "load", "loss", "hits", "compute_loss", "evaluate", "fit", "rule", "schedule", "Plain")
CASES = {
    "measures": {"model": {"loss": "__main__:loss", "metrics": ["__main__:hits"], "width": 3}},
    "loops": {"training": {"fit": "__main__:fit", "evaluate": "__main__:evaluate"}},
    "compute_loss": {"training": {"compute_loss": "__main__:compute_loss"}},
    "components": {
        "training": {"schedule": "__main__:schedule", "optimizer": {"name": "__main__:Plain", "lr": 0.1}},
        "aggregation": {"rule": "__main__:rule"},
    },
    "trained_only": {"model": {"trained": "head", "save_trained_only": True}},
}


@pytest.mark.ci
@pytest.mark.release(unless=["measures-{}", "measures-{'client': 1}", "components-{'best': True}"])
@pytest.mark.parametrize(
    ("case", "request_of"), [*product(CASES, [{}, {"client": 1}]), ("components", {"best": True})], ids=str
)
def test_like_loads_a_run_whose_script_is_gone(case, request_of, run_in, monkeypatch):
    script, main = {"__name__": "__main__"}, sys.modules["__main__"]
    exec(SCRIPT, script)
    tables = {"model": {}, "training": {}} | CASES[case]
    tables["model"] = tables["model"] | {"name": "__main__:net"}
    if "client" in request_of:
        tables["model"] |= {"local_tensors": ["1.bias"]}
    with monkeypatch.context() as training:
        for name in NAMES:
            training.setattr(main, name, script[name], raising=False)
        data = {"dataset": "__main__:load", "clients": 2, "partition": "iid", "validation": 0.2}
        result = run_in(Experiment(data=data, federation={"rounds": 2}, runtime={"backend": "serial"}, **tables))
        expected = result.model(**request_of).state_dict()
        like = result.model()

    result = Result.open(result.folder)
    with pytest.raises(SettingError, match="like="):
        result.model()
    torch.testing.assert_close(result.model(like=like, **request_of).state_dict(), expected)
    monkeypatch.setattr(main, "net", nn.Linear(1, 1), raising=False)  # the name means something else here
    torch.testing.assert_close(result.model(like=like, **request_of).state_dict(), expected)
