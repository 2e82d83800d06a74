"""The defaults that follow other settings: the cohort, and SPSA's learning rate."""

import inspect
import pickle

import pytest
from torch import nn

import fedgen
from fedgen import Experiment, SettingError
from fedgen.basics.notes import WarningNote
from fedgen.federation import Federation
from fedgen.federation.notes.cohort_note import small_cohort_note
from fedgen.federation.notes.collect import notes
from fedgen.server.commands.starters import written_for
from fedgen.server.study.planning.inputs import read_tables
from fedgen.server.study.planning.sweep_settings import Sweep


@pytest.mark.parametrize(
    ("clients", "tables", "cohort", "warns"),
    [
        (3, {}, 3, False),
        (14, {}, 14, False),
        (15, {}, 2, True),
        (44, {}, 4, True),
        (45, {}, 5, False),
        (20, {"federation": {"cohort": 0.1}}, 2, False),
        (20, {"federation": {"mode": "gossip"}}, 20, False),
        (10, {"federation": {"buffer": 1}}, 1, True),
        (10, {"federation": {"buffer": 1, "concurrency": 2}}, 2, False),
        (10, {"privacy": {"release": "central"}}, 1, True),
        (10, {"byzantine": {"clients": 2, "per_cohort": 1}}, 1, True),
    ],
)
def test_the_default_cohort_has_all_of_few_clients_or_warns_if_it_is_small(clients, tables, cohort, warns):
    federation = Federation(Experiment(data={"clients": clients}, model={"name": "logistic"}, **tables))
    assert federation.experiment.concurrency == cohort
    assert not federation.experiment.federation.has_default_cohort
    assert isinstance(small_cohort_note(federation), WarningNote) == warns


def test_the_default_cohort_follows_a_replaced_number_of_clients():
    assert Experiment(data={"clients": 5}).replace(data={"clients": 100}).cohort_size == 10


@pytest.mark.parametrize(("clients", "share"), [(5, 1.0), (100, 0.1)])
def test_programs_read_the_default_cohort_as_a_number(clients, share):
    experiment = pickle.loads(pickle.dumps(Experiment(data={"clients": clients})))
    assert experiment.federation.cohort == share
    assert experiment.model_dump()["federation"]["cohort"] == "auto"
    assert experiment.replace(data={"clients": 50}).federation.cohort == 0.1
    assert Experiment(federation={"cohort": experiment.federation.cohort}).cohort_size == 100 * share


@pytest.mark.parametrize(("cohort", "warns"), [("auto", True), (3, False)])
def test_a_selection_that_the_default_cohort_disables_is_named(cohort, warns, caplog):
    fedgen.check(Experiment(data={"clients": 6}, federation={"selection": "power_of_choice", "cohort": cohort}))
    assert ("set federation.cohort to fewer" in caplog.text) == warns


@pytest.mark.parametrize(("method", "rate"), [("sgd", 0.1), ("spsa", "auto")])
def test_the_file_of_init_leaves_the_rate_to_the_method(method, rate):
    experiment = fedgen.load_experiment(written_for(None), {"training.method": method})
    assert experiment.training.optimizer.params["lr"] == rate


def test_an_attack_that_is_added_to_the_file_of_init_warns_without_attackers():
    experiment = fedgen.load_experiment(written_for(None), {"byzantine.attack": "alie"})
    (warning,) = (note for note in notes(Federation(experiment), of_data=False) if isinstance(note, WarningNote))
    assert warning.settings == ("byzantine.attack",)


def network():
    """It has 7,510 weights, and 1,010 in its head."""
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 100), nn.ReLU(), nn.Linear(100, 10))


def spsa(trained="all", optimizer=None, **parameters):
    training = {"method": {"name": "spsa", **parameters}, "optimizer": optimizer or {}}
    return Experiment(data={"clients": 6}, model={"name": network, "trained": trained}, training=training)


@pytest.mark.parametrize(
    ("arguments", "rate"),
    [
        ({}, 0.0017),
        ({"optimizer": {"weight_decay": 0.01}}, 0.0017),
        ({"samples": 2}, 0.0035),
        ({"group": 3}, 0.00058),
        ({"shared": True, "samples": 3}, 0.00087),
        ({"trained": "head"}, 0.0047),
        ({"trained": "head", "samples": 30}, 0.1),
        ({"optimizer": {"lr": 0.1}}, 0.1),
    ],
    ids=str,
)
def test_the_default_rate_of_spsa_follows_weights_and_directions(arguments, rate):
    federation = Federation(spsa(**arguments, measure_lr=False))
    assert federation.experiment.training.optimizer.params["lr"] == rate
    assert federation.method.recipe.lr(0) == pytest.approx(rate, rel=1e-5)


def test_a_replaced_method_brings_its_own_rate():
    with_sgd = spsa().replace(training={"method": "sgd"})
    assert with_sgd.training.optimizer.params["lr"] == 0.1
    assert with_sgd.replace(training={"method": "spsa"}) == spsa()


def test_a_sweep_keeps_values_that_were_once_the_defaults():
    experiment = spsa(optimizer={"lr": 0.1}).replace(federation={"cohort": 0.1})
    assert Experiment(**read_tables(experiment)[0]) == experiment


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [({"seed": 1}, "experiment.seed"), ({"data.clients": 5}, "data={'clients': 5}"), ({"training": 1}, "training")],
)
def test_replace_explains_an_argument_that_is_no_table(arguments, advice):
    with pytest.raises(SettingError, match=advice):
        Experiment().replace(**arguments)


def test_sweep_declares_every_key_of_its_table_and_explains_others():
    assert Sweep.model_fields.keys() <= inspect.signature(fedgen.sweep).parameters.keys()
    with pytest.raises(SettingError, match="seeds"):
        fedgen.sweep(Experiment(), seed=3)


@pytest.mark.release
def test_runs_whose_default_rates_differ_compete_in_one_selection(tmp_path):
    key = "training.method.samples"
    experiment = spsa().replace(federation={"rounds": 1}, tracking={"report": False})
    study = fedgen.sweep(experiment, out=tmp_path, grid={key: [1, 2]}, select={"over": [key]}, runs_at_once=1)
    assert [[*run.settings] for run in study.runs] == [[key], [key]]
    assert len(study.selected) == 1


@pytest.mark.ci
def test_gossip_peers_start_from_the_same_weights(tmp_path):
    experiment = Experiment(
        data={"clients": 6},
        training={"optimizer": {"lr": 1e-9}},
        federation={"mode": "gossip", "rounds": 1},
        gossip={"topology": "ring"},
        tracking={"report": False},
    )
    apart = experiment.replace(gossip={"seed_agreement": False})
    assert fedgen.run(experiment, tmp_path / "default", progress=False).metrics["consensus_distance"] < 1e-5
    assert fedgen.run(apart, tmp_path / "apart", progress=False).metrics["consensus_distance"] > 0.1


def test_a_run_on_the_same_data_inherits_the_split_of_its_weights(tmp_path):
    experiment = Experiment(data={"clients": 4}, federation={"rounds": 1}, tracking={"report": False})
    first = fedgen.run(experiment.replace(experiment={"seed": 7}), tmp_path / "first", progress=False)
    later = experiment.replace(model={"weights": str(first.folder)})
    assert Federation(later).experiment.split_seed == 7
    assert Federation(later.replace(data={"split_seed": 3})).experiment.split_seed == 3
