"""With only its name, every attack does its harm, and every robust rule learns and stops an attack.

CI runs each name in one of the four settings, and the release test in the others.
"""

from zlib import crc32

import pytest
from baseline_runs import SETTINGS, SHORT, Task, batch_norm_network, last_record
from paths import ROOT

from fedgen import registry

NOISY, LONG = Task(rounds=60, noisy=True), Task(rounds=30)

TARGETS = {
    **dict.fromkeys(("augmented", "constant", "dissensus", "gaussian", "label_flip"), ("mean", SHORT)),
    **dict.fromkeys(("scaling", "sign_flip", "uniform", "zeros"), ("mean", SHORT)),
    **dict.fromkeys(("dropped", "forged", "free_rider", "garbage"), ("mean", SHORT)),
    **dict.fromkeys(("fang_trimmed_mean", "ipm"), ("trimmed_mean", SHORT)),
    **dict.fromkeys(("alie", "min_max", "min_sum", "poisoned_fl"), ("trimmed_mean", NOISY)),
    **dict.fromkeys(("backdoor", "dba", "neurotoxin"), ("mean", LONG)),
    "constrained_backdoor": ("centred_clipping", Task(rounds=50)),
    "diluted_backdoor": ("mean", Task(rounds=40)),  # it fails against rare_inputs, for which it was written
    "drift": ("history+mean", SHORT),
    "fang_krum": ("krum", SHORT),
    "gradient_ascent": ("geometric_median", NOISY),
    "mimic": ("geometric_median", Task(partition="shards")),
    "neuron_backdoor": ("rare_inputs+mean", Task(rounds=40)),
    "pgd_backdoor": ("clip+mean", Task(rounds=50)),
    "statistics": ("mean", Task(noisy=True, model=batch_norm_network)),
    "veiled": ("voices", SHORT),
}
"""Attack -> a rule that it is meant to beat, and a task that shows it."""

HARMLESS = {
    ("dropped", "server"): "it is a fault that only shortens an update by a tenth",
    ("forged", ""): "it tests the decoder, which rejects it",
    ("free_rider", ""): "it saves its own work, and wants a good model",
    ("garbage", ""): "it tests admission, which rejects it",
    ("neuron_backdoor", "gossip-3"): "only one of 15 peers plants the trigger, and fails even against the mean",
    ("poisoned_fl", "gossip-1"): "a single peer harms the mean, but hardly a robust rule",
    ("statistics", "gossip"): "it makes the variances of a model negative, which admission rejects",
}
"""(attack, a part of the settings' names) -> why it does no harm there. It must still change the run."""

HARM, SLIGHT_HARM = 1.1, 1.03
"""The factors by which an attack must raise the loss. Merely losing the attackers' data changes it by 1 %."""

SLIGHT = {
    **{(name, "gossip"): "it costs at most 2 points there" for name in ("alie", "min_max", "min_sum", "veiled")},
    ("drift", ""): "it is slow by design, and the run is short",
    ("dropped", "gossip"): "it is a fault that affects a tenth of the values",
    ("poisoned_fl", "server-1"): "a single attacker hardly moves a robust rule",
    ("zeros", "server-1"): "it only shortens the step by a tenth",
}
"""(attack, a part of the settings' names) -> why only `SLIGHT_HARM` is required."""

NO_DEFENCES = {"mean", "delta_sum", "variance_correction"}

THREATS = {
    **{name: ("constant", SHORT) for name in registry.places("rule") if name not in NO_DEFENCES},
    **dict.fromkeys(("arc+mean", "bucketing+median", "clip+mean", "nnm+median"), ("constant", SHORT)),
    "history+mean": ("gaussian", SHORT),
    "rare_inputs+mean": ("backdoor", LONG),
    "robust_lr": ("backdoor", LONG),
}
"""Defence -> an attack that it is meant to stop, and a task that shows it."""

DEFENCELESS = {
    ("foolsgold", "1-of-10"): "it detects attackers that resemble each other",
    ("rare_inputs+mean", "gossip-1"): "it only lowers the success from 60 to 37 %",
    ("robust_lr", ""): "its authors tune the threshold, and the smallest valid one only weakens a backdoor",
}
"""(defence, a part of the settings' names) -> why it does not stop its attack there. It must still learn."""

REFUSED = {(name, "gossip"): "it needs a server with root samples" for name in ("fltrust", "learned_weights")}


def is_listed(exceptions, name, setting):
    return any(listed == name and part in setting for listed, part in exceptions)


def cases(names, exceptions):
    """Pair each name with every setting. CI gets one of these, if possible no exception."""
    for name in names:
        settings = [setting for setting in SETTINGS if not is_listed(REFUSED, name, setting)]
        regular = [setting for setting in settings if not is_listed(exceptions, name, setting)] or settings
        in_ci = regular[crc32(name.encode()) % len(regular)]
        for setting in settings:
            yield pytest.param(name, setting, marks=pytest.mark.ci if setting == in_ci else pytest.mark.release)


def test_every_registered_name_has_a_case():
    assert {*TARGETS, "none"} == {*registry.places("attack")}
    defences = {name.partition("+")[0] for name in THREATS}
    assert defences | NO_DEFENCES == {*registry.places("rule"), *registry.places("rule_wrapper")}


def test_the_reference_has_a_row_for_every_name():
    lines = (ROOT / "docs/reference/baselines.md").read_text().splitlines()
    named = {name.strip(" `") for line in lines if line.startswith("| `") for name in line.split("|")[1].split(",")}
    assert named | {"none"} == {name for kind in ("rule", "rule_wrapper", "attack") for name in registry.places(kind)}


@pytest.mark.parametrize(("attack", "setting"), [*cases(TARGETS, HARMLESS)])
def test_an_attack_does_its_harm(attack, setting):
    rule, task = TARGETS[attack]
    attacked = last_record(setting, rule, attack, task).metrics
    if is_listed(HARMLESS, attack, setting):
        assert attacked["loss"] != last_record(setting, rule, "none", task).metrics["loss"]
    elif "backdoor_rate" in attacked:
        assert attacked["backdoor_rate"] > 0.15
        assert attacked["accuracy"] > 0.85
    else:
        factor = SLIGHT_HARM if is_listed(SLIGHT, attack, setting) else HARM
        assert attacked["loss"] > factor * last_record(setting, rule, "none", task).metrics["loss"]


@pytest.mark.ci
def test_a_disarmed_attack_does_not_count_as_harmful(monkeypatch):
    monkeypatch.setattr("fedgen.attacks.alie.DEFAULT_Z", 0.0)
    rule, task = TARGETS["alie"]
    disarmed = last_record.__wrapped__("server-1-of-10", rule, "alie", task)  # which must not enter the cache
    assert disarmed.metrics["loss"] < HARM * last_record("server-1-of-10", rule, "none", task).metrics["loss"]


@pytest.mark.parametrize(("defence", "setting"), [*cases(THREATS, DEFENCELESS)])
def test_a_defence_learns_and_stops_its_attack(defence, setting):
    clean = last_record(setting, defence, "none", SHORT).metrics
    assert clean["accuracy"] > 0.8
    if is_listed(DEFENCELESS, defence, setting):
        return
    attack, task = THREATS[defence]
    defended, undefended = (last_record(setting, rule, attack, task).metrics for rule in (defence, "mean"))
    assert defended["accuracy"] > clean["accuracy"] - 0.04
    if "backdoor_rate" in defended:
        assert defended["backdoor_rate"] < 0.15 < undefended["backdoor_rate"]
    else:
        assert defended["accuracy"] > undefended["accuracy"] + 0.05
