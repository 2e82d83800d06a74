"""The clock of synchronous servers, asynchronous servers and gossip, against plain simulations."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from fedgen import Experiment, Result, SettingError, resume
from fedgen.clients.stale_updates import origin_of, rebase_rows, train_on_version
from fedgen.contracts import Broadcast
from fedgen.federation import Federation
from fedgen.federation.setup.privacy_setup import max_rounds_per_client
from fedgen.parameters import Layout, Tensors
from fedgen.server.pools.local.process_pool import ProcessPool
from fedgen.server.rounds.star.message_bytes import row_bytes
from fedgen.server.run.loop_choice import check_federation
from fedgen.server.store.checkpoint import RunState, load_newest
from fedgen.server.store.logs import read_lines

Tiny = Callable[..., Experiment]
Run = Callable[..., Result]
SPEEDS: dict[str, Any] = {"step_s": "log_normal", "uplink_mbps": {"name": "uniform", "low": 0.01, "high": 0.1}}
GOSSIP: dict[str, Any] = {"federation": {"mode": "gossip"}, "gossip": {"topology": "ring"}}
MODEL = Layout({"body": (3,), "head": (4,)})
MEGABITS = 2600 * 8 / 1e6


def stored(folder: Path) -> RunState:
    loaded = load_newest(folder)
    assert loaded is not None
    return loaded[0]


def cohorts(folder: Path) -> list[list[int]]:
    return [sorted(event["clients"]) for event in read_lines(folder / "events.jsonl") if event["event"] == "admitted"]


def times(result: Result) -> list[float | None]:
    return [record.simulated_s for record in result.records]


def order_in(federation: Federation, round: int) -> list[int]:
    return [int(each) for each in federation.streams.words("cohort", round, torch.arange(12), 1)[:, 0].argsort()]


@pytest.mark.ci
def test_a_round_takes_its_steps_and_its_bytes_and_the_clock_changes_no_model(tiny: Tiny, run_in: Run) -> None:
    time = {"step_s": 0.5, "uplink_mbps": 0.01, "downlink_mbps": 0.1, "latency_s": 0.25}
    plain = tiny(training={"steps": None, "epochs": 2})
    timed, untimed = run_in(plain.replace(virtual_time=time)), run_in(plain, "untimed")
    seconds = 2 * 7 * 0.5 + MEGABITS / 0.01 + MEGABITS / 0.1 + 0.5
    assert times(timed) == pytest.approx([seconds, 2 * seconds])
    assert (timed.sha256, times(untimed)) == (untimed.sha256, [None, None])
    sparse = run_in(tiny(training={"compression": "top_k"}, virtual_time={"uplink_mbps": 0.01}), "sparse")
    assert times(sparse)[0] == pytest.approx(sparse.records[0].bytes.up / 4 * 8 / 1e4)


@pytest.mark.ci
@pytest.mark.parametrize(("more", "deadline"), [(0.5, None), (0.0, 1.5), (0.5, 1.2)])
def test_the_first_updates_before_the_deadline_count(
    more: float, deadline: float | None, tiny: Tiny, run_in: Run, tmp_path: Path
) -> None:
    experiment = tiny(federation={"over_selection": more, "rounds": 6}, virtual_time={**SPEEDS, "deadline_s": deadline})
    result, federation = run_in(experiment), Federation(experiment)
    seconds, now = federation.devices.step_s + 2600 * federation.devices.up_s, 0.0
    for round, (record, cohort) in enumerate(zip(result.records, cohorts(tmp_path / "run"), strict=True)):
        asked = sorted(order_in(federation, round)[: int(4 * (1 + more))], key=lambda client: seconds[client])
        counted = [client for client in asked if seconds[client] <= (deadline or np.inf)][:4]
        now += seconds[counted[-1]] if len(counted) == 4 else deadline
        assert (cohort, record.simulated_s) == (sorted(counted), pytest.approx(now))
        assert (record.clients.late, record.bytes.down) == (len(asked) - len(counted), 2600 * len(asked))
    assert any(record.clients.late for record in result.records)


@pytest.mark.ci
@pytest.mark.parametrize("rule", ["mean", "median"])
def test_a_round_in_which_nobody_meets_the_deadline_is_skipped(rule: str, tiny: Tiny, run_in: Run) -> None:
    tables = {"aggregation": {"rule": rule, "f": 1}, "byzantine": {"attack": "alie", "clients": 1}}
    result = run_in(tiny(virtual_time={"step_s": 2, "deadline_s": 1.0}, **tables))
    assert [(record.skipped, record.clients.late, record.simulated_s) for record in result.records] == [
        (True, 4, 1),
        (True, 4, 2),
    ]


@pytest.mark.ci
def test_clients_drop_out_with_their_probability(tiny: Tiny, run_in: Run) -> None:
    records = run_in(tiny(faults={"dropout": 0.25}, federation={"cohort": 12, "rounds": 30})).records
    assert sum(record.clients.lost for record in records) / 360 == pytest.approx(0.25, abs=0.06)
    assert all(record.bytes.up == 2600 * (12 - record.clients.lost) for record in records)


@pytest.mark.ci
def test_the_server_waits_for_clients_that_are_online(tiny: Tiny, run_in: Run, tmp_path: Path) -> None:
    trace = tmp_path / "trace.csv"
    trace.write_text("client,step_s,online_from_s,online_until_s\n0,2,5,10\n1,2,5,8\n2,3,20,30\n")
    experiment = tiny(data={"clients": 3}, federation={"cohort": 2, "rounds": 4}, virtual_time={"trace": str(trace)})
    result = run_in(experiment)
    assert cohorts(tmp_path / "run") == [[0, 1], [0], [], [2]]
    assert times(result) == pytest.approx([7, 9, 10, 23])
    trace.write_text(trace.read_text().replace("3,20", "4,20"))
    with pytest.raises(SettingError, match=r"trace\.csv: changed since this run began"):
        resume(tmp_path / "run", rounds=5)


@pytest.mark.ci
@pytest.mark.parametrize("tables", [{}, {"aggregation": {"rule": "median"}, "training": {"method": "scaffold"}}])
def test_equal_speeds_and_a_full_buffer_give_the_synchronous_result(tables: Any, tiny: Tiny, run_in: Run) -> None:
    experiment = tiny(virtual_time={"step_s": 0.1}, **tables).replace(federation={"rounds": 5})
    buffered = run_in(experiment.replace(federation={"buffer": 4, "concurrency": 4}), "buffered")
    synchronous = run_in(experiment)
    assert (buffered.sha256, buffered.client_sha256) == (synchronous.sha256, synchronous.client_sha256)
    assert times(buffered) == times(synchronous)


@pytest.mark.ci
@pytest.mark.parametrize("size", [1, 3])
def test_the_buffer_takes_updates_in_the_order_of_their_arrival(
    size: int, tiny: Tiny, run_in: Run, tmp_path: Path
) -> None:
    server = {"buffer": size, "concurrency": 5, "rounds": 12}
    experiment = tiny(federation=server, virtual_time={"step_s": "log_normal"}, aggregation={"weights": "equal"})
    result, federation = run_in(experiment), Federation(experiment)
    now, version, clock, staleness = 0.0, 0, [], []
    working: dict[int, tuple[float, int]] = {}
    buffer: list[int] = []
    while version < 12:
        for client in [each for each in order_in(federation, version) if each not in {*working, *buffer}][
            : 5 - len(working)
        ]:
            working[client] = now + federation.devices.step_s[client], version
        client = min(working, key=lambda each: working[each][0])
        now, began = working.pop(client)
        buffer.append(client)
        staleness.append(version - began)
        if len(buffer) == size:
            assert cohorts(tmp_path / "run")[version] == sorted(buffer)
            version, buffer = version + 1, []
            clock.append(now)
    run_state = stored(tmp_path / "run")
    assert times(result) == pytest.approx(clock)
    assert [record.staleness for record in result.records] == pytest.approx(np.reshape(staleness, (12, size)).mean(1))
    versions = {int(name.split(".")[1]) for name in run_state.schedule if name.startswith("version.")}
    assert versions == {began for _, began in working.values()}


@pytest.mark.ci
def test_max_staleness_aborts_slow_clients(tiny: Tiny, run_in: Run) -> None:
    server = {"buffer": 1, "concurrency": 6, "rounds": 12, "max_staleness": 2}
    records = run_in(tiny(federation=server, virtual_time=SPEEDS)).records
    assert max(record.staleness or 0 for record in records) == 2
    assert sum(record.clients.late for record in records) > 0


def test_stale_statistics_and_local_tensors_keep_their_values() -> None:
    model = Layout({"shared": (1,), "own": (1,), "running_mean": (1,)}, statistics=frozenset({"running_mean"}))
    then, now = (
        Broadcast(torch.full((3,), value), model.extended(kept=(1,)), local=frozenset({"own", "kept"}))
        for value in (1.0, 5.0)
    )
    rows = rebase_rows(torch.tensor([[2.0, 0.0, 2.0, 2.0]]), 0.5, origin_of(then, model), now, model)
    assert rows.tolist() == [[1, 0, -2, -2]]


@pytest.mark.ci
def test_a_buffer_of_one_gives_every_worker_a_client(tiny: Tiny, run_in: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    calls, original = [], ProcessPool.map

    def counted(pool: ProcessPool, task: Any, items: Any, shared: Tensors, keep: int = 0) -> Any:
        calls.extend([len(items)] * (task is train_on_version))
        return original(pool, task, items, shared, keep)

    monkeypatch.setattr(ProcessPool, "map", counted)
    server = {"buffer": 1, "concurrency": 10, "rounds": 16}
    run_in(tiny(federation=server, virtual_time=SPEEDS, runtime={"backend": "processes", "workers": 2}))
    assert set(calls) == {4}
    assert sum(calls) < 16 + 10


@pytest.mark.ci
def test_a_gossip_round_waits_for_its_slowest_message(tiny: Tiny, run_in: Run) -> None:
    experiment = tiny(virtual_time={**SPEEDS, "downlink_mbps": 0.1}, **GOSSIP)
    devices = Federation(experiment).devices
    seconds = devices.step_s + 2 * 2600 * devices.up_s + 2 * MEGABITS / 0.1
    timed = run_in(experiment)
    assert times(timed) == pytest.approx([seconds.max(), 2 * seconds.max()])
    assert timed.sha256 == run_in(tiny(**GOSSIP), "untimed").sha256
    record = run_in(experiment.replace(virtual_time={"deadline_s": 2.0}), "deadline").records[0]
    trains = devices.step_s <= 2
    arrivals = sum((seconds <= 2) @ np.roll(trains, shift).astype(int) for shift in (1, -1))
    assert (record.simulated_s, record.clients.late, record.messages) == (2, (~trains).sum(), arrivals)


@pytest.mark.ci
def test_flooding_waits_for_every_hop(tiny: Tiny, run_in: Run) -> None:
    training = {"method": "spsa", "steps": None, "optimizer": {"lr": 0.01}}
    experiment = tiny(training=training, virtual_time={"step_s": 2, "latency_s": 0.25}, **GOSSIP)
    diameter = experiment.data.clients // 2
    first, last = times(run_in(experiment.replace(gossip={"hops": 3})))
    assert (first, last) == (2.75, 2 * 2.75 + 0.25 * (diameter - 3)), "the drain takes the last bytes around the ring"
    assert times(run_in(experiment.replace(virtual_time={"deadline_s": 1.0}), "too slow")) == [1, 2]


@pytest.mark.release
def test_seconds_become_ticks_in_asynchronous_gossip(tiny: Tiny, run_in: Run) -> None:
    events = tiny(federation={"mode": "gossip", "rounds": 10}, gossip={"topology": "ring", "clock": "events"})
    in_ticks = run_in(events.replace(virtual_time={"training_ticks": [3, 3], "delay": [2, 2]}), "ticks")
    in_seconds = run_in(events.replace(virtual_time={"step_s": 1.5, "uplink_mbps": 2 * MEGABITS, "tick_s": 0.5}))
    assert in_seconds.sha256 == in_ticks.sha256
    assert (times(in_seconds)[-1], times(in_ticks)[-1]) == (5, None)


@pytest.mark.parametrize(
    ("tables", "reason"),
    [
        ({"federation": {"buffer": 2}, "privacy": {"epsilon": 4.0}}, "federation.buffer = 2: .* Poisson"),
        ({"federation": {"over_selection": 0.3}, "privacy": {"epsilon": 4.0}}, "Poisson sampling"),
        ({"virtual_time": {"availability": 0.5}, "privacy": {"epsilon": 4.0}}, "Poisson sampling"),
        ({"federation": {"buffer": 2}, "privacy": {"sums": "secure"}}, "agrees on its masks"),
        ({"federation": {"buffer": 2}, "training": {"method": "spsa", "steps": None}}, "could be applied late"),
        ({"federation": {"buffer": 2}, "training": {"method": "feddyn"}}, "staleness_exponent = 0"),
        (
            {"federation": {"buffer": 2}, "byzantine": {"attack": "ipm", "clients": 1, "redraw": True}},
            "change the role",
        ),
        ({"federation": {"buffer": 3}, "aggregation": {"rule": "krum", "f": 1}}, "federation.buffer gives 3"),
        ({"federation": {"buffer": 13}}, "federation.buffer = 13 is more than data.clients"),
        ({"federation": {"buffer": 2, "over_selection": 0.3}}, "set concurrency instead"),
        ({"federation": {"concurrency": 2}}, "set federation.buffer"),
        ({**GOSSIP, "gossip": {"clock": "events"}, "virtual_time": {"deadline_s": 1.0}}, "nobody waits for a round"),
        ({"virtual_time": {"step_s": 1}, "runtime": {"sites": "sites.toml", "backend": "auto"}}, "outside simulations"),
    ],
)
def test_unsupported_settings_are_refused_with_the_reason(tables: dict[str, Any], reason: str, tiny: Tiny) -> None:
    with pytest.raises(SettingError, match=reason):
        check_federation(tiny(**tables))


@pytest.mark.ci
def test_dp_sgd_is_calibrated_for_a_client_that_is_always_first(tiny: Tiny, run_in: Run) -> None:
    privacy = {"epsilon": 4.0, "unit": "sample", "noise": "repeatable"}
    experiment = tiny(privacy=privacy, federation={"buffer": 2, "concurrency": 12, "rounds": 6}, virtual_time=SPEEDS)
    assert max_rounds_per_client(experiment, Federation(experiment).participants) == 6
    result = run_in(experiment)
    assert (result.rounds, result.state) == (6, "completed")
    assert result.privacy is not None
    assert 0 < result.privacy["epsilon"]["sample"] <= 4.0001


@pytest.mark.ci
@pytest.mark.parametrize(
    "parameters",
    [{}, {"mode": "code", "target": [*range(10, 110, 10)]}, {"prototypes": 3, "minimum_count": 60}],
    ids=str,
)
def test_the_clock_counts_generated_samples(parameters: dict[str, Any], tiny: Tiny, run_in: Run) -> None:
    experiment = tiny(
        data={"partition": {"name": "dirichlet", "alpha": 0.3}},
        training={"steps": None, "batch_size": 1, "wrappers": [{"name": "ggeur", **parameters}]},
        federation={"rounds": 0},
    )
    federation, state = Federation(experiment), stored(run_in(experiment).folder).state
    block = federation.block(torch.arange(12), state["model"], {}, 0)
    trained_on = federation.method.prepare_samples(federation.method.broadcast(state, 0), block).counts
    assert (trained_on > block.counts).any()
    assert federation.devices.training_s.tolist() == trained_on.tolist()


@pytest.mark.ci
@pytest.mark.parametrize("method", ["sgd", "spsa"])
def test_the_clock_counts_lasting_tensors_once(method: str, tiny: Tiny, run_in: Run) -> None:
    training = {"method": method, "steps": None, "wrappers": ["ggeur"]}
    result = run_in(tiny(training=training, federation={"cohort": 12}, virtual_time={"downlink_mbps": 0.08}))
    received = np.cumsum([record.bytes.down for record in result.records]) / 12
    assert received[1] > 10 * 64 * 64 * 4
    assert times(result) == pytest.approx(received / 10_000, abs=0.01)


def test_the_clock_counts_the_epochs_of_the_head(tiny: Tiny) -> None:
    training = {"method": {"name": "fedrep", "head_epochs": 2}, "steps": 3}
    assert set(Federation(tiny(model={"name": "mlp"}, training=training)).devices.training_s) == {2 * 7 + 3}


@pytest.mark.parametrize(
    ("expects", "fields", "numbers"),
    [
        (Layout({"prototypes": (5,)}), {"shared": 0, "values": True}, 5),
        (MODEL.extended(prototypes=(5,)), {"shared": 0}, 5),
        (MODEL.extended(prototypes=(5,)), {"shared": 3}, 8),
        (MODEL.extended(own=(4,)), {"shared": 3, "local": frozenset({"head", "own"})}, 3),
        (MODEL, {"local": frozenset({"head"})}, 3),
    ],
)
def test_an_upload_has_all_but_the_unshared_model(expects: Layout, fields: dict[str, Any], numbers: int) -> None:
    assert row_bytes(Broadcast(torch.zeros(7), expects, **fields), MODEL) == 4 * numbers
