"""The default optimiser of a custom model is decided by the run, unless any key of `optimizer` is written."""

import pickle

from torch import nn

from fedgen import Experiment
from fedgen.server.experiment_file import dump
from fedgen.settings.parsing import parse_experiment


def load():
    return nn.Linear(64, 10)


def test_only_a_model_that_may_hold_a_pretrained_one_is_left_undecided():
    assert Experiment(model=load).training.auto_optimizer
    assert not Experiment(model=load()).training.auto_optimizer
    assert not Experiment().training.auto_optimizer


def test_a_written_rate_wins_on_every_route():
    undecided, change = Experiment(model=load), {"optimizer": {"lr": 0.1}}
    written = Experiment(model=load, training=change)
    assert written.identity != undecided.identity
    assert undecided.replace(training=change) == written
    assert pickle.loads(pickle.dumps(undecided)).replace(training=change).identity == written.identity
    assert parse_experiment(dump(undecided)).identity == undecided.identity
    assert parse_experiment(dump(undecided), overrides={"training.optimizer.lr": 0.1}).identity == written.identity
