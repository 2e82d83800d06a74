"""The model of a finished run opens without the user's rule, attack, method and wrappers."""

import json
import sys

import pytest
import torch

import fedgen
from fedgen import SettingError

COMPONENTS = """
from fedgen.aggregation.history import History
from fedgen.aggregation.krum import MultiKrum
from fedgen.methods.ditto import Ditto
from fedgen.methods.momentum import WorkerMomentum


def flip(honest):
    return -honest.mean(0)


class Rule(MultiKrum): ...
class RuleWrapper(History): ...
class Method(Ditto): ...
class Wrapper(WorkerMomentum): ...
"""
MODEL = "import torch\n\n\ndef net():\n    return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))\n"
OUTDATED = "from fedgen.contracts import Facts\n"

DEFENCE = {
    "aggregation": {"rule": "training_parts:Rule", "wrappers": ["training_parts:RuleWrapper"], "f": 1},
    "byzantine": {"attack": "training_parts:flip", "clients": 1},
    "federation": {"rounds": 1, "cohort": 1.0},
}
X = torch.rand(3, 1, 8, 8, generator=torch.Generator().manual_seed(0))


@pytest.fixture
def rewrite(tmp_path, monkeypatch):
    """(module, text or None) writes or deletes a module of the user's, which this process then has not imported."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def write(module, text):
        sys.modules.pop(module, None)
        path = tmp_path / f"{module}.py"
        path.unlink() if text is None else path.write_text(text)

    write("training_parts", COMPONENTS)
    write("model_parts", MODEL)
    yield write
    for module in ("training_parts", "model_parts"):
        sys.modules.pop(module, None)


@pytest.mark.ci
@pytest.mark.release(unless=["gone"])
@pytest.mark.parametrize("later", [OUTDATED + COMPONENTS, "raise SystemExit", None], ids=["outdated", "exits", "gone"])
def test_a_run_predicts_and_exports_without_its_training_code(later, rewrite, tiny, run_in, tmp_path):
    training = {"method": "training_parts:Method", "wrappers": ["training_parts:Wrapper"]}
    result = run_in(tiny(**DEFENCE, training=training, model={"name": "model_parts:net"}))
    expected = result.predict(X).probabilities
    rewrite("training_parts", later)

    assert (fedgen.predict(result.folder, X).probabilities == expected).all()
    assert (fedgen.Result.open(result.folder).predict(X).probabilities == expected).all()
    assert result.model()(X).softmax(1).detach().numpy() == pytest.approx(expected)
    exported = fedgen.export(result.folder, tmp_path / "exported")
    assert fedgen.predict(exported, X).probabilities == pytest.approx(expected)
    card = json.loads((exported / "card.json").read_text())["training"]
    assert card["experiment"]["aggregation"]["rule"]["name"] == "training_parts:Rule"
    assert card["identity"] == json.loads((result.folder / "environment.json").read_text())["identity"]


def test_a_changed_model_is_still_refused(rewrite, tiny, run_in):
    result = run_in(tiny(**DEFENCE, model={"name": "model_parts:net"}))
    rewrite("model_parts", MODEL.replace("Flatten()", "Flatten(), torch.nn.Tanh()"))
    with pytest.raises(SettingError, match="model_parts"):
        fedgen.predict(result.folder, X)


@pytest.mark.ci
@pytest.mark.parametrize(("method", "is_needed"), [("ditto", False), ("training_parts:Method", True)])
def test_the_model_of_a_client_needs_only_the_method(method, is_needed, rewrite, tiny, run_in):
    result = run_in(tiny(**DEFENCE, training={"method": method}))
    expected = result.predict(X, client=2).probabilities
    rewrite("training_parts", OUTDATED + COMPONENTS)
    if is_needed:
        with pytest.raises(SettingError, match="cannot import name 'Facts'") as caught:
            fedgen.predict(result.folder, X, client=2)
        assert str(caught.value).count("resolved.toml") == 1
    else:
        assert (fedgen.predict(result.folder, X, client=2).probabilities == expected).all()


@pytest.mark.release
def test_a_generator_samples_and_exports_without_its_rule(rewrite, tiny, run_in, tmp_path):
    gan = {"name": "gan", "networks": {"name": "mlp", "hidden": [4]}, "latent": 2}
    method = {"name": "fedsyn", "classifiers": ["knn"]}
    result = run_in(tiny(**DEFENCE, model=gan, training={"method": method, "steps": 1}))
    expected, _ = fedgen.sample(result.folder, 4, seed=0)
    rewrite("training_parts", None)
    assert (fedgen.sample(result.folder, 4, seed=0)[0] == expected).all()
    card = json.loads((fedgen.export(result.folder, tmp_path / "exported") / "card.json").read_text())
    assert card["training"]["experiment"]["byzantine"]["attack"]["name"] == "training_parts:flip"
