"""Experiments, results and exceptions survive pickling, and fedgen's own transfers leave their objects out."""

import inspect
import pickle
import shutil
import struct
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from threading import Barrier, Lock
from unittest.mock import patch

import forked
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from fedgen import Experiment, Observer, RunFailed, SettingError, run, sweep
from fedgen.custom.objects import HeldObject
from fedgen.errors import PicklableException
from fedgen.server.run.result import RunExited
from fedgen.server.store import carried_objects
from fedgen.server.store.pickled_objects import dumps

SAMPLES = TensorDataset(torch.eye(4).repeat(15, 1), torch.arange(60) % 4)


@pytest.fixture
def with_objects(tiny):
    model = nn.Linear(4, 4)
    model.bias.register_hook(lambda gradient: 2 * gradient)  # which plain pickle would drop
    return tiny(data={"train": SAMPLES, "test": SAMPLES, "clients": 4}, model={"name": model})


def round_trip(value):
    return pickle.loads(pickle.dumps(value))


def subclasses(cls):
    return [cls, *(each for child in cls.__subclasses__() for each in subclasses(child))]


def test_every_exception_keeps_its_message_and_attributes(tiny, run_in):
    result = run_in(tiny())
    values = {"result": result, "study": result, "lines": ["a", "b"], "clients": 2, "needed_bytes": 9, "code": 3}
    for cls in subclasses(PicklableException):
        names = [*inspect.signature(cls.__init__).parameters][1:] if inspect.isfunction(cls.__init__) else ["text"]
        if "failure" not in names:
            error = cls(*(values.get(name, name) for name in names))
            error.add_note("a note")
            copy = round_trip(error)
            assert (type(copy), str(copy), vars(copy)) == (cls, str(error), vars(error))
    assert round_trip(RunExited(result, 3)).code == 3


@pytest.mark.extra
def test_another_process_runs_an_experiment_and_loads_a_model(with_objects, run_in, tmp_path, monkeypatch):
    script = {"__name__": "__main__"}
    exec("def constant(round): return 1.0", script)
    monkeypatch.setattr(sys.modules["__main__"], "constant", script["constant"], raising=False)
    experiment = with_objects.replace(training={"schedule": script["constant"]})
    result = run_in(experiment)
    (tmp_path / "experiment.pkl").write_bytes(pickle.dumps(experiment))
    (tmp_path / "result.pkl").write_bytes(pickle.dumps(result))
    load = "import pathlib, pickle, fedgen; load = lambda name: pickle.loads(pathlib.Path(name).read_bytes()); "
    done = forked.python(f"{load}print(fedgen.run(load('experiment.pkl'), 'again').sha256)", tmp_path)
    assert done.stdout.strip() == result.sha256, done.stderr
    done = forked.python(f"{load}print(load('result.pkl').model().bias.tolist())", tmp_path)
    assert done.stdout.strip() == str(result.model().bias.tolist()), done.stderr


SCRIPT = """
import torch
X = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
def load(): return torch.utils.data.TensorDataset(X, torch.arange(60) % 4)
def build(): return torch.nn.Sequential(torch.nn.Linear(len(X.mean(0)), 60), torch.nn.Linear(60, 4))
def evaluate(model, loader, context): return {"mean": float(model(X).mean())}
"""


@pytest.mark.parametrize("is_named", [False, pytest.param(True, marks=pytest.mark.extra)])
def test_a_result_holds_no_samples(is_named, tiny, run_in, tmp_path, monkeypatch):
    script = {"__name__": "__main__"}
    exec(SCRIPT, script)
    for name in ("load", "build", "evaluate") if is_named else ():
        monkeypatch.setattr(sys.modules["__main__"], name, script[name], raising=False)
    data = {"dataset": script["load"]} if is_named else {"train": script["load"]()}
    model = {"name": script["build"] if is_named else script["build"]()}
    result = run_in(tiny(data={**data, "clients": 4}, model=model, training={"evaluate": script["evaluate"]}))
    (tmp_path / "result.pkl").write_bytes(contents := pickle.dumps(result))
    assert not any(row.numpy().tobytes() in contents for row in script["X"])
    code = (
        "import pathlib, pickle; print(pickle.loads(pathlib.Path('result.pkl').read_bytes()).model()[0].bias.tolist())"
    )
    done = forked.python(code, tmp_path)
    assert done.stdout.strip() == str(result.model()[0].bias.tolist()), done.stderr


CLIENTS_SCRIPT = """
import torch
X, Y = torch.randn(70, 4, generator=torch.Generator().manual_seed(0)), torch.arange(70) % 4
parts = {"north": (X[:23].clone(), Y[:23]), "south": (X[23:57].clone(), Y[23:57])}
rows, numbers, MEAN = [*zip(X[:57], Y[:57].tolist())], X.tolist(), torch.zeros(23)
def of_parts(): return torch.nn.Linear(parts["north"][0].shape[1], 4)
def of_lists(): return torch.nn.Linear(len(rows[0][0]), len(numbers[0]))
class Net(torch.nn.Linear):
    def __init__(self): super().__init__(parts["south"][0].shape[1], len(rows[0][0]))
    def forward(self, x): return super().forward(x - MEAN[:4])
"""


@pytest.mark.extra
@pytest.mark.parametrize("name", ["of_parts", "of_lists", "Net"])
def test_a_result_holds_no_list_of_samples_or_array_of_a_client(name, tiny, run_in, tmp_path, monkeypatch):
    script = {"__name__": "__main__"}
    exec(CLIENTS_SCRIPT, script)
    monkeypatch.setattr(sys.modules["__main__"], name, script[name], raising=False)
    x, y = script["X"], script["Y"]
    train = {client: TensorDataset(*part) for client, part in script["parts"].items()}
    data = {"train": train, "test": TensorDataset(x[57:], y[57:]), "clients": 2}
    result = run_in(Experiment(data=data, model={"name": script[name]}, federation={"rounds": 1}))
    (tmp_path / "result.pkl").write_bytes(contents := pickle.dumps(result))
    assert not any(row.numpy().tobytes() in contents or struct.pack(">d", row[0]) in contents for row in x)
    code = (
        "import pickle, torch, warnings; result = pickle.load(open('result.pkl', 'rb')); "
        "warnings.simplefilter('error', UserWarning); print(result.model()(torch.ones(4)).tolist())"
    )
    done = forked.python(code, tmp_path)
    assert done.stdout.strip() == str(result.model()(torch.ones(4)).tolist()), done.stderr


def test_an_object_that_cannot_be_pickled_is_named_but_loses_no_result(tiny, run_in):
    lock = Lock()
    experiment = tiny(training={"schedule": lambda round: 1.0 + lock.locked()})
    with pytest.raises(SettingError, match=r"training\.schedule.*lock"):
        pickle.dumps(experiment)
    result = run_in(experiment)
    assert round_trip(RunFailed(result)).result == result


def test_a_result_can_be_pickled_without_its_folder(tiny, run_in):
    result = run_in(tiny())
    shutil.rmtree(result.folder)
    assert round_trip(result) == result


def test_a_changed_variable_is_still_noticed_after_pickling(tiny, run_in):
    factor = 1.0
    experiment = tiny(training={"schedule": lambda round: factor})
    unchanged = round_trip(experiment)
    factor = 0.5
    with pytest.raises(SettingError, match="has changed"):
        run_in(round_trip(experiment))
    assert run_in(unchanged).sha256 == run_in(tiny(), "plain").sha256


def test_code_that_reads_an_experiment_or_a_result_is_sent_without_their_objects(with_objects, tiny, run_in):
    result = replace(run_in(tiny()), objects=(HeldObject("object:data-0123456789ab", SAMPLES),))
    experiment, result = pickle.loads(dumps((with_objects, result)))
    assert not any([*experiment.objects, *result.objects])


@pytest.mark.extra
@pytest.mark.parametrize("backend", ["processes", pytest.param("ray", marks=pytest.mark.ray), "study"])
def test_workers_get_the_objects_only_once(backend, with_objects, tmp_path):
    with patch.object(carried_objects, "dumps", side_effect=AssertionError) as second_copy:
        if backend == "study":
            state = sweep(with_objects, seeds=2, out=tmp_path, runs_at_once=2).state
        else:
            state = run(with_objects.replace(runtime={"backend": backend, "workers": 2}), tmp_path).state
    assert (state, second_copy.called) == ("completed", False)


def test_runs_in_overlapping_threads_advise_processes(tiny, tmp_path):
    both_train = Barrier(2, timeout=60)

    class Waiting(Observer):
        def round(self, record):
            both_train.wait()

    def warns(name, *observers):
        return any("thread" in each for each in run(tiny(), tmp_path / name, observers=observers).warnings)

    with ThreadPoolExecutor(2) as pool:
        assert [*pool.map(warns, "ab", [Waiting(), Waiting()])] == [True, True]
        assert not pool.submit(warns, "alone").result()
