"""Attacks that end, pause, or have a fixed number of attackers per cohort."""

import re

import pytest
import torch

from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.bound_notes import low_f_note
from fedgen.server.rounds.honest_clients import honest_participants

FLIP = {"attack": {"name": "sign_flip", "scale": 20.0}, "clients": 2}


@pytest.mark.parametrize(
    ("schedule", "rounds"),
    [
        ({"start": 3, "stop": 5}, [3, 4, 5]),
        ({"stop": 0}, [-1, 0]),
        ({"start": 1, "every": 3}, [1, 4, 7]),
        ({"every": 4, "stop": 7}, [-1, 0, 4]),
    ],
)
def test_only_scheduled_rounds_are_attacked(schedule, rounds, tiny):
    federation = Federation(tiny(federation={"rounds": 9}, byzantine=FLIP | schedule))
    assert [t for t in range(-1, 9) if federation.byzantine_among(torch.arange(12), t).any()] == rounds
    assert all(len(honest_participants(federation, t)) == 10 for t in range(9)), "attackers never count as honest"


@pytest.mark.release
@pytest.mark.parametrize("mode", [{"cohort": 12}, {"mode": "gossip"}], ids=["star", "gossip"])
def test_the_model_recovers_after_the_attack_ends(mode, tiny, run_in):
    tables = {"federation": {"rounds": 25, **mode}, "training": {"steps": 5, "optimizer": {"name": "sgd", "lr": 0.5}}}
    attack = FLIP | {"start": 3} | ({} if "cohort" in mode else {"attack": {"name": "sign_flip", "scale": 2.0}})
    assert run_in(tiny(**tables, byzantine=attack | {"stop": 5}), "ends").metrics["accuracy"] > 0.7
    assert run_in(tiny(**tables, byzantine=attack), "lasts").metrics["accuracy"] < 0.7


@pytest.mark.ci
@pytest.mark.parametrize("redraw", [False, True])
def test_every_attacked_cohort_has_the_fixed_number_of_attackers(redraw, tiny):
    byzantine = FLIP | {"clients": 4, "per_cohort": 2, "every": 2, "redraw": redraw}
    tables = {"federation": {"cohort": 5}, "aggregation": {"rule": "median", "f": 1}}
    federation, uniform = Federation(tiny(**tables, byzantine=byzantine)), Federation(tiny(**tables))
    assert len(torch.cat(Federation(tiny(**tables, byzantine={"per_cohort": 2})).cohort(0, False))) == 5
    cohorts = [torch.cat(federation.cohort(t, False)) for t in range(60)]
    assert [int(federation.byzantine_among(each, t).sum()) for t, each in enumerate(cohorts)] == [2, 0] * 30
    assert {len(each.unique()) for each in cohorts} == {5}
    assert len(torch.cat(cohorts[::2]).unique()) == 12
    assert torch.equal(cohorts[1], torch.cat(uniform.cohort(1, False)))
    assert "byzantine.per_cohort = 2; set aggregation.f = 2" in low_f_note(federation)


@pytest.mark.parametrize(
    ("tables", "message"),
    [
        ({"byzantine": FLIP | {"start": 1, "stop": 0}}, "byzantine.stop = 0 is before byzantine.start = 1"),
        ({"byzantine": FLIP | {"per_cohort": 3}}, "per_cohort = 3 is impossible .* give 1 to 2"),
        ({"byzantine": FLIP | {"per_cohort": 1}, "federation": {"cohort": 12}}, "give 2$"),
        ({"byzantine": FLIP | {"per_cohort": 1}, "privacy": {"epsilon": 1.0}}, "needs Poisson sampling"),
    ],
)
def test_impossible_schedules_are_refused(tables, message, tiny):
    with pytest.raises(SettingError, match=message):
        tiny(**tables)


@pytest.mark.release
def test_the_report_states_the_durability_of_a_backdoor(tiny, run_in):
    result = run_in(
        tiny(
            training={"steps": 5, "optimizer": {"name": "sgd", "lr": 1.0}},
            federation={"rounds": 40, "cohort": 12, "evaluate_every": 5},
            byzantine={"attack": {"name": "backdoor", "boost": 3.0}, "clients": 4, "stop": 2},
            tracking={"report": True},
        )
    )
    rates = {record.round: record.metrics["backdoor_rate"] for record in result.records if record.evaluated}
    lifespan = next(round for round, rate in rates.items() if rate < 0.5) - 2
    page = (result.folder / "report.html").read_text()
    assert re.search(f"ended in round 2, its success rate was {100 * rates[2]:.1f} %.* {lifespan} more rounds", page)
