"""Settings that a method suggests: it learns with nothing set but its name, or the run says that it has not."""

from pathlib import Path
from typing import Any

import pytest

from fedgen import Experiment, run
from fedgen.federation import Federation
from fedgen.server.experiment_file import dump
from fedgen.settings.parsing import parse_experiment

pytestmark = pytest.mark.usefixtures("brief_features")

GAN = {"name": "gan", "networks": {"name": "mlp", "hidden": [64]}, "latent": 16}


def experiment(**training: Any) -> Experiment:
    return Experiment(
        data={"clients": 4, "partition": "iid"},
        model=GAN,
        training=training,
        federation={"rounds": 15, "cohort": 4, "evaluate_every": 15},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )


GAN_ADAM = {"name": "adam", "lr": 0.001, "beta1": 0.5, "beta2": 0.9}


@pytest.mark.ci
@pytest.mark.parametrize(
    ("given", "optimizer", "others"),
    [
        ({"method": "fedsyn"}, GAN_ADAM, {"steps": 20, "epochs": None, "keep_optimizer": True}),
        ({"method": "servergen", "optimizer": "adam"}, GAN_ADAM, {"steps": 10, "epochs": None, "keep_optimizer": True}),
        (
            {"method": "servergen", "optimizer": {"lr": 0.002}},
            GAN_ADAM | {"lr": 0.002},
            {"steps": 10, "epochs": None, "keep_optimizer": True},
        ),
        (
            {"method": {"name": "fedsyn"}, "optimizer": {"name": "adam", "beta1": 0.9}, "epochs": 2},
            GAN_ADAM | {"beta1": 0.9, "beta2": 0.999},
            {"steps": None, "epochs": 2, "keep_optimizer": True},
        ),
        (
            {"method": "fedsyn", "optimizer": "sgd", "keep_optimizer": False},
            {"name": "sgd", "lr": 0.1},
            {"steps": 20, "epochs": None, "keep_optimizer": False},
        ),
    ],
)
def test_unset_keys_take_the_settings_that_the_method_suggests(
    given: dict[str, Any], optimizer: dict[str, object], others: dict[str, object]
) -> None:
    resolved = Federation(experiment(**given)).experiment
    chosen = {"name": resolved.training.optimizer.name, **resolved.training.optimizer.params}
    assert {key: chosen[key] for key in optimizer} == optimizer
    assert {key: getattr(resolved.training, key) for key in others} == others
    again = Federation(parse_experiment(dump(resolved))).experiment
    assert again.identity == resolved.identity, "a stored experiment stays as it is"


def test_other_methods_keep_their_defaults() -> None:
    resolved = Federation(Experiment(data={"clients": 4})).experiment.training
    assert resolved.optimizer.name == "sgd"
    assert resolved.steps is None
    assert resolved.epochs == 1
    assert not resolved.keep_optimizer
    changed = Experiment().replace(model=GAN, training={"method": "fedsyn"})
    assert changed.training.optimizer.name == "adam"
    kept = Experiment(training={"optimizer": {"lr": 0.3}}).replace(training={"method": "scaffold"})
    assert kept.training.optimizer.params["lr"] == 0.3


@pytest.mark.release
@pytest.mark.parametrize(
    ("method", "rounds"), [("fedsyn", 12), pytest.param("servergen", 30, marks=pytest.mark.release)]
)
def test_a_generator_learns_with_nothing_set_but_its_method(method: str, rounds: int, tmp_path: Path) -> None:
    settings = experiment(method=method).replace(federation={"rounds": rounds, "evaluate_every": rounds})
    accuracy = run(settings, tmp_path / "run").metrics["tstr_knn_accuracy"]
    assert accuracy is not None
    assert accuracy > 0.4
