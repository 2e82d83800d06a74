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
from fedgen.custom.objects import HeldObject, leaving_objects_out
from fedgen.errors import PicklableException
from fedgen.migrations.apply_history import complete
from fedgen.server.run.result import RunExited
from fedgen.server.store import carried_objects
from fedgen.server.store.pickled_objects import dumps
from fedgen.settings.sections import DataSection, ModelSection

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


@pytest.mark.ci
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


@pytest.mark.ci
@pytest.mark.parametrize("is_named", [False, pytest.param(True, marks=pytest.mark.ci)])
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


@pytest.mark.ci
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


USES_SCRIPT = """
import types, numpy as np, torch
from torch import nn
draw = torch.Generator().manual_seed(0)
RAW = 50 + 9 * torch.randn(83, 4, generator=draw)
X, Y = (RAW - RAW.mean(0)) / RAW.std(0), torch.arange(83) % 4
UNUSED, LISTED, ARRAY = RAW[70:].clone(), RAW.tolist(), RAW.numpy().copy()
MIX, WIDE = torch.randn(20, 4, generator=draw), np.linspace(0, 1, 400, dtype=np.float32).reshape(100, 4)
BOTH, options = {"raw": RAW, "mix": MIX}, types.SimpleNamespace(raw=RAW, mix=MIX)
def load(): return [torch.utils.data.TensorDataset(X[rows], Y[rows]) for rows in (slice(50), slice(50, 70))]
def mixed(x): return x @ MIX.T

def of_raw_values(): return nn.Linear(len(RAW.mean(0)) + len(UNUSED.T) - len(LISTED[0]), ARRAY.shape[1])
class Stores(nn.Linear):
    def __init__(self):
        super().__init__(20, 4)
        self.raw, self.mix, self.names = RAW, MIX.clone(), [f'class {number}' for number in range(12)]
        self.start()
    def start(self): self.bias.data += UNUSED.mean(0) / 100
    def forward(self, x): return super().forward(x.view(-1, self.raw.shape[1]) @ self.mix.T)
class Measures(nn.Linear):
    def __init__(self): super().__init__(4, 4)
    def forward(self, x): return super().forward(x.view(-1, RAW.size(1), RAW[0].shape[0] // 4)[..., 0].to(X.dtype))
class Selects(nn.Linear):
    def __init__(self): super().__init__(20, BOTH["raw"].std(0).numel())
    def forward(self, x): return super().forward(x @ (BOTH["mix"] + options.mix).T + len(options.raw) / 83)
class Calls(nn.Linear):
    def __init__(self): super().__init__(120, 4)
    def features(self, x): return torch.cat([mixed(x), x @ torch.from_numpy(WIDE).T], -1)
    def forward(self, x): return super().forward(self.features(x))
    def score(self): return self(RAW)
def closure():
    mix, raw = MIX.clone(), RAW.clone()
    class Local(nn.Linear):
        def forward(self, x): return super().forward(x @ mix.T)
    return Local(20, raw.shape[1])
class NamesAlike(nn.Linear):
    def __init__(self):
        super().__init__(4, 4)
        self.x = RAW
    def forward(self, x): return getattr(torch, "tanh")(super().forward(x)) * getattr(self, "gain", 1)
class Counts(nn.Linear):
    def __init__(self): super().__init__(4, 4)
    def forward(self, x): return super().forward(x.view(-1, RAW.numel() // len(RAW)) * RAW.dim())
class LooksUp(nn.Linear):
    def __init__(self):
        super().__init__(20, 4)
        self.mix_4 = MIX.clone()
    def forward(self, x): return super().forward(x @ getattr(self, f"mix_{x.shape[1]}").T)
HELD_OUT = RAW[70:].clone()
class Scores(nn.Linear):
    def __init__(self):
        super().__init__(4, 4)
        self.rows, self.listed = HELD_OUT.clone(), HELD_OUT.tolist()
    def score(self): return self(HELD_OUT) + self(self.rows) + self(torch.tensor(self.listed))
class NamesData(nn.Linear):
    def __init__(self):
        super().__init__(4, 4)
        self.data = RAW
    def forward(self, x): return super().forward(x.data) + self.bias.data + x.tanh().data
class NeedsData(nn.Linear):
    def __init__(self):
        super().__init__(20, 4)
        self.data, self.part = MIX.clone(), nn.Identity()
        self.part.mean = MIX[:, 0].clone()
    def forward(self, x): return super().forward(x.data @ self.data.T - self.part.mean)
def attaches():
    module = nn.Sequential(nn.Linear(4, 4))
    module.background = RAW
    return module
class Centres(nn.Linear):
    def __init__(self): super().__init__(4, 4)
    def forward(self, x): return super().forward(x - X.mean(0))
"""


def pickled_result(name, is_object, has_function, run_in, monkeypatch):
    """Train a model of the script on standardised rows, of which 20 are for testing, and 13 stay unused."""
    script = {"__name__": "__main__"}
    exec(USES_SCRIPT, script)
    for each in (name, "load"):
        monkeypatch.setattr(sys.modules["__main__"], each, script[each], raising=False)
    data = {"dataset": script["load"]} if has_function else dict(zip(("train", "test"), script["load"](), strict=True))
    model = script[name]() if is_object else script[name]
    data |= {"clients": 2, "partition": "iid"}
    result = run_in(Experiment(data=data, model={"name": model}, federation={"rounds": 1}))
    contents = pickle.dumps(result)
    for row in (*script["RAW"], *script["X"]):
        assert row.numpy().tobytes() not in contents
        assert struct.pack(">d", row[0]) not in contents
    return result, contents


CALL_MODEL = "import pickle, torch; print(pickle.load(open('result.pkl', 'rb')).model()(torch.ones(1, 4)).tolist())"


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("is_object", [False, True])
@pytest.mark.parametrize(
    "name",
    [
        "of_raw_values",
        "Stores",
        "Measures",
        "Selects",
        "Calls",
        "closure",
        "NamesAlike",
        "Counts",
        "LooksUp",
        "attaches",
        "Scores",
        "NamesData",
        "NeedsData",
    ],
)
def test_a_result_holds_the_constants_of_forward_and_no_raw_data(name, is_object, run_in, tmp_path, monkeypatch):
    result, contents = pickled_result(name, is_object, False, run_in, monkeypatch)
    (tmp_path / "result.pkl").write_bytes(contents)
    done = forked.python(CALL_MODEL, tmp_path)
    assert done.stdout.strip() == str(result.model()(torch.ones(1, 4)).tolist()), done.stderr
    assert (b"class 11" in contents) == (name == "Stores")


@pytest.mark.ci
@pytest.mark.parametrize("has_function", [False, True])
def test_a_result_holds_no_samples_although_forward_reads_them(has_function, run_in, tmp_path, monkeypatch):
    _, contents = pickled_result("Centres", False, has_function, run_in, monkeypatch)
    (tmp_path / "result.pkl").write_bytes(contents)
    assert "a pickled result holds no samples" in forked.python(CALL_MODEL, tmp_path).stderr


SHARED_SCRIPT = """
import torch
draw = torch.Generator().manual_seed(0)
RAW, CONSTANT = 50 + 9 * torch.randn(83, 4, generator=draw), torch.randn(ROWS, 4, generator=draw)
def load():
    x = ((RAW - RAW[:50].mean(0)) / RAW[:50].std(0))[torch.randperm(83)]
    y = (x @ CONSTANT.T)[:, :4].argmax(1)
    return [torch.utils.data.TensorDataset(x[rows], y[rows]) for rows in (slice(50), slice(50, 70))]
class Net(torch.nn.Linear):
    def __init__(self): super().__init__(ROWS, 4)
    def forward(self, x): return super().forward((x / RAW.std(0)) @ CONSTANT.T)
"""


@pytest.mark.ci
@pytest.mark.parametrize("rows", [20, 83])
def test_a_constant_that_the_data_function_reads_stays_but_its_raw_data_do_not(rows, run_in, monkeypatch):
    script = {"__name__": "__main__", "ROWS": rows}
    exec(SHARED_SCRIPT, script)
    for name in ("Net", "load"):
        monkeypatch.setattr(sys.modules["__main__"], name, script[name], raising=False)
    data = {"dataset": script["load"], "clients": 2, "partition": "iid"}
    contents = pickle.dumps(run_in(Experiment(data=data, model={"name": script["Net"]}, federation={"rounds": 1})))
    assert script["CONSTANT"].numpy().tobytes() in contents
    assert not any(row.numpy().tobytes() in contents for row in script["RAW"])


class Holder(torch.nn.Module):
    def __init__(self, table):
        super().__init__()
        self.table = table


class Imported(torch.nn.Module):
    def __init__(self, raw, table):
        super().__init__()
        self.layer, self.raw, self.holder = torch.nn.Linear(90, 4), raw, Holder(table)
        self.data = raw[70:].clone()

    @torch.no_grad()
    def features(self, x):
        return x @ self.holder.table.T

    def forward(self, x):
        return self.layer(self.features(x.data))

    def score(self):
        return self(self.data)


@pytest.mark.ci
def test_a_module_of_an_imported_class_keeps_its_constants_and_no_raw_data(run_in):
    raw, table = 50 + torch.rand(83, 4), torch.rand(90, 4)
    samples = torch.utils.data.TensorDataset(raw[:70] - 50, torch.arange(70) % 4)
    data = {"train": samples, "clients": 2, "partition": "iid"}
    result = run_in(Experiment(data=data, model={"name": Imported(raw, table)}, federation={"rounds": 1}))
    contents = pickle.dumps(result)
    assert table.numpy().tobytes() in contents
    assert not any(row.numpy().tobytes() in contents for row in raw)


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


@pytest.mark.ci
@pytest.mark.release(unless=["processes"])
@pytest.mark.parametrize("backend", ["processes", pytest.param("ray", marks=pytest.mark.needs("ray")), "study"])
def test_workers_get_the_objects_only_once(backend, with_objects, tmp_path):
    with patch.object(carried_objects, "dumps", side_effect=AssertionError) as second_copy:
        if backend == "study":
            state = sweep(with_objects, seeds=2, out=tmp_path, runs_at_once=2).state
        else:
            state = run(with_objects.replace(runtime={"backend": backend, "workers": 2}), tmp_path).state
    assert (state, second_copy.called) == ("completed", False)


@pytest.mark.ci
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


@pytest.mark.parametrize("as_sections", [False, True])
def test_an_earlier_experiment_gets_later_settings_as_a_stored_run_does(as_sections):
    data, model = {"clients": 4}, {"name": "mlp", "trained": "head"}
    if as_sections:
        data, model = DataSection(**data), ModelSection(**model)
    earlier = Experiment(data=data, model=model, training={"method": "spsa"})
    del vars(earlier.data)["measure_targets"], vars(earlier.data)["scaling_reading"]
    stored = earlier.model_dump()
    del stored["model"]["centred_head"], vars(earlier.model)["centred_head"]
    expected = complete(stored)
    del vars(earlier.model)["init"]  # which has no history
    with leaving_objects_out():
        loaded = round_trip(earlier)
    assert loaded.model_dump() == expected
    assert loaded.replace(data={"clients": 5}).model.trained.name == "head"


def test_an_earlier_experiment_keeps_the_declared_range_of_its_targets():
    dataset = {"name": "table", "path": "rows.csv", "schema": "schema.toml", "kind": "numbers"}
    earlier = Experiment(data={"dataset": dataset, "standardise_targets": "model"}, model={"loss": "mse"})
    assert round_trip(earlier).data.measure_targets
    del vars(earlier.data)["measure_targets"]
    assert round_trip(earlier).data.measure_targets is False
