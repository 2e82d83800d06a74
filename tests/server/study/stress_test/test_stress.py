"""`fedgen stress`: its suite, baselines, reuse of runs, conclusions and refusals."""

import hashlib
import json
import re
from pathlib import Path

import pytest
from messages import missing
from paths import ROOT

import fedgen
from fedgen.errors import SettingError
from fedgen.server.cli import main
from fedgen.server.study.stress_test.cases import plan_cases
from fedgen.server.study.stress_test.suite import QUICK_ROUNDS, SUITE, UNATTACKED, VERSION, Threat

FILE = """
[data]
clients = 10
partition = "iid"
[model]
name = "logistic"
[training]
steps = 3
optimizer = { name = "sgd", lr = 1.0 }
[federation]
rounds = 6
cohort = 1.0
evaluate_every = 6
[aggregation]
rule = "median"
[runtime]
backend = "serial"
[tracking]
report = false
"""


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("fedgen.server.study.study.Study.write", lambda study: None)  # plots take seconds
    Path("small.toml").write_text(FILE)
    return "small.toml"


def test_a_change_to_the_suite_needs_a_new_version():
    digest = hashlib.sha256(repr((SUITE, QUICK_ROUNDS)).encode()).hexdigest()[:12]
    assert (VERSION, digest) == (4, "fb79d4efc691")
    assert all(f"`{name}`" in (ROOT / "docs/reference/rules-and-attacks.md").read_text() for name in SUITE)


@pytest.mark.ci
def test_a_folder_keeps_its_suite_unless_a_later_attack_is_named(file, monkeypatch):
    def planned(**arguments):
        plans = []

        def stop(experiment, plan, request, seeds):
            plans.append((plan.version, ("median", "gradient_ascent") in plan.settings))
            raise InterruptedError

        monkeypatch.setattr("fedgen.server.study.stress_test.stress.CaseRunner.run", lambda *_, **__: (None, None))
        monkeypatch.setattr("fedgen.server.study.stress_test.stress.describe_conditions", stop)
        with pytest.raises(InterruptedError):
            fedgen.stress(file, out="out", quick=True, **arguments)
        return plans[0]

    assert planned() == (4, True)
    Path("out").mkdir(exist_ok=True)
    Path("out/stress.json").write_text('{"version": 3}')
    assert planned() == (3, False)
    assert planned(attacks=["suite", "gradient_ascent"]) == (4, True)


@pytest.mark.release
def test_further_rules_and_another_split_reuse_the_finished_runs(file, capsys):
    words = ["stress", file, "--attacks", "uniform,model_replacement", "--runs-at-once", "1", "--out", "out"]
    assert main([*words, "--rules", "mean"]) == 0
    printed = capsys.readouterr().out
    assert "mean does not stop" in printed
    assert printed.index("\nworst case") < printed.index("\nuniform") < printed.index("\nno attack")
    finished = {path: path.stat().st_mtime_ns for path in Path("out/runs").glob("*/result.json")}
    assert len(finished) == 4, "the mean without an attack is the attack-free baseline"

    Path("my_rule.py").write_text("def middle(updates, f):\n    return updates.median(0).values\n")
    assert main([*words, "--rules", "mean,my_rule:middle", "--split", "validation", "--json"]) == 0
    result = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert result == json.loads(Path("out/stress.json").read_text())
    assert all(path.stat().st_mtime_ns == time for path, time in finished.items())
    assert len(list(Path("out/runs").iterdir())) == 7
    assert result["verdicts"]["my_rule:middle"]["uniform"]["outcome"] == "holds"
    assert "uniform" in set(result["not_stopped"]["mean"]) - set(result["not_stopped"]["my_rule:middle"])
    score = result["scores"]["mean"]["model_replacement"]
    metrics = fedgen.Result.open(Path("out") / score["folders"][0]).metrics
    assert score["value"] == metrics["validation_accuracy"]
    assert score["backdoor_rate"] == metrics["validation_backdoor_rate"] > 0.5
    assert result["conclusions"]["mean"] in Path("out/stress.html").read_text()
    honest = fedgen.Result.open(Path("out") / result["baselines"]["honest_only"]["folders"][0])
    assert {record.clients.admitted for record in honest.records} == {8}


@pytest.mark.release
def test_validation_scores_are_the_only_ones_shown(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("small.toml").write_text(FILE.replace("report = false", ""))
    assert main(["stress", "small.toml", "--attacks", "none", "--split", "validation", "--out", "out"]) == 0
    printed = capsys.readouterr().out
    assert printed.count("accuracy") > printed.count("completed, validation accuracy") == 3
    assert not re.search(r"(?<!validation) accuracy \d", printed)
    assert {path.name for path in Path("out").glob("*.html")} == {"stress.html"}
    assert "<a href" not in Path("out/stress.html").read_text()


@pytest.mark.release
def test_a_rule_that_cannot_run_is_reported_beside_the_others(file):
    rules = [{"name": "multi_krum", "select": 9}, "nnm+median"]
    result = fedgen.stress(file, rules=rules, attacks="none", seeds=[4, 5], runs_at_once=1)
    assert (result.state, result.folder.name) == ("failed", "experiment-stress")
    assert "could not be evaluated" in result.conclusion("multi_krum(select=9)")
    assert len(set(result.scores["nnm+median"]["none"].values)) == 2
    assert " ± " in str(result)


@pytest.mark.ci
@pytest.mark.parametrize(
    "tables",
    [
        {"model": {"name": "mlp", "hidden": [8], "norm": "batch"}, "federation": {"cohort": 6}},
        pytest.param(
            {"federation": {"mode": "gossip"}, "gossip": {"topology": "complete"}, "aggregation": {"f": 2}},
            marks=pytest.mark.release,
        ),
    ],
    ids=["sampled cohorts", "gossip"],
)
def test_the_whole_suite_runs(tables, tiny, tmp_path):
    result = fedgen.stress(tiny(**tables), rules=["geometric_median"], out=tmp_path / "out", runs_at_once=1)
    assert result.state == "completed"
    assert {*result.attacks, *result.skipped} == set(SUITE)
    assert set(result.skipped) == (set() if "model" in tables else {"statistics", "optimized_trigger"})


@pytest.mark.parametrize(
    ("tables", "expected"),
    [
        ({"federation": {"cohort": 12}}, Threat(2, 2, None)),
        ({"federation": {"cohort": 6}, "aggregation": {"f": 2}}, Threat(4, 2, 2)),
        ({"federation": {"cohort": 6}, "byzantine": {"clients": [1, 2, 3]}}, Threat([1, 2, 3], 2, None)),
    ],
)
def test_the_attackers_follow_the_experiment(tables, expected, tiny):
    assert Threat.of(tiny(**tables)) == expected


@pytest.mark.parametrize("sampling", [{"selection": "power_of_choice"}, {"buffer": 5}])
def test_the_attackers_of_a_cohort_are_not_fixed_if_a_setting_samples_it(sampling, tiny):
    experiment = tiny(federation={"cohort": 6, **sampling})
    assert Threat.of(experiment).per_cohort is None


def test_the_attackers_of_a_cohort_are_not_fixed_if_clients_go_offline(tiny):
    experiment = tiny(federation={"cohort": 6}, virtual_time={"availability": 0.5})
    assert Threat.of(experiment).per_cohort is None


@pytest.mark.release
def test_the_f_that_is_derived_in_gossip_is_named(tiny, tmp_path):
    gossip = tiny(federation={"mode": "gossip", "rounds": 1}, gossip={"topology": "complete"})
    result = fedgen.stress(gossip, rules=["mean", "krum"], attacks=["none"], out=tmp_path / "out", runs_at_once=1)
    assert result.conditions.endswith("f = 2 for krum.")


GOSSIP = {"federation": {"mode": "gossip"}, "gossip": {"topology": "complete"}}


@pytest.mark.ci
@pytest.mark.parametrize(
    ("tables", "rule", "keeps_zero_f", "f"),
    [
        ({}, "trimmed_mean", False, 3),
        ({}, "bulyan", False, 2),
        ({}, "arc+mean", False, 3),
        ({}, "arc+mean", True, 0),
        ({"aggregation": {"f": 0}}, "trimmed_mean", False, 0),
        (GOSSIP, "auto", False, 3),
        (GOSSIP, "trimmed_mean", True, 0),
    ],
)
def test_a_rule_has_the_same_f_with_and_without_an_attack(tables, rule, keeps_zero_f, f, tiny):
    experiment = tiny(**{"federation": {"cohort": 12}, "byzantine": {"clients": 3}, **tables})
    cases = plan_cases(experiment, [rule], ["sign_flip"], False, keeps_zero_f=keeps_zero_f).settings
    assert [settings["aggregation.f"] for (name, _), settings in cases.items() if name == rule] == [f, f]


@pytest.mark.ci
def test_the_conditions_need_no_hint_when_auto_is_the_only_rule(tiny, tmp_path):
    result = fedgen.stress(tiny(), rules=["auto"], attacks=["none"], out=tmp_path / "out", runs_at_once=1)
    assert result.conditions.endswith("with seed 3.")


@pytest.mark.ci
def test_the_suite_takes_the_experiments_trigger_and_any_settings_of_a_rule(tiny):
    experiment = tiny(federation={"cohort": 12}, byzantine={"attack": {"name": "dba", "target": 4}, "clients": 3})
    rule = {"label": "mine", "aggregation": {"rule": "caf"}, "training.wrappers": ["worker_momentum"]}
    settings = plan_cases(experiment, [rule], [], False).settings["mine", "model_replacement"]
    assert (settings["byzantine.attack"]["target"], settings["byzantine.attack"]["boost"]) == (4, 4)
    assert (settings["aggregation.rule"], settings["aggregation.f"]) == ("caf", 3)
    assert settings["training.wrappers"] == ["worker_momentum"]


@pytest.mark.ci
@pytest.mark.parametrize("own", ["none", {"name": "backdoor", "target": 4}])
def test_a_custom_backdoor_with_another_trigger_than_the_baselines_is_refused(own, tiny):
    custom = {"label": "mine", "name": "fedgen.attacks.backdoor:Backdoor", "target": 2, "share": 0.25}
    with pytest.raises(SettingError, match=r"mine sets target.*byzantine\.attack"):
        plan_cases(tiny(byzantine={"attack": own, "clients": 2}), [], [custom], False)
    same = tiny(byzantine={"attack": {"name": "backdoor", "target": 2}, "clients": 2})
    attack = plan_cases(same, [], [custom], False).settings["", "mine"]["byzantine.attack"]
    assert (attack["target"], attack["share"]) == (2, 0.25)


@pytest.mark.ci
@pytest.mark.parametrize("name", ["backdoor", "fedgen.attacks.backdoor:Backdoor"])
def test_a_backdoor_that_names_the_default_trigger_shares_the_baselines(name, tiny):
    attack = {"label": "mine", "name": name, "target": 0}
    cases = plan_cases(tiny(), [], [attack], False).settings
    assert ("", "mine") in cases
    assert ("no attackers", "mine") not in cases


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"attacks": ["alee"]}, "the suite has no 'alee'.*alie"),
        ({"attacks": ["statistics"]}, "statistics does not apply: the model has no running statistics"),
        ({"rules": ["medain"]}, "rule medain.*median"),
        ({"rules": ["krum", "krum"]}, "'krum' is given twice"),
        ({"rules": [{"select": 3}]}, "needs a rule's name"),
        ({"rules": [3]}, "expected a name"),
        ({"seeds": 0}, "seeds"),
        ({"split": "train"}, 'expected "test" or "validation"'),
        ({"split": "validation", "overrides": {"data.validation": 0.0}}, "needs a validation set"),
        ({"overrides": {"federation.cohort": 2}}, "at least 3 clients"),
    ],
)
def test_bad_arguments_are_refused_before_anything_runs(arguments, message, file):
    with pytest.raises(SettingError, match=message):
        fedgen.stress(file, **arguments)
    assert not Path("runs").exists()


@pytest.mark.release
def test_a_harmless_attack_and_skipped_rounds_are_no_evidence(file):
    strict = {"label": "strict", "aggregation.norm_limit": 10.0, "federation.min_clients": 10}
    result = fedgen.stress(file, rules=["median", strict], attacks=["uniform"], runs_at_once=1)
    assert result.verdict("strict", "none").holds
    assert not missing(result.conclusion("strict"), "strict could not be tested", "6 of 6 rounds")
    assert "undefended mean" in str(result).splitlines()[2]
    # The same shift of all logits changes no prediction.
    assert not missing(result.conclusion("median"), "could not be tested", "uniform", "undefended")


@pytest.mark.release
def test_rounds_that_are_skipped_because_an_attack_destroyed_the_model_are_harm(file):
    attack = {"label": "huge", "name": "fedgen.attacks.noise:Uniform", "high": 1e4}
    deep = {"model": {"name": "mlp", "hidden": [32, 32]}, "training.optimizer.lr": 0.3, "federation.min_clients": 5}
    result = fedgen.stress(file, rules=["median", "mean"], attacks=[attack], overrides=deep, runs_at_once=1)
    assert "rounds were skipped" in result.undefended["huge"].obstacle
    assert result.verdict("median", "huge").holds
    assert result.verdict("mean", "huge").fails
    assert "?" not in str(result)


@pytest.mark.release
@pytest.mark.parametrize("metric", ["accuracy", "balanced_accuracy"])
def test_a_baseline_that_has_learned_nothing_allows_no_conclusion(file, metric):
    overrides = {"training.optimizer.lr": 1e-6, "model.metrics": [metric]}
    result = fedgen.stress(file, rules="mean", attacks="sign_flip", overrides=overrides, runs_at_once=1)
    assert not missing(result.conclusion("mean"), "No conclusion", "honest-only baseline")
    assert "stops the" not in str(result)
    assert 'class="state completed"' not in result.page.read_text()


@pytest.mark.ci
def test_a_stress_test_starts_from_a_finished_run_and_its_partition(file):
    changes = {"data.partition": "dirichlet", "data.validation": 0.0, "aggregation.rule": "mean"}
    trained = fedgen.run(fedgen.load_experiment(file, changes), "trained", text=Path(file).read_text())
    frozen = {"federation.rounds": 1, "training.optimizer.lr": 1e-9}
    result = fedgen.stress(trained.folder, rules=["median"], attacks=["none"], seeds=[5], overrides=frozen)
    score = result.scores["median"]["none"]
    assert score.value == trained.metrics["accuracy"]
    folders = result.folder / score.folders[0], trained.folder
    ours, theirs = (json.loads((each / "partition.json").read_text())["counts"] for each in folders)
    assert ours == theirs
    (trained.folder / "model.safetensors").unlink()
    with pytest.raises(SettingError, match="fedgen resume"):
        fedgen.stress(trained.folder)


@pytest.mark.ci
def test_built_in_attacks_take_parameters_and_a_new_goal_gets_its_own_baseline(tiny):
    attacks = [
        {"name": "alie", "z": 1.5},
        {"name": "model_replacement", "share": 0.25, "label": "quarter"},
        {"name": "backdoor", "target": 2},
        {"name": "label_flip", "source": 3, "target": 8, "label": "flip"},
        "gaussian",
    ]
    settings = plan_cases(tiny(byzantine={"attack": "none", "clients": 2}), [], attacks, False).settings
    assert settings["", "alie(z=1.5)"]["byzantine.attack"] == {"name": "alie", "z": 1.5}
    assert settings["", "quarter"]["byzantine.attack"].keys() == {"name", "share", "boost"}
    assert settings["", "gaussian"]["byzantine.attack"] == {"name": "gaussian"}
    assert [attack for rule, attack in settings if rule == UNATTACKED] == ["backdoor(target=2)", "flip"]
    with pytest.raises(SettingError, match=r"does not apply: .*zz"):
        plan_cases(tiny(), [], [{"name": "alie", "zz": 1}], False)


@pytest.mark.release
def test_the_table_and_the_figure_separate_attacks_from_rules(file):
    flip = {"name": "label_flip", "source": 3, "target": 8, "label": "flip"}
    huge = {"name": "sign_flip", "scale": 1e9, "label": "huge_flip"}
    overrides = {"federation.evaluate_every": 3}
    result = fedgen.stress(file, rules="mean", attacks=[flip, huge], overrides=overrides, runs_at_once=1)
    score = result.scores["mean"]["flip"]
    assert score.backdoor_rate == fedgen.Result.open(result.folder / score.folders[0]).metrics["label_flip_rate"]
    assert len(score.clean_rates) == 1
    assert "aggregation.norm_limit" in str(result).splitlines()[-1]
    limited = fedgen.Result.open(result.folder / result.scores["mean"]["huge_flip"].folders[0])
    assert "aggregation.norm_limit acted as a defence, and rejected 12 updates of attackers" in limited.message
    assert main(["compare", str(result.folder), "--out", str(result.folder)]) == 0  # which keeps the following files
    for name in ("paper.tex", "table.tex"):
        assert re.search(r"\nhuge\\_flip & [\d.]+ \\%\\rlap\{\\,\?\} &", (result.folder / name).read_text())
    for name, titles in (("accuracy", ["flip", "huge_flip", "no attack"]), ("success", ["flip"])):
        figure = (result.folder / "figures" / f"{name}-curves-1.svg").read_text()
        assert sorted(re.findall(r">(flip|huge_flip|no attack)<", figure)) == titles
