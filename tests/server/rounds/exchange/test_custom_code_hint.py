"""An error without a line of the user's code names the custom components that may have caused it."""

from types import SimpleNamespace

from fedgen import Experiment
from fedgen.server.rounds.session import Session


def test_a_loss_with_parameters_is_named():
    name = "torch.nn:CrossEntropyLoss"
    experiment = Experiment(model={"name": "logistic", "loss": {"name": name, "label_smoothing": 0.1}})
    session = Session(SimpleNamespace(experiment=experiment), pool=None, run_state=None, journal=None)
    assert f"model.loss {name!r}" in session.custom_code_hint("it has failed")
