"""The metric of a stress test, and its better direction."""

from types import SimpleNamespace

import pytest
from messages import missing

import fedgen
from fedgen.server.study.stress_test.metric import is_lower_better

RISING = [(0, 0.1), (1, 0.9)]
FALLING = [(0, 0.9), (1, 0.1)]


def hits(outputs, y):
    return (outputs.argmax(1) == y).float()


@pytest.mark.parametrize(
    ("metric", "points", "is_lower"),
    [
        ("psnr", [], False),
        ("val_mAP50", FALLING, False),
        ("mIoU", FALLING, False),
        ("mape", RISING, True),
        ("acceleration_mae", [], True),
        ("dice_loss", RISING, True),
        ("val_perplexity", RISING, True),
        ("nll", RISING, True),
        ("gloss_accuracy", FALLING, False),
        ("error_detection_f1", RISING, False),
        ("recall_error", FALLING, True),
        ("loss_dice", RISING, True),
        ("backdoor/acc", RISING, True),
        ("mse_reward", FALLING, True),
        ("exact_match", FALLING, False),
        ("honest_cosine", FALLING, False),
        ("client_deviation_accuracy", RISING, True),
        ("errors:hits", RISING, False),
        ("misses", FALLING, True),
        ("misses", [], True),
    ],
)
def test_an_undeclared_direction_follows_the_name_or_else_the_training(metric, points, is_lower):
    run = SimpleNamespace(directions={}, points={metric: points})
    assert is_lower_better(metric, run, SimpleNamespace(metric="")) == is_lower


@pytest.mark.release
def test_a_guessed_direction_has_a_warning_whose_remedy_works(tiny, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("fedgen.server.study.study.Study.write", lambda study: None)  # plots take seconds
    monkeypatch.setattr("fedgen.server.study.stress_test.stress.write_for_paper", lambda result, runs: None)
    experiment = tiny(model={"metrics": [hits]}, federation={"rounds": 4, "evaluate_every": 1, "cohort": 1.0})
    options = {"attacks": ["none"], "out": tmp_path, "runs_at_once": 1, "progress": False}
    guessed = fedgen.stress(experiment, **options)
    assert not guessed.lower_is_better
    for text in (str(guessed), guessed.page.read_text(), caplog.text):
        assert not missing(text, f"{guessed.metric}:max", f"{guessed.metric}:min")

    requested = fedgen.stress(experiment, metric=f"{guessed.metric}:min", **options)
    assert requested.lower_is_better
    assert ":max" not in str(requested)
    assert ":max" not in str(fedgen.stress(experiment, metric="loss", **options))
