"""An attack function tries the run's rule, and learns whom it has excluded."""

import numpy as np
import pytest
import torch

import fedgen
from fedgen.errors import SettingError

pytestmark = pytest.mark.ci

ATTACKERS = [1, 4]


class Seen:
    """What the attacks below have seen. Its attributes are no part of their code."""

    values: list


@pytest.fixture(autouse=True)
def seen():
    Seen.values = []
    return Seen.values


def fixed(honest):
    return -honest.mean(0)


def trying(honest, rule):
    for strength in (5, 50):
        rule(strength * honest.mean(0))
    Seen.values.append(rule(-honest.mean(0)))
    return -honest.mean(0)


def noisy_counter(updates, memory):
    memory["calls"] = memory.get("calls", 0) + 1
    return updates.mean(0) + 0.01 * torch.randn(updates.shape[1]), {"calls": memory["calls"]}


def alternating(honest, round, excluded):
    Seen.values.append(excluded.tolist())
    return honest.mean(0) * (-100 if round % 2 == 0 else 1)


def with_settings(honest, rule="krum", excluded=None):
    Seen.values.append((rule, excluded))
    return honest.mean(0)


def without_default(honest, rule):
    Seen.values.append(rule)
    return honest.mean(0)


def attacked(tiny, attack, rounds=3, **aggregation):
    return tiny(
        federation={"rounds": rounds, "cohort": 1.0},
        aggregation={"weights": "equal", **aggregation},
        byzantine={"clients": ATTACKERS, "attack": attack},
    )


def flat(result):
    return torch.nn.utils.parameters_to_vector(result.model().parameters()).detach()


@pytest.mark.parametrize(
    "aggregation",
    [
        {"rule": noisy_counter},
        {"rule": "median", "wrappers": ["bucketing"]},
        {"rule": "centred_clipping", "wrappers": ["nnm"]},
        {"rule": "auto"},
    ],
    ids=["function", "bucketing", "nnm", "auto"],
)
def test_a_trial_gives_the_aggregate_of_the_round_and_changes_nothing(aggregation, tiny, seen, tmp_path):
    plain = fedgen.run(attacked(tiny, fixed, **aggregation), tmp_path / "plain")
    shorter = fedgen.run(attacked(tiny, fixed, rounds=2, **aggregation), tmp_path / "shorter")
    tried = fedgen.run(attacked(tiny, trying, **aggregation), tmp_path / "tried")

    assert tried.sha256 == plain.sha256
    assert [record.aggregation for record in tried.records] == [record.aggregation for record in plain.records]
    torch.testing.assert_close(seen[-1], flat(plain) - flat(shorter), atol=1e-6, rtol=1e-4)


def test_excluded_tells_the_last_decision_also_after_a_resume(tiny, seen, tmp_path):
    fedgen.run(attacked(tiny, alternating, rule="multi_krum"), tmp_path / "run")
    result = fedgen.resume(tmp_path / "run", rounds=4)
    assert seen == [[False, False], [True, True], [False, False], [True, True]]
    np.testing.assert_array_equal(result.by_client("excluded")[:3, ATTACKERS], seen[1:])


def test_an_attacker_keeps_its_exclusion_while_it_takes_no_part(tiny, seen, tmp_path):
    experiment = attacked(tiny, alternating, rounds=10, rule="multi_krum", f=2).replace(federation={"cohort": 8})
    last, expected = dict.fromkeys(ATTACKERS, False), []
    for excluded in fedgen.run(experiment, tmp_path / "run").by_client("excluded"):
        if present := [client for client in ATTACKERS if not np.isnan(excluded[client])]:
            expected.append([last[client] for client in present])
            last |= {client: bool(excluded[client]) for client in present}
    assert seen == expected
    assert any(len(each) == 1 for each in seen)


def test_a_default_or_a_written_value_makes_a_setting(tiny, seen, tmp_path):
    fedgen.run(attacked(tiny, with_settings, rounds=1), tmp_path / "default")
    fedgen.run(attacked(tiny, {"name": without_default, "rule": "median"}, rounds=1), tmp_path / "written")
    assert seen == [("krum", None), "median"]


def test_each_inbox_of_gossip_can_be_tried(tiny, tmp_path):
    gossip = {"federation": {"mode": "gossip"}, "gossip": {"topology": "complete"}, "aggregation": {"rule": "median"}}
    plain, tried = (
        fedgen.run(tiny(**gossip, byzantine={"clients": ATTACKERS, "attack": attack, "per_neighbour": True}), folder)
        for attack, folder in ((fixed, tmp_path / "plain"), (trying, tmp_path / "tried"))
    )
    assert tried.sha256 == plain.sha256


def test_trials_are_refused_before_the_run_where_the_rule_needs_all_workers(tiny, tmp_path):
    experiment = attacked(tiny, trying, rule="learned_weights")
    with pytest.raises(SettingError, match="the attack runs in one process"):
        fedgen.run(experiment.replace(runtime={"backend": "ray", "transport": "collective"}), tmp_path / "run")
    assert not (tmp_path / "run/metrics.jsonl").exists()


def test_excluded_in_gossip_is_the_decision_of_one_receiver(tiny, seen, tmp_path):
    experiment = tiny(
        data={"clients": 6},
        federation={"mode": "gossip"},
        gossip={"topology": "complete"},
        aggregation={"rule": "multi_krum"},
        byzantine={"clients": [1], "attack": alternating},
    )
    with pytest.raises(SettingError, match=r"set byzantine\.per_neighbour = true"):
        fedgen.run(experiment, tmp_path / "refused")
    fedgen.run(experiment.replace(byzantine={"per_neighbour": True}), tmp_path / "run")
    assert seen == [[False]] * 5 + [[True]] * 5


def test_excluded_is_refused_where_the_rule_decides_on_compressed_updates(tiny, tmp_path):
    experiment = attacked(tiny, alternating, rule="multi_krum").replace(training={"compression": "sign"})
    with pytest.raises(SettingError, match="updates that are not compressed"):
        fedgen.run(experiment, tmp_path / "run")
