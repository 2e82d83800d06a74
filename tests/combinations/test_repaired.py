"""Combinations that need more than their parts: each of them once crashed or did not learn."""

from collections.abc import Callable
from typing import Any

import pytest
from paired import experiment_of, keys_of

from fedgen import Experiment, Result, SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes

pytestmark = pytest.mark.usefixtures("brief_features")

Tiny = Callable[..., Experiment]
Run = Callable[..., Result]
LAYER_NORM = {"name": "mlp", "hidden": [8], "norm": "layer"}
GAN = {"name": "gan", "networks": {"name": "mlp", "hidden": [8]}}


@pytest.mark.ci
@pytest.mark.parametrize(
    ("model", "method"), [(LAYER_NORM, "fedbn"), (GAN, {"name": "fedsyn", "classifiers": ["knn"], "judged": 20})]
)
def test_bf16_trains_layer_norm(model: dict[str, Any], method: object, tiny: Tiny, run_in: Run) -> None:
    result = run_in(tiny(model=model, training={"method": method, "precision": "bf16"}, federation={"rounds": 1}))
    assert (result.state, result.records[-1].clients.admitted) == ("completed", 4)


def test_bf16_keeps_vmap_where_it_works(tiny: Tiny) -> None:
    assert Federation(tiny(model={"name": "mlp"}, training={"precision": "bf16"})).engine == "vmap"


DP_SGD = {"epsilon": 8.0, "unit": "sample"}


@pytest.mark.parametrize("privacy", [{}, DP_SGD], ids=["plain", "DP-SGD"])
def test_vmap_is_refused_before_bf16_fails(privacy: dict[str, Any], tiny: Tiny) -> None:
    with pytest.raises(SettingError, match='precision = "bf16"'):
        Federation(tiny(model=LAYER_NORM, privacy=privacy, training={"engine": "vmap", "precision": "bf16"}))


@pytest.mark.ci
def test_dp_sgd_takes_a_pass_per_sample_where_vmap_fails_in_bf16(tiny: Tiny, run_in: Run) -> None:
    experiment = tiny(model=LAYER_NORM, privacy=DP_SGD, training={"precision": "bf16"}, federation={"rounds": 1})
    assert Federation(experiment).engine == "sequential"
    assert run_in(experiment).records[-1].clients.admitted == 4


@pytest.mark.ci
@pytest.mark.parametrize(
    "privacy", [{"epsilon": 300.0}, {"release": {"name": "local", "multiplier": 0.05}}], ids=["client-level", "local"]
)
def test_scaffold_does_not_accumulate_noise(privacy: dict[str, Any], tiny: Tiny, run_in: Run) -> None:
    experiment = tiny(
        data={"partition": {"name": "dirichlet", "alpha": 1.0, "minimum": 16}},
        model={"name": "mlp", "hidden": [16]},
        training={"method": "scaffold", "optimizer": {"lr": 0.3}, "steps": None, "batch_size": 32},
        federation={"rounds": 30, "cohort": 9, "evaluate_every": 30},
        privacy={**privacy, "noise": "repeatable"},
    )
    assert run_in(experiment).metrics["accuracy"] > 0.75


@pytest.mark.covering_set
@pytest.mark.parametrize("method", ["method.question", "method.marginals"])
@pytest.mark.parametrize("key", ["model.trained", "training.schedule", "federation.server_optimizer"])
def test_settings_of_training_are_noted_where_no_model_is_trained(method: str, key: str) -> None:
    values = {"model.trained": "biases", "training.schedule": "cosine", "federation.server_optimizer": "adam"}
    experiment = experiment_of({**keys_of([method], 1), key: values[key]})
    assert any(key in note and "no effect" in note for note in notes(Federation(experiment)))


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("method", ["method.fedsyn", "method.servergen"])
@pytest.mark.parametrize("setting", ["label_smoothing", "class_weights"])
def test_settings_of_cross_entropy_are_noted_with_a_gan(method: str, setting: str) -> None:
    experiment = experiment_of(keys_of([method, setting], 1))
    assert any(setting in note and "no effect" in note for note in notes(Federation(experiment)))
