"""What a user gives takes effect, or a message says that it does not."""

import sys
from pathlib import Path

import pytest
import torch

import fedgen
from fedgen.attacks.base import BaseAttack
from fedgen.server.cli import main

FILE = """
data = { clients = 6, partition = "iid" }
model = { name = "logistic" }
federation = { rounds = 1, cohort = 1.0 }
runtime = { backend = "serial" }
tracking = { report = false }
"""


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("own.toml").write_text(FILE)
    return "own.toml"


@pytest.mark.ci
def test_a_command_that_is_submitted_again_resumes_only_the_same_experiment(file, monkeypatch, capsys):
    first = ["--set", "aggregation.rule=auto", "--set=training.optimizer.lr=0.3"]
    monkeypatch.setattr(sys, "argv", ["fedgen", "run", file, "--out", "run", *first])
    assert main(sys.argv[1:]) == 0

    def again(*options):
        capsys.readouterr()
        return main(["resume", "run", "--experiment", file, *options]), capsys.readouterr().err

    assert again(*first, "--set", "federation.rounds=2")[0] == 0
    assert fedgen.Result.open("run").rounds == 2
    code, output = again(*first[:2], "--set", "training.optimizer.lr=0.7")
    assert (code, "training.optimizer.lr = 0.7 differs" in output) == (2, True)
    assert "--set of training.optimizer.lr still holds" in again(*first[:2])[1]
    Path(file).write_text(f"# a comment\n{FILE}")
    assert again(*first)[0] == 0
    Path(file).write_text(FILE.replace("logistic", "mlp"))
    code, output = again(*first)
    assert (code, "own.toml differs in [model]" in output) == (2, True)


class Counting(BaseAttack):
    def corrupt(self, rows, attack_context):
        return rows, attack_context.weights, {"count": attack_context.memory.get("count", torch.zeros(1)) + 1}


@pytest.mark.ci
@pytest.mark.parametrize(
    "tables",
    [
        {},
        {"federation": {"mode": "gossip"}},
        pytest.param({"runtime": {"backend": "processes", "workers": 2}}, marks=pytest.mark.ci),
    ],
)
def test_an_attack_on_single_blocks_cannot_return_a_memory(tables, tiny, run_in):
    experiment = tiny(byzantine={"attack": Counting, "clients": 11}, **tables)
    with pytest.raises(fedgen.FedgenError, match=r"Counting.corrupt returns a memory, .* set omniscient = True"):
        run_in(experiment)


@pytest.mark.ci
def test_a_stored_run_parses_its_graph_file_as_before(tiny, run_in, tmp_path):
    (path := tmp_path / "graph.txt").write_text("0 1 2\n1 2 3\n2 3 0\n3 0 1\n")
    topology = {"name": "file", "path": str(path), "format": "edges"}
    result = run_in(
        tiny(data={"clients": 4}, federation={"mode": "gossip", "rounds": 1}, gossip={"topology": topology})
    )
    resolved = result.folder / "resolved.toml"
    text = resolved.read_text()
    resolved.write_text(text.replace(', format = "edges", directed = false', ""))
    assert resolved.read_text() != text
    assert fedgen.resume(result.folder, rounds=2).records[-1].messages == 8


def test_evaluate_samples_warns_of_arguments_that_do_not_apply():
    table = {"a": [1, 2, 3] * 9, "b": ["x", "y", "y"] * 9}
    with pytest.warns(UserWarning, match="standardise cannot be used with tables"):
        fedgen.evaluate_samples(table, table, standardise=True)
