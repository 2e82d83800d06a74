"""A note names each setting that custom code makes ineffective, and no other."""

import re

import pytest
import silent_parts as parts
from silent_parts import experiment, named

from fedgen.server.store.logs import read_lines

TRAINING = {"optimizer": {"lr": 0.2}, "epochs": 2, "batch_size": 8}
ENGINE = {"proximal": 0.1, "schedule": "cosine"}
FLIP = {"attack": "label_flip", "clients": 1}
SERVER = {"server_optimizer": {"name": "sgd", "lr": 0.5}}
WORKERS = {"backend": "processes", "workers": 2}
BYPASSED = {"aggregation.rule", "federation.server_optimizer", "byzantine.attack", "data.augment"}
BYPASSED |= {f"training.{name}" for name in ("epochs", "batch_size", "proximal", "schedule")}


def everything(method, mode, runtime):
    return {
        "data": {"augment": ["flip"]},
        "training": TRAINING | ENGINE | {"method": named(method), "block": 2},
        "federation": SERVER | {"mode": mode, "rounds": 1},
        "aggregation": {"rule": "median"},
        "byzantine": FLIP,
        "runtime": runtime,
    }


CASES = {
    "own loop": (everything(parts.OwnLoop, "star", {}), BYPASSED),
    "own loop in gossip": (everything(parts.OwnLoop, "gossip", {}), BYPASSED),
    "all used by workers": (everything(parts.CentredFeatures, "star", WORKERS), set()),
    "all used by workers in gossip": (everything(parts.CentredFeatures, "gossip", WORKERS), set()),
    "replaced epochs": ({"training": TRAINING | {"method": named(parts.OwnEpochs)}}, {"training.epochs"}),
    "own optimiser": (
        {"training": TRAINING | {"fit": named(parts.own_optimizer_fit)}, "byzantine": FLIP},
        {"training.optimizer", "training.epochs"},
    ),
    "complete loop": ({"training": TRAINING | {"fit": named(parts.complete_fit), "schedule": "cosine"}}, set()),
    "misspelt attack": ({"byzantine": {"attack": named(parts.MisspeltAttack), "clients": 1}}, {"byzantine.attack"}),
    "a long run": (
        {"training": {"method": named(parts.OwnLoop), "batch_size": 8}, "federation": {"rounds": 12}},
        {"training.batch_size"},
    ),
}


@pytest.mark.ci
@pytest.mark.release(unless=["misspelt attack"])
@pytest.mark.parametrize("case", CASES)
def test_the_unused_settings_are_noted_once(run_in, case):
    tables, expected = CASES[case]
    result = run_in(experiment(**tables))
    notes = [event["reason"] for event in read_lines(result.folder / "events.jsonl") if event["event"] == "note"]
    subjects = [note.partition(" no effect")[0] for note in notes if " no effect" in note]
    assert sorted(re.findall(r"(\w+\.\w+) = ", " ".join(subjects))) == sorted(expected)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("training", "expected"),
    [
        ({"fit": named(parts.own_optimizer_fit)}, ["lr", "epochs"]),
        ({"fit": named(parts.complete_fit)}, []),
        ({"method": named(parts.CentredFeatures)}, []),
    ],
    ids=["own optimiser", "complete loop", "built-in trainer"],
)
def test_the_training_of_an_attack_is_noted_if_custom_code_ignores_it(run_in, training, expected):
    attack = {"name": "backdoor", "lr": 0.02, "epochs": 2}
    result = run_in(experiment(training=training, byzantine={"attack": attack, "clients": 1}))
    assert re.findall(r"byzantine\.attack\.(\w+) = \S+ has no effect", " ".join(result.warnings)) == expected
