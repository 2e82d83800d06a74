"""Whatever ends a run, its last round is concluded once, and describes the model that is saved."""

import signal
from unittest.mock import Mock, patch

import pytest

import fedgen
from fedgen.server.pools.pool import Interrupt, StopRequested, TaskFailed
from fedgen.server.rounds.star import unlearning
from fedgen.server.rounds.star.loop import StarLoop
from fedgen.server.run.observers import Observers
from fedgen.server.run.runner import Runner
from fedgen.server.run.trained import final_evaluation

NEVER_BETTER = {"on": "train_loss", "patience": 2, "min_delta": 100.0}


@pytest.mark.ci
@pytest.mark.parametrize(
    ("ending", "tables"),
    [
        ("privacy_budget", {"privacy": {"epsilon": 8, "epsilon_budget": 3, "clip": 0.3, "noise": "repeatable"}}),
        ("rejections", {"aggregation": {"norm_limit": 1e-9}}),
    ],
)
def test_an_early_end_evaluates_the_saved_model(ending, tables, tiny, run_in):
    result = run_in(tiny(federation={"rounds": 40, "evaluate_every": 100}, **tables))
    *earlier, last = result.records
    assert (last.ending, last.evaluated) == (ending, True)
    assert not any(record.evaluated or record.ending for record in earlier)
    assert last.metrics["loss"] == pytest.approx(result.saved_metrics["loss"])


@pytest.mark.ci
def test_unlearning_follows_early_stopping(tiny, run_in, monkeypatch):
    monkeypatch.setattr(unlearning, "unlearn_backdoors", lambda model, row, *_: 0 * row)
    result = run_in(tiny(federation={"rounds": 9, "stop": NEVER_BETTER}, aggregation={"unlearning_samples": 20}))
    assert result.rounds == 3
    assert not any(parameter.any() for parameter in result.model().parameters())
    assert result.metrics["loss"] == pytest.approx(2.302585)


@pytest.mark.release
def test_delivering_the_last_messages_does_not_undo_the_stop(tiny, run_in):
    experiment = fedgen.Experiment(
        experiment={"seed": 2},
        data={"clients": 8},
        model={"name": "logistic"},
        training={"method": {"name": "spsa", "measure_lr": False}},  # so that the rate ignores the rounds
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


def press_ctrl_c():
    signal.raise_signal(signal.SIGINT)


def raising(error):
    def interrupt():
        raise error("interrupted")

    return interrupt


@pytest.fixture
def interrupted(tiny, run_in):
    """interrupted(interrupt, **tables) -> the result of a run that ends after 3 rounds, and has evaluated after 2."""
    attempt_round = Runner._attempt_round

    def run(interrupt, **tables):
        def interrupted_round(runner, session, evaluate):
            if session.run_state.round == 3:
                interrupt()
            return attempt_round(runner, session, evaluate)

        experiment = tiny(**tables).replace(federation={"rounds": 5, "evaluate_every": 2})
        with (
            patch.object(Runner, "_attempt_round", interrupted_round),
            pytest.raises((fedgen.RunStopped, fedgen.RunFailed)) as raised,
        ):
            run_in(experiment)
        assert raised.value.result.rounds == 3
        return raised.value.result

    return run


def is_warned(result):
    return any("measured after 2 rounds" in warning for warning in result.warnings)


GOSSIP = {"federation": {"mode": "gossip"}, "data": {"clients": 4}, "gossip": {"topology": "ring"}}
GAN = {"name": "gan", "networks": {"name": "mlp", "hidden": [8]}, "latent": 4}
INTERRUPTIONS = {
    "server": (press_ctrl_c, {}),
    "failure": (raising(fedgen.FedgenError), {"data": {"validation": 0.2}}),
    "processes": (press_ctrl_c, {"runtime": {"backend": "processes", "workers": 2}}),
    "gossip": (press_ctrl_c, GOSSIP),
    "personalised": (press_ctrl_c, {"training": {"method": "ditto"}, "data": {"client_test": 0.2}}),
    "local": (raising(fedgen.FedgenError), {"training": {"method": "local"}}),
    "spsa": (press_ctrl_c, {"training": {"method": "spsa", "steps": None}}),
    "flooding": (press_ctrl_c, {"training": {"method": "spsa", "steps": None}, **GOSSIP}),
    "gan": (press_ctrl_c, {"training": {"method": "fedsyn"}, "model": GAN}),
}


@pytest.mark.ci
@pytest.mark.release(unless=["gossip"])
@pytest.mark.usefixtures("brief_features")
@pytest.mark.parametrize("case", INTERRUPTIONS)
def test_an_interrupted_run_evaluates_its_last_round(case, interrupted, tiny, run_in):
    interrupt, tables = INTERRUPTIONS[case]
    result = interrupted(interrupt, **tables)
    whole = run_in(tiny(**tables).replace(federation={"rounds": 5, "evaluate_every": 3}), "whole")
    assert result.metrics == fedgen.Result.open(result.folder).metrics == whole.records[2].metrics
    assert (result.saved_metrics is None) == (whole.saved_metrics is None)
    assert not is_warned(result)
    resumed = fedgen.resume(result.folder)
    assert (resumed.sha256, resumed.metrics, resumed.warnings) == (whole.sha256, whole.metrics, whole.warnings)
    assert [record.evaluated for record in resumed.records] == [False, True, False, True, True]


@pytest.mark.ci
@pytest.mark.parametrize(
    "interrupt", [press_ctrl_c, raising(StopRequested), raising(TaskFailed)], ids=["slow", "debugger", "lost task"]
)
def test_a_run_that_cannot_evaluate_says_that_its_metrics_are_older(interrupt, interrupted, monkeypatch):
    if interrupt is press_ctrl_c:
        monkeypatch.setattr(final_evaluation, "STOPPED_EVALUATION_S", 0.0)
    result = interrupted(interrupt)
    assert result.metrics == result.records[1].metrics
    assert is_warned(result)
    assert is_warned(fedgen.Result.open(result.folder))
    assert not is_warned(fedgen.resume(result.folder))


@pytest.mark.ci
def test_a_stopped_run_does_not_evaluate_a_state_that_would_fill_the_memory(interrupted, monkeypatch):
    monkeypatch.setattr(final_evaluation, "free_bytes", lambda: 100)
    result = interrupted(press_ctrl_c)
    assert (result.state, result.metrics) == ("stopped", result.records[1].metrics)
    assert is_warned(result)


@pytest.mark.ci
def test_a_second_ctrl_c_during_the_evaluation_leaves_a_result(interrupted, monkeypatch, tmp_path):
    monkeypatch.setattr(StarLoop, "evaluate_committed", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        interrupted(press_ctrl_c)
    result = fedgen.Result.open(tmp_path / "run")
    assert (result.state, result.rounds, is_warned(result)) == ("stopped", 3, True)


def test_a_stop_is_postponed_only_up_to_the_limit():
    interrupt = Interrupt()
    interrupt.requested = True
    with interrupt.postpone(3600):
        assert not interrupt.is_due
    with interrupt.postpone(0):
        assert interrupt.is_due


@pytest.mark.ci
@pytest.mark.parametrize(("last_score", "is_better"), [(1.0, True), (0.5, False)])
def test_an_interrupted_run_says_if_its_last_model_beats_the_best(last_score, is_better, interrupted):
    def evaluate(model, loader, context):
        return {"accuracy": 0.5 if context.round == 1 else last_score}

    result = interrupted(press_ctrl_c, training={"evaluate": evaluate}, data={"validation": 0.2})
    assert result.best.round == 1
    assert any("best.safetensors" in warning for warning in fedgen.Result.open(result.folder).warnings) == is_better


@pytest.mark.ci
def test_metrics_of_the_setup_phase_are_called_older(tiny, tmp_path, monkeypatch):
    class StopAfterOneRound(fedgen.Observer):
        def round(self, record):
            if record.round == 0:
                press_ctrl_c()

    monkeypatch.setattr(final_evaluation, "STOPPED_EVALUATION_S", 0.0)
    experiment = tiny(
        model={"name": "logistic"}, training={"wrappers": ["ggeur"]}, federation={"rounds": 5, "evaluate_every": 5}
    )
    with pytest.raises(fedgen.RunStopped) as raised:
        fedgen.run(experiment, tmp_path / "run", observers=[StopAfterOneRound()])
    assert "accuracy" in raised.value.result.metrics
    assert any("measured before training" in warning for warning in raised.value.result.warnings)


@pytest.mark.ci
def test_the_mean_model_does_not_stand_in_for_peers_that_only_workers_can_evaluate(interrupted, monkeypatch):
    monkeypatch.setattr(final_evaluation.FinalEvaluation, "_evaluate_last_round", Mock())
    result = interrupted(press_ctrl_c, **GOSSIP | {"data": {"clients": 4, "validation": 0.2}})
    assert result.metrics == result.records[1].metrics
    assert is_warned(result)
    assert result.saved_metrics
    assert result.best.saved_metrics


@pytest.mark.ci
def test_no_test_loop_begins_after_the_time_limit(interrupted, monkeypatch):
    def evaluate(model, loader, context):
        return {"accuracy": 0.5}

    def exceed_limit(loop, session):
        monkeypatch.setattr(f"{Interrupt.__module__}.monotonic", lambda: 1e18)
        return {"accuracy": 0.75}

    monkeypatch.setattr(StarLoop, "evaluate_committed", exceed_limit)
    result = interrupted(press_ctrl_c, training={"evaluate": evaluate})
    assert (result.metrics["accuracy"], result.saved_metrics) == (0.75, None)


@pytest.mark.ci
def test_a_failed_run_says_that_it_is_evaluating(interrupted):
    with patch.object(Observers, "doing") as doing:
        interrupted(raising(fedgen.FedgenError))
    assert any("Ctrl-C" in call.args[0] for call in doing.call_args_list)
