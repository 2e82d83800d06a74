"""Whatever ends a run, its last round is concluded once, and describes the model that is saved."""

import pytest

import fedgen
from fedgen.server.pools.pool import StopRequested
from fedgen.server.rounds import unlearning
from fedgen.server.rounds.star import StarLoop

NEVER_BETTER = {"on": "train_loss", "patience": 2, "min_delta": 100.0}


@pytest.mark.parametrize(
    ("ending", "tables"),
    [
        ("privacy_budget", {"privacy": {"epsilon": 8, "epsilon_budget": 3, "clip": 0.3, "noise": "repeatable"}}),
        ("rejections", {"aggregation": {"norm_limit": 1e-9}}),
    ],
)
@pytest.mark.extra
def test_an_early_end_evaluates_the_saved_model(ending, tables, tiny, run_in):
    result = run_in(tiny(federation={"rounds": 40, "evaluate_every": 100}, **tables))
    *earlier, last = result.records
    assert (last.ending, last.evaluated) == (ending, True)
    assert not any(record.evaluated or record.ending for record in earlier)
    assert last.metrics["loss"] == pytest.approx(result.saved_metrics["loss"])


def test_unlearning_follows_early_stopping(tiny, run_in, monkeypatch):
    monkeypatch.setattr(unlearning, "unlearn_backdoors", lambda model, row, *_: 0 * row)
    result = run_in(tiny(federation={"rounds": 9, "stop": NEVER_BETTER}, aggregation={"unlearning_samples": 20}))
    assert result.rounds == 3
    assert not any(parameter.any() for parameter in result.model().parameters())
    assert result.metrics["loss"] == pytest.approx(2.302585)


@pytest.mark.extra
def test_delivering_the_last_messages_does_not_undo_the_stop(tiny, run_in):
    experiment = fedgen.Experiment(
        experiment={"seed": 2},
        data={"clients": 8},
        model={"name": "logistic"},
        training={"method": "spsa"},
        federation={"mode": "gossip", "rounds": 25, "evaluate_every": 1},
        gossip={"topology": "ring"},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    stopped = run_in(experiment.replace(federation={"stop": {"on": "validation_accuracy", "patience": 3}}))
    planned = run_in(experiment.replace(federation={"rounds": stopped.rounds}), "planned")
    assert stopped.rounds < 25
    assert [record.metrics for record in stopped.records] == [record.metrics for record in planned.records]
    assert fedgen.resume(stopped.folder).rounds == stopped.rounds


@pytest.mark.extra
@pytest.mark.parametrize(("rounds", "is_outdated"), [(2, False), (3, True)])
@pytest.mark.parametrize("error", [StopRequested, fedgen.FedgenError])
def test_an_interrupted_run_says_if_its_metrics_are_older(error, rounds, is_outdated, tiny, run_in, monkeypatch):
    run_round = StarLoop.run_round

    def interrupted_round(loop, session, evaluate):
        if session.run_state.round == rounds:
            raise error("interrupted")
        return run_round(loop, session, evaluate)

    def is_warned(result):
        return any("measured after 2 rounds" in warning for warning in result.warnings)

    monkeypatch.setattr(StarLoop, "run_round", interrupted_round)
    with pytest.raises((fedgen.RunStopped, fedgen.RunFailed)) as raised:
        run_in(tiny(federation={"rounds": 5, "evaluate_every": 2}))
    result = raised.value.result
    assert is_warned(result) == is_warned(fedgen.Result.open(result.folder)) == is_outdated
    monkeypatch.setattr(StarLoop, "run_round", run_round)
    assert not is_warned(fedgen.resume(result.folder))
