"""Whole Flower apps: `fedgen run`, `sweep` and `stress` of an app's folder."""

import html
import json
import re
import runpy
import sys
from itertools import count

import numpy as np
import pytest
import torch
from flwr.app import Context, RecordDict
from messages import missing
from safetensors.numpy import load_file
from toy_app_folder import PROJECT, write_app

import fedgen
from fedgen.contracts import Aggregation, Rule
from fedgen.plugins.flower import private
from fedgen.server.cli import main
from fedgen.server.experiment_file import load_experiment

LEGACY = {
    "training.method.server_app": "copied_app:legacy_server",
    "training.method.client_app": "copied_app:legacy_client",
}
BY_HAND = {"training.method.server_app": "copied_app:by_hand"}
QUIET = ["--set", "runtime.backend=serial", "--set", "tracking.report=false"]


@pytest.fixture
def app(tmp_path, monkeypatch):
    return write_app(tmp_path / "app", monkeypatch)


@pytest.fixture
def run(app):
    numbers = count()

    def run(settings=(), **config):
        overrides = {"runtime.backend": "serial", "tracking.report": False, "training.method.run_config": config}
        experiment = load_experiment(app, overrides | dict(settings))
        return fedgen.run(experiment, app.parent / f"run{next(numbers)}", search_path=[str(app)])

    return run


def arrays_of(result):
    return load_file(result.folder / "model.safetensors")


@pytest.mark.ci
def test_the_command_runs_a_folder_and_records_the_apps_metrics(app, tmp_path, capsys):
    out = tmp_path / "out"
    config = ["--run-config", 'num-server-rounds=3 fault="a b"', "-c", "solver.rate=1", "--stream"]
    assert main(["run", str(app), "--out", str(out), *config]) == 0
    result = fedgen.Result.open(out)
    assert "3/3 rounds" in capsys.readouterr().out
    assert [record.metrics["train_calls"] for record in result.records] == pytest.approx([1, 2, 3])
    expected = {"gap": 3, "client_gap": 0.02, "eval_acc": 0.98, "accuracy": 0.98, "train_calls": 3}
    assert result.metrics == pytest.approx(expected, abs=1e-6)
    assert result.records[0].clients.admitted == 5
    page = result.report.read_text()
    assert "eval acc" in page
    assert not missing(html.unescape(page), "the app's 'eval_acc'", "clients' replies")
    assert not any(word in page for word in ("Data partition", "Data set", "fedgen resume", "test accuracy"))
    for command, reason in ((["resume"], "cannot be saved"), (["export", "--out", str(out / "x")], "knows its model")):
        assert main([*command, str(out)]) == 2
        assert reason in capsys.readouterr().err


@pytest.mark.ci
def test_the_arrays_are_those_of_a_hand_driven_loop(app, run):
    toy = runpy.run_path(str(app / "copied_app.py"))
    config = {"num-server-rounds": 2, "solver.rate": 0.5, "noise": 0.0, "fraction": 1.0, "nodes": 2, "fault": ""}
    contexts = {
        k + 2: Context(1, k + 2, {"partition-id": k, "num-partitions": 5}, RecordDict(), config) for k in range(5)
    }

    class Direct:
        def get_node_ids(self):
            return list(contexts)

        def push_messages(self, messages):
            self.pushed = list(messages)
            for number, message in enumerate(self.pushed):
                message.content = RecordDict(dict(message.content))
                private.set_message_id(message, str(number))
            return [message.metadata.message_id for message in self.pushed]

        def pull_messages(self, ids):
            return [toy["client"](message, contexts[message.metadata.dst_node_id]) for message in self.pushed]

    private.enter_run(1)
    expected, arrays = toy["start"](Direct(), config).arrays, arrays_of(run())
    assert arrays.keys() == expected.keys() == {"w", "norm.running_mean"}
    for name, array in expected.items():
        np.testing.assert_allclose(arrays[name], array.numpy(), rtol=1e-6)


@pytest.mark.ci
@pytest.mark.parametrize("app_settings", [{}, LEGACY])
def test_a_seed_has_one_hash_serially_and_on_workers(run, app_settings):
    settings = {**app_settings, "byzantine.attack": "alie", "byzantine.clients": 1, "aggregation.rule": "median"}
    serial = run(settings, noise=0.1, fraction=0.8)
    assert (
        run({**settings, "runtime.backend": "processes", "runtime.workers": 2}, noise=0.1, fraction=0.8).sha256
        == serial.sha256
    )
    assert run({**settings, "experiment.seed": 1}, noise=0.1, fraction=0.8).sha256 != serial.sha256
    assert serial.metrics["train_calls"] > 1
    assert "code" not in serial.records[0].metrics, "the status of a legacy reply is no metric"


@pytest.mark.ci
@pytest.mark.parametrize("app_settings", [{}, LEGACY])
def test_a_rule_stops_an_attack(run, app_settings):
    attacked = {**app_settings, "byzantine.attack": {"name": "sign_flip", "scale": 4.0}, "byzantine.clients": [4]}
    assert run(attacked).metrics["accuracy"] == pytest.approx(0, abs=0.01)
    assert run({**attacked, "aggregation.rule": "median"}).metrics["accuracy"] == pytest.approx(0.75 * 1.01)


class Counting(Rule):
    """Steps by the number of rounds that it remembers."""

    def minimum(self, f):
        return 1

    def aggregate(self, rows, weights, context):
        rounds = context.memory.get("rounds", torch.zeros(())) + 1
        return Aggregation(rounds.expand(context.layout.size).clone(), memory={"rounds": rounds})


@pytest.mark.ci
def test_a_rule_keeps_its_memory_and_covers_statistics(run):
    result = run({"aggregation.rule": f"{__name__}:Counting", "byzantine.attack": "statistics", "byzantine.clients": 1})
    np.testing.assert_allclose(arrays_of(result)["w"], 1 + 2, rtol=1e-6)
    np.testing.assert_allclose(arrays_of(result)["norm.running_mean"], 2, rtol=1e-6)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("fault", "outcome"), [("error", "failed"), ("exception", "failed"), ("exit", "failed"), ("nan", "rejected")]
)
def test_the_others_continue_without_a_faulty_client(run, fault, outcome, capsys):
    result = run(fault=fault)
    assert [(getattr(each.clients, outcome), each.clients.admitted) for each in result.records] == [(1, 4)] * 2
    np.testing.assert_allclose(arrays_of(result)["w"], 0.75 * 1.0225, rtol=1e-6)
    assert capsys.readouterr().err.count('raise ValueError("no data")') == (fault == "exception")


@pytest.mark.ci
def test_a_round_with_too_few_replies_for_the_rule_is_skipped(run):
    result = run({"aggregation.rule": "krum", "aggregation.f": 1}, fraction=0.4)
    assert [record.skipped for record in result.records] == [True, True]
    assert not arrays_of(result)["w"].any()


@pytest.mark.release
def test_messages_that_threads_send_one_by_one_form_rounds(run):
    result = run(BY_HAND)
    assert [record.clients.admitted for record in result.records] == [5, 5]
    assert [record.metrics["accuracy"] for record in result.records] == pytest.approx([0.5 * 1.02, 0.75 * 1.02])
    assert run(BY_HAND).sha256 == result.sha256


@pytest.mark.ci
def test_a_strategy_that_returns_no_arrays_does_not_save_the_initial_ones(run):
    result = run({"training.method.server_app": "copied_app:keeper"})
    assert arrays_of(result)["w"] == pytest.approx([0.5 * 1.02] * 2)
    assert "sent last" in (result.folder / "events.jsonl").read_text()


@pytest.mark.ci
def test_numbers_in_a_config_record_are_metrics_if_a_reply_has_no_others(run):
    result = run(BY_HAND, fault="bytes")
    assert (result.rounds, result.metrics["train_AUC"]) == (2, 0.5)


@pytest.mark.release
def test_a_package_in_src_is_found_and_forgotten_after_the_run(app, run):
    (app / "src/copied_app").mkdir(parents=True)
    source = (
        (app / "copied_app.py")
        .read_text()
        .replace("    partitions.append", "    from .cache import partitions\n    partitions.append")
    )
    (app / "copied_app.py").unlink()
    (app / "src/copied_app/__init__.py").write_text(source)
    (app / "src/copied_app/cache.py").write_text("partitions = []")
    assert [run({"data.clients": nodes}).records[0].clients.admitted for nodes in (2, 3)] == [2, 3]


@pytest.mark.ci
def test_a_slow_server_app_is_not_taken_to_wait_for_nodes(run, monkeypatch):
    clock = count(step=10)  # ten seconds of computing between any two calls
    monkeypatch.setattr("fedgen.plugins.flower.server.grid.monotonic", lambda: next(clock))
    monkeypatch.setattr("fedgen.plugins.flower.server.grid.thread_time", lambda: next(clock))
    monkeypatch.setattr("fedgen.plugins.flower.server.grid.POLLING_S", 0)
    assert run(LEGACY).state == "completed"


@pytest.mark.ci
def test_queries_are_rounds_whose_replies_decide_the_hash(run):
    survey = {"training.method.server_app": "copied_app:surveyor"}
    result = run(survey)
    assert (result.rounds, result.metrics) == (3, {"number": 2})
    assert run({**survey, "data.clients": 3}).sha256 != result.sha256


@pytest.mark.ci
@pytest.mark.parametrize(
    ("settings", "config", "message"),
    [
        ({"byzantine.attack": "label_flip", "byzantine.clients": 1}, {}, "poisons training data"),
        ({"privacy.epsilon": 3.0}, {}, "privacy.epsilon.*does not control"),
        ({"federation.mode": "gossip"}, {}, "its ServerApp runs the rounds"),
        ({"federation.rounds": 7}, {}, "federation.rounds = 7.*--run-config"),
        ({"model.name": "logistic"}, {}, "model.name.*its own data, model"),
        ({"aggregation.rule": "median", "training.method.client_app": "copied_app:masked_client"}, {}, "securely"),
        ({"byzantine.attack": "ipm", "byzantine.clients": 1}, {"fault": "trees"}, "decision trees"),
        ({"aggregation.rule": "median", "training.method.server_app": "copied_app:surveyor"}, {}, "queries"),
        ({"training.method.server_app": "copied_app:client"}, {}, "not a flwr.serverapp.ServerApp"),
        ({**BY_HAND, "aggregation.rule": "median"}, {}, "sent one by one.*in one call"),
        ({"byzantine.attack": "ipm", "byzantine.clients": 1}, {"fault": "bytes"}, "decision trees"),
        ({"federation.evaluate_every": 2}, {}, "evaluate_every = 2 has no effect"),
        ({}, {"noise": "0.1,0.2"}, "noise is the string '0.1,0.2'"),
        ({}, {"nodes": "False"}, "nodes is the string 'False'"),
        ({}, {"noice": 1.0}, "no key 'noice'.*'noise'"),
        ({}, {"fault": "all"}, r"all 5 clients failed.*copied_app.py:\d+: ValueError"),
        ({}, {"nodes": "many"}, r"the ServerApp failed: .*copied_app.py:\d+: TypeError"),
        (LEGACY, {"nodes": 6}, "waits for 6 nodes.*data.clients"),
        ({}, {"nodes": 6}, "waits for more nodes.*data.clients"),
    ],
)
def test_an_app_that_cannot_run_gets_an_explanation(run, settings, config, message, monkeypatch):
    clock = count()  # a second passes between any two calls
    monkeypatch.setattr("fedgen.plugins.flower.server.grid.monotonic", lambda: next(clock))
    monkeypatch.setattr("flwr.serverapp.strategy.strategy_utils.sleep", lambda seconds: None)
    with pytest.raises(fedgen.FedgenError, match=message):
        run(settings, **config)


@pytest.mark.parametrize(
    ("file", "old", "new", "message"),
    [
        ("pyproject.toml", "[project]", "[project", "not valid TOML"),
        ("pyproject.toml", "clientapp", "client", "components.clientapp must be a string"),
        ("pyproject.toml", "0.5", "[0.5]", "a number or a string for solver.rate"),
        ("pyproject.toml", '"small"', '"large"', "federation 'large' has no table"),
        ("pyproject.toml", "supernodes = 5", "supernodes = 0", "num-supernodes must be a positive"),
        ("pyproject.toml", "copied_app:server", "absent:server", "the ServerApp 'absent:server' cannot be imported"),
        ("copied_app.py", "import numpy", "import absent_library", "needs 'absent_library', which is not installed"),
    ],
)
def test_a_bad_folder_is_refused(app, file, old, new, message, capsys):
    (app / file).write_text((app / file).read_text().replace(old, new))
    assert main(["run", str(app), "--check"]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.ci
@pytest.mark.parametrize(
    ("in_project", "in_config", "options", "note"),
    [
        (True, True, [], "5 nodes, from num-supernodes in pyproject.toml"),
        (False, True, [], "4 nodes, from num-supernodes in .*config.toml"),
        (False, False, [], "10 nodes, the default"),
        (True, True, ["--set", "data.clients=7"], "7 nodes, from data.clients"),
        (True, False, ["--federation-config", "num-supernodes=8 client-resources-num-cpus=1"], "8 nodes, from data"),
    ],
)
def test_a_note_names_the_source_of_the_nodes(app, tmp_path, in_project, in_config, options, note, capsys):
    if not in_project:
        (app / "pyproject.toml").write_text(PROJECT.partition("[tool.flwr.federations]")[0])
    if in_config:
        (tmp_path / "config.toml").write_text(
            '[superlink]\ndefault = "b"\na.address = ""\nb.options.num-supernodes = 4'
        )
    assert main(["run", str(app), "--check", *options]) == 0
    printed = capsys.readouterr()
    assert re.search(f"note: {note}", printed.err)
    assert f"clients = {note.split()[0]}\n" in printed.out


@pytest.mark.parametrize("name", ["main.py", ""])
def test_a_script_gets_instructions_to_become_an_app(tmp_path, name, capsys):
    (tmp_path / "main.py").write_text("import flwr as fl\nfl.simulation.start_simulation(client_fn=None)")
    assert main(["run", str(tmp_path / name)]) == 2
    assert re.search("calls start_simulation.*ClientApp.*ServerApp.*pyproject.toml", capsys.readouterr().err)


@pytest.mark.release
def test_the_run_config_is_a_plain_dict(app, run):
    source = (app / "copied_app.py").read_text()
    for call in ("    partitions.append(", "    start(grid, context"):
        source = source.replace(call, f"    assert type(context.run_config) is dict\n{call}")
    (app / "copied_app.py").write_text(source)
    assert run().state == "completed"


LEAKING_SERVER = """
import torch
import copied_app
from copied_app import server

copied_app.partitions.append("cached by the server")
torch.set_grad_enabled(False)
"""


@pytest.mark.release
@pytest.mark.parametrize("starts_early", [True, False])
def test_clients_share_no_state_with_the_server_by_default(app, run, starts_early, monkeypatch):
    """A worker that replaces a dead one is forked late."""
    if not starts_early:
        monkeypatch.setattr("fedgen.plugins.flower.server.loop.start_workers", lambda session: None)
    (app / "leaking.py").write_text(LEAKING_SERVER)
    check = "    assert sys.modules['torch'].is_grad_enabled()\n    partitions.append("
    (app / "copied_app.py").write_text((app / "copied_app.py").read_text().replace("    partitions.append(", check))
    assert run({"runtime.backend": "auto", "training.method.server_app": "leaking:server"}).state == "completed"


@pytest.mark.ci
def test_a_package_named_src_hides_no_library(app, run):
    (app / "src").mkdir()
    (app / "src/tabnanny.py").write_text("raise ImportError")
    (app / "src/app.py").write_text((app / "copied_app.py").read_text() + "\nimport tabnanny")
    sys.modules.pop("tabnanny", None)
    result = run({"training.method.server_app": "src.app:server", "training.method.client_app": "src.app:client"})
    assert result.state == "completed"


@pytest.mark.ci
def test_no_module_is_executed_that_the_app_does_not_import(app, run, tmp_path, monkeypatch):
    for package in ("own/unused/deeper", "installed", "installed-1.dist-info"):
        (tmp_path / "libraries" / package).mkdir(parents=True)
    for module in ("own/unused/__init__.py", "own/unused/deeper/kernels.py", "installed/__init__.py"):
        (tmp_path / "libraries" / module).write_text(f"open({str(tmp_path / 'executed')!r}, 'w').close()")
    (tmp_path / "libraries/installed-1.dist-info/RECORD").write_text("installed/__init__.py,,")
    monkeypatch.syspath_prepend(tmp_path / "libraries")
    with (app / "copied_app.py").open("a") as file:
        file.write("def rarely():\n    import own.unused.deeper.kernels, installed\n")
    hashed = json.loads((run().folder / "environment.json").read_text())["code"]
    assert hashed.keys() == {"copied_app", "own.unused", "own.unused.deeper.kernels"}
    assert not (tmp_path / "executed").exists()


@pytest.mark.release
def test_an_app_may_name_its_rounds_in_any_way(app, tmp_path, capsys):
    for file in (app / "pyproject.toml", app / "copied_app.py"):
        file.write_text(file.read_text().replace("num-server-rounds", "length"))
    attack = ["--set", "byzantine.attack=sign_flip", "--set", "byzantine.clients=1", "-c", "length=3", *QUIET]
    for start in (2, 3):
        options = ["--out", str(tmp_path / str(start)), "--set", f"byzantine.start={start}"]
        assert main(["run", str(app), *attack, *options]) == 0
        printed, warned = capsys.readouterr()
        assert not missing(printed, "toy: ", "number of rounds")
        assert ("no effect" in warned) == (start == 3)


@pytest.mark.release
def test_a_sweep_varies_the_run_config_and_the_nodes(app, tmp_path):
    varied = ["--run-config", "num-server-rounds=1,2", "--set", "data.clients=3,5", "--runs-at-once", "1"]
    assert main(["sweep", str(app), "--out", str(tmp_path / "study"), *varied, *QUIET]) == 0
    accuracies = sorted(run.metrics["accuracy"] for run in fedgen.Study.open(tmp_path / "study").runs)
    assert accuracies == pytest.approx([0.5 * 1.01, 0.5 * 1.02, 0.75 * 1.01, 0.75 * 1.02])


@pytest.mark.release
def test_a_stress_test_scores_the_apps_metric_and_lists_what_it_left_out(app, tmp_path, capsys):
    command = [
        "stress",
        str(app),
        "--quick",
        "--run-config",
        "num-server-rounds=1",
        "--rules",
        "median",
        "--out",
        str(tmp_path / "test"),
        "--json",
        *QUIET,
    ]
    for options, metric, lower in (([], "accuracy", False), (["--metric", "client_gap:min"], "client_gap", True)):
        assert main([*command, "--runs-at-once", "1", *options]) == 0
        result = json.loads(capsys.readouterr().out.splitlines()[-1])
        assert (result["metric"], result["lower_is_better"]) == (metric, lower)
        assert "poisons training data" in result["skipped"]["constrained_backdoor"]


@pytest.mark.release
def test_a_stress_test_takes_cohort_and_rounds_from_the_attack_free_run(app, tmp_path):
    for file in (app / "pyproject.toml", app / "copied_app.py"):
        file.write_text(
            file.read_text().replace("num-server-rounds", "length").replace("supernodes = 5", "supernodes = 30")
        )
    config = {"training.method.run_config": {"fraction": 0.2, "length": 3}, "byzantine.start": 1}
    options = {"attacks": "sign_flip", "overrides": config | {"runtime.backend": "serial"}, "out": tmp_path / "test"}
    result = fedgen.stress(app, rules=["median", "auto"], runs_at_once=1, **options)
    assert re.search("5 of 30.*1 in a cohort of 6.*3 rounds", result.conditions)
    assert not any(any(run.skipped) for run in fedgen.Study.open(result.folder).runs)
    assert "cover the weights" in result.coverage
    assert result.coverage in str(result)
    with pytest.raises(fedgen.SettingError, match=r"bulyan.* 7 .*f = 1.* 6"):
        fedgen.stress(app, rules="bulyan", runs_at_once=1, **options)
