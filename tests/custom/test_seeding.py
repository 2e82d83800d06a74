"""Custom components that draw from the global generators are repeatable."""

import pickle
import random
from copy import deepcopy

import numpy as np
import pytest
import silent_parts as parts
import torch
from silent_parts import experiment, named

from fedgen import resume, run
from fedgen.federation import Federation
from fedgen.machine.random_generator import own_global_generators, seed_global_generators

METHOD = {"method": named(parts.RandomMethod), "wrappers": [named(parts.RandomWrapper)], "block": 2}
OTHERS = {
    "optimizer": named(parts.RandomSgd),
    "schedule": named(parts.RandomSchedule),
    "compression": named(parts.RandomCompressor),
    "block": 2,
}
SERVER = {"server_optimizer": named(parts.RandomServer)}
GOSSIP = {"mode": "gossip"}
RANDOM = {
    "method": {"training": METHOD},
    "method in gossip": {"training": METHOD, "federation": GOSSIP},
    "around a built-in method": {
        "data": {"dataset": named(parts.RandomSquares), "partition": named(parts.RandomPartition), "client_test": 0.2},
        "model": {"metrics": [named(parts.RandomMetric)]},
        "training": OTHERS,
        "federation": SERVER | {"selection": named(parts.random_selection), "cohort": 3, "finetune_steps": 1},
        "aggregation": {"rule": named(parts.RandomRule), "slice": 64},
        "byzantine": {"attack": named(parts.RandomAttack), "clients": 2},
    },
    "around a built-in method in gossip": {
        "model": {"metrics": [named(parts.RandomMetric)]},
        "training": OTHERS | {"engine": "vmap", "compression": "none"},
        "federation": SERVER | GOSSIP,
        "gossip": {"topology": named(parts.RandomRing)},
        "aggregation": {"rule": named(parts.RandomRule)},
    },
}


@pytest.mark.release
@pytest.mark.parametrize("case", RANDOM)
def test_workers_and_a_resume_change_nothing(tmp_path, case):
    whole = experiment(**RANDOM[case]).replace(federation={"rounds": 3})
    with own_global_generators():
        seed_global_generators(1)
        first = run(whole, tmp_path / "first")
        seed_global_generators(2)
        run(whole.replace(federation={"rounds": 1}), tmp_path / "second")
        workers = {"runtime.backend": "processes", "runtime.workers": 2}
        second = resume(tmp_path / "second", rounds=3, overrides=workers)
    assert first.state == "completed"
    assert (first.sha256, first.metrics, first.saved_metrics) == (second.sha256, second.metrics, second.saved_metrics)


@pytest.mark.ci
@pytest.mark.parametrize("engine", ["stacked", "vmap", "sequential"])
def test_the_numbers_differ_by_seed_round_and_block(engine):
    drawn = set()
    for seed in (0, 1):
        training = {"optimizer": named(parts.RecordingSgd), "engine": engine, "steps": 1}
        federation = Federation(experiment(experiment={"seed": seed}, training=training))
        method = federation.method
        broadcast = method.broadcast(method.initial_state(0), 0)
        for number, client in ((0, 0), (0, 1), (1, 0)):
            block = federation.block(torch.tensor([client]), broadcast.start, {}, number)
            trained = method.client_update(broadcast, block).rows + block.start
            drawn |= {round(value, 5) for value in trained[0, :3].tolist()}
    assert len(drawn) == 2 * 3 * 3


@pytest.mark.ci
def test_a_hook_restores_the_generators_and_survives_a_copy():
    federation = Federation(experiment(training={"schedule": named(parts.RandomSchedule)}))
    schedule = federation.learner.trainer.schedule
    before = pickle.dumps((torch.get_rng_state().tolist(), np.random.get_state(), random.getstate()))
    assert schedule.factor(1) == deepcopy(schedule).factor(1) == pickle.loads(pickle.dumps(schedule.factor))(1)
    assert before == pickle.dumps((torch.get_rng_state().tolist(), np.random.get_state(), random.getstate()))


@pytest.mark.ci
def test_built_in_components_and_given_objects_are_left_alone():
    federation = Federation(experiment())
    assert "client_update" not in vars(federation.method)
    assert "aggregate" not in vars(federation.rule)
    metric = parts.RandomMetric()
    Federation(experiment(model={"metrics": [metric]}))
    assert not vars(metric)


@pytest.mark.ci
def test_a_stored_run_keeps_the_samples_that_its_script_had_seeded(tmp_path):
    data = {"dataset": named(parts.RandomSquares), "seed_loading": False}
    with own_global_generators():
        seed_global_generators(1)
        resolved = run(experiment(data=data, federation={"rounds": 1}), tmp_path / "run").folder / "resolved.toml"
        resolved.write_text(resolved.read_text().replace("seed_loading = false\n", ""))
        seed_global_generators(1)
        assert resume(resolved.parent, rounds=2).rounds == 2
