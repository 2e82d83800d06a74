"""`evaluate_every = "auto"` counts the clients' local test sets."""

import pytest

from fedgen.federation import Federation
from fedgen.federation.defaults.evaluation_interval import relative_evaluation_cost


@pytest.fixture
def experiment(tiny):
    return tiny(
        data={"clients": 50, "client_test": 0.5},
        training={"steps": 5, "batch_size": 32},
        federation={"rounds": 1, "cohort": 10, "evaluate_every": "auto"},
    )


@pytest.mark.parametrize(("finetune_steps", "passes"), [(0, 100 + 50 * 40), (2, 100 + 50 * (40 + 3 * 2 * 32))])
def test_the_cost_counts_every_local_test_sample_and_fine_tuning_step(finetune_steps, passes, experiment):
    tuned = experiment.replace(federation={"finetune_steps": finetune_steps})
    cost = relative_evaluation_cost(tuned, samples_per_client=40, held_out_samples=100)
    assert cost == pytest.approx(passes / (10 * 3 * 5 * 32))


def test_the_interval_grows_with_the_local_test_sets(experiment):
    assert Federation(experiment).evaluate_every == 5
    assert Federation(experiment.replace(data={"client_test": 0.0})).evaluate_every == 1
