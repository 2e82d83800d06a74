"""Settings that a method suggests: it learns with nothing set but its name, or the run says that it has not."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from fedgen import Experiment, run
from fedgen.federation import Federation
from fedgen.server.experiment_file import dump
from fedgen.settings.experiment import parse_experiment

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


@pytest.mark.extra_cases
@pytest.mark.parametrize(
    ("given", "optimizer", "others"),
    [
        ({"method": "fedsyn"}, ("adam", 0.001, 0.5, 0.9), (20, None, True)),
        ({"method": "servergen", "optimizer": "adam"}, ("adam", 0.001, 0.5, 0.9), (10, None, True)),
        ({"method": "servergen", "optimizer": {"lr": 0.002}}, ("adam", 0.002, 0.5, 0.9), (10, None, True)),
        (
            {"method": {"name": "fedsyn"}, "optimizer": {"name": "adam", "beta1": 0.9}, "epochs": 2},
            ("adam", 0.001, 0.9, 0.999),
            (None, 2, True),
        ),
        ({"method": "fedsyn", "optimizer": "sgd", "keep_optimizer": False}, ("sgd", 0.1), (20, None, False)),
    ],
)
def test_unset_keys_take_the_settings_that_the_method_suggests(
    given: dict[str, Any], optimizer: tuple[object, ...], others: tuple[object, ...]
) -> None:
    resolved = Federation(experiment(**given)).experiment
    chosen = resolved.training.optimizer
    values = [chosen.params[name] for name in ("lr", "beta1", "beta2") if name in chosen.params]
    assert (chosen.name, *values) == optimizer
    training = resolved.training
    assert (training.steps, training.epochs, training.keep_optimizer) == others
    again = Federation(parse_experiment(dump(resolved))).experiment
    assert again.identity == resolved.identity, "a stored experiment stays as it is"


def test_other_methods_keep_their_defaults() -> None:
    resolved = Federation(Experiment(data={"clients": 4})).experiment.training
    assert (resolved.optimizer.name, resolved.steps, resolved.epochs, resolved.keep_optimizer) == (
        "sgd",
        None,
        1,
        False,
    )
    changed = Experiment().replace(model=GAN, training={"method": "fedsyn"})
    assert changed.training.optimizer.name == "adam"
    kept = Experiment(training={"optimizer": {"lr": 0.3}}).replace(training={"method": "scaffold"})
    assert kept.training.optimizer.params["lr"] == 0.3


@pytest.mark.extra
@pytest.mark.parametrize(("method", "rounds"), [("fedsyn", 12), pytest.param("servergen", 30, marks=pytest.mark.slow)])
@pytest.mark.exhaustive
def test_a_generator_learns_with_nothing_set_but_its_method(method: str, rounds: int, tmp_path: Path) -> None:
    settings = experiment(method=method).replace(federation={"rounds": rounds, "evaluate_every": rounds})
    accuracy = run(settings, tmp_path / "run").metrics["tstr_knn_accuracy"]
    assert accuracy is not None
    assert accuracy > 0.4
