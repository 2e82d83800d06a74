"""Impossible sizes are refused before anything is built, but only in new runs and studies."""

import errno
from unittest.mock import patch

import numpy as np
import pytest
import torch

import fedgen
from fedgen import SettingError
from fedgen.federation.setup import size_limits
from fedgen.network.topology.base import Topology
from fedgen.registry import build
from fedgen.server.cli import main
from fedgen.server.study.planning import points

GOSSIP = {"mode": "gossip", "rounds": 1}


def test_too_many_rounds_are_refused(tiny, tmp_path):
    with pytest.raises(SettingError, match=r"federation\.rounds = 10,000,000,000"):
        fedgen.run(tiny(federation={"rounds": 10**10}), tmp_path / "run")


@pytest.mark.parametrize("topology", ["complete", {"name": "epidemic", "fanout": 5000}])
def test_too_many_edges_are_refused(tiny, topology):
    with pytest.raises(SettingError, match="edges among 20,000 peers"):
        fedgen.check(tiny(data={"clients": 20_000}, federation=GOSSIP, gossip={"topology": topology}))


@pytest.mark.parametrize(
    "name", ["complete", "ring", "epidemic", "k_regular", "small_world", "scale_free", "erdos_renyi"]
)
def test_the_estimate_of_the_edges_is_close(name):
    topology: Topology = build("topology", name, {})
    edges = topology.contacts(200, 0, np.random.default_rng(0)).number_of_edges()
    assert topology.estimate_edges(200) == pytest.approx(edges, rel=0.1)


def test_an_edge_file_is_counted_without_parsing_it(tmp_path):
    (tmp_path / "graph.txt").write_text("0 1\n1 2\n2 0\n")
    assert build("topology", "file", {"path": str(tmp_path / "graph.txt")}).estimate_edges(100) == 3


def test_a_written_degree_must_be_possible_but_the_default_need_not(tiny):
    def check(**degree):
        fedgen.check(
            tiny(data={"clients": 5}, federation=GOSSIP, gossip={"topology": {"name": "erdos_renyi", **degree}})
        )

    check()
    check(degree=4)
    with pytest.raises(SettingError, match=r"degree = 4\.5.*at most 4"):
        check(degree=4.5)
    with pytest.raises(SettingError, match="degree = 8"):
        check(degree=8)


def test_the_resolved_file_of_a_run_with_the_default_degree_runs_again(tiny, tmp_path):
    first = fedgen.run(tiny(data={"clients": 5}, federation=GOSSIP, gossip={"topology": "erdos_renyi"}), tmp_path / "a")
    assert fedgen.run(first.folder / "resolved.toml", tmp_path / "b").sha256 == first.sha256


class StopsEarly(fedgen.Observer):
    def round(self, record):
        raise KeyboardInterrupt


@pytest.mark.ci
def test_a_stored_run_beyond_the_limits_resumes_but_gets_no_more_rounds(tiny, tmp_path, monkeypatch):
    topology = {"name": "erdos_renyi", "degree": 16}
    experiment = tiny(federation=GOSSIP | {"rounds": 3}, gossip={"topology": topology})
    with patch("fedgen.server.run.loop_choice.check_size"), pytest.raises(KeyboardInterrupt):
        fedgen.run(experiment, tmp_path, observers=[StopsEarly()])
    monkeypatch.setattr(size_limits, "MAX_ROUNDS", 0)
    monkeypatch.setattr(size_limits, "MAX_EDGES", 0)
    result = fedgen.run(experiment, tmp_path, resume=True)
    assert (result.state, len(result.records)) == ("completed", 3)
    assert result.model() is not None
    with pytest.raises(SettingError, match=r"federation\.rounds = 4"):
        fedgen.resume(tmp_path, rounds=4)


@pytest.mark.parametrize(
    "sweep",
    [
        {"seeds": 10**9},
        {"random": {"count": 10**9, "training.optimizer.lr": {"low": 0.1, "high": 0.2}}},
        {"grid": {key: [*range(1, 101)] for key in ("training.steps", "training.batch_size", "data.clients")}},
    ],
    ids=["seeds", "random", "grid"],
)
def test_too_many_combinations_are_refused(tiny, tmp_path, sweep):
    with pytest.raises(SettingError, match=r"000,000 combinations"):
        fedgen.sweep(tiny(), out=tmp_path / "study", **sweep)


@pytest.mark.ci
def test_a_stored_study_beyond_the_limit_continues(tiny, tmp_path, monkeypatch):
    options = {"seeds": 2, "runs_at_once": 1, "progress": False}
    fedgen.sweep(tiny(), out=tmp_path / "study", **options)
    monkeypatch.setattr(points, "MAX_POINTS", 1)
    assert len(fedgen.sweep(tiny(), out=tmp_path / "study", **options).runs) == 2
    with pytest.raises(SettingError, match="2 combinations"):
        fedgen.sweep(tiny(), out=tmp_path / "new", **options)


@pytest.mark.parametrize("command", ["run", "sweep", "stress"])
def test_the_commands_refuse_too_many_seeds(tmp_path, capsys, command):
    file = tmp_path / "experiment.toml"
    file.write_text("" if command == "stress" else "sweep.seeds = 1_000_000_000")
    options = ["--seeds", "1000000000"] if command == "stress" else []
    assert main([command, str(file), "--out", str(tmp_path / "out"), *options]) == 2
    assert "1,000,000,000 combinations" in capsys.readouterr().err


@pytest.mark.parametrize(
    "error",
    [
        MemoryError(),
        OSError(errno.ENOMEM, "Cannot allocate memory"),
        RuntimeError("DefaultCPUAllocator: can't allocate memory"),
        torch.OutOfMemoryError("CUDA out of memory."),
    ],
    ids=lambda error: type(error).__name__,
)
def test_running_out_of_memory_is_not_called_a_bug(tmp_path, capsys, error):
    (tmp_path / "experiment.toml").write_text("")
    with patch("fedgen.server.run.loop_choice.check_size", side_effect=error):
        assert main(["run", str(tmp_path / "experiment.toml"), "--out", str(tmp_path / "out")]) == 1
    shown = capsys.readouterr().err
    assert "memory" in shown
    assert "a bug" not in shown
    assert "Traceback" not in shown


@pytest.mark.parametrize("peers", [2, 3, 4])
@pytest.mark.parametrize("gossip", [{}, {"topology": "small_world"}, {"topology": "scale_free"}])
def test_a_default_degree_suits_few_peers(peers, gossip, tiny, run_in):
    assert run_in(tiny(data={"clients": peers}, federation=GOSSIP, gossip=gossip)).state == "completed"


@pytest.mark.parametrize("topology", [{"degree": 4}, {"name": "small_world", "degree": 4}, {"degree": 6}])
def test_a_written_degree_is_refused_for_few_peers(topology, tiny, run_in):
    written = tiny(data={"clients": 8}, federation=GOSSIP, gossip={"topology": topology})
    with pytest.raises(SettingError, match=r"degree = \d.*at most 3"):
        run_in(written.replace(data={"clients": 4}))
