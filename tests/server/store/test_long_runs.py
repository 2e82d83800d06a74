"""What a round, a checkpoint, a stop and a resume read and write does not grow with the run or its idle clients."""

import json
import pickle
from pathlib import Path

import pytest
import torch
from call_counts import count_calls
from simulated_cluster import simulate
from stopping import StopAfter

from fedgen import Result, RunStopped, resume, run
from fedgen.errors import FedgenError, SettingError
from fedgen.network.scheduling.churn import Churn
from fedgen.server.store import checkpoint
from fedgen.server.store.logs import each_event, read_events
from fedgen.server.store.per_client import client_store
from fedgen.server.store.per_client.client_store import ClientStore
from fedgen.settings.sections import FaultsSection
from fedgen.streams import Streams

ROW_BYTES = 4 * 650


@pytest.fixture
def small_limit(monkeypatch):
    monkeypatch.setattr(client_store, "PACKED_BYTES", 4 * ROW_BYTES)


def count_rows(monkeypatch, method):
    """Return a list that receives the clients of every call of a method of `RowFile`."""
    clients, original = [], getattr(client_store.RowFile, method)

    def counting(file, chosen, *others):
        clients.extend(chosen)
        return original(file, chosen, *others)

    monkeypatch.setattr(client_store.RowFile, method, counting)
    return clients


def weights(folder, client):
    return torch.nn.utils.parameters_to_vector(Result.open(folder).model(client=client).parameters())


@pytest.mark.ci
@pytest.mark.parametrize("backend", ["serial", "ray"])
def test_checkpoints_write_only_the_client_state_that_has_changed(backend, tiny, tmp_path, monkeypatch):
    simulate(monkeypatch)
    experiment = tiny(
        data={"clients": 30},
        training={"method": "scaffold"},
        federation={"rounds": 12, "cohort": 3},
        runtime={"backend": backend, "checkpoint_every": 2},
    )
    packed = run(experiment, tmp_path / "packed")
    monkeypatch.setattr(client_store, "PACKED_BYTES", 4 * ROW_BYTES)
    written = count_rows(monkeypatch, "write")
    result = run(experiment, tmp_path / "files")
    assert (result.sha256, result.client_sha256) == (packed.sha256, packed.client_sha256)
    assert 0 < len(written) <= 12 * 3 * len(list(result.folder.glob("checkpoints/*.clients")))
    assert max(path.stat().st_size for path in result.folder.glob("checkpoints/round-*")) < 5 * ROW_BYTES


def test_a_file_of_client_state_is_closed_once_per_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setattr(client_store, "IN_MEMORY_BYTES", 0)
    store, modes, open_path = ClientStore(tmp_path), [], Path.open
    monkeypatch.setattr(Path, "open", lambda path, mode, **more: modes.append(mode) or open_path(path, mode, **more))
    for client in range(20):
        store.commit(torch.tensor([client]), {"a": torch.full((1, 3), float(client))})
        store.settle()
        assert store.take(torch.tensor([client // 2]))["a"].tolist() == [[client // 2] * 3]
    store.tensors()
    assert modes == ["wb", "r+b"]


def test_a_commit_costs_the_same_after_many_rounds():
    store = ClientStore()

    def commit(client):
        store.commit(torch.tensor([client]), {"a": torch.ones(1, 3)})
        store.settle()

    calls = [count_calls(commit, client)[1] for client in range(301)]
    assert calls[300] <= calls[10]


@pytest.fixture
def personal(tiny, small_limit, tmp_path):
    settings = {"training": {"method": "ditto"}, "runtime": {"checkpoint_every": 1}}
    return run(tiny(**settings, federation={"rounds": 2, "cohort": 1.0}), tmp_path / "run").folder


def test_the_model_of_a_client_reads_only_its_row(personal, monkeypatch):
    taken = count_rows(monkeypatch, "take")
    weights(personal, 7)
    assert set(taken) == {7}


@pytest.mark.ci
def test_a_damaged_row_is_an_error_for_its_client_and_a_resume_falls_back(personal):
    expected = {client: weights(personal, client) for client in (3, 7)}
    file = max(checkpoint.load_last(personal).clients._files.values(), key=lambda file: file.size_bytes)
    with file.path.open("r+b") as opened:
        opened.seek(file._rows[7][0] * ROW_BYTES)
        opened.write(bytes(100))
    with pytest.raises(FedgenError, match=r"damaged.*client 7"):
        weights(personal, 7)
    assert torch.equal(weights(personal, 3), expected[3])
    assert "checkpoint" in resume(personal).message
    assert torch.equal(weights(personal, 7), expected[7])


def test_a_damaged_checkpoint_gives_no_model_of_an_earlier_round(personal):
    last = max(personal.glob("checkpoints/round-*"))
    last.write_bytes(last.read_bytes()[:-100])
    with pytest.raises(FedgenError, match=f"{last.name}.*fedgen resume"):
        weights(personal, 7)


@pytest.mark.ci
def test_a_stop_on_ray_writes_the_peers_once_and_stays_in_the_log(tiny, tmp_path, monkeypatch):
    simulate(monkeypatch)
    experiment = tiny(federation={"mode": "gossip", "rounds": 6}, runtime={"backend": "ray", "checkpoint_every": 100})
    saved, save = [], checkpoint.save
    monkeypatch.setattr(checkpoint, "save", lambda *given: saved.append(given[1].round) or save(*given))
    with pytest.raises(RunStopped):
        run(experiment, tmp_path / "run", observers=[StopAfter(1)])
    with pytest.raises(RunStopped):
        resume(tmp_path / "run", observers=[StopAfter(3)])
    result = resume(tmp_path / "run")
    assert saved == [2, 4, 6]
    assert [event["event"] for event in each_event(result.folder, "stopped", "resumed")] == ["stopped", "resumed"] * 2
    assert result.sha256 == run(experiment, tmp_path / "whole").sha256


@pytest.mark.ci
def test_a_resume_does_not_parse_the_decisions_of_earlier_rounds(tiny, tmp_path, monkeypatch):
    experiment = tiny(federation={"rounds": 12, "cohort": 8}, aggregation={"rule": "auto"}, tracking={"report": True})
    with pytest.raises(RunStopped):
        run(experiment, tmp_path / "run", observers=[StopAfter(8)])
    parsed, loads = [], json.loads
    monkeypatch.setattr(json, "loads", lambda text, **more: parsed.append(repr(text)) or loads(text, **more))
    with pytest.raises(RunStopped):
        resume(tmp_path / "run", observers=[StopAfter(9)])
    assert not [text for text in parsed if '"aggregated"' in text]
    assert sum(text.count('"skipped"') for text in parsed) == 10  # each record once


@pytest.mark.parametrize(
    "damaged", [b'{"event": "admitted", "ro\0\0\0[1]}', b'{"event": "admitted", {"event": "note"}']
)
def test_a_damaged_event_is_reported_although_its_kind_is_not_wanted(damaged, tmp_path):
    (tmp_path / "events.jsonl").write_bytes(b'{"event": "admitted"}\n{"round": 1, "event": "note"}\n')
    assert (
        read_events(tmp_path, without=["admitted"])
        == list(each_event(tmp_path, "note"))
        == [{"round": 1, "event": "note"}]
    )
    with (tmp_path / "events.jsonl").open("ab") as file:
        file.write(damaged + b"\n")
    with pytest.raises(SettingError, match="line 3, is damaged"):
        list(each_event(tmp_path, "note"))


@pytest.fixture(params=["serial", "ray"])
def peers(request, tiny, tmp_path, monkeypatch):
    simulate(monkeypatch)
    experiment = tiny(
        model={"name": "mlp", "hidden": [2000]},
        federation={"mode": "gossip"},
        runtime={"backend": request.param, "checkpoint_every": 1},
    )
    return run(experiment, tmp_path / "run").folder


@pytest.mark.ci
@pytest.mark.release(only=["ray"])
def test_a_damaged_peer_is_an_error_and_the_others_do_not_read_it(peers):
    models = checkpoint.load_last(peers).state["model"].clone()
    last = max(peers.glob("checkpoints/round-*"))
    contents = bytearray(last.read_bytes())
    contents[contents.index(models[7].numpy().tobytes()) + 400] ^= 1
    last.write_bytes(contents)
    with pytest.raises(FedgenError, match=f"{last.name}.*checksum.*fedgen resume"):
        weights(peers, 7)
    assert torch.equal(weights(peers, 3), models[3])
    assert "checkpoint" in resume(peers).message
    assert torch.equal(weights(peers, 7), models[7])


@pytest.mark.ci
@pytest.mark.parametrize("mode", ["star", "gossip"])
def test_a_resume_does_not_draw_the_absences_of_earlier_rounds(mode, tiny, tmp_path, monkeypatch):
    experiment = tiny(federation={"mode": mode, "rounds": 12}, faults={"churn": 0.2, "away": 3})
    whole = run(experiment, tmp_path / "whole")
    with pytest.raises(RunStopped):
        run(experiment, tmp_path / "run", observers=[StopAfter(8)])
    drawn, uniform = [], Streams.uniform
    monkeypatch.setattr(Streams, "uniform", lambda *given: drawn.append(given[1:3]) or uniform(*given))
    assert resume(tmp_path / "run").sha256 == whole.sha256
    assert [round for purpose, round in drawn if purpose == "churn" and round > 0] == [9, 10, 11]  # 0 is a trial


def test_absences_take_the_same_memory_after_many_rounds_and_can_be_asked_in_any_order():
    churn = Churn(FaultsSection(churn=0.2, away=3, churn_rounds=(2, 180), newcomers=[5]), 1000, Streams(0))
    absences, sizes = [], []
    for round in range(200):
        absences.append(churn.find_away(round).tolist())
        sizes.append(len(pickle.dumps(churn)))
    assert sizes[170] < sizes[20] + 1000
    for round in (3, 199, 100, 99, 0, 182, 181):
        assert churn.find_away(round).tolist() == absences[round]
