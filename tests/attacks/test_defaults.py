"""The defaults of single attacks and rules follow their authors, and a run warns if an attack cannot act."""

import pytest
import torch

from fedgen import Experiment, SettingError, run
from fedgen.attacks.alie import ALittleIsEnough
from fedgen.attacks.min_max import MinSum
from fedgen.basics.notes import Topic
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.migrations.apply_history import complete

ROWS = torch.randn(10, 200, generator=torch.Generator().manual_seed(0)) * torch.linspace(2, 0.5, 10)[:, None]
HONEST = ROWS[2:]


def test_alie_shifts_by_one_and_a_half_deviations_where_the_formula_gives_none():
    torch.testing.assert_close(ALittleIsEnough()(ROWS, [0, 1])[0], HONEST.mean(0) + 1.5 * HONEST.std(0, correction=0))
    torch.testing.assert_close(ALittleIsEnough(formula=True)(ROWS, [0, 1])[0], HONEST.mean(0))
    with pytest.raises(SettingError, match="formula = true and z = 1"):
        ALittleIsEnough(formula=True, z=1.0)


@pytest.mark.parametrize(
    ("parameters", "limit"), [({}, torch.max), ({"bound": "code"}, torch.min)], ids=["paper", "code"]
)
def test_min_sum_reaches_its_bound(parameters, limit):
    sent = MinSum(**parameters)(ROWS, [0, 1])[0]
    sums = torch.cdist(HONEST, HONEST).square().sum(1)
    assert float((HONEST - sent).square().sum()) == pytest.approx(float(limit(sums)), rel=1e-4)


@pytest.mark.ci
def test_neurotoxin_limits_its_norm_only_on_request(tiny):
    def sent(**parameters):
        attack = Federation(tiny(byzantine={"clients": 2, "attack": {"name": "neurotoxin", **parameters}})).attack
        return attack(ROWS, [0, 1])[0]

    assert int((sent() == ROWS[0]).sum()) == 190
    assert float(sent(radius=2.0).norm()) == pytest.approx(2)
    assert float(sent(median_radius=True).norm()) == pytest.approx(float(HONEST.norm(dim=1).quantile(0.5)))


@pytest.mark.parametrize(
    ("stored", "key", "value"),
    [
        ({"name": "alie"}, "formula", True),
        ({"name": "alie", "z": 1.0}, "formula", False),
        ({"name": "alie", "optimize": True}, "formula", False),
        ({"name": "neurotoxin"}, "median_radius", True),
        ({"name": "neurotoxin", "radius": 1.0}, "median_radius", False),
    ],
)
def test_stored_runs_keep_their_attack(stored, key, value):
    assert Experiment(**complete({"byzantine": {"attack": stored}})).byzantine.attack.params[key] is value


BATCHES = []


def count_batches(model, loader, context):
    BATCHES.append(sum(1 for _ in range(context.epochs) for _ in loader))


@pytest.mark.ci
@pytest.mark.parametrize(("clients", "batch_size", "steps"), [(3, 16, 54), (30, 32, 4), (3, 1000, 2)])
def test_the_server_of_fltrust_takes_the_steps_of_the_clients(tiny, tmp_path, clients, batch_size, steps):
    BATCHES.clear()
    experiment = tiny(
        data={"clients": clients, "partition": "iid"},
        training={"fit": count_batches, "epochs": 2, "steps": None, "batch_size": batch_size},
        federation={"rounds": 1, "cohort": 3},
        aggregation={"rule": "fltrust"},
    )
    run(experiment, tmp_path / "run")
    assert BATCHES[-4:] == [steps] * 4


@pytest.mark.ci
def test_an_attacked_flag_names_the_weighted_form(tiny):
    def names_form(rule, attackers):
        experiment = tiny(aggregation={"rule": rule}, byzantine={"clients": attackers, "attack": "uniform"})
        return any('form = "weighted"' in note for note in notes(Federation(experiment)))

    assert names_form("flag", 2)
    assert not names_form("flag", 0)
    assert not names_form({"name": "flag", "form": "weighted"}, 2)


FORMULA = {"name": "alie", "formula": True}
ONE_AT_A_TIME = {"buffer": 1, "concurrency": 12, "rounds": 12}


@pytest.mark.ci
@pytest.mark.parametrize(
    ("federation", "byzantine", "reason"),
    [
        (ONE_AT_A_TIME, {"attack": "ipm"}, "an honest update"),
        (ONE_AT_A_TIME, {"attack": "free_rider"}, ""),
        ({"cohort": 2}, {"attack": "min_max", "per_cohort": 1}, "2 honest updates"),
        ({"cohort": 2}, {"attack": "ipm", "per_cohort": 1}, ""),
        ({"cohort": 12}, {"attack": FORMULA}, "no positive z for 2 of 12"),
        ({"cohort": 12}, {"attack": FORMULA, "clients": 5}, ""),
        ({"mode": "gossip"}, {"attack": FORMULA}, "no positive z for 2 of 12"),
        ({"mode": "gossip"}, {"attack": "alie", "per_neighbour": True}, "2 honest updates"),
        ({"mode": "gossip"}, {"attack": "ipm", "per_neighbour": True}, ""),
    ],
)
def test_a_disarmed_attack_warns_once(tiny, tmp_path, federation, byzantine, reason):
    ring = {"topology": "ring"} if "mode" in federation else {}
    result = run(tiny(federation=federation, gossip=ring, byzantine={"clients": [0, 6], **byzantine}), tmp_path / "run")
    warnings = [warning for warning in result.warnings if warning.topic == Topic.DISARMED]
    assert [reason in warning for warning in warnings] == ([True] if reason else [])
