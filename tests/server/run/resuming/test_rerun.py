"""A script can be run again: `run(..., resume=True)`, also with a module whose initial weights differ."""

import shutil
import signal

import pytest
import torch
from torch import nn

import fedgen
from fedgen import RunStopped, SettingError


class CtrlC(fedgen.Observer):
    def round(self, record):
        if record.round == 1:
            signal.raise_signal(signal.SIGINT)


def network(seed, activation=nn.ReLU):
    with torch.random.fork_rng():
        torch.manual_seed(seed)
        return nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.BatchNorm1d(8), activation(), nn.Linear(8, 10))


@pytest.fixture
def experiment(tiny):
    def make(module, trained="all", **tables):
        return tiny(**{"model": {"name": module, "trained": trained}, "federation": {"rounds": 4}, **tables})

    return make


def stop(experiment, folder):
    with pytest.raises(RunStopped, match="resume=True"):
        fedgen.run(experiment, folder, resume=True, observers=[CtrlC()])


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_the_same_call_starts_continues_and_returns_a_run(experiment, tmp_path, capsys):
    folder = tmp_path / "run"
    whole = fedgen.run(experiment(network(0)), tmp_path / "whole")
    stop(experiment(network(0)), folder)
    assert "starting a new run" in capsys.readouterr().err
    with pytest.raises(SettingError, match="resume=True"):
        fedgen.run(experiment(network(0)), folder)
    assert fedgen.run(experiment(network(0)), folder, resume=True).sha256 == whole.sha256
    assert "continuing the run" in capsys.readouterr().err
    before = contents(folder)
    returned = fedgen.run(experiment(network(0)), folder, resume=True)
    assert "returning the finished run" in capsys.readouterr().err
    assert contents(folder) == before
    torch.testing.assert_close(returned.model().state_dict(), whole.model().state_dict())
    assert fedgen.run(experiment(network(0), federation={"rounds": 5}), folder, resume=True).rounds == 5


@pytest.mark.ci
@pytest.mark.parametrize(
    ("tables", "difference"),
    [
        ({"experiment": {"seed": 4}}, "experiment.seed = 3"),
        ({"training": {"batch_size": 8}}, "training.batch_size = 16"),
        ({"federation": {"cohort": 1}}, "federation.cohort = 1.0"),
        ({"federation": {"rounds": 1}}, "federation.rounds = 2"),
    ],
)
def test_another_experiment_is_refused_with_the_difference(tables, difference, tiny, tmp_path):
    first = tiny(federation={"cohort": 1.0})
    fedgen.run(first, tmp_path)
    with pytest.raises(SettingError, match=difference):
        fedgen.run(first.replace(**tables), tmp_path, resume=True)


@pytest.mark.ci
def test_a_finished_run_is_not_returned_for_changed_data(tiny, tmp_path):
    table = tmp_path / "rows.csv"
    table.write_text("x,y\n" + "".join(f"{row % 7 / 3},{'ab'[row % 2]}\n" for row in range(60)))
    experiment = tiny(data={"dataset": {"name": "table", "path": table}})
    fedgen.run(experiment, tmp_path / "run")
    table.write_text(table.read_text() + "0.5,a\n")
    with pytest.raises(SettingError, match="has changed"):
        fedgen.run(experiment, tmp_path / "run", resume=True)


def test_resuming_needs_a_folder(tiny):
    with pytest.raises(SettingError, match="needs the folder"):
        fedgen.run(tiny(), resume=True)


@pytest.mark.release
@pytest.mark.parametrize(
    "tables",
    [{}, {"federation": {"mode": "gossip", "rounds": 4}}, {"training": {"method": "spsa", "steps": None}}],
    ids=["server", "gossip", "spsa"],
)
def test_the_checkpoint_replaces_other_initial_weights(tables, experiment, tmp_path):
    folder = tmp_path / "run"
    whole = fedgen.run(experiment(network(0), **tables), tmp_path / "whole")
    stop(experiment(network(0), **tables), folder)
    result = fedgen.run(experiment(network(1), **tables), folder, resume=True)
    assert result.sha256 == whole.sha256
    (warning,) = set(result.warnings) - set(whole.warnings)
    assert "manual_seed" in warning
    torch.testing.assert_close(result.model().state_dict(), whole.model().state_dict())
    with pytest.raises(SettingError, match="finished run that began with other initial weights"):
        fedgen.run(experiment(network(1), **tables), folder, resume=True)
    assert fedgen.run(experiment(network(0), **tables), folder, resume=True).sha256 == whole.sha256


@pytest.mark.ci
def test_a_run_without_a_checkpoint_starts_from_the_new_weights(experiment, tmp_path):
    folder = tmp_path / "run"
    whole = fedgen.run(experiment(network(1)), tmp_path / "whole")
    stop(experiment(network(0)), folder)
    shutil.rmtree(folder / "checkpoints")
    assert fedgen.run(experiment(network(1)), folder, resume=True).sha256 == whole.sha256
    with pytest.raises(SettingError, match="other initial weights"):
        fedgen.run(experiment(network(0)), folder, resume=True)


@pytest.mark.ci
def test_frozen_weights_and_the_structure_must_match(experiment, tmp_path):
    stop(experiment(network(0), "head"), tmp_path)
    before = contents(tmp_path)
    with pytest.raises(SettingError, match="other frozen weights"):
        fedgen.run(experiment(network(1), "head"), tmp_path, resume=True)
    with pytest.raises(SettingError, match=r"model\.name"):
        fedgen.run(experiment(network(0, nn.Tanh), "head"), tmp_path, resume=True)
    assert contents(tmp_path) == before
    new_head = network(0)
    new_head[-1] = network(1)[-1]
    assert fedgen.run(experiment(new_head, "head"), tmp_path, resume=True).rounds == 4


@pytest.mark.release
def test_an_unseeded_gan_with_spectral_normalisation_continues(tiny, tmp_path):
    def gan():
        generator = nn.Sequential(nn.Linear(4, 64), nn.Sigmoid(), nn.Unflatten(1, (1, 8, 8)))
        discriminator = nn.Sequential(nn.Flatten(), nn.utils.spectral_norm(nn.Linear(64, 1)))
        return tiny(
            model={"name": "gan", "latent": 4, "generator": generator, "discriminator": discriminator},
            training={"method": {"name": "fedsyn", "classifiers": []}},
            federation={"rounds": 3, "evaluate_every": 3},
        )

    stop(gan(), tmp_path)
    assert fedgen.run(gan(), tmp_path, resume=True).rounds == 3


@pytest.mark.ci
@pytest.mark.parametrize("written", [{}, {"clients": 3}])
def test_a_further_file_of_a_client_is_reported_as_a_change_of_the_files(tmp_path, written):
    def add_client(number):
        rows = (f"{number + row / 7},{row % 5 / 3},{'yes' if row % 2 else 'no'}" for row in range(20))
        (tmp_path / f"ward_{number}.csv").write_text("\n".join(["a,b,ill", *rows]))

    def run(rounds, **keys):
        data = {"dataset": {"name": "table", "path": str(tmp_path / "ward_*.csv")}, **written, **keys}
        tables = {"federation": {"rounds": rounds}, "runtime": {"backend": "serial"}, "tracking": {"report": False}}
        return fedgen.run(fedgen.Experiment(data=data, **tables), tmp_path / "run", resume=True)

    for number in range(3):
        add_client(number)
    run(1)
    with pytest.raises(SettingError, match=r"write data\.clients = 3"):
        run(2, clients=4)
    add_client(3)
    for start in (lambda: run(1), lambda: run(2), lambda: fedgen.resume(tmp_path / "run", rounds=2)):
        with pytest.raises(SettingError, match=r"files .* have changed"):
            start()


@pytest.mark.ci
def test_a_module_with_another_output_folder_is_accepted_only_with_its_frozen_weights(experiment, tmp_path):
    def with_folder(out, seed=0):
        module = network(seed)
        module.out = out
        module[1].requires_grad_(False)
        return experiment(module)

    stop(with_folder("exp_1200"), tmp_path)
    with pytest.raises(SettingError, match=r"\bout: .*accept_code=True"):
        fedgen.run(with_folder("exp_1300"), tmp_path, resume=True)
    with pytest.raises(SettingError, match="frozen weights"):
        fedgen.resume(tmp_path, experiment=with_folder("exp_1300", seed=1), accept_code=True)
    assert fedgen.resume(tmp_path, experiment=with_folder("exp_1300"), accept_code=True).state == "completed"
