"""A small cohort may consist of failing clients by chance, so only a series of failures ends the run."""

import pytest
import torch

from fedgen import RunFailed


def failing_for(clients):
    def fit(model, loader, context):
        if context.client in clients:
            raise ValueError("damaged sample")
        with torch.no_grad():
            next(model.parameters()).add_(0.01)

    return fit


@pytest.mark.ci
@pytest.mark.parametrize("federation", [{"cohort": 1}, {"cohort": "auto", "buffer": 1, "concurrency": 5}])
@pytest.mark.usefixtures("tolerating_exceptions")
def test_a_round_whose_only_client_fails_is_skipped(federation, tiny, run_in):
    result = run_in(tiny(training={"fit": failing_for(range(1, 7))}, federation={"rounds": 8, **federation}))
    skipped = [record.skipped for record in result.records]
    assert skipped == [record.clients.failed == 1 for record in result.records]
    assert 0 < sum(skipped) < len(skipped) == 8
    assert result.state == "degraded"


@pytest.mark.ci
@pytest.mark.parametrize(("rounds", "last_round"), [(3, 2), (100, 19)])
@pytest.mark.usefixtures("tolerating_exceptions")
def test_a_run_in_which_every_client_fails_still_fails(rounds, last_round, tiny, run_in):
    with pytest.raises(RunFailed, match=f"(?s)round {last_round}.*damaged sample"):
        run_in(tiny(training={"fit": failing_for(range(12))}, federation={"rounds": rounds, "cohort": 1}))


def test_a_setup_exchange_without_any_peer_names_the_setting(tiny, run_in):
    experiment = tiny(
        federation={"mode": "gossip"},
        training={"wrappers": [{"name": "ggeur", "start": "none"}]},
        faults={"churn": 0.9999, "churn_rounds": [-1, -1]},
    )
    with pytest.raises(RunFailed, match=r"faults\.churn_rounds"):
        run_in(experiment)
