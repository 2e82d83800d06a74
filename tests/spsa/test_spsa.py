"""One-byte SPSA as a method: runs, their log, faults and Byzantine clients."""

import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
import torch
from killed import ENDLESS, Acting, killed_run
from safetensors.torch import load_file

import fedgen
from fedgen import Experiment, Result, resume, run
from fedgen.errors import FedgenError, SettingError
from fedgen.federation import Federation
from fedgen.server.run.result import RunFailed, RunStopped
from fedgen.server.store.logs import read_lines, read_rounds
from fedgen.spsa.exhibits import tabulate_last_step
from fedgen.spsa.replica import Replica, SpsaMessages
from fedgen.spsa.update_log import LogFormat, LogRecord, read_records

ROUNDS = 12
FIXED_RATE = {"optimizer": {"lr": 0.006}}
"""Unlike the default, it does not depend on the number of rounds."""


def build_tables(**changes: dict[str, Any]) -> dict[str, dict[str, Any]]:
    base: dict[str, dict[str, Any]] = {
        "data": {"clients": 6, "partition": "iid"},
        "model": {"name": "logistic"},
        "training": {"method": {"name": "spsa", "hash_every": 4}, "batch_size": 16, "block": 2},
        "federation": {"rounds": ROUNDS, "cohort": 1.0, "evaluate_every": 100},
        "runtime": {"backend": "serial", "checkpoint_every": 5},
        "tracking": {"report": False},
    }
    return {name: base.get(name, {}) | changes.get(name, {}) for name in base | changes}


def build_experiment(**changes: dict[str, Any]) -> Experiment:
    return Experiment(**build_tables(**changes))


def read_logged_numbers(result: Result) -> dict[int, dict[int, list[float]]]:
    """Return {round: {client: numbers}} from the log."""
    numbers_by_round = {}
    for record in read_records((result.folder / "updates.log").read_bytes()):
        pairs = zip(record.received.clients.tolist(), record.received.numbers.tolist(), strict=True)
        numbers_by_round[record.step] = dict(pairs)
    return numbers_by_round


@pytest.mark.ci
def test_a_run_a_resumed_one_and_the_log_end_in_one_state(tmp_path: Path) -> None:
    whole = run(build_experiment(training=FIXED_RATE), tmp_path / "whole")
    assert run(build_experiment(training={"block": 6, **FIXED_RATE}), tmp_path / "blocks").sha256 == whole.sha256
    run(build_experiment(training=FIXED_RATE, federation={"rounds": 7}), tmp_path / "resumed")
    assert resume(tmp_path / "resumed", rounds=ROUNDS).sha256 == whole.sha256
    assert (tmp_path / "resumed" / "updates.log").read_bytes() == (tmp_path / "whole" / "updates.log").read_bytes()

    replayed = fedgen.replay(whole.folder, out=tmp_path / "last.safetensors")
    assert (replayed.sha256, replayed.round, replayed.confirmed) == (whole.sha256, ROUNDS - 1, True)
    model = load_file(whole.folder / "model.safetensors")
    assert all(torch.equal(value, model[name]) for name, value in load_file(tmp_path / "last.safetensors").items())
    early = run(build_experiment(training=FIXED_RATE, federation={"rounds": 7}), tmp_path / "early")
    assert fedgen.replay(whole.folder, step=6).sha256 == early.sha256
    from_checkpoint = fedgen.replay(whole.folder, step=6, from_checkpoint=True)
    assert (from_checkpoint.sha256, from_checkpoint.rounds) == (early.sha256, 2)
    first_round_bytes = read_rounds(whole.folder)[0].bytes
    assert (first_round_bytes.up, first_round_bytes.down) == (6, 6 * (4 + 4 + 1 + 6))


@pytest.mark.release
@pytest.mark.needs("ray")
def test_two_workers_and_a_killed_driver_end_in_the_same_state(tmp_path: Path) -> None:
    expected = run(build_experiment(), tmp_path / "whole").sha256
    assert run(build_experiment(runtime={"backend": "ray", "workers": 2}), tmp_path / "ray").sha256 == expected
    rounds = killed_run(build_tables(), tmp_path / "killed", after=7, more=3)
    # The default rate depends on the planned rounds, so the reference has the same plan, and is stopped.
    stop = Acting(lambda: signal.raise_signal(signal.SIGINT), rounds)
    with pytest.raises(RunStopped) as stopped:
        run(build_experiment(federation={"rounds": ENDLESS}), tmp_path / "as long", observers=[stop])
    whole = stopped.value.result
    assert resume(tmp_path / "killed").sha256 == whole.sha256
    assert (tmp_path / "killed" / "updates.log").read_bytes() == (whole.folder / "updates.log").read_bytes()


@pytest.mark.ci
def test_a_log_that_was_changed_is_named_with_its_round(tmp_path: Path) -> None:
    result = run(build_experiment(), tmp_path / "run")
    path = result.folder / "updates.log"
    whole = path.read_bytes()
    path.write_bytes(whole[:-3])
    assert fedgen.replay(result.folder).round == ROUNDS - 2
    middle = len(whole) // 2
    path.write_bytes(whole[:middle] + bytes([whole[middle] ^ 1]) + whole[middle + 1 :])
    with pytest.raises(FedgenError, match=r"damaged after step \d"):
        fedgen.replay(result.folder)
    path.write_bytes(whole)
    with pytest.raises(SettingError, match=r"--step 12: the log ends with round 11"):
        fedgen.replay(result.folder, step=12)
    with pytest.raises(SettingError, match="exists already"):
        fedgen.replay(result.folder, out=result.folder / "model.safetensors")


@pytest.mark.ci
def test_bytes_are_those_of_the_packed_numbers_that_were_received(tmp_path: Path) -> None:
    """Eight signs are a byte, and a record has the numbers of the cohort alone."""
    method = {"name": "spsa", "code": "sign", "samples": 8, "hash_every": 0}
    changes = {"federation": {"rounds": 2, "cohort": 2}, "tracking": {"report": True}}
    result = run(build_experiment(training={"method": method}, **changes), tmp_path / "run")
    second_round_bytes = read_rounds(result.folder)[1].bytes  # the first has those of the measured rate too
    record = 4 + 4 + 1 + 2
    assert (second_round_bytes.up, second_round_bytes.down) == (2, 6 * record)
    traffic = read_lines(result.folder / "exhibits.jsonl")[0]
    assert f"1 sent and {record} received" in traffic["caption"]


@pytest.mark.ci
def test_the_report_has_one_count_of_bytes(tmp_path: Path) -> None:
    """The table of one client agrees with the totals of the rounds. It includes hashes, and lists headers apart."""
    method = {"name": "spsa", "hash_every": 2}
    changes = {"federation": {"rounds": 5, "cohort": 6}, "tracking": {"report": True}}
    result = run(build_experiment(training={"method": method}, **changes), tmp_path / "run")
    rounds = read_rounds(result.folder)
    up = sum(record.bytes.up for record in rounds)
    down = sum(record.bytes.down for record in rounds)
    table = read_lines(result.folder / "exhibits.jsonl")[0]
    name, *counts = table["rows"][1]
    assert (name, counts[:2]) == ("this run, 5 steps", [f"{up // 6} B", f"{down // 6} B"])
    assert table["heads"][3] == "both with headers"


@pytest.mark.ci
def test_the_report_notes_weights_that_can_grow_no_further(tmp_path: Path) -> None:
    for lr, names in ((1e-3, ["traffic", "step"]), (1e3, ["traffic", "step", "limit"])):
        method = {"name": "spsa", "pool": 100}
        changes = {"training": {"method": method, "optimizer": {"lr": lr}}, "federation": {"rounds": 1}}
        result = run(build_experiment(tracking={"report": True}, **changes), tmp_path / str(lr))
        assert [line["name"] for line in read_lines(result.folder / "exhibits.jsonl")] == names


@pytest.mark.ci
def test_a_replay_names_the_file_that_has_changed(tmp_path: Path) -> None:
    start = run(build_experiment(federation={"rounds": 1}), tmp_path / "start").folder / "model.safetensors"
    model = {"name": "logistic", "weights": str(start)}
    result = run(build_experiment(model=model, federation={"rounds": 1}), tmp_path / "run")
    start.write_bytes((result.folder / "model.safetensors").read_bytes())
    with pytest.raises(SettingError, match=r"start.model.safetensors: changed since this run began"):
        fedgen.replay(result.folder)


@pytest.mark.ci
def test_a_log_of_another_run_is_refused(tmp_path: Path) -> None:
    here, other, longer = (
        run(
            build_experiment(experiment={"seed": seed}, training={"method": {"name": "spsa", "samples": samples}}), path
        )
        for path, seed, samples in ((tmp_path / "a", 0, 1), (tmp_path / "b", 1, 1), (tmp_path / "c", 0, 2))
    )
    for source, message in (
        (other, "another model than the run had after round 11"),
        (longer, "samples=2, .*samples=1"),
    ):
        (here.folder / "updates.log").write_bytes((source.folder / "updates.log").read_bytes())
        with pytest.raises(FedgenError, match=message):
            fedgen.replay(here.folder)
    with pytest.raises(SettingError, match="--step -1: the first round is 0"):
        fedgen.replay(here.folder, step=-1)


@pytest.mark.ci
def test_batch_norm_measures_single_samples(tmp_path: Path, user_module: Callable[[str, str], Path]) -> None:
    """Losses are those of the module in evaluation, whose statistics stay as they were."""
    user_module("normalised", NET_WITH_BATCH_NORM)
    changes = {"model": {"name": "normalised:Net"}, "training": {"method": "spsa", "batch_size": 1}}
    result = run(build_experiment(federation={"rounds": 2}, **changes), tmp_path / "run")
    assert float(load_file(result.folder / "model.safetensors")["1.running_mean"].abs().max()) == 0


@pytest.mark.ci
def test_hashes_can_be_compared_in_every_round(tmp_path: Path) -> None:
    method = {"name": "spsa", "hash_every": 1}
    result = run(build_experiment(training={"method": method}, federation={"rounds": 3}), tmp_path / "run")
    assert fedgen.replay(result.folder).confirmed


@pytest.mark.ci
@pytest.mark.parametrize("code", ["int8", "int4", "log8", "sign"])
def test_a_non_finite_loss_cannot_move_the_weights_far(
    code: str, tmp_path: Path, user_module: Callable[[str, str], Path]
) -> None:
    user_module(
        "diverged",
        NET_THAT_CHANGES_ITS_WEIGHTS.format(condition="False").replace("x.flatten(1))", "x.flatten(1)) * torch.nan"),
    )
    method = {"name": "spsa", "code": code}
    changes = {"model": {"name": "diverged:Net"}, "training": {"method": method}, "federation": {"rounds": 3}}
    result = run(build_experiment(**changes), tmp_path / "run")
    assert "not_finite" in {line["event"] for line in read_lines(result.folder / "events.jsonl")}
    assert fedgen.replay(result.folder).confirmed


@pytest.mark.ci
def test_a_pool_of_directions_is_replayed_from_its_sums(tmp_path: Path) -> None:
    method = {"name": "spsa", "pool": 50}
    assert fedgen.replay(run(build_experiment(training={"method": method}), tmp_path / "run").folder).confirmed
    with pytest.raises(SettingError, match=r"training.method.pool = 50 makes"):
        run(build_experiment(training={"method": {**method, "directions": "normal"}}), tmp_path / "normal")


def test_a_log_is_replayed_although_the_sums_of_its_pool_miss_an_earlier_clamp():
    federation = Federation(build_experiment(training={"method": {"name": "spsa", "pool": 1, "code": "float32"}}))
    method = federation.method
    state = method.initial_state(0)
    replica = Replica.from_initial(method.recipe, state["model"].clone())
    # The first step pushes every weight beyond the limit, and the second takes it back inside.
    to_limit = replica.grid.limit / method.recipe.lr(0)
    log = method.log_format.header
    encoded_record = b""
    for step, derivative in enumerate([1.5 * to_limit, -0.5 * to_limit]):
        messages = SpsaMessages(np.array([0]), np.array([[derivative]], np.float32))
        replica.apply(step, messages)
        encoded_record = method.log_format.encode(LogRecord(step, messages), encoded_record)
        log += encoded_record
    assert replica.weights.abs().max() < replica.grid.limit

    *_, (_, replayed_state) = method.log().replayed(state, log, None)
    assert torch.equal(replayed_state["model"], replica.weights)


@pytest.mark.ci
def test_clients_in_lockstep_measure_what_the_module_computes(tmp_path: Path) -> None:
    method = {"name": "spsa", "code": "float32", "samples": 2}
    one, other = (
        read_logged_numbers(
            run(
                build_experiment(training={"method": method, "engine": engine}, federation={"rounds": 1}),
                tmp_path / engine,
            )
        )
        for engine in ("stacked", "sequential")
    )
    for client, numbers in one[0].items():
        assert numbers == pytest.approx(other[0][client], rel=0.02, abs=0.01)


@pytest.mark.ci
def test_a_run_of_another_method_has_no_log(tmp_path: Path, tiny: Callable[..., Experiment]) -> None:
    result = run(tiny(), tmp_path / "run")
    assert not (result.folder / "updates.log").exists()
    with pytest.raises(SettingError, match=r"has no updates.log: .*spsa"):
        fedgen.replay(result.folder)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        (
            {"aggregation": {"rule": "median"}, "training": {"method": {"name": "spsa", "shared": False}}},
            "aggregation.rule = .*median.* set training.method.shared = true",
        ),
        ({"aggregation": {"norm_limit": 2.0}}, "aggregation.norm_limit = 2.0 .* set training.method.shared = true"),
        ({"aggregation": {"wrappers": ["nnm"]}}, r'aggregation.wrappers = \["nnm"\] has no effect'),
        ({"aggregation": {"f": 2}}, "aggregation.f = 2 has no effect with training.method 'spsa'"),
        ({"training": {"engine": "vmap"}}, "vmap.: the engine is for gradients"),
        ({"training": {"steps": 3}}, "training.steps = 3 .*one step of all clients"),
        ({"training": {"wrappers": ["worker_momentum"]}}, "worker_momentum.*leave it out"),
        ({"training": {"method": {"name": "spsa", "code": "sign", "clip": 2.0}}}, "have the same magnitude"),
        ({"training": {"method": {"name": "spsa", "audit_every": 2}}, "data": {"clients": 2}}, "at least 3"),
        ({"training": {"optimizer": "adam"}}, "plain steps"),
        ({"training": {"optimizer": {"momentum": 0.9}}}, "plain steps"),
        ({"federation": {"server_optimizer": "adam"}}, "no server update"),
    ],
)
def test_settings_without_effect_are_refused(changes: dict[str, Any], message: str, tmp_path: Path) -> None:
    with pytest.raises(SettingError, match=message):
        run(build_experiment(**changes), tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_faults_with_a_server_are_only_for_replicated_methods() -> None:
    assert build_experiment(faults={"churn": 0.5})  # which all methods have
    for key in ("loss", "late"):
        assert build_experiment(faults={key: 0.5})
        with pytest.raises(SettingError, match=f"faults.{key} = 0.5 has no effect outside gossip"):
            build_experiment(training={"method": "sgd"}, faults={key: 0.5})
    with pytest.raises(SettingError, match=r"newcomers = .* nobody is there at the start"):
        build_experiment(faults={"newcomers": [3] * 6})


@pytest.mark.ci
def test_lost_late_and_absent_bytes_are_missing_for_all(tmp_path: Path) -> None:
    faults = {"loss": 0.2, "late": 0.2, "churn": 0.2, "away": 2}
    result = run(build_experiment(faults=faults, federation={"rounds": 30}), tmp_path / "run")
    rounds = read_rounds(result.folder)
    assert {len(numbers) for numbers in read_logged_numbers(result).values()} >= {1, 2, 3, 4}
    assert any(record.clients.late for record in rounds)
    assert any(record.clients.late + record.clients.admitted < 6 for record in rounds), "nobody was away"
    assert fedgen.replay(result.folder).confirmed
    alone = run(build_experiment(data={"clients": 1}, faults={"churn": 0.5, "away": 1}), tmp_path / "alone")
    skipped = [record.round for record in read_rounds(alone.folder) if record.skipped]
    assert 0 < len(skipped) < ROUNDS
    assert set(read_logged_numbers(alone)) == set(range(ROUNDS)) - set(skipped)
    last = max(skipped)
    assert fedgen.replay(alone.folder, step=last).sha256 == fedgen.replay(alone.folder, step=last - 1).sha256
    log = alone.folder / "updates.log"
    log.write_bytes(log.read_bytes().splitlines(keepends=True)[0])
    with pytest.raises(SettingError, match="the log ends before round 0"):
        fedgen.replay(alone.folder, step=last)


@pytest.mark.release
@pytest.mark.parametrize("pool", [0, 16])
def test_newcomers_continue_with_the_model_of_the_others(pool: int, tmp_path: Path) -> None:
    """They come with nothing but the start model, and read what was sent before."""
    faults = {"newcomers": [9, 4], "churn": 0.1, "away": 2}
    training = {"method": {"name": "spsa", "hash_every": 4, "pool": pool}, **FIXED_RATE}
    result = run(build_experiment(faults=faults, training=training), tmp_path / "run")
    joined = [event for event in read_lines(result.folder / "events.jsonl") if event["event"] == "newcomers"]
    assert [(event["round"], event["clients"]) for event in joined] == [(4, [4]), (9, [5])]
    for event in joined:
        before = run(
            build_experiment(faults=faults, training=training, federation={"rounds": event["round"]}),
            tmp_path / str(event["round"]),
        )
        assert event["sha256"] == before.sha256 == fedgen.replay(result.folder, step=event["round"] - 1).sha256
        assert event["log_bytes"] == len((before.folder / "updates.log").read_bytes())
    assert {client for step, numbers in read_logged_numbers(result).items() if step < 4 for client in numbers} <= {
        0,
        1,
        2,
        3,
    }
    assert {client for numbers in read_logged_numbers(result).values() for client in numbers} == {*range(6)}
    run(build_experiment(faults=faults, training=training, federation={"rounds": 3}), tmp_path / "resumed")
    assert resume(tmp_path / "resumed", rounds=ROUNDS).sha256 == result.sha256


@pytest.mark.ci
@pytest.mark.release(unless=["int4"])
@pytest.mark.parametrize("code", ["int8", "int4", "sign", "log8"])
def test_attacks_change_the_numbers_that_are_sent(code: str, tmp_path: Path) -> None:
    method = {"name": "spsa", "code": code}
    honest = run(build_experiment(training={"method": method}, federation={"rounds": 1}), tmp_path / "honest")
    byzantine = {"attack": {"name": "sign_flip", "scale": 1000.0}, "clients": [1, 4]}
    attacked = run(
        build_experiment(training={"method": method}, federation={"rounds": 1}, byzantine=byzantine), tmp_path / "run"
    )
    largest_number = {"int8": 127, "log8": 127, "int4": 7, "sign": 1}[code]
    for client, numbers in read_logged_numbers(honest)[0].items():
        sent = read_logged_numbers(attacked)[0][client]
        if client in (1, 4):
            assert sent == [-largest_number * np.sign(numbers[0])]
        else:
            assert sent == numbers


NET_WITH_BATCH_NORM = """
from torch import nn

class Net(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Flatten(), nn.BatchNorm1d(64), nn.Linear(64, 10))
"""

NET_THAT_CHANGES_ITS_WEIGHTS = """
import torch

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(64, 10)

    def forward(self, x):
        if {condition}:
            self.layer.weight.data[0, 0] += 2 ** -10
        return self.layer(x.flatten(1))
"""


@pytest.mark.ci
def test_a_client_whose_weights_differ_ends_the_run(tmp_path: Path, user_module: Callable[[str, str], Path]) -> None:
    user_module(
        "changing", NET_THAT_CHANGES_ITS_WEIGHTS.format(condition="len(x) == 16 and not torch.is_grad_enabled()")
    )
    with pytest.raises(RunFailed, match=r"client \d.*other weights.*round 4"):
        run(build_experiment(model={"name": "changing:Net"}), tmp_path / "run")


@pytest.mark.ci
@pytest.mark.parametrize("engine", ["sequential", "stacked"])
def test_clients_that_share_a_replica_hash_it_once(engine: str, tmp_path: Path) -> None:
    """The log gets the hash after the fourth round, and the fifth compares it."""
    experiment = build_experiment().replace(training={"engine": engine, "block": 2}, federation={"rounds": 5})
    with patch.object(Replica, "digest", autospec=True, side_effect=Replica.digest) as digest:
        run(experiment, tmp_path / "run")
    assert digest.call_count == 2


@pytest.mark.ci
def test_clients_learn_by_single_bytes(tmp_path: Path) -> None:
    """They also learn inside GGEUR, starting from its closed-form head."""
    settings = build_experiment(training={"optimizer": {"lr": 0.02}}, federation={"rounds": 300})
    result = run(settings, tmp_path / "run")
    assert result.metrics["accuracy"] is not None
    assert result.metrics["accuracy"] > 0.7
    wrapped = run(
        settings.replace(training={"wrappers": [{"name": "ggeur", "start": "ridge"}]}, federation={"rounds": 5}),
        tmp_path / "wrapped",
    )
    assert wrapped.metrics["accuracy"] is not None
    assert wrapped.metrics["accuracy"] > 0.9
    with pytest.raises(SettingError, match="--from-checkpoint"):
        fedgen.replay(wrapped.folder)
    assert fedgen.replay(wrapped.folder, from_checkpoint=True).confirmed
    assert not [line for line in read_lines(wrapped.folder / "events.jsonl") if line["event"] == "failed"]


def test_the_report_shows_the_derivatives_of_the_last_step() -> None:
    log_format = LogFormat(clients=4, samples=1, code="int8", hash_every=0)
    received = SpsaMessages(np.array([0, 2, 3]), np.array([[5], [-7], [0]], np.int8))
    rows = tabulate_last_step(log_format, log_format.encode(LogRecord(0, received), b"")).rows
    assert [row[:3] for row in rows] == [(0, 5.0, "rises"), (2, -7.0, "falls"), (3, 0.0, "stays")]


@pytest.mark.ci
def test_replay_refuses_a_step_before_all_checkpoints_if_the_start_is_not_logged(tmp_path: Path) -> None:
    settings = build_experiment(
        training={"wrappers": [{"name": "ggeur", "start": "ridge"}]},
        federation={"rounds": 6},
        runtime={"checkpoint_every": 2, "keep_checkpoints": 2},
    )
    folder = run(settings, tmp_path / "run").folder
    assert fedgen.replay(folder, step=4, from_checkpoint=True).round == 4
    with pytest.raises(SettingError, match="no checkpoint at or before --step 1"):
        fedgen.replay(folder, step=1, from_checkpoint=True)
