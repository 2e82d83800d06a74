"""The collective transport on Ray workers: the serial backend's results, also after faults, stops and resumes."""

import gc
import json
import os
import re
import signal
from itertools import zip_longest
from unittest import mock

import paired
import pytest
from data_path_cases import ALIE, BUFFER, CASES, CHURN, CORRECTED, GAN, GGEUR, GOSSIP, experiment, method, rule
from forked_group import forking

from fedgen import Experiment, Observer, RunFailed, RunStopped, SettingError, registry, resume, run
from fedgen.server.pools.on_ray import ray_group, ray_supervisor
from fedgen.server.run.loop_choice import check_federation
from fedgen.server.store.logs import read_lines
from fedgen.server.store.per_client import client_store
from fedgen.settings.combinations import Stage
from fedgen.settings.conflicts import check_combinations

NARROW = {"model": {"name": "mlp", "hidden": [8]}, "aggregation": {"slice": 128}}
LOGS = "exhibits.jsonl", "updates.log", "clients.csv"
SCAFFOLD = [method("scaffold"), {"federation": {"cohort": 5}}]


@pytest.fixture(autouse=True)
def all_workers(monkeypatch):
    """Wait for every worker, however busy the machine is."""
    monkeypatch.setattr(ray_supervisor, "PATIENCE_S", 600)


def collective(changes, **runtime):
    return experiment([NARROW, *changes], **{"transport": "collective", "workers": 3, **runtime})


def outcome(folder):
    """The hashes, the rounds without their times, the events of rounds, and the other logs."""
    result = json.loads((folder / "result.json").read_text())
    rounds = [line | {"seconds": 0, "worker_seconds": 0} for line in read_lines(folder / "metrics.jsonl")]
    events = [line for line in read_lines(folder / "events.jsonl") if "round" in line]
    logs = [path.read_bytes() for name in LOGS for path in folder.glob(name)]
    return result["sha256"], result["client_sha256"], rounds, events, logs


def serial(chosen, folder):
    runtime = {"backend": "serial", "transport": "object_store", "workers": "auto"}
    return outcome(run(chosen.replace(runtime=runtime), folder / "serial").folder)


def reasons(folder, event):
    return [line["reason"] for line in read_lines(folder / "events.jsonl") if line["event"] == event]


SHORT = {"federation": {"rounds": 2}}
PRIVATE = {"privacy": {"epsilon": 50.0, "unit": "participant"}, "federation": {"cohort": 6}}
MORE = {
    "ggeur": [GGEUR, SHORT],
    "flag in gossip": [GOSSIP, rule("flag"), SHORT],
    "servergen": [GAN, method("servergen", generator_steps=2, judged=50), {"federation": {"rounds": 1}}],
    "repeatable noise": [PRIVATE, {"privacy": {"noise": "repeatable"}}],
    "float32 sums": [{"model": {"name": "mlp", "hidden": [14_000]}, "data": {"clients": 5}}, SHORT],
    "skipped rounds": [{"byzantine": {"attack": "garbage", "clients": 11}}, rule("median"), SHORT],
}
IN_CI = {
    *("mean under attack", "flag", "gossip", "spsa with newcomers", "flooding", "compressed ALIE", "repeatable noise"),
    *("buffer with state and a rule", "scaffold of a small cohort", "ditto with local tests", "ggeur"),
    *("gossip under ALIE with churn", "gossip after GGEUR's exchange", "virtual time with delta-sum", "skipped rounds"),
}


@pytest.mark.release(unless=["spsa with newcomers"])
@pytest.mark.needs("ray")
@pytest.mark.parametrize(
    "case",
    [pytest.param(case, marks=pytest.mark.ci if case in IN_CI else pytest.mark.release) for case in CASES | MORE],
)
def test_results_equal_those_of_the_serial_backend(case, tmp_path):
    chosen = collective((CASES | MORE)[case])
    assert outcome(run(chosen, tmp_path / "run").folder) == serial(chosen, tmp_path)
    assert not reasons(tmp_path / "run", "retried")


PAIRS = [*zip_longest(registry.members("rule"), registry.members("attack"))]


@pytest.mark.release
@pytest.mark.needs("ray")
@pytest.mark.parametrize(("defence", "attack"), [(defence or "krum", attack or "alie") for defence, attack in PAIRS])
def test_every_rule_and_every_attack(defence, attack, tmp_path):
    attacked = {"byzantine": {"attack": attack, "clients": 2}, "data": {"validation": 0.2, "clients": 8}}
    chosen = collective([rule(defence), attacked, SHORT, {"training": {"block": 2}}])
    assert outcome(run(chosen, tmp_path / "run").folder) == serial(chosen, tmp_path)


@pytest.mark.ci
@pytest.mark.needs("ray")
def test_exhibits_and_the_best_model_come_from_the_workers(tmp_path):
    chosen = collective([rule("flag"), ALIE, {"data": {"validation": 0.2}}]).replace(tracking={"report": True})
    result = run(chosen, tmp_path / "run")
    assert outcome(result.folder) == serial(chosen, tmp_path)
    assert len({(tmp_path / name / "best.safetensors").read_bytes() for name in ("run", "serial")}) == 1
    report = result.report.read_text()
    assert report.count("on this machine</td>") == 3
    assert "starting workers" in report


@pytest.mark.release
@pytest.mark.needs("ray")
def test_given_weights_are_scored_before_the_group_forms(tmp_path):
    weights = run(collective([SHORT], backend="serial"), tmp_path / "first").folder / "model.safetensors"
    chosen = collective([SHORT]).replace(model={"weights": str(weights)})
    assert outcome(run(chosen, tmp_path / "run").folder) == serial(chosen, tmp_path)
    assert reasons(tmp_path / "run", "initial_metrics") == reasons(tmp_path / "serial", "initial_metrics") != []


@pytest.mark.ci
@pytest.mark.needs("ray")
def test_secret_noise_is_the_same_on_all_workers_and_new_in_every_run(tmp_path):
    first, second = (run(collective([PRIVATE]), tmp_path / name) for name in "ab")
    assert first.state == second.state == "completed"
    assert first.sha256 != second.sha256
    assert first.privacy == run(collective([PRIVATE], backend="serial"), tmp_path / "serial").privacy


CUSTOM = '''
import os, signal, time
from dataclasses import dataclass
from pathlib import Path
import torch
from fedgen.methods.scaffold import Scaffold
from fedgen.methods.sgd import LocalSgd

@dataclass(frozen=True, kw_only=True)
class Unseeded(LocalSgd):
    def server_update(self, state, inbox, round):
        return {"model": super().server_update(state, inbox, round)["model"] + 1e-6 * (os.getpid() % 1000)}

class Disturbing:
    """In round 3, the worker of client 5 carries out the order in a file, once."""

    def client_update(self, broadcast, block):
        order = Path(self.order)
        if block.round == 3 and 5 in block.clients.tolist() and order.exists():
            pid, number = map(int, order.read_text().split())
            order.unlink()
            os.kill(pid or os.getpid(), number)
            time.sleep(1.5)
        return super().client_update(broadcast, block)

@dataclass(frozen=True, kw_only=True)
class Plain(Disturbing, LocalSgd):
    order: str

@dataclass(frozen=True, kw_only=True)
class Stateful(Disturbing, Scaffold):
    order: str
'''


@pytest.fixture(scope="module")
def custom(tmp_path_factory):
    folder = tmp_path_factory.mktemp("custom")
    (folder / "collective_parts.py").write_text(CUSTOM)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        yield {"search_path": [str(folder)]}


@pytest.mark.ci
@pytest.mark.needs("ray")
def test_copies_of_the_state_that_differ_end_the_run_before_they_are_saved(custom, tmp_path):
    with pytest.raises(RunFailed, match=r"differ \(state/model on workers 0 and 1\).*unseeded.*object_store") as failed:
        run(collective([method("collective_parts:Unseeded")]), tmp_path / "run", **custom)
    assert failed.value.result.rounds == 0


class Watching(Observer):
    def __init__(self):
        self.rounds = []

    def round(self, record):
        self.rounds.append(record.round)


def disturbed(name, order, tmp_path, rounds=5, **runtime):
    (tmp_path / "order").write_text(order)
    changes = method(f"collective_parts:{name}", order=str(tmp_path / "order")), {"federation": {"rounds": rounds}}
    return collective(changes, **runtime)


@pytest.mark.release
@pytest.mark.needs("ray")
def test_ctrl_c_drops_only_the_round_in_progress(custom, tmp_path):
    chosen = disturbed("Stateful", f"{os.getpid()} {signal.SIGINT}", tmp_path)
    with pytest.raises(RunStopped) as stopped:
        run(chosen, tmp_path / "run", **custom)
    assert stopped.value.result.rounds in (3, 4)  # the last checkpoint was before round 2
    assert outcome(resume(tmp_path / "run").folder) == serial(chosen, tmp_path)


FAULTS = {
    "killed": ("Plain", signal.SIGKILL, {}, "round 3 is re-run: worker .* died"),
    "lost node": ("Stateful", signal.SIGSTOP, {}, "goes back to its last checkpoint.* was lost with its node"),
    "frozen": ("Stateful", signal.SIGSTOP, {"block_timeout_s": 8.0}, "goes back .* made no progress"),
}


@pytest.mark.ci
@pytest.mark.release(unless=["frozen"])
@pytest.mark.needs("ray")
@pytest.mark.parametrize("fault", ["killed", "frozen", "lost node"])
def test_a_fault_does_not_change_the_result(fault, custom, tmp_path, monkeypatch):
    name, number, runtime, reason = FAULTS[fault]
    if fault == "lost node":
        monkeypatch.setattr(ray_group, "is_reachable", lambda ray, node: False)
    chosen, watching = disturbed(name, f"0 {number}", tmp_path, **runtime), Watching()
    folder = run(chosen, tmp_path / "run", observers=[watching], **custom).folder
    assert re.search(reason, reasons(folder, "retried")[0])
    assert watching.rounds == [*range(5)]
    assert outcome(folder) == serial(chosen, tmp_path)


@pytest.mark.ci
@pytest.mark.needs("ray")
def test_spsa_continues_from_the_replica_of_a_survivor(tmp_path):
    class Killing(Observer):
        def round(self, record):
            if record.round == 2:
                os.kill(int(groups[0]._members[0].name.split()[1]), signal.SIGKILL)

    groups, form = [], ray_group.RayGroup.form
    chosen = collective(CASES["spsa"], workers=2)
    with mock.patch.object(ray_group.RayGroup, "form", lambda group: (groups.append(group), form(group))):
        folder = run(chosen, tmp_path / "run", observers=[Killing()]).folder
    assert "round 3 is re-run" in reasons(folder, "retried")[0]
    assert outcome(folder) == serial(chosen, tmp_path)


@pytest.mark.release
@pytest.mark.needs("ray")
def test_a_worker_that_joins_gets_its_share_of_the_state(tmp_path, monkeypatch):
    form, late, sizes = ray_group.RayGroup.form, [], []

    def form_without_one(group):
        if not sizes:
            late.append((group, group._slots.pop()))
        form(group)
        sizes.append(len(group._members))

    class Joining(Observer):
        def round(self, record):
            if record.round == 2:
                group, slot = late.pop()
                group._slots.append(slot)

    monkeypatch.setattr(ray_group.RayGroup, "form", form_without_one)
    chosen = collective(CASES["gossip with momentum and local tests"])
    folder = run(chosen, tmp_path / "run", observers=[Joining()]).folder
    assert (sizes, reasons(folder, "retried")) == ([2, 3], [])
    assert outcome(folder) == serial(chosen, tmp_path)


@pytest.mark.release
@pytest.mark.needs("ray")
@pytest.mark.parametrize(
    ("changes", "workers"),
    [([*SCAFFOLD, BUFFER, rule("centred_clipping")], 3), ([GOSSIP, CORRECTED, ALIE, CHURN], 2)],
    ids=["star", "gossip"],
)
def test_a_run_resumes_with_the_other_transport_and_other_workers(changes, workers, tmp_path, monkeypatch):
    monkeypatch.setattr(client_store, "IN_MEMORY_BYTES", 0)  # client state is in files
    chosen = collective([*changes, {"federation": {"rounds": 6, "evaluate_every": 1}}], checkpoint_every="auto")
    folder = run(chosen.replace(federation={"rounds": 2}), tmp_path / "run").folder
    resume(folder, rounds=3, overrides={"runtime.transport": "object_store"})
    resume(folder, rounds=6, overrides={"runtime.transport": "collective", "runtime.workers": workers})
    assert outcome(folder)[:2] == serial(chosen, tmp_path)[:2]
    assert len(json.loads((folder / "usage.json").read_text())["workers"]) == 3


@pytest.mark.release
@pytest.mark.usefixtures("brief_features")
@pytest.mark.parametrize("feature", paired.FEATURES)
def test_every_feature_works_or_is_refused(feature, tmp_path, monkeypatch):
    """Secret noise must also be equal on all ranks, which compare their states."""
    forking(monkeypatch.setattr)
    chosen = paired.experiment_of(paired.keys_of([feature], rounds=2) | {"training.block": 2})
    chosen = chosen.replace(runtime={"backend": "ray", "transport": "collective", "workers": 2})
    try:
        check_combinations(chosen, stage=Stage.RUN)
    except SettingError:
        return
    assert outcome(run(chosen, tmp_path / "run").folder) == serial(chosen, tmp_path)
    if chosen.privacy.noise == "repeatable":
        run(chosen.replace(privacy={"noise": Experiment().privacy.noise}), tmp_path / "secret")


def count_held(rank):
    return len(rank.pool._values)


@pytest.mark.release
@pytest.mark.parametrize("case", ["median under ALIE", "scaffold of a cohort", "gossip under ALIE with churn"])
def test_ranks_free_their_values_without_the_garbage_collector(case, tmp_path, monkeypatch, request):
    groups, held = forking(monkeypatch.setattr), []

    class Counting(Observer):
        def round(self, record):
            held.append(groups[0].call(count_held))

    gc.disable()
    request.addfinalizer(gc.enable)
    changes = [*CASES[case], {"data": {"clients": 6}, "federation": {"rounds": 12}}]
    run(experiment(changes, transport="collective", workers=2), tmp_path, observers=[Counting()])
    assert max(held) <= 8


@pytest.mark.ci
def test_a_cluster_with_tls_is_refused_unless_unencrypted_traffic_is_accepted(monkeypatch):
    monkeypatch.setenv("RAY_USE_TLS", "1")
    with pytest.raises(SettingError, match=r"TLS.*runtime\.allow_unencrypted = true"):
        check_federation(collective([]))
    check_federation(collective([], allow_unencrypted=True))
    check_federation(collective([], transport="object_store"))


@pytest.mark.parametrize(
    ("tables", "reason"),
    [
        ({"training": {"device": "cuda"}, "runtime": {"workers_per_gpu": 2}}, "NCCL allows one process per GPU"),
        ({"training": {"method": "flower_app"}, "runtime": {}}, "run the app's server"),
    ],
)
def test_settings_incompatible_with_the_collective_transport_are_refused(tables, reason):
    with pytest.raises(SettingError, match=reason):
        check_combinations(Experiment(**tables).replace(runtime={"transport": "collective"}), stage=Stage.RUN)
